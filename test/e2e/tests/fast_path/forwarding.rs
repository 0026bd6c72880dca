//! Cached packets arrive as they would by the normal path.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::Type;
use svcnet_e2e::{until, wait_until};
use svcnet_netlink::ethtool::Ethtool;

use crate::fast_path::cluster::{Cluster, for_pod_links};
use crate::fast_path::traffic::{Client, PORT, pattern};

/// Sends data of all sizes over each kind of connection. Receivers drop packets with wrong checksums.
fn every_connection_carries_data(cluster: &Cluster) {
    let mut clients = Vec::new();
    for name in ["near", "far"] {
        for to in [cluster.pod(name), cluster.service(name)].concat() {
            let tcp = cluster.connect_cached(Type::STREAM, to);
            let udp = cluster.connect_cached(Type::DGRAM, to);
            clients.push((tcp, udp));
        }
    }
    assert_eq!(clients.len(), 8, "both address families");

    // Without offload, a link completes the checksums and segments the packets, and the receiver verifies
    // them.
    for without_offload in [&[][..], &["n1", "n2"], &["visitor", "near", "far"]] {
        for member in without_offload {
            let ethtool = cluster.netns(member).run(Ethtool::open).unwrap().unwrap();
            ethtool.set_tx_checksum("eth0", false).unwrap();
        }

        for (tcp, udp) in &clients {
            cluster.wait_until_cached(tcp);
            tcp.stream(1024);
            cluster.wait_until_cached(udp);
            // The largest datagrams are fragmented.
            for length in [1, 2, 17, 1000, 1001, 1400, 1401, 1430, 5000] {
                for _ in 0..3 {
                    udp.echo(&pattern(length));
                }
            }

            if without_offload.len() < 3 {
                segmented_datagrams_arrive(udp);
            }
        }
    }

    for member in ["visitor", "near", "far"] {
        let snmp = cluster.read(member, "/proc/thread-self/net/snmp");
        let lines: Vec<Vec<&str>> = snmp.lines().map(|line| line.split(' ').collect()).collect();
        let counters = lines.chunks(2).flat_map(|pair| pair[0].iter().zip(&pair[1]));
        let mut errors = counters.filter(|(name, _)| ["InCsumErrors", "InHdrErrors"].contains(name));
        assert!(errors.all(|(_, count)| *count == "0"), "{member}: {snmp}");
    }
}

/// Sends segmented datagrams, as QUIC does.
pub(crate) fn segmented_datagrams_arrive(udp: &Client) {
    let data = pattern(4500);
    setsockopt(&udp.socket, sockopt::UdpGsoSegment, &1000).unwrap();
    let arrives_in_order = || {
        udp.socket.send(&data).unwrap();
        let mut sent: Vec<&[u8]> = data.chunks(1000).collect();
        let mut echoes: Vec<Vec<u8>> = sent.iter().map(|_| udp.receive()).collect();
        let is_in_order = echoes == sent;

        sent.sort_unstable();
        echoes.sort_unstable();
        assert!(echoes == sent, "{udp:?} got different datagrams");
        is_in_order
    };
    // A datagram can overtake others while its flow returns to the cache. None may ever be lost or changed.
    wait_until("three bursts in a row arrive in order", || {
        (0..3).all(|_| arrives_in_order())
    });
    setsockopt(&udp.socket, sockopt::UdpGsoSegment, &0).unwrap();
}

#[test]
fn every_kind_of_connection_is_cached_with_vxlan() {
    let cluster = Cluster::up(&["--dual-stack"]);
    cluster.wait_for_self_test();

    let client = cluster.connect_cached(Type::STREAM, cluster.service("far")[0]);
    wait_until("packets bypass the VXLAN link", || {
        let before = cluster.packets("n1", "svcnet.1");
        for _ in 0..100 {
            client.echo(b"ping");
        }
        cluster.packets("n1", "svcnet.1") - before < 20
    });

    let why = cluster
        .lab
        .exec("n1", &["svcnet", "why", "pod/visitor", "far:70"]);
    let note = format!(
        "the fast path of n1 caches the open connection from {}",
        client.local()
    );
    let words: Vec<&str> = why.out.split_whitespace().collect();
    assert!(words.join(" ").contains(&note), "{why:?}");

    until("cached packets are counted", || {
        let metrics = cluster.ops("n1", "/metrics");
        let mut lines = metrics.lines();
        let count = lines.find_map(|line| line.strip_prefix("svcnet_fast_path_packets_total "))?;
        (count.parse::<u64>().unwrap() >= 200).then_some(())
    });

    every_connection_carries_data(&cluster);
}

#[test]
fn slow_every_kind_of_connection_is_cached_with_direct_routes() {
    every_connection_carries_data(&Cluster::up(&["--dual-stack", "--agent-arg=--overlay=direct"]));
}

#[test]
fn slow_headers_arrive_as_by_the_normal_path() {
    let cluster = Cluster::up(&[]);
    cluster.wait_for_self_test();
    let client = cluster.connect_cached(Type::DGRAM, cluster.service("far")[0]);

    // Send with DSCP 10 and ECT(0). Two nodes decrement the TTL.
    client.socket.set_tos_v4(0x2a).unwrap();
    client.socket.set_ttl_v4(9).unwrap();
    let source = client.local();
    let expected = format!(
        "ip saddr {} udp sport {} ip ttl 7 ip dscp 10",
        source.ip(),
        source.port()
    );

    let accept_only = |matches: &str| {
        let chain = format!("type filter hook input priority 0; {matches} accept; udp dport {PORT} drop;");
        cluster.shell(
            "far",
            &format!("nft 'flush ruleset; table ip t {{ chain c {{ {chain} }}; }}'"),
        );
    };

    accept_only(&format!("{expected} ip ecn ect0"));
    cluster.wait_until_cached(&client);

    // A router between the nodes signals congestion in the outer header.
    let congested = "type filter hook forward priority 0; udp dport 8472 ip ecn ect0 ip ecn set ce;";
    cluster.shell(
        "lan",
        &format!("nft 'table bridge t {{ chain c {{ {congested} }}; }}'"),
    );
    accept_only(&format!("{expected} ip ecn ce"));
    cluster.wait_until_cached(&client);

    // The second node reports the expired TTL.
    setsockopt(&client.socket, sockopt::Ipv4RecvErr, &true).unwrap();
    client.socket.set_ttl_v4(2).unwrap();
    client.socket.send(b"?").unwrap();
    let error = until("the sender gets an ICMP error", || {
        client.socket.take_error().unwrap()
    });
    assert_eq!(error.kind(), std::io::ErrorKind::HostUnreachable);
}

#[test]
fn slow_datagrams_without_replies_are_cached_but_limited_pods_are_not() {
    let cluster = Cluster::up(&[]);
    let bind = |member| {
        let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT + 1));
        cluster
            .netns(member)
            .run(|| UdpSocket::bind(any))
            .unwrap()
            .unwrap()
    };

    let sender = bind("visitor");
    let receiver = bind("far");
    receiver.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let to = SocketAddr::new(cluster.pod("far")[0].ip(), PORT + 1);

    let passes = || {
        cluster.count_bridge_packets(|| {
            for _ in 0..100 {
                sender.send_to(b"?", to).unwrap();
                receiver.recv(&mut [0]).unwrap();
            }
        })
    };

    wait_until("the stream is cached", || passes().iter().sum::<u64>() < 20);

    // Limit the bandwidth to the pods, as the CNI plugin does.
    let limit = "tc qdisc add dev $link root tbf rate 100mbit burst 64k limit 1m";
    cluster.shell("n2", &for_pod_links(limit));
    wait_until("the stream passes the limit", || passes()[1] >= 100);
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(250));
        assert!(passes()[1] >= 100, "the stream was cached again");
    }
}
