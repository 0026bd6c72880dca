//! Accepts pod traffic in iptables' table `filter`, which programs on the host share.
//!
//! Docker and ufw set its default policy to drop. Like flannel and kube-proxy, the overlay keeps chains of
//! its own in that table, with a jump at the top of FORWARD and INPUT. It neither creates the table nor
//! changes policies or rules of others. `iptables` can print, save and restore the rules.

use ipnet::IpNet;
use svcnet_netlink::ip_protocol::UDP;
use svcnet_netlink::nft::{Family, GuestChain, Rule, Table};

const FORWARD: &str = "SVCNET-FORWARD";
const INPUT: &str = "SVCNET-INPUT";

/// The overlay's chains in iptables' table `filter`.
pub const SHARED_CHAINS: [&str; 2] = [FORWARD, INPUT];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedFilter {
    /// The pod CIDRs of the cluster.
    pub pods: Vec<IpNet>,
    /// The Service CIDRs. This host serves some addresses itself, such as the cluster DNS, and all of them in
    /// some proxy modes.
    pub services: Vec<IpNet>,
    /// The links on which packets of pods arrive.
    pub links: Vec<String>,
    /// The UDP port of the VXLAN link, if the table `svcnet-overlay` guards it.
    pub port: Option<u16>,
    /// The UDP ports of WireGuard.
    pub wireguard_ports: Vec<u16>,
}

impl SharedFilter {
    /// The chains of both address families.
    pub(crate) fn chains(&self) -> Vec<GuestChain> {
        let chain = |family, name, from, rules| GuestChain {
            table: Table::new(family, "filter"),
            name,
            from,
            rules,
        };
        let families = [Family::Ip, Family::Ip6].into_iter();
        let chains = families.flat_map(|family| {
            [
                chain(family, FORWARD, "FORWARD", self.forward(family)),
                chain(family, INPUT, "INPUT", self.input(family)),
            ]
        });
        chains.filter(|chain| !chain.rules.is_empty()).collect()
    }

    fn forward(&self, family: Family) -> Vec<Rule> {
        let rule = || Rule::new(FORWARD);
        let rules = of_family(&self.pods, family).flat_map(|pods| {
            [
                rule().saddr(pods).counter().accept().comment("svcnet: from pods"),
                rule().daddr(pods).counter().accept().comment("svcnet: to pods"),
            ]
        });
        rules.collect()
    }

    fn input(&self, family: Family) -> Vec<Rule> {
        let rule = || Rule::new(INPUT);
        let mut rules = Vec::new();
        for pods in of_family(&self.pods, family) {
            for link in &self.links {
                let rule = rule().saddr(pods).in_link(link).counter().accept();
                rules.push(rule.comment("svcnet: from pods to this node"));
            }
        }
        for services in of_family(&self.services, family) {
            let rule = rule().daddr(services).counter().accept();
            rules.push(rule.comment("svcnet: Services and DNS"));
        }
        if let Some(port) = self.port {
            let rule = rule().l4proto(UDP).dport(port).counter().accept();
            rules.push(rule.comment("svcnet: VXLAN; table svcnet-overlay allows only nodes"));
        }
        for port in &self.wireguard_ports {
            let rule = rule().l4proto(UDP).dport(*port).counter().accept();
            rules.push(rule.comment("svcnet: WireGuard"));
        }
        rules
    }
}

fn of_family(nets: &[IpNet], family: Family) -> impl Iterator<Item = IpNet> {
    let nets = nets.iter().copied();
    nets.filter(move |net| Family::of(net.addr()) == family)
}
