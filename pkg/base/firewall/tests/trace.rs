//! Packets that rules of other programs drop, in namespaces of their own.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::{Ipv6Addr, UdpSocket};
use std::process::Command;

use ipnet::IpNet;
use svcnet_firewall::{Flow, Obstacle, Owner, dropped_by};
use svcnet_netlink::iptables::legacy_drop_policies;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::nft::{Family, Socket};

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Sends a datagram to port 8472 of this host, and returns what dropped it.
fn send(to: &str) -> Option<Obstacle> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
    dropped_by(&[Flow::any().udp(8472)], || {
        // The send fails if a rule drops the datagram on output.
        _ = socket.send_to(b"svcnet", (to, 8472));
    })
    .unwrap()
}

#[test]
fn the_policy_or_rule_that_drops_a_packet_is_named_with_its_remedy() {
    let netns = OwnedNetNs::unique("svcnet-trace").unwrap();
    netns
        .run(|| {
            sh("ip link set lo up");
            assert_eq!(send("::ffff:127.0.0.1"), None);
            assert_eq!(sh("nft list tables"), "", "a trace leaves nothing");

            sh("nft 'add table ip filter;
                add chain ip filter INPUT { type filter hook input priority 0; policy drop; }
                add chain ip filter ufw-user-input'");
            let dropped = send("::ffff:127.0.0.1").unwrap();
            assert_eq!(
                dropped.to_string(),
                "dropped by ip filter INPUT: policy drop (ufw); \
                 remedy: ufw allow from any to any port 8472 proto udp"
            );
            assert_eq!(send("::1"), None, "the table is one of IPv4");

            sh("nft 'delete table ip filter;
                add table inet filter;
                add chain inet filter input { type filter hook input priority 0; };
                add chain inet filter last;
                add rule inet filter input ip protocol icmp accept;
                add rule inet filter input ct state new jump last;
                add rule inet filter last udp dport 8472 counter reject'");

            for to in ["::ffff:127.0.0.1", "::1"] {
                let dropped = send(to).unwrap();
                assert_eq!(dropped.family, "inet");
                assert_eq!(dropped.chain, "last");
                assert_eq!(dropped.owner, Owner::Unknown);

                assert!(dropped.rule.contains("th dport 8472"), "{dropped}");
                assert!(dropped.rule.ends_with("reject"), "{dropped}");
                assert_eq!(
                    dropped.remedy,
                    "nft insert rule inet filter input udp dport 8472 accept"
                );

                // The remedy must let the datagram through.
                sh(&dropped.remedy);
                assert_eq!(send(to), None);

                sh("nft flush chain inet filter input; nft add rule inet filter input jump last");

                let json = serde_json::to_string(&dropped).unwrap();
                assert_eq!(serde_json::from_str::<Obstacle>(&json).unwrap(), dropped);
            }
        })
        .unwrap();
}

#[test]
fn rules_of_nft_read_as_nft_writes_them() {
    let netns = OwnedNetNs::unique("svcnet-words").unwrap();
    netns
        .run(|| {
            let rules = [
                "ip saddr 10.244.0.0/16 accept",
                "ip daddr 10.244.1.0/24 drop",
                "ip6 saddr fd00:10:244::/48 accept",
                "ip6 daddr fd00::1 accept",
                "iifname \"svcnet0\" accept",
            ];
            sh("nft 'add table inet filter; add chain inet filter input'");
            for rule in rules {
                sh(&format!("nft 'add rule inet filter input {rule}'"));
            }

            let mut socket = Socket::open().unwrap();
            let table = socket.all_tables().unwrap().remove(0).table;
            let observed = socket.rules(&table).unwrap();

            for (rule, observed) in rules.into_iter().zip(observed) {
                // nft omits the match on the family.
                assert!(observed.text().ends_with(rule), "{rule}: {}", observed.text());
            }
        })
        .unwrap();
}

#[test]
fn the_policy_of_legacy_iptables_is_named_too() {
    let netns = OwnedNetNs::unique("svcnet-legacy").unwrap();
    netns
        .run(|| {
            sh("ip link set lo up; iptables-legacy -P INPUT DROP; ip6tables-legacy -P FORWARD DROP");
            let dropped = send("::ffff:127.0.0.1").unwrap();
            assert_eq!(dropped.family, "ip");
            assert_eq!(dropped.chain, "INPUT");
            assert_eq!(
                dropped.remedy,
                "iptables-legacy -I INPUT -p udp --dport 8472 -j ACCEPT"
            );

            sh(&dropped.remedy);
            // Without a listener, the policy would drop the ICMP error that answers the datagram.
            let _listener = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 8472)).unwrap();
            assert_eq!(send("::ffff:127.0.0.1"), None);
            assert_eq!(send("::1"), None);

            sh("ip6tables-legacy -A FORWARD -s fd00::/48 -d fd01::/48 -j ACCEPT");
            sh("ip6tables-legacy -A FORWARD -s fd02::/48 -j DROP");
            let forward = legacy_drop_policies(Family::Ip6).unwrap().remove(0);
            let accepted: IpNet = "fd00::/48".parse().unwrap();
            assert_eq!(forward.chain, "FORWARD");
            assert_eq!(forward.accepted, [accepted]);
        })
        .unwrap();
}
