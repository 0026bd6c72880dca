//! Setups in which the cache takes over only part of the path.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;
use socket2::Type;
use svcnet_e2e::{until, wait_until};

use crate::fast_path::cluster::{Cluster, restart};
use crate::fast_path::traffic;

/// Waits until TCP and UDP pass the bridges of both nodes this often per round trip, and then sends data.
#[track_caller]
fn assert_carries_data(cluster: &Cluster, to: SocketAddr, passes: [u64; 2]) {
    for kind in [Type::STREAM, Type::DGRAM] {
        let client = cluster.connect(kind, to);
        wait_until(&format!("{client:?} passes the bridges {passes:?} times"), || {
            cluster.passes_per_trip(&client) == passes
        });
        if kind == Type::STREAM {
            client.stream(4 << 10);
        }
        assert_eq!(cluster.passes_per_trip(&client), passes, "{client:?}");
    }
}

#[test]
fn slow_a_peer_needs_no_fast_path() {
    let cluster = Cluster::up_with(&[], |lab| restart(lab, "n2", &["--agent-arg=--fast-path=false"]));
    wait_until("the self-test has passed", || {
        cluster.ops("n1", "/status").contains("tested with")
    });
    assert_carries_data(&cluster, cluster.service("far")[0], [0, 2]);
}

fn network_address(range: &str) -> Ipv4Addr {
    range.split('/').next().unwrap().parse().unwrap()
}

/// Sets up the lab's client as flannel's backend `vxlan` does, and returns the address of an echo server in
/// its pod range.
fn join_as_flannel(cluster: &Cluster) -> SocketAddr {
    // flannel's address is random, while those of svcnet's nodes derive from their names.
    const MAC: &str = "5e:11:22:33:44:55";
    const PREFIX: &str = "flannel.alpha.coreos.com";

    let lab = &cluster.lab;
    let local_ip = "ip -4 -br address show dev eth0 | awk '{print $3}' | cut -d/ -f1";
    let local_ip = cluster.shell("client", local_ip).trim().to_string();
    let annotations = json!({
        format!("{PREFIX}/kube-subnet-manager"): "true",
        format!("{PREFIX}/backend-type"): "vxlan",
        format!("{PREFIX}/backend-data"): json!({"VNI": 1, "VtepMAC": MAC}).to_string(),
        format!("{PREFIX}/public-ip"): local_ip,
    });
    let metadata = json!({"name": "flannel", "annotations": annotations});
    lab.apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}).to_string());

    let value = |node: &str, path: &str| until(path, || lab.value(&format!("node/{node}"), path));
    let annotation = |name: &str| {
        let prefix = PREFIX.replace('.', "\\.");
        value("n1", &format!("{{.metadata.annotations.{prefix}/{name}}}"))
    };

    let data: serde_json::Value = serde_json::from_str(&annotation("backend-data")).unwrap();
    let peer = annotation("public-ip");
    let peer_mac = data["VtepMAC"].as_str().unwrap();
    let range = value("flannel", "{.spec.podCIDR}");
    let peer_range = value("n1", "{.spec.podCIDR}");

    let gateway = network_address(&peer_range);
    let pod = Ipv4Addr::from(u32::from(network_address(&range)) + 2);

    // `remote` replaces flannel's forwarding entry for n1, because the test VM has no `bridge` program.
    let commands = format!(
        "ip link add flannel.1 address {MAC} up type vxlan id 1 \
           local {local_ip} remote {peer} dstport 8472 nolearning
         ip address add {pod}/32 dev flannel.1
         ip neighbour add {gateway} lladdr {peer_mac} dev flannel.1 nud permanent
         ip route replace {peer_range} via {gateway} dev flannel.1 onlink"
    );
    cluster.shell("client", &commands);
    traffic::serve(&cluster.netns("client"));
    (pod, traffic::PORT).into()
}

#[test]
fn slow_a_peer_may_run_flannel() {
    let cluster = Cluster::up(&[]);
    let pod = join_as_flannel(&cluster);
    cluster.wait_for_self_test();
    assert_carries_data(&cluster, pod, [0, 0]);

    let client = cluster.connect_cached(Type::STREAM, pod);
    wait_until("the cache encapsulates the packets itself", || {
        let before = cluster.packets("n1", "svcnet.1");
        for _ in 0..100 {
            client.echo(b"ping");
        }
        cluster.packets("n1", "svcnet.1") - before < 50
    });
}

#[test]
fn wireguard_keeps_the_traffic_between_nodes() {
    let cluster = Cluster::up(&["--agent-arg=--overlay=wireguard"]);
    assert_carries_data(&cluster, cluster.service("near")[0], [0, 0]);
    assert_carries_data(&cluster, cluster.service("far")[0], [2, 2]);
}

#[test]
fn slow_connections_are_cached_over_an_ipv6_underlay() {
    let args = [
        "--dual-stack",
        "--server-arg=--node-ip=fd00:172:30::11",
        "--server-arg=--tls-san=172.30.0.11",
        "--server-arg=--cluster-cidr=fd00:10:244::/48",
        "--server-arg=--service-cluster-ip-range=fd00:10:96::/112",
    ];

    let cluster = Cluster::up_with(&args, |lab| {
        restart(lab, "n2", &["--agent-arg=--node-ip=fd00:172:30::12"]);
    });

    assert!(
        cluster
            .shell("n1", "ip -d link show type vxlan")
            .contains("local fd00:172:30::11")
    );
    assert_carries_data(&cluster, cluster.service("far")[0], [0, 0]);
}

#[test]
fn slow_a_proxy_in_user_space_keeps_its_connections() {
    let cluster = Cluster::up(&["--agent-arg=--proxy-mode=userspace"]);
    assert_carries_data(&cluster, cluster.pod("far")[0], [0, 0]);
    assert_carries_data(&cluster, cluster.service("far")[0], [2, 0]);
}

#[test]
#[ignore = "needs a kernel with IPVS: test/vm/run fast-path"]
fn ipvs_keeps_its_connections() {
    let cluster = Cluster::up(&["--agent-arg=--proxy-mode=ipvs"]);
    assert_carries_data(&cluster, cluster.pod("far")[0], [0, 0]);
    assert_carries_data(&cluster, cluster.service("far")[0], [2, 0]);
}
