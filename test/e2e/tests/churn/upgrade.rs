//! A cluster is upgraded node by node under the traffic of the fault run, and keeps working with old and new
//! nodes mixed.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::net::TcpStream;

use crate::churn::faults::cluster::{run_svcnet, wireguard_processes};
use crate::churn::faults::fault::{Fault, Kind};
use crate::churn::faults::release::Release;
use crate::churn::faults::topology::{Host, Topology};
use crate::churn::faults::trial::{Tolerance, Trial};
use crate::churn::faults::workload::pod_ip;
use crate::churn::faults::{backend, sandbox};

#[test]
fn slow_an_upgrade_to_this_version_on_wireguard_loses_nothing() {
    sandbox::run(&["wireguard"], |topology, logs| {
        // The server and relay, and a node behind a router with both direct and relayed paths.
        let hosts = ["n1", "n3"].map(|name| topology.host(name));
        upgrade(topology, logs, &Release::CURRENT, &svcnet_e2e::binary(), &hosts);
    });
}

#[test]
#[ignore = "takes minutes, and needs the binary of a release: test/upgrade runs it"]
fn an_upgrade_node_by_node_loses_only_what_is_documented() {
    let (release, old) = match std::env::var("SVCNET_RELEASE") {
        Ok(commit) => {
            let old = std::env::var_os("SVCNET_RELEASE_BIN").expect("SVCNET_RELEASE_BIN");
            (Release::from_commit(&commit), PathBuf::from(old))
        }
        Err(_) => (Release::CURRENT, svcnet_e2e::binary()),
    };

    let topologies = ["vxlan", "wireguard"];
    let count = if release.has_wireguard { 2 } else { 1 };
    sandbox::run(&topologies[..count], |topology, logs| {
        let hosts = topology.nodes();
        upgrade(topology, logs, &release, &old, &hosts);
    });
}

fn upgrade(topology: Topology, logs: &Path, release: &Release, old: &Path, hosts: &[Host]) {
    let nodes = topology.nodes();
    let mut trial = Trial::start(topology, logs, release, [old, &svcnet_e2e::binary()]);
    let isolated = start_isolated_pod(&mut trial, &nodes[1]);

    for &target in hosts {
        // The first releases leave nothing behind that sends heartbeats or renews the Lease, and their
        // announcers give up a peer after a fixed 0.7 s, which a busy machine can exceed at any time.
        let is_lossy = !release.hands_over_everything;
        let tolerance = Tolerance {
            interrupted: release.interrupted_components(target.name),
            addresses_may_move: is_lossy,
            lease_may_expire: is_lossy,
        };
        let devices = wireguard_processes(target.name);
        trial.run_fault(&planned_fault(Kind::Upgrade, target), &tolerance);

        trial.poll(|_| {
            for pid in wireguard_processes(target.name) {
                ensure!(
                    !devices.contains(&pid),
                    "the old WireGuard process {pid} still runs"
                );
            }
            Ok(())
        });

        let new = start_pod(&mut trial, &format!("after-{}", target.name), &target);
        for node in &nodes {
            trial.poll(|trial| connect(trial, node, new));
        }
        assert!(
            connect(&trial, &nodes[2], isolated).is_err(),
            "the policy does not hold after {}",
            target.name
        );
    }

    // Now that all nodes run this version, nothing may be lost. This also judges the traffic since the last
    // upgrade.
    trial.run_fault(&planned_fault(Kind::Restart, nodes[1]), &Tolerance::default());
    for node in &nodes {
        trial.poll(|_| {
            let status = run_svcnet(node.name, &["status"]);
            ensure!(
                status.ok,
                "svcnet status on {}: {}{}",
                node.name,
                status.out,
                status.err
            );
            Ok(())
        });
    }
    trial.finish();
}

fn planned_fault(kind: Kind, target: Host) -> Fault {
    Fault {
        kind,
        target,
        duration: Duration::ZERO,
        choice: 0,
    }
}

fn start_pod(trial: &mut Trial, name: &str, node: &Host) -> Ipv4Addr {
    trial.cluster.spawn_pod(name, node, &[&format!("app={name}")]);
    let address = pod_ip(&trial.api, name);
    backend::start(&trial.runtime, name, node.name);
    address
}

/// Starts a pod that a NetworkPolicy closes to other nodes.
fn start_isolated_pod(trial: &mut Trial, node: &Host) -> Ipv4Addr {
    let other = trial.cluster.topology.nodes()[2];
    let address = start_pod(trial, "isolated", node);
    trial.poll(|trial| connect(trial, &other, address));

    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "isolated"},
        "spec": {"podSelector": {"matchLabels": {"app": "isolated"}}, "policyTypes": ["Ingress"]},
    });
    trial.api.create(
        "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies",
        &policy,
    );
    trial.poll(|trial| {
        ensure!(
            connect(trial, &other, address).is_err(),
            "the policy has no effect"
        );
        Ok(())
    });
    address
}

fn connect(trial: &Trial, from: &Host, pod: Ipv4Addr) -> Result<()> {
    let to = SocketAddr::from((pod, backend::PORT));
    trial.traffic.check_from(from.name, async move {
        TcpStream::connect(to).await?;
        Ok(())
    })
}
