//! The control plane under simulated kubelets: CPU time per pod and memory, at several sizes, against
//! kube-apiserver with etcd, kube-controller-manager and kube-scheduler. Runs in a network namespace with
//! only a loopback link.

mod api;
pub(crate) mod builds;
mod control_plane;
mod kubelet;
mod objects;
mod workload;

use std::time::Duration;

use anyhow::Result;
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::OwnedNetNs;

use self::control_plane::ControlPlane;
use self::kubelet::Kubelets;
use self::workload::Workload;
use crate::stats::{Spread, ratios, row};

const PODS_PER_NODE: usize = 30;
/// Idle time before the first measurement, so that it includes nothing of the start.
const WARM_UP: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Plan {
    /// Rounds at each size; each measures both, one after the other.
    #[arg(long, default_value_t = 1)]
    runs: usize,
    /// Numbers of nodes, at most 250. Each node gets 30 pods.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "20,200",
        value_parser = clap::value_parser!(u8).range(1..=250)
    )]
    nodes: Vec<u8>,
    /// Idle time before memory is measured, in seconds.
    #[arg(long, default_value_t = 100)]
    settle_seconds: u64,
    /// Measures only svcnet.
    #[arg(long)]
    without_peer: bool,
}

/// The results of one round. CPU times are in milliseconds per pod, and memory is anonymous memory in MB.
#[derive(Debug)]
struct Sample {
    rollout_cpu: f64,
    deletion_cpu: f64,
    memory_at_start: f64,
    memory_after_rollout: f64,
    memory_with_pods: f64,
    memory_after_deletion: f64,
}

/// A row of the output.
struct Metric {
    name: &'static str,
    read: fn(&Sample) -> f64,
    unit: &'static str,
    bar: &'static str,
}

const METRICS: [Metric; 6] = [
    Metric {
        name: "CPU time per pod, rollout",
        read: |sample| sample.rollout_cpu,
        unit: " ms",
        bar: "bar 0.2",
    },
    Metric {
        name: "CPU time per pod, deletion",
        read: |sample| sample.deletion_cpu,
        unit: " ms",
        bar: "bar 0.2",
    },
    Metric {
        name: "anonymous memory at the start",
        read: |sample| sample.memory_at_start,
        unit: " MB",
        bar: "",
    },
    Metric {
        name: "anonymous memory right after the rollout",
        read: |sample| sample.memory_after_rollout,
        unit: " MB",
        bar: "",
    },
    Metric {
        name: "anonymous memory with all pods",
        read: |sample| sample.memory_with_pods,
        unit: " MB",
        bar: "bar 160 MB",
    },
    Metric {
        name: "anonymous memory after deleting them",
        read: |sample| sample.memory_after_deletion,
        unit: " MB",
        bar: "",
    },
];

pub(crate) fn measure(plan: &Plan) -> Result<()> {
    run_isolated(async || all_sizes(plan).await)
}

/// Runs `work` in a new network namespace.
fn run_isolated(work: impl AsyncFnOnce() -> Result<()> + Send) -> Result<()> {
    // The control planes use the disk of the build directory, since /tmp may be a tmpfs.
    let directory = std::env::current_dir()?.join("target");
    std::fs::create_dir_all(&directory)?;
    _ = tempfile::env::override_temp_dir(&directory);

    let netns = OwnedNetNs::unique("bench")?;
    Rtnl::open_in(&netns)?.set_loopback_up()?;
    // Threads and processes inherit the network namespace of the thread that starts them.
    netns.run(|| {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        runtime.block_on(work())
    })?
}

async fn all_sizes(plan: &Plan) -> Result<()> {
    let settle = Duration::from_secs(plan.settle_seconds);
    let mut first_size: Option<(u8, Vec<f64>)> = None;
    for &nodes in &plan.nodes {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..plan.runs {
            ours.push(round(ControlPlane::svcnet().await?, nodes, settle).await?);
            if !plan.without_peer {
                theirs.push(round(ControlPlane::kubernetes().await?, nodes, settle).await?);
            }
        }
        print(nodes, &ours, &theirs);

        let cpu: Vec<f64> = ours.iter().map(|sample| sample.rollout_cpu).collect();
        match &first_size {
            Some((first_nodes, first_cpu)) => row(
                &format!("svcnet's CPU time per pod, rollout: {nodes} nodes against {first_nodes}"),
                "",
                "",
                &Spread::new(&ratios(&cpu, first_cpu), 2).to_string(),
            ),
            None => first_size = Some((nodes, cpu)),
        }
    }

    Ok(())
}

async fn round(control_plane: ControlPlane, nodes: u8, settle: Duration) -> Result<Sample> {
    let pods = usize::from(nodes) * PODS_PER_NODE;
    let per_pod_ms = 1e3 / pods as f64;
    tokio::time::sleep(WARM_UP).await;
    let memory_at_start = control_plane.anonymous_mb()?;

    let mut kubelets = Kubelets::start(&control_plane, nodes).await?;
    let workload = Workload::prepare(control_plane.admin().await?, pods).await?;
    tokio::time::sleep(WARM_UP).await;

    let before = control_plane.cpu_seconds()?;
    kubelets.supervise(workload.roll_out(kubelets.running())).await?;
    let rollout_cpu = (control_plane.cpu_seconds()? - before) * per_pod_ms;
    let memory_after_rollout = control_plane.anonymous_mb()?;

    tokio::time::sleep(settle).await;
    let memory_with_pods = control_plane.anonymous_mb()?;

    let before = control_plane.cpu_seconds()?;
    kubelets.supervise(workload.delete(kubelets.running())).await?;
    let deletion_cpu = (control_plane.cpu_seconds()? - before) * per_pod_ms;
    tokio::time::sleep(settle).await;

    Ok(Sample {
        rollout_cpu,
        deletion_cpu,
        memory_at_start,
        memory_after_rollout,
        memory_with_pods,
        memory_after_deletion: control_plane.anonymous_mb()?,
    })
}

fn print(nodes: u8, ours: &[Sample], theirs: &[Sample]) {
    let pods = usize::from(nodes) * PODS_PER_NODE;
    for Metric {
        name,
        read,
        unit,
        bar,
    } in METRICS
    {
        let what = format!("{nodes} nodes, {pods} pods: {name}");
        let ours: Vec<f64> = ours.iter().map(read).collect();
        let theirs: Vec<f64> = theirs.iter().map(read).collect();
        let own = Spread::new(&ours, 1).unit(unit).to_string();

        if theirs.is_empty() {
            row(&what, &own, "", "");
            continue;
        }

        let peer = Spread::new(&theirs, 1).unit(unit).to_string();
        let ratio = format!("{} {bar}", Spread::new(&ratios(&ours, &theirs), 2));
        row(&what, &own, &peer, ratio.trim_end());
    }
}
