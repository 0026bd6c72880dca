//! Builds the command that allows packets through a firewall, in that firewall's own syntax.

use ipnet::IpNet;
use svcnet_netlink::ip_protocol;
use svcnet_netlink::nft::{Family, Hook, Packet, Table};

use crate::filter_table::{builtin_hook, is_iptables_filter};
use crate::{Flow, Owner};

/// Where a packet was dropped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DropPoint<'a> {
    pub(crate) table: &'a Table,
    pub(crate) base: &'a str,
    /// The hook of the base chain, if it is known.
    pub(crate) hook: Option<Hook>,
    pub(crate) owner: Owner,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Remedy {
    pub(crate) command: String,
    /// How to persist the change across reboots, if the command does not do that.
    pub(crate) keep: Option<String>,
}

/// The packets to allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AllowRule {
    from: Option<IpNet>,
    to: Option<IpNet>,
    service: Option<LocalService>,
    v6: bool,
}

/// A port of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LocalService {
    protocol: &'static str,
    port: u16,
}

impl LocalService {
    /// Returns `None` for protocols other than TCP and UDP.
    fn new(protocol: u8, port: Option<u16>) -> Option<Self> {
        let protocol = match protocol {
            ip_protocol::TCP => "tcp",
            ip_protocol::UDP => "udp",
            _ => return None,
        };
        let port = port?;

        Some(Self { protocol, port })
    }
}

#[derive(Clone, Copy)]
enum IptablesVariant {
    Default,
    Legacy,
}

impl AllowRule {
    fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
            ..self
        }
    }
}

impl Remedy {
    /// A command whose effect survives a reboot.
    fn persistent(command: String) -> Self {
        Self { command, keep: None }
    }
}

pub(crate) fn remedy(drop_point: DropPoint<'_>, flow: &Flow, packet: &Packet) -> Remedy {
    let rules = allow_rules(drop_point.hook, flow, packet);

    match drop_point.owner {
        // This table guards the VXLAN port, so the sender is not a node, or its Node object has another
        // address.
        Owner::Svcnet if drop_point.table.name == "svcnet-overlay" => Remedy::persistent(format!(
            "kubectl get nodes -o wide  # INTERNAL-IP must show {}",
            packet.from
        )),

        Owner::Svcnet => {
            let port = packet
                .ports
                .map(|(_, port)| format!(":{port}"))
                .unwrap_or_default();
            Remedy::persistent(format!("svcnet why {} {}{port}", packet.from, packet.to))
        }

        Owner::Firewalld => {
            let mut commands: Vec<String> = rules.iter().map(|rule| firewalld(rule, packet)).collect();
            commands.dedup();
            commands.push("firewall-cmd --reload".to_string());
            Remedy::persistent(commands.join(" && "))
        }
        Owner::Ufw => Remedy::persistent(join_commands(&rules, |rule| ufw(rule, drop_point.hook))),

        // iptables manages these tables. Docker has a separate chain for the operator's rules.
        _ if is_iptables_filter(drop_point.table) => {
            let docker = drop_point.owner == Owner::Docker && drop_point.hook == Some(Hook::Forward);
            let chain = if docker { "DOCKER-USER" } else { drop_point.base };
            Remedy {
                command: join_commands(&rules, |rule| iptables(rule, chain, IptablesVariant::Default)),
                keep: Some("netfilter-persistent save".to_string()),
            }
        }
        _ => Remedy {
            command: join_commands(&rules, |rule| nft(rule, drop_point)),
            keep: Some("add the rule to /etc/nftables.conf".to_string()),
        },
    }
}

/// Returns the remedy for a chain of legacy iptables, which does not report the packet.
pub(crate) fn legacy_remedy(family: Family, chain: &str, flow: &Flow) -> String {
    let hook = builtin_hook(chain);
    let service = if hook == Some(Hook::Input) {
        flow.protocol
            .and_then(|protocol| LocalService::new(protocol, flow.port))
    } else {
        None
    };
    let network = flow.network.or(flow.from);
    let rule = AllowRule {
        from: network,
        to: None,
        service,
        v6: family == Family::Ip6,
    };

    let mut rules = vec![rule];
    if hook == Some(Hook::Forward) && network.is_some() {
        rules.push(rule.reversed());
    }

    join_commands(&rules, |rule| iptables(rule, chain, IptablesVariant::Legacy))
}

fn join_commands(rules: &[AllowRule], command: impl Fn(&AllowRule) -> String) -> String {
    rules.iter().map(command).collect::<Vec<_>>().join(" && ")
}

/// Returns what to allow for a flow: one direction for traffic to this host, both for forwarded traffic. Pods
/// need more than one probe shows, such as external destinations and DNS over TCP, so their whole network is
/// allowed.
fn allow_rules(hook: Option<Hook>, flow: &Flow, packet: &Packet) -> Vec<AllowRule> {
    let from_network = flow.network.is_some_and(|network| network.contains(&packet.from));
    let to_network = flow.network.is_some_and(|network| network.contains(&packet.to));
    let network = AllowRule {
        from: flow.network,
        to: None,
        service: None,
        v6: packet.from.is_ipv6(),
    };
    let source = AllowRule {
        from: flow.from,
        ..network
    };

    match hook {
        Some(Hook::Forward) if from_network || to_network => vec![network, network.reversed()],

        Some(Hook::Forward) => {
            let rule = AllowRule {
                to: flow.to,
                ..source
            };
            let mut rules = vec![rule, rule.reversed()];
            rules.dedup();
            rules
        }

        Some(Hook::Input) if from_network => vec![network],
        Some(Hook::Input) => {
            let service = LocalService::new(packet.protocol, flow.port);
            vec![AllowRule { service, ..source }]
        }

        Some(Hook::Output) if to_network => vec![network.reversed()],
        _ => vec![source],
    }
}

fn firewalld(rule: &AllowRule, packet: &Packet) -> String {
    match (rule.service, rule.from.or(rule.to)) {
        (Some(LocalService { protocol, port }), None) => {
            format!("firewall-cmd --permanent --add-port={port}/{protocol}")
        }
        (_, Some(net)) => format!("firewall-cmd --permanent --zone=trusted --add-source={net}"),
        (None, None) => format!(
            "firewall-cmd --permanent --zone=trusted --add-source={}",
            packet.from
        ),
    }
}

fn ufw(rule: &AllowRule, hook: Option<Hook>) -> String {
    let from = ufw_address(rule.from);
    let to = ufw_address(rule.to);

    match (hook, rule.service) {
        (Some(Hook::Forward), _) => format!("ufw route allow from {from} to {to}"),
        (Some(Hook::Output), _) => format!("ufw allow out from any to {to}"),
        (_, Some(LocalService { protocol, port })) => {
            format!("ufw allow from {from} to any port {port} proto {protocol}")
        }
        (_, None) => format!("ufw allow from {from}"),
    }
}

fn ufw_address(net: Option<IpNet>) -> String {
    net.map_or_else(|| "any".to_string(), |net| net.to_string())
}

fn iptables(rule: &AllowRule, chain: &str, variant: IptablesVariant) -> String {
    let program = if rule.v6 { "ip6tables" } else { "iptables" };
    let mut command = match variant {
        IptablesVariant::Default => format!("{program} -I {chain}"),
        IptablesVariant::Legacy => format!("{program}-legacy -I {chain}"),
    };

    if let Some(net) = rule.from {
        command += &format!(" -s {net}");
    }
    if let Some(net) = rule.to {
        command += &format!(" -d {net}");
    }
    if let Some(LocalService { protocol, port }) = rule.service {
        command += &format!(" -p {protocol} --dport {port}");
    }

    command + " -j ACCEPT"
}

fn nft(rule: &AllowRule, drop_point: DropPoint<'_>) -> String {
    let family = if rule.v6 { "ip6" } else { "ip" };
    let mut command = format!("nft insert rule {} {}", drop_point.table, drop_point.base);

    if let Some(net) = rule.from {
        command += &format!(" {family} saddr {net}");
    }
    if let Some(net) = rule.to {
        command += &format!(" {family} daddr {net}");
    }
    if let Some(LocalService { protocol, port }) = rule.service {
        command += &format!(" {protocol} dport {port}");
    }

    command + " accept"
}

#[cfg(test)]
mod tests {
    use svcnet_netlink::nft::NfFamily;

    use super::*;

    fn table(family: NfFamily, name: &'static str) -> Table {
        Table {
            family,
            name: name.into(),
        }
    }

    fn command(owner: Owner, table: &Table, base: &str, hook: Hook, flow: Flow) -> String {
        let packet = Packet {
            from: [10, 244, 1, 2].into(),
            to: [10, 244, 2, 3].into(),
            protocol: 17,
            ports: Some((4000, 8472)),
        };
        let drop_point = DropPoint {
            table,
            base,
            hook: Some(hook),
            owner,
        };

        remedy(drop_point, &flow, &packet).command
    }

    #[test]
    fn each_firewall_gets_its_own_syntax() {
        let pods = Flow::any().within("10.244.0.0/16".parse().unwrap());
        let tunnel = Flow::any().udp(8472);
        let iptables = table(NfFamily::IP, "filter");
        let firewalld = table(NfFamily::INet, "firewalld");
        let nftables = table(NfFamily::INet, "filter");
        let policy = table(NfFamily::IP, "svcnet-policy");

        assert_eq!(
            command(Owner::Docker, &iptables, "FORWARD", Hook::Forward, pods),
            "iptables -I DOCKER-USER -s 10.244.0.0/16 -j ACCEPT && \
             iptables -I DOCKER-USER -d 10.244.0.0/16 -j ACCEPT"
        );
        assert_eq!(
            command(Owner::Unknown, &iptables, "INPUT", Hook::Input, tunnel),
            "iptables -I INPUT -p udp --dport 8472 -j ACCEPT"
        );
        assert_eq!(
            command(Owner::Ufw, &iptables, "FORWARD", Hook::Forward, pods),
            "ufw route allow from 10.244.0.0/16 to any && ufw route allow from any to 10.244.0.0/16"
        );
        assert_eq!(
            command(Owner::Ufw, &iptables, "INPUT", Hook::Input, tunnel),
            "ufw allow from any to any port 8472 proto udp"
        );
        assert_eq!(
            command(
                Owner::Firewalld,
                &firewalld,
                "filter_FORWARD",
                Hook::Forward,
                pods
            ),
            "firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16 && firewall-cmd --reload"
        );
        assert_eq!(
            command(Owner::Firewalld, &firewalld, "filter_INPUT", Hook::Input, tunnel),
            "firewall-cmd --permanent --add-port=8472/udp && firewall-cmd --reload"
        );
        assert_eq!(
            command(Owner::Unknown, &nftables, "input", Hook::Input, tunnel),
            "nft insert rule inet filter input udp dport 8472 accept"
        );
        assert_eq!(
            command(Owner::Svcnet, &policy, "forward", Hook::Forward, pods),
            "svcnet why 10.244.1.2 10.244.2.3:8472"
        );
    }
}
