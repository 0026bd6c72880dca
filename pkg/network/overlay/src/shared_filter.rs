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
        let mut chains = Vec::new();
        for family in [Family::Ip, Family::Ip6] {
            let forward = self.forward(family);
            if !forward.is_empty() {
                chains.push(guest_chain(family, FORWARD, "FORWARD", forward));
            }

            let input = self.input(family);
            if !input.is_empty() {
                chains.push(guest_chain(family, INPUT, "INPUT", input));
            }
        }
        chains
    }

    fn forward(&self, family: Family) -> Vec<Rule> {
        let mut rules = Vec::new();
        for pods in of_family(&self.pods, family) {
            rules.push(accept(Rule::new(FORWARD).saddr(pods), "svcnet: from pods"));
            rules.push(accept(Rule::new(FORWARD).daddr(pods), "svcnet: to pods"));
        }
        rules
    }

    fn input(&self, family: Family) -> Vec<Rule> {
        let mut rules = Vec::new();
        for pods in of_family(&self.pods, family) {
            for link in &self.links {
                let rule = Rule::new(INPUT).saddr(pods).in_link(link);
                rules.push(accept(rule, "svcnet: from pods to this node"));
            }
        }
        for services in of_family(&self.services, family) {
            let rule = Rule::new(INPUT).daddr(services);
            rules.push(accept(rule, "svcnet: Services and DNS"));
        }

        if let Some(port) = self.port {
            let rule = Rule::new(INPUT).l4proto(UDP).dport(port);
            rules.push(accept(
                rule,
                "svcnet: VXLAN; table svcnet-overlay allows only nodes",
            ));
        }
        for port in &self.wireguard_ports {
            let rule = Rule::new(INPUT).l4proto(UDP).dport(*port);
            rules.push(accept(rule, "svcnet: WireGuard"));
        }

        rules
    }
}

fn guest_chain(family: Family, name: &'static str, from: &'static str, rules: Vec<Rule>) -> GuestChain {
    GuestChain {
        table: Table::new(family, "filter"),
        name,
        from,
        rules,
    }
}

fn accept(rule: Rule, comment: &'static str) -> Rule {
    rule.counter().accept().comment(comment)
}

pub(crate) fn of_family(nets: &[IpNet], family: Family) -> impl Iterator<Item = IpNet> {
    nets.iter()
        .copied()
        .filter(move |net| Family::of(net.addr()) == family)
}
