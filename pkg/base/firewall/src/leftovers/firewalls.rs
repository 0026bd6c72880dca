//! Firewalls that drop pod traffic, and to which svcnet adds no rules. It does add rules to the tables of
//! iptables-nft.

use ipnet::IpNet;
use svcnet_netlink::iptables::DropPolicy;
use svcnet_netlink::nft::{Family, NfFamily, Table};

use super::{Leftover, Observed, ObservedChain, Settings};

pub(super) fn evaluate(settings: &Settings, observed: &Observed) -> Vec<Leftover> {
    let closed = observed
        .chains
        .iter()
        .filter_map(|chain| closed_chain(settings, chain));
    let legacy = observed.legacy.iter();
    let legacy = legacy.filter_map(|(family, policy)| legacy_policy(settings, *family, policy));
    firewalld(settings, &observed.chains)
        .into_iter()
        .chain(closed)
        .chain(legacy)
        .collect()
}

fn firewalld(settings: &Settings, chains: &[ObservedChain]) -> Option<Leftover> {
    let mut its = chains
        .iter()
        .filter(|chain| chain.table.name == "firewalld")
        .peekable();
    its.peek()?;
    if its.any(|chain| chain.names_pods) {
        return None;
    }
    let sources: Vec<String> = settings
        .pods
        .iter()
        .map(|net| format!("--add-source={net}"))
        .collect();
    Some(Leftover {
        what: "firewalld".to_string(),
        breaks: true,
        detail: "it rejects pod traffic".to_string(),
        remedy: format!(
            "firewall-cmd --permanent --zone=trusted {} && firewall-cmd --permanent --add-port={}/udp && firewall-cmd --reload",
            sources.join(" "),
            settings.vxlan.1
        ),
    })
}

/// A chain that the operator has written, as in Debian's `/etc/nftables.conf`.
fn closed_chain(settings: &Settings, chain: &ObservedChain) -> Option<Leftover> {
    let ObservedChain { table, name, .. } = chain;
    let Table { family, name: of } = table;
    let is_shared = matches!(family, NfFamily::IP | NfFamily::IP6) && of == "filter";
    if !chain.drops || chain.names_pods || is_shared || of == "firewalld" {
        return None;
    }
    // Packets to this host have its own address as destination.
    let (ends, service): (&[&str], _) = match chain.hook {
        Some("forward") => (&["saddr", "daddr"], None),
        Some("input") => (&["saddr"], Some(format!("udp dport {}", settings.vxlan.1))),
        _ => return None,
    };
    let nets = settings.pods.iter().filter(|net| match family {
        NfFamily::IP => net.addr().is_ipv4(),
        NfFamily::IP6 => net.addr().is_ipv6(),
        NfFamily::INet | NfFamily::ARP | NfFamily::NetDev | NfFamily::Bridge => true,
    });
    let matches = nets.flat_map(|net| {
        let family = Family::of(net.addr());
        ends.iter().map(move |end| format!("{family} {end} {net}"))
    });
    let mut rules: Vec<String> = matches.collect();
    if rules.is_empty() {
        return None;
    }
    rules.extend(service);
    let commands = rules
        .iter()
        .map(|rule| format!("nft insert rule {table} {name} {rule} accept"));
    Some(Leftover {
        what: format!("firewall {table}"),
        breaks: true,
        detail: format!(
            "chain {name} drops packets by default, and no rule accepts the pod network; to keep the new \
                rules, add them to /etc/nftables.conf"
        ),
        remedy: commands.collect::<Vec<_>>().join(" && "),
    })
}

/// svcnet cannot add rules to legacy iptables: that means writing a whole table, which races with other
/// programs.
fn legacy_policy(settings: &Settings, family: Family, policy: &DropPolicy) -> Option<Leftover> {
    let DropPolicy { chain, accepted, .. } = policy;
    let is_closed = |net: &&IpNet| {
        Family::of(net.addr()) == family && !accepted.iter().any(|source| source.contains(*net))
    };
    let closed: Vec<&IpNet> = settings.pods.iter().filter(is_closed).collect();
    if closed.is_empty() {
        return None;
    }
    let each = |end| closed.iter().map(move |net| format!("{end} {net}"));
    let rules: Vec<String> = match *chain {
        "FORWARD" => each("-s").chain(each("-d")).collect(),
        "INPUT" => each("-s")
            .chain([format!("-p udp --dport {}", settings.vxlan.1)])
            .collect(),
        _ => return None,
    };
    let program = match family {
        Family::Ip => "iptables-legacy",
        Family::Ip6 => "ip6tables-legacy",
    };
    let commands = rules
        .iter()
        .map(|rule| format!("{program} -I {chain} {rule} -j ACCEPT"));
    Some(Leftover {
        what: "iptables-legacy".to_string(),
        breaks: true,
        detail: format!("the policy of {chain} is DROP, and no rule accepts the pod network"),
        remedy: commands.collect::<Vec<_>>().join(" && "),
    })
}
