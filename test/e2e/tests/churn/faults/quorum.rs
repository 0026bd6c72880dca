//! All servers restart while their managed etcd has no quorum.

use std::fs;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use svcnet_e2e::managed_etcd::{Direction, MemberState, PEER_PORT, Report};

use super::cluster::{data_dir, managed_etcd, run_svcnet};
use super::flows::Flow;
use super::path::Via;
use super::release::Release;
use super::topology::{FIRST_SERVER, Host, Topology};
use super::trial::{Tolerance, Trial};
use super::{growth, sandbox, workload};

/// This is longer than the default `--restart-grace-period`, so that the keepers stop too.
const OUTAGE: Duration = Duration::from_secs(45);

#[test]
fn slow_pods_reach_each_other_while_servers_restart_without_a_quorum() {
    sandbox::run(&["vxlan-managed"], |topology, logs| {
        let binary = svcnet_e2e::binary();
        let mut trial = Trial::start(topology.clone(), logs, &Release::CURRENT, [&binary, &binary]);
        for fault in growth(&topology, &mut Xoshiro256PlusPlus::seed_from_u64(1)) {
            trial.run_fault(&fault, &Tolerance::default());
        }

        trial.begin_fault("all servers restart without a quorum");
        for flow_state in &trial.traffic.flows {
            let is_affected = !is_between_pods(&flow_state.flow, &topology);
            flow_state.is_affected.store(is_affected, SeqCst);
        }

        let servers = trial.cluster.topology.select(Host::is_server);
        for server in &servers {
            managed_etcd(server.name).block(PEER_PORT, Direction::Both);
        }
        trial.poll(|_| check_quorum_is_lost());

        for server in &servers {
            restart(&mut trial, server);
        }
        std::thread::sleep(OUTAGE);
        trial
            .traffic
            .await_exchanges(|flow_state| is_between_pods(&flow_state.flow, &topology));

        for server in &servers {
            managed_etcd(server.name).unblock();
        }
        trial.recover();

        assert_no_failure_between_pods(&trial, &topology);
        trial.finish();
    });
}

/// Whether a pod connects to another, directly or through a Service. The kernel forwards that by itself.
fn is_between_pods(flow: &Flow, topology: &Topology) -> bool {
    let nodes = topology.nodes();
    let is_from_pod = nodes.iter().any(|node| workload::pod_name(node) == flow.from);
    is_from_pod && matches!(flow.route.via, Via::PodAddress | Via::Service)
}

fn check_quorum_is_lost() -> Result<()> {
    let data_dir = data_dir(FIRST_SERVER).display().to_string();
    let args = ["etcd", "members", "-o", "json", "--data-dir", &data_dir];
    let report: Report = serde_json::from_str(&run_svcnet(FIRST_SERVER, &args).out)?;

    let mut members = report.members.iter();
    ensure!(
        members.all(|member| member.state != MemberState::Healthy),
        "{report:?}"
    );
    Ok(())
}

/// Restarts a server, and returns once it waits for the quorum.
fn restart(trial: &mut Trial, server: &Host) {
    trial.cluster.stop(server.name, Signal::SIGTERM);
    let path = trial.cluster.log(server.name);
    let offset = fs::read(&path).unwrap().len();
    trial.cluster.spawn(server);

    trial.poll(|_| {
        let log = fs::read(&path)?;
        let is_waiting = String::from_utf8_lossy(&log[offset..]).contains("svcnet etcd reset");
        ensure!(is_waiting, "{} does not wait for the quorum", server.name);
        Ok(())
    });
}

fn assert_no_failure_between_pods(trial: &Trial, topology: &Topology) {
    let flows = &trial.traffic.flows;
    let has_flows = flows
        .iter()
        .any(|flow_state| is_between_pods(&flow_state.flow, topology));
    assert!(has_flows, "no flow is between pods");

    let failures = trial.traffic.failures.lock().unwrap().clone();
    let mut lines = Vec::new();
    for failure in failures {
        let flow = &flows[failure.flow].flow;
        if is_between_pods(flow, topology) {
            lines.push(format!("{flow} at {}: {}", failure.started, failure.error));
        }
    }
    assert!(lines.is_empty(), "{}", lines.join("\n"));
}
