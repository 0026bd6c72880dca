//! Pods that spoof other pods' addresses.

use std::net::{Ipv6Addr, SocketAddrV6};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use svcnet_e2e::{Lab, wait_until};
use svcnet_netlink::netns::NetNs;

/// The packets dropped by one of the node's rules, identified by its comment.
fn dropped_packets(lab: &Lab, comment: &str) -> u64 {
    let rules = lab.exec("n1", &["nft", "-j", "list", "table", "bridge", "svcnet-policy"]);
    let rules: serde_json::Value = serde_json::from_str(rules.text()).unwrap();

    let rules = rules["nftables"].as_array().unwrap();
    let matching = rules.iter().filter(|item| item["rule"]["comment"] == comment);
    let counters = matching.flat_map(|item| item["rule"]["expr"].as_array().unwrap());
    counters
        .filter_map(|expr| expr["counter"]["packets"].as_u64())
        .sum()
}

/// Repeats an attempt in a pod until that rule drops another packet.
fn await_drop(lab: &Lab, what: &str, comment: &str, mut attempt: impl FnMut()) {
    let before = dropped_packets(lab, comment);
    wait_until(&format!("{what} is caught"), || {
        attempt();
        dropped_packets(lab, comment) > before
    });
}

/// Sends an ICMPv6 message to all nodes on the link eth0; the kernel computes the checksum.
fn icmpv6_to_all(message: &[u8]) {
    let links = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap();
    let link = links.lines().find(|line| line.ends_with("eth0")).unwrap();
    let index = u32::from_str_radix(link.split_whitespace().nth(1).unwrap(), 16).unwrap();

    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap();
    socket.set_multicast_if_v6(index).unwrap();
    socket.set_multicast_hops_v6(255).unwrap();

    let all_nodes = SocketAddrV6::new(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), 0, 0, index);
    socket.send_to(message, &SockAddr::from(all_nodes)).unwrap();
}

#[test]
fn a_pod_cannot_use_foreign_source_addresses() {
    let lab = Lab::up(&["--dual-stack"]);
    lab.pod("evil", "n1", "app=evil");
    lab.pod("victim", "n1", "app=victim");

    let victim = lab.pod_ip("victim");
    let victim6 = lab.value("pod/victim", "{.status.podIPs[1].ip}").unwrap();
    let (network, _) = victim.rsplit_once('.').unwrap();
    let gateway = format!("{network}.1");
    let evil = |line: &str| lab.exec("evil", &["sh", "-c", line]);

    assert!(
        evil(&format!("ping -c 1 -W 5 {gateway}")).ok,
        "genuine packets pass"
    );
    assert!(lab.exec("n1", &["ping", "-c", "1", "-W", "5", &victim]).ok);
    assert!(lab.exec("n1", &["ping", "-c", "1", "-W", "5", &victim6]).ok);

    await_drop(&lab, "a claim to an address by ARP", "everything else", || {
        _ = evil(&format!("arping -c 1 -w 1 -i eth0 -U -S {victim} {victim}"));
    });
    await_drop(&lab, "another's IPv4 address", "everything else", || {
        _ = evil(&format!(
            "ip address replace {victim}/32 dev eth0; ping -c 1 -W 1 -I {victim} {gateway}"
        ));
    });
    await_drop(&lab, "another's IPv6 address", "everything else", || {
        _ = evil(&format!(
            "ip -6 address replace {victim6}/128 dev eth0 nodad; ping -c 1 -W 1 -I {victim6} ff02::1%eth0"
        ));
    });

    let ns = NetNs::open(&lab.namespace("evil")).unwrap();
    let send = |message: &[u8]| ns.run(|| icmpv6_to_all(message)).unwrap();
    // Type, code, checksum (filled in by the kernel), hop limit, flags, lifetimes.
    let router = [134, 0, 0, 0, 64, 0, 0x07, 0x08, 0, 0, 0, 0, 0, 0, 0, 0];
    await_drop(
        &lab,
        "a router advertisement",
        "pods must not act as routers",
        || send(&router),
    );

    let mut neighbour = vec![136, 0, 0, 0, 0x20, 0, 0, 0];
    neighbour.extend(victim6.parse::<Ipv6Addr>().unwrap().octets());
    await_drop(
        &lab,
        "a claim to an address by neighbour discovery",
        "spoofed neighbour advertisement",
        || send(&neighbour),
    );

    let table = lab.exec("n1", &["ip", "neigh", "show", "dev", "svcnet0"]);
    let neighbours = table.text();
    let mac = mac_of(&lab, "evil");
    assert!(!mac.is_empty());
    for address in [&victim, &victim6] {
        let line = neighbours
            .lines()
            .find(|line| line.starts_with(&format!("{address} ")));
        assert!(
            line.is_none_or(|line| !line.contains(&mac)),
            "{address} is taken over: {neighbours}"
        );
    }

    await_drop(&lab, "spoofed MAC address", "spoofed MAC address", || {
        _ = evil(&format!(
            "ip link set eth0 address 0a:58:0a:f4:09:09; ping -c 1 -W 1 {gateway}"
        ));
    });
    assert!(
        lab.exec("n1", &["ping", "-c", "1", "-W", "5", &victim]).ok,
        "the victim is still reachable"
    );
}

fn mac_of(lab: &Lab, pod: &str) -> String {
    let line = lab.exec(pod, &["ip", "-o", "link", "show", "eth0"]);
    let mut words = line
        .text()
        .split_whitespace()
        .skip_while(|word| *word != "link/ether");
    words.nth(1).unwrap_or_default().to_string()
}
