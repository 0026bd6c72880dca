//! `lab pod`: runs pods, each under a supervisor (`svcnet pod run`) on one of the nodes.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use nix::sys::signal::Signal;
use svcnet_netlink::netns::NetNs;

use crate::cluster_pods;
pub use crate::compat::pods::*;
use crate::names::{LabName, Member, NameError, NodeId, PodName};
use crate::pod::ContainerPort;
use crate::pod::cleanup_record::{CleanupRecord, Stage};
use crate::process::{self, Launch, ProcessId, last_lines};
use crate::state::{LabDir, LabRecord, PodRecord};

const POLL_INTERVAL: Duration = Duration::from_millis(3);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
const LOG_LINES: usize = 10;

#[derive(Debug, Clone)]
pub struct PodOptions {
    pub name: PodName,
    pub node: NodeId,
    /// Kubernetes namespace of the pod.
    pub namespace: String,
    pub labels: Vec<(String, String)>,
    pub ports: Vec<ContainerPort>,
    /// Empty for the built-in responder.
    pub command: Vec<String>,
    /// Whether to wait until it is ready, instead of until it has an address.
    pub wait: bool,
}

/// Runs a pod and returns its address.
pub fn run(lab: &LabName, options: &PodOptions) -> anyhow::Result<Option<IpAddr>> {
    let dir = LabDir::of(lab);
    let lab_record = dir.record()?;
    dir.expect_node(options.node)?;
    if lab_record.sites.find(options.name.as_str()).is_some() {
        return Err(NameError::Taken(options.name.to_string()).into());
    }

    if let Some(existing) = dir.pod(&options.name).record()? {
        if existing.process.is_some_and(ProcessId::is_alive) {
            let pod = &options.name;
            let option = lab.option();
            bail!(
                "lab {lab} already has a pod {pod}, on {}: `svcnet lab pod rm{option} {pod}` removes it",
                existing.node
            );
        }
        // The earlier pod exited or was killed, and may have left objects behind, even on another node.
        remove(lab, &options.name)?;
    }

    let record = PodRecord {
        node: options.node,
        namespace: options.namespace.clone(),
        process: None,
        args: supervisor_args(&dir, &lab_record, options),
        resume: false,
    };
    start(&dir, &options.name, record)?;
    wait_for_pod(&dir, &options.name, options.wait)
}

fn node_netns(dir: &LabDir, node: NodeId) -> anyhow::Result<NetNs> {
    let lab = dir.name();
    NetNs::open(&lab.netns(&Member::Node(node))).with_context(|| {
        let option = lab.option();
        format!(
            "node {node} of lab {lab} has no network namespace: `svcnet lab down{option}` removes what is \
             left of the lab"
        )
    })
}

fn supervisor_args(dir: &LabDir, lab_record: &LabRecord, options: &PodOptions) -> Vec<String> {
    let node = options.node;
    let mut flags = vec![
        ("--namespace", options.namespace.clone()),
        ("--netns", dir.name().netns(&Member::Pod(options.name.clone()))),
        ("--node-name", node.to_string()),
        ("--node-ip", lab_record.node_ips(node)),
        ("--run-dir", dir.node(node).run().display().to_string()),
        ("--kubeconfig", dir.kubeconfig().display().to_string()),
    ];
    for (key, value) in &options.labels {
        flags.push(("--label", format!("{key}={value}")));
    }
    for port in &options.ports {
        flags.push(("--container-port", port.to_string()));
    }

    let mut args: Vec<String> = ["pod", "run", options.name.as_str()].map(str::to_string).to_vec();
    for (flag, value) in flags {
        args.extend([flag.to_string(), value]);
    }
    if !options.command.is_empty() {
        args.push("--".to_string());
        args.extend(options.command.iter().cloned());
    }

    args
}

fn start(dir: &LabDir, name: &PodName, mut record: PodRecord) -> anyhow::Result<()> {
    let lab_record = dir.record()?;
    let agent = dir.node(record.node).record()?.and_then(|node| node.process);
    let netns = node_netns(dir, record.node)?;
    if !agent.is_some_and(ProcessId::is_alive) {
        let node = record.node;
        let option = dir.name().option();
        bail!("{node} is stopped: `svcnet lab node start{option} {node}` starts it");
    }

    let pod = dir.pod(name);
    pod.create()?;
    let launch = Launch {
        program: lab_record.binary,
        args: record.args.iter().map(Into::into).collect(),
        log: pod.log(),
        netns: &netns,
    };

    let child = launch.start()?;
    record.process = i32::try_from(child.id()).ok().and_then(ProcessId::of);
    record.resume = false;
    Ok(pod.write_record(&record)?)
}

/// Waits until a pod is ready, or only until it has an address.
fn wait_for_pod(dir: &LabDir, name: &PodName, until_ready: bool) -> anyhow::Result<Option<IpAddr>> {
    let pod = dir.pod(name);
    let Some(record) = pod.record()? else {
        return Ok(None);
    };

    let run_dir = dir.node(record.node).run();
    let netns = dir.name().netns(&Member::Pod(name.clone()));
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let current = CleanupRecord::read(&run_dir, &netns)?;
        if let Some(current) = current
            && Some(current.supervisor) == record.process
        {
            match current.stage {
                Stage::Ready => return Ok(current.address),
                _ if !until_ready && current.address.is_some() => return Ok(current.address),
                Stage::Waiting => {
                    return Err(not_ready_error(dir, name, "exited and restarts with back-off"));
                }
                Stage::Starting | Stage::NotReady => {}
            }
        }

        if !record.process.is_some_and(ProcessId::is_alive) {
            let log = last_lines(&pod.log(), LOG_LINES);
            pod.remove()?;
            bail!("pod {name} did not start:\n{log}");
        }
        if Instant::now() > deadline {
            return Err(not_ready_error(
                dir,
                name,
                "is not listening on all its ports after one minute",
            ));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The error for a pod that is running, but does not become ready.
fn not_ready_error(dir: &LabDir, name: &PodName, reason: &str) -> anyhow::Error {
    let option = dir.name().option();
    let log = last_lines(&dir.pod(name).log(), LOG_LINES);
    anyhow!(
        "pod {name} {reason}. It keeps running; `svcnet lab pod rm{option} {name}` removes it. Last log \
         lines:\n{log}"
    )
}

/// Removes a pod: its Pod object, its process and its network namespace.
pub fn remove(lab: &LabName, name: &PodName) -> anyhow::Result<()> {
    let dir = LabDir::of(lab);
    dir.record()?;
    let pod = dir.pod(name);
    let Some(record) = pod.record()? else {
        if let Some(pod) = cluster_pods::find(lab, name.as_str()) {
            let option = lab.option();
            let namespace = pod.of.namespace;
            bail!(
                "pod {name} belongs to the cluster: `svcnet lab exec{option} n1 kubectl delete pod -n \
                 {namespace} {name}` deletes it"
            );
        }
        bail!("lab {lab} has no pod {name}; `svcnet lab list` shows its members");
    };

    let supervisor: Vec<ProcessId> = record.process.into_iter().collect();
    process::stop(&supervisor, Signal::SIGTERM, STOP_TIMEOUT)?;

    let netns = lab.netns(&Member::Pod(name.clone()));
    if CleanupRecord::read(&dir.node(record.node).run(), &netns)?.is_some() {
        remove_leftovers(&dir, name, &record, &netns)?;
    }

    Ok(pod.remove()?)
}

/// Runs `svcnet pod rm` on the node, after a supervisor was killed.
fn remove_leftovers(dir: &LabDir, name: &PodName, record: &PodRecord, netns: &str) -> anyhow::Result<()> {
    let node = node_netns(dir, record.node)?;
    let run_dir = dir.node(record.node).run();
    let args = [
        "pod".into(),
        "rm".into(),
        name.as_str().into(),
        "--netns".into(),
        netns.into(),
        "--run-dir".into(),
        run_dir.into_os_string(),
        "--kubeconfig".into(),
        dir.kubeconfig().into_os_string(),
    ];

    let log = dir.pod(name).log();
    let launch = Launch {
        program: dir.record()?.binary,
        args: args.to_vec(),
        log: log.clone(),
        netns: &node,
    };

    let exit = launch.start()?.wait();
    if !exit.is_ok_and(|status| status.success()) {
        bail!(
            "pod {name} could not be removed:\n{}",
            last_lines(&log, LOG_LINES)
        );
    }
    Ok(())
}

pub fn on_node(dir: &LabDir, node: NodeId) -> Vec<(PodName, PodRecord)> {
    dir.pods()
        .into_iter()
        .filter_map(|name| {
            let record = dir.pod(&name).record().ok()??;
            Some((name, record))
        })
        .filter(|(_, record)| record.node == node)
        .collect()
}

/// Restarts the pods that were stopped with their node.
pub fn resume(dir: &LabDir, node: NodeId, until_ready: bool) -> anyhow::Result<()> {
    let pods: Vec<_> = on_node(dir, node)
        .into_iter()
        .filter(|(_, record)| record.resume && !record.process.is_some_and(ProcessId::is_alive))
        .collect();

    for (name, record) in &pods {
        start(dir, name, record.clone())?;
    }

    if until_ready {
        for (name, _) in &pods {
            wait_for_pod(dir, name, true)?;
        }
    }

    Ok(())
}
