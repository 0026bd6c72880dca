//! `lab node`: stops and starts nodes, cuts and reconnects their cables.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::sys::signal::Signal;
use svcnet_netlink::netns::NetNs;

pub use crate::compat::node::*;
use crate::names::{LabName, Member, NodeId};
use crate::plan::NodePlan;
use crate::process::{self, ProcessId};
use crate::state::{LabDir, NodeRecord};
use crate::{cluster_pods, pods, segment, up};

const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const READY_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopScope {
    /// Agent (and server) and pods, as when the machine goes down.
    Machine,
    /// Only the agent (and server), as for an upgrade.
    Agent,
}

/// Stops pods before the agent, so that they can deregister. With SIGKILL, nothing can deregister.
pub fn stop(lab: &LabName, node: NodeId, signal: Signal, scope: StopScope) -> anyhow::Result<()> {
    let (dir, record) = find(lab, node)?;
    if scope == StopScope::Machine {
        let pods = pods::on_node(&dir, node);
        let supervisors: Vec<ProcessId> = pods
            .iter()
            .filter_map(|(_, record)| record.process)
            .filter(|process| process.is_alive())
            .collect();

        for (name, mut record) in pods {
            if record.process.is_some_and(ProcessId::is_alive) {
                record.resume = true;
            }
            dir.pod(&name).write_record(&record)?;

            if signal == Signal::SIGKILL
                && let Ok(netns) = NetNs::open(&lab.netns(&Member::Pod(name)))
                && let Ok(id) = netns.id()
            {
                process::stop(&supervisors, signal, Duration::ZERO)?;
                process::stop(&process::inside(&[id]), signal, Duration::ZERO)?;
            }
        }
        process::stop(&supervisors, signal, STOP_TIMEOUT)?;
    }

    let agent: Vec<ProcessId> = record.process.into_iter().collect();
    process::stop(&agent, signal, STOP_TIMEOUT)?;

    if scope == StopScope::Machine {
        if signal == Signal::SIGKILL {
            svcnet_handover::kill_keepers(&dir.node(node).run());
        } else {
            svcnet_handover::terminate_keepers(&dir.node(node).run());
        }
        // Stop the pods after their agent, which would restart them.
        cluster_pods::stop(lab, node, signal)?;
    }

    dir.node(node).write_record(&NodeRecord {
        process: None,
        args: record.args,
    })?;
    Ok(())
}

/// Restarts a node and the pods that were stopped with it. Returns false if the node was running.
pub fn start(lab: &LabName, node: NodeId, extra_args: &[String], wait: bool) -> anyhow::Result<bool> {
    let (dir, record) = find(lab, node)?;
    if record.process.is_some_and(ProcessId::is_alive) {
        // An earlier start may have given up before the node was ready.
        pods::resume(&dir, node, wait)?;
        return Ok(false);
    }

    let lab_record = dir.record()?;
    let mut plan = NodePlan::of(&lab_record, node, Some(extra_args));
    if extra_args.is_empty() {
        // Reuse the arguments of the last start.
        plan.args = record.args;
    }

    up::start_node(&dir, &lab_record, &plan)?;

    if wait {
        let deadline = Instant::now() + READY_TIMEOUT;
        up::wait_for_nodes(&dir, &[node], deadline, &|_| {})?;
        let server = dir
            .node(NodeId::SERVER)
            .record()?
            .and_then(|server| server.process);
        if server.is_some_and(ProcessId::is_alive) {
            up::wait_for_api(&dir, &[node], deadline)?;
        }
    }

    pods::resume(&dir, node, wait)?;
    Ok(true)
}

/// Cuts the cable of a node, a router or the client (`up` false), or reconnects it.
pub fn set_cable(lab: &LabName, member: &Member, up: bool) -> anyhow::Result<()> {
    let dir = LabDir::of(lab);
    match member {
        Member::Node(node) => dir.expect_node(*node)?,
        Member::Client => dir.record().map(drop)?,
        _ if dir.record()?.sites.find(&member.to_string()).is_some() => {}
        _ => bail!("{member} has no cable: nodes, routers and `client` have one"),
    }

    segment::set_cable(lab, member, up)
}

fn find(lab: &LabName, node: NodeId) -> anyhow::Result<(LabDir, NodeRecord)> {
    let dir = LabDir::of(lab);
    dir.expect_node(node)?;
    let record = dir.node(node).record()?.with_context(|| {
        let option = lab.option();
        format!(
            "node {node} of lab {lab} was never started: `svcnet lab down{option}` removes the incomplete lab"
        )
    })?;
    Ok((dir, record))
}
