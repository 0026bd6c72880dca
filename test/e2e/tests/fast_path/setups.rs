//! Setups in which the cache takes over only part of the path.

use std::net::SocketAddr;

use socket2::Type;
use svcnet_e2e::until;

use crate::cluster::{Cluster, restart};

/// Waits until TCP and UDP pass the bridges of both nodes this often per round trip, and then sends data.
#[track_caller]
fn carries_data(cluster: &Cluster, to: SocketAddr, passes: [u64; 2]) {
    for kind in [Type::STREAM, Type::DGRAM] {
        let client = cluster.connect(kind, to);
        until(&format!("{client:?} passes the bridges {passes:?} times"), || {
            (cluster.passes_per_trip(&client) == passes).then_some(())
        });
        if kind == Type::STREAM {
            client.stream(4 << 10);
        }
        assert_eq!(cluster.passes_per_trip(&client), passes, "{client:?}");
    }
}

#[test]
fn a_peer_needs_no_fast_path() {
    let cluster = Cluster::up_with(&[], |lab| restart(lab, "n2", &["--agent-arg=--fast-path=false"]));
    until("the self-test has passed", || {
        cluster.ops("n1", "/status").contains("tested with").then_some(())
    });
    carries_data(&cluster, cluster.service("far")[0], [0, 2]);
}

#[test]
fn wireguard_keeps_the_traffic_between_nodes() {
    let cluster = Cluster::up(&["--agent-arg=--overlay=wireguard"]);
    carries_data(&cluster, cluster.service("near")[0], [0, 0]);
    carries_data(&cluster, cluster.service("far")[0], [2, 2]);
}

#[test]
fn connections_are_cached_over_an_ipv6_underlay() {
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
    carries_data(&cluster, cluster.service("far")[0], [0, 0]);
}

#[test]
fn a_proxy_in_user_space_keeps_its_connections() {
    let cluster = Cluster::up(&["--agent-arg=--proxy-mode=userspace"]);
    carries_data(&cluster, cluster.pod("far")[0], [0, 0]);
    carries_data(&cluster, cluster.service("far")[0], [2, 0]);
}

#[test]
#[ignore = "needs a kernel with IPVS: test/vm/run fast-path"]
fn ipvs_keeps_its_connections() {
    let cluster = Cluster::up(&["--agent-arg=--proxy-mode=ipvs"]);
    carries_data(&cluster, cluster.pod("far")[0], [0, 0]);
    carries_data(&cluster, cluster.service("far")[0], [2, 0]);
}
