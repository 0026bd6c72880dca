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
fn saved(program: &str) -> Vec<String> {
    let text = run(&format!("{program}-save -c -t nat"), "");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| match line.split_once(" [") {
            Some((chain, _)) if line.starts_with(':') => chain.to_string(),
            _ => line.to_string(),
        })
        .collect()
}

#[test]
fn only_the_chosen_chains_disappear() {
    let is_foreign = |name: &str| name.starts_with("KUBE-");
    for (variant, family) in [
        ("-nft", Family::Ip),
        ("-legacy", Family::Ip),
        ("-legacy", Family::Ip6),
    ] {
        let (program, rules) = match family {
            Family::Ip => (format!("iptables{variant}"), RULES.to_string()),
            Family::Ip6 => {
                let v6 = RULES.replace("/32", "/128").replace("/16 !", "/64 !");
                let v6 = v6.replace("10.244.1.2:80", "[fd00::2]:80");
                let v6 = ["172.17.0.0", "10.96.0.1", "192.0.2.1"]
                    .into_iter()
                    .fold(v6, |text, address| text.replace(address, "fd00::"));
                (format!("ip6tables{variant}"), v6)
            }
        };
        let netns = OwnedNetNs::unique("svcnet-chains").unwrap();
        let check = || {
            run(&format!("{program}-restore -c"), &rules);
            let others = saved(&program);
            let others: Vec<&String> = others.iter().filter(|line| !line.contains("KUBE-")).collect();
            assert!(others.len() > 12, "{others:?}");
            let remove = || {
                if variant == "-legacy" {
                    remove_legacy_chains(family, "nat", is_foreign).unwrap()
                } else {
                    let table = Table::new(family, "nat");
                    Socket::open().unwrap().remove_chains(&table, is_foreign).unwrap()
                }
            };
            assert!(remove());
            assert_eq!(saved(&program).iter().collect::<Vec<_>>(), others, "{program}");
            assert!(!remove(), "nothing is left");
            if variant == "-legacy" {
                assert_eq!(legacy_chains(family, "nat").unwrap(), ["DOCKER", "MINE"]);
                assert!(legacy_chains(family, "mangle").unwrap().is_empty());
            }
        };
        netns.run(check).unwrap();
    }
}
