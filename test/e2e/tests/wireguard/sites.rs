//! Nodes behind NAT routers that accept no inbound connections.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::Value;
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::wireguard::stream::{Stream, assert_transfer};
use crate::wireguard::{
    PathKind, assert_matrix, await_path, await_status_text, pod_ips, reaches, replace_key, restart, shell,
    start_pods, status,
};

/// Leaves the server only the ports of the API and of WireGuard.
const FIREWALL: &str = "nft -f - <<EOF
table ip wall {
  chain in {
    type filter hook input priority 0
    iifname != eth0 accept
    tcp dport 6443 accept
    udp dport 51820 accept
    drop
  }
}
EOF";

/// Counts what the relay forwards between tunnels: packets of WireGuard, and all others.
const FORWARDED: &str = "nft -f - <<EOF
table inet watch {
  chain forward {
    type filter hook forward priority 0
    iifname svcnet-wg oifname svcnet-wg udp dport 51821 counter accept
    iifname svcnet-wg oifname svcnet-wg counter
  }
}
EOF";

/// One chain drops all WireGuard packets. The other drops only handshakes, and stays after the outage.
const OUTAGE: &str = "nft -f - <<EOF
table ip outage {
  chain everything {
    type filter hook input priority 0
    udp dport 51820 drop
  }
  chain handshakes {
    type filter hook input priority 0
    udp dport 51820 @th,64,8 { 1, 2 } drop
  }
}
EOF";

/// Of the four nodes, n2 has the lowest hash for this address, but only n1 is on its network.
const LOAD_BALANCER: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.0.240/32]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
---
apiVersion: v1
kind: Service
metadata: {name: public}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
";

fn assert_kubelet_answers(lab: &Lab, node: &str) {
    let overrides = format!(r#"--overrides={{"spec":{{"nodeName":"{node}"}}}}"#);
    let script = "echo started; sleep 600";
    lab.kubectl(&[
        "run",
        "box",
        "--image=busybox",
        &overrides,
        "--",
        "sh",
        "-c",
        script,
    ])
    .text();

    wait_until("kubectl logs works", || {
        lab.kubectl(&["logs", "box"]).out.contains("started")
    });
    assert_eq!(
        lab.kubectl(&["exec", "box", "--", "echo", "inside"]).text(),
        "inside"
    );
}

/// Both sites use 192.168.1.0/24. Only the shop's node has .14, until a machine at home gets it too.
fn assert_pods_reach_the_other_sites_host(lab: &Lab) {
    let shop = NetNs::open(&lab.namespace("n4")).unwrap();
    let _listener = shop.run(|| TcpListener::bind("0.0.0.0:9100")).unwrap().unwrap();

    let pod = NetNs::open(&lab.namespace("web2")).unwrap();
    let to = "192.168.1.14:9100".parse().unwrap();
    wait_until("a pod at home reaches the host in the shop", || {
        let connected = pod.run(|| TcpStream::connect_timeout(&to, Duration::from_secs(1)));
        connected.unwrap().is_ok()
    });

    // A restart probes the address at once.
    shell(lab, "n3", "ip address add 192.168.1.14/32 dev lo");
    restart(lab, "n2", &[]);
    wait_until("the machine at home takes precedence", || {
        let routes = shell(lab, "n2", "ip route show table 11551820");
        !routes.contains("192.168.1.14")
    });
    shell(lab, "n3", "ip address delete 192.168.1.14/32 dev lo");
}

/// Waits for a direct path to any port of an address.
#[track_caller]
fn await_endpoint(lab: &Lab, from: &str, to: &str, address: &str) {
    let address: IpAddr = address.parse().unwrap();
    wait_until(&format!("{from} sends to {to} at {address}"), || {
        let peer = await_path(lab, from, to, PathKind::Direct);
        peer.path
            .endpoint
            .is_some_and(|endpoint| endpoint.ip() == address)
    });
}

#[test]
fn slow_nodes_behind_two_routers_meet_directly_and_follow_a_new_address() {
    let lab = Lab::up(&["--site", "home=2", "--site", "shop=1"]);
    let pods = start_pods(&lab, 4);

    lab.apply(LOAD_BALANCER);
    reaches(&lab, "client", ("172.30.0.240", 80), &pods);

    shell(&lab, "n1", FIREWALL);
    assert_matrix(&lab, &pods);
    assert_kubelet_answers(&lab, "n4");
    assert_transfer(&lab, "n1", "n4", "192.168.1.14");
    assert_pods_reach_the_other_sites_host(&lab);

    await_endpoint(&lab, "n2", "n3", "192.168.1.13");
    await_endpoint(&lab, "n2", "n4", "172.30.0.102");
    await_endpoint(&lab, "n4", "n3", "172.30.0.101");

    let neighbours = Stream::start(&lab, "web2", "web3");
    lab.lab(&["site", "renumber"], &["home"]).text();
    for (from, to) in [("n1", "n2"), ("n4", "n2"), ("n4", "n3")] {
        await_endpoint(&lab, from, to, "172.30.0.121");
    }
    await_status_text(&lab, "n2", "behind NAT, seen as 172.30.0.121:");
    assert_matrix(&lab, &pods);
    neighbours.assert_no_loss();
}

#[test]
fn a_strict_router_leaves_a_relayed_path_that_the_relay_cannot_read() {
    let lab = Lab::up(&["--dual-stack", "--site", "home=1", "--site", "shop=1,strict"]);
    let pods = start_pods(&lab, 3);

    let peer = await_path(&lab, "n2", "n3", PathKind::Relayed);
    assert_eq!(peer.path.relay.as_deref(), Some("n1"));
    assert_eq!(peer.mtu, Some(1360));
    assert_matrix(&lab, &pods);
    await_status_text(&lab, "n3", "no direct path: NAT traversal to UDP");

    shell(&lab, "n1", FORWARDED);
    for address in pod_ips(&lab, "web3") {
        assert_transfer(&lab, "web2", "web3", &address);
    }

    let counters = shell(&lab, "n1", "nft list table inet watch");
    assert_eq!(counters.matches("counter packets 0 ").count(), 1, "{counters}");
    assert!(!counters.contains("51821 counter packets 0 "), "{counters}");

    let stream = Stream::start(&lab, "web2", "web3");
    for node in ["n3", "n1", "n2"] {
        replace_key(&lab, node);
        stream.await_progress();
    }
    stream.assert_no_loss();
    assert!(status(&lab, "n3")["peers"]["n2"]["handshakeSecondsAgo"].is_u64());
}

/// A handshake can take 15 seconds after an outage: the server may try the wrong port of a strict router, and
/// the node behind it keeps using its session. So the server must keep that session too.
#[test]
fn a_restarted_node_needs_no_handshake_after_a_later_outage() {
    let lab = Lab::up(&["--site", "shop=1,strict"]);
    await_path(&lab, "n1", "n2", PathKind::Direct);

    let announced_time = || {
        let text = lab.value("node/n2", r"{.metadata.annotations.svcnet\.io/wireguard}")?;
        serde_json::from_str::<Value>(&text).ok()?["time"].as_i64()
    };
    let first_start = until("n2 has announced itself", announced_time);
    // Times are in seconds, so a quick restart may announce the same one.
    wait_until("n2 announces a later start", || {
        restart(&lab, "n2", &[]);
        await_path(&lab, "n2", "n1", PathKind::Direct);
        announced_time().is_some_and(|time| time != first_start)
    });

    // Replies differ in their round-trip times. Several of them leave n1 time to read the announcement.
    let mut round_trips = BTreeSet::new();
    wait_until("the restarted n2 answers probes", || {
        round_trips.extend(status(&lab, "n1")["peers"]["n2"]["roundTripMicroseconds"].as_u64());
        round_trips.len() > 3
    });

    shell(&lab, "n1", OUTAGE);
    await_path(&lab, "n1", "n2", PathKind::None);
    shell(&lab, "n1", "nft flush chain ip outage everything");
    await_path(&lab, "n1", "n2", PathKind::Direct);
    await_path(&lab, "n2", "n1", PathKind::Direct);
}
