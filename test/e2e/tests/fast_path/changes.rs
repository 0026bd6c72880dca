//! Changes in the cluster affect a cached connection as they affect any other.

use serde_json::json;
use socket2::Type;
use svcnet_e2e::{until, wait_until};

use crate::fast_path::cluster::Cluster;
use crate::fast_path::traffic::{self, Client};

pub(crate) fn deny_policy(direction: &str, pod: &str) -> String {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "deny"},
        "spec": {"podSelector": {"matchLabels": {"app": pod}}, "policyTypes": [direction]},
    });
    policy.to_string()
}

#[test]
fn a_new_policy_stops_cached_connections_with_the_next_packet() {
    let cluster = Cluster::up(&[]);
    cluster.wait_for_self_test();
    let to = cluster.service("far")[0];
    let visitor = cluster.netns("visitor");
    let tcp = cluster.connect(Type::STREAM, to);
    let udp = cluster.connect(Type::DGRAM, to);

    for (direction, pod, node) in [("Ingress", "far", "n2"), ("Egress", "visitor", "n1")] {
        cluster.wait_until_cached(&tcp);
        cluster.wait_until_cached(&udp);

        cluster.lab.apply(&deny_policy(direction, pod));
        let list_isolated_pods = format!("nft list set ip svcnet-policy {}-pods", direction.to_lowercase());
        wait_until("the policy is in the kernel", || {
            cluster.shell(node, &list_isolated_pods).contains("elements")
        });
        assert!(!tcp.gets_response(), "{direction}");
        assert!(!udp.gets_response(), "{direction}");

        // The connection stays busy, and conntrack still has it, but that must not return it to the cache.
        let received = cluster.packets("far", "eth0");
        for _ in 0..5 {
            for _ in 0..200 {
                _ = udp.socket.send(b"?");
            }
            assert!(!udp.gets_response(), "{direction}");
        }
        assert!(cluster.packets("far", "eth0") - received < 20, "{direction}");

        cluster.lab.kubectl(&["delete", "networkpolicy", "deny"]).text();
        until("the policy is gone", || {
            Client::try_connect(&visitor, Type::DGRAM, to)
        });
        tcp.expect(b"?");
    }

    // The rules of other programs apply too.
    cluster.wait_until_cached(&udp);
    let chain = "type filter hook forward priority 0; meta l4proto udp drop;";
    cluster.shell("n2", &format!("nft 'table ip t {{ chain c {{ {chain} }}; }}'"));
    wait_until("the firewall drops the packets", || !udp.gets_response());
    cluster.wait_until_cached(&tcp);
}

/// Whether a client's round trips pass the link of a pod.
fn reaches(cluster: &Cluster, client: &Client, pod: &str) -> bool {
    let before = cluster.packets(pod, "eth0");
    (0..50).all(|_| client.gets_response()) && cluster.packets(pod, "eth0") - before >= 100
}

#[test]
fn slow_a_removed_endpoint_keeps_its_tcp_connections_and_loses_its_udp_flows() {
    let cluster = Cluster::up(&[]);
    let to = cluster.service("far")[0];
    let tcp = cluster.connect_cached(Type::STREAM, to);
    let udp = cluster.connect_cached(Type::DGRAM, to);

    let selector = r#"{"spec": {"selector": {"app": "near"}}}"#;
    cluster
        .lab
        .kubectl(&["patch", "svc", "far", "-p", selector])
        .text();
    wait_until("UDP moves to the new endpoint", || {
        reaches(&cluster, &udp, "near")
    });
    cluster.wait_until_cached(&udp);
    cluster.wait_until_cached(&tcp);
    assert!(reaches(&cluster, &udp, "near"));
    assert!(reaches(&cluster, &tcp, "far"));

    // A pod that replaces the endpoint has another link.
    cluster.lab.lab(&["pod", "rm"], &["near"]).text();
    cluster.lab.pod_with("next", "n1", "app=near", &[]);
    traffic::serve(&cluster.netns("next"));
    wait_until("UDP moves to the new pod", || reaches(&cluster, &udp, "next"));
    cluster.wait_until_cached(&udp);
}
