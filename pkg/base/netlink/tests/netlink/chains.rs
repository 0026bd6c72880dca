//! Removing another program's chains from tables of both variants of iptables.

use std::process::Command;

use svcnet_netlink::iptables::{legacy_chains, remove_legacy_chains};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::nft::{Family, Socket, Table};

/// As kube-proxy writes them, among rules of others.
const RULES: &str = r#"*nat
:PREROUTING ACCEPT [0:0]
:INPUT ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:POSTROUTING ACCEPT [0:0]
:DOCKER - [0:0]
:KUBE-MARK-MASQ - [0:0]
:KUBE-SEP-A - [0:0]
:KUBE-SERVICES - [0:0]
:KUBE-SVC-A - [0:0]
:MINE - [0:0]
[5:300] -A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
[7:420] -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
[0:0] -A OUTPUT -j MINE
[3:180] -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
[2:120] -A DOCKER -i docker0 -j RETURN
[0:0] -A KUBE-MARK-MASQ -j MARK --set-xmark 0x4000/0x4000
[0:0] -A KUBE-SEP-A -p tcp -m tcp -j DNAT --to-destination 10.244.1.2:80
[0:0] -A KUBE-SERVICES -d 10.96.0.1/32 -p tcp -m tcp --dport 443 -g KUBE-SVC-A
[0:0] -A KUBE-SVC-A -m statistic --mode random --probability 0.5 -j KUBE-SEP-A
[0:0] -A KUBE-SVC-A -j KUBE-SEP-A
[0:0] -A MINE -d 192.0.2.1/32 -j DOCKER
[0:0] -A MINE -g KUBE-MARK-MASQ
COMMIT
"#;

fn run(program: &str, input: &str) -> String {
    let script = format!("{program} <<'RULES'\n{input}RULES");
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// The table without comments. Policies always have new counters.
fn save_table(program: &str) -> Vec<String> {
    let text = run(&format!("{program}-save -c -t nat"), "");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| match line.split_once(" [") {
            Some((chain, _)) if line.starts_with(':') => chain.to_string(),
            _ => line.to_string(),
        })
        .collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Nft,
    Legacy,
}

fn program(variant: Variant, family: Family) -> &'static str {
    match (variant, family) {
        (Variant::Nft, Family::Ip) => "iptables-nft",
        (Variant::Nft, Family::Ip6) => "ip6tables-nft",
        (Variant::Legacy, Family::Ip) => "iptables-legacy",
        (Variant::Legacy, Family::Ip6) => "ip6tables-legacy",
    }
}

fn rules(family: Family) -> String {
    match family {
        Family::Ip => RULES.to_string(),
        Family::Ip6 => RULES
            .replace("/32", "/128")
            .replace("/16 !", "/64 !")
            .replace("10.244.1.2:80", "[fd00::2]:80")
            .replace("172.17.0.0", "fd00::")
            .replace("10.96.0.1", "fd00::")
            .replace("192.0.2.1", "fd00::"),
    }
}

fn is_kube_chain(name: &str) -> bool {
    name.starts_with("KUBE-")
}

fn remove_kube_chains(variant: Variant, family: Family) -> bool {
    match variant {
        Variant::Legacy => remove_legacy_chains(family, "nat", is_kube_chain).unwrap(),
        Variant::Nft => {
            let table = Table::new(family, "nat");
            Socket::open()
                .unwrap()
                .remove_chains(&table, is_kube_chain)
                .unwrap()
        }
    }
}

fn check_removal(variant: Variant, family: Family) {
    let program = program(variant, family);
    run(&format!("{program}-restore -c"), &rules(family));
    let mut others = save_table(program);
    others.retain(|line| !line.contains("KUBE-"));
    assert!(others.len() > 12, "{others:?}");

    assert!(remove_kube_chains(variant, family));
    assert_eq!(save_table(program), others, "{program}");
    assert!(!remove_kube_chains(variant, family), "nothing is left");

    if variant == Variant::Legacy {
        assert_eq!(legacy_chains(family, "nat").unwrap(), ["DOCKER", "MINE"]);
        assert!(legacy_chains(family, "mangle").unwrap().is_empty());
    }
}

#[test]
fn only_the_chosen_chains_disappear() {
    for (variant, family) in [
        (Variant::Nft, Family::Ip),
        (Variant::Legacy, Family::Ip),
        (Variant::Legacy, Family::Ip6),
    ] {
        let netns = OwnedNetNs::unique("svcnet-chains").unwrap();
        netns.run(|| check_removal(variant, family)).unwrap();
    }
}
