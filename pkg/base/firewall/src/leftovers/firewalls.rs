//! Finds firewalls that drop pod traffic, and to which svcnet adds no rules. The tables of iptables-nft are
//! not among them, because svcnet adds its rules there.

use ipnet::IpNet;
use svcnet_netlink::iptables::DropPolicy;
use svcnet_netlink::nft::{Family, Hook, NfFamily};

use super::{Leftover, Observed, ObservedChain, Settings};
use crate::filter_table::{builtin_hook, is_iptables_filter};

const FIREWALLD_TABLE: &str = "firewalld";

pub(super) fn evaluate(settings: &Settings, observed: &Observed) -> Vec<Leftover> {
    let mut found = Vec::new();
    if let Some(leftover) = firewalld(settings, &observed.chains) {
        found.push(leftover);
    }

    for chain in &observed.chains {
        if let Some(leftover) = dropping_chain(settings, chain) {
            found.push(leftover);
        }
    }

    for (family, policy) in &observed.legacy {
        if let Some(leftover) = legacy_policy(settings, *family, policy) {
            found.push(leftover);
        }
    }

    found
}

fn firewalld(settings: &Settings, chains: &[ObservedChain]) -> Option<Leftover> {
    let firewalld_chains: Vec<&ObservedChain> = chains
        .iter()
        .filter(|chain| chain.table.name == FIREWALLD_TABLE)
        .collect();
    if firewalld_chains.is_empty() || firewalld_chains.iter().any(|chain| chain.mentions_pods) {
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
            "firewall-cmd --permanent --zone=trusted {} && firewall-cmd --permanent --add-port={}/udp && \
             firewall-cmd --reload",
            sources.join(" "),
            settings.overlay().port
        ),
    })
}

/// Checks a chain that the operator has written, as in Debian's `/etc/nftables.conf`.
fn dropping_chain(settings: &Settings, chain: &ObservedChain) -> Option<Leftover> {
    let ObservedChain { table, name, .. } = chain;
    let family = table.family;
    if !chain.drops || chain.mentions_pods || is_iptables_filter(table) || table.name == FIREWALLD_TABLE {
        return None;
    }

    let fields: &[&str] = match chain.hook {
        Some(Hook::Forward) => &["saddr", "daddr"],
        // Packets to this host have its own address as destination.
        Some(Hook::Input) => &["saddr"],
        _ => return None,
    };

    let nets = settings.pods.iter().filter(|net| match family {
        NfFamily::IP => net.addr().is_ipv4(),
        NfFamily::IP6 => net.addr().is_ipv6(),
        NfFamily::INet | NfFamily::ARP | NfFamily::NetDev | NfFamily::Bridge => true,
    });

    let mut rules = Vec::new();
    for net in nets {
        let family = Family::of(net.addr());
        for field in fields {
            rules.push(format!("{family} {field} {net}"));
        }
    }

    if rules.is_empty() {
        return None;
    }

    if chain.hook == Some(Hook::Input) {
        rules.push(format!("udp dport {}", settings.overlay().port));
    }

    let commands: Vec<String> = rules
        .iter()
        .map(|rule| format!("nft insert rule {table} {name} {rule} accept"))
        .collect();

    Some(Leftover {
        what: format!("firewall {table}"),
        breaks: true,
        detail: format!(
            "chain {name} drops packets by default, and no rule accepts the pod network; to keep the new \
                rules, add them to /etc/nftables.conf"
        ),
        remedy: commands.join(" && "),
    })
}

/// Checks a drop policy of legacy iptables. svcnet cannot add rules there: that requires writing a whole
/// table, which races with other programs.
fn legacy_policy(settings: &Settings, family: Family, policy: &DropPolicy) -> Option<Leftover> {
    let DropPolicy { chain, accepted, .. } = policy;
    let blocked: Vec<&IpNet> = settings
        .pods
        .iter()
        .filter(|net| {
            Family::of(net.addr()) == family && !accepted.iter().any(|source| source.contains(*net))
        })
        .collect();
    if blocked.is_empty() {
        return None;
    }

    let mut rules: Vec<String> = blocked.iter().map(|net| format!("-s {net}")).collect();
    match builtin_hook(chain) {
        Some(Hook::Forward) => rules.extend(blocked.iter().map(|net| format!("-d {net}"))),
        Some(Hook::Input) => rules.push(format!("-p udp --dport {}", settings.overlay().port)),
        _ => return None,
    }

    let program = match family {
        Family::Ip => "iptables-legacy",
        Family::Ip6 => "ip6tables-legacy",
    };
    let commands: Vec<String> = rules
        .iter()
        .map(|rule| format!("{program} -I {chain} {rule} -j ACCEPT"))
        .collect();

    Some(Leftover {
        what: "iptables-legacy".to_string(),
        breaks: true,
        detail: format!("the policy of {chain} is DROP, and no rule accepts the pod network"),
        remedy: commands.join(" && "),
    })
}
