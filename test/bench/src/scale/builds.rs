//! Compares builds of svcnet, such as those with different allocators or linker options: the cost of starting
//! a process, and a server's CPU time and memory while the same pods come and go repeatedly.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::control_plane::ControlPlane;
use super::kubelet::Kubelets;
use super::workload::Workload;
use super::{PODS_PER_NODE, WARM_UP, run_isolated};
use crate::stats::{Spread, median, ratios, row};

const PLUGIN_STARTS_PER_ROUND: usize = 100;

#[derive(clap::Args)]
pub(crate) struct Plan {
    /// The svcnet binaries. The first is the peer of the others.
    #[arg(required = true)]
    binaries: Vec<PathBuf>,
    /// Rounds; in each, every server rolls out the pods and deletes them.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Number of nodes, at most 250. Each node gets 30 pods.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..=250))]
    nodes: u8,
    /// Idle time before memory is measured, in seconds.
    #[arg(long, default_value_t = 100)]
    settle_seconds: u64,
}

/// The server of one binary, which runs through all rounds.
struct Build {
    binary: PathBuf,
    kubelets: Kubelets,
    workload: Workload,
    server: ControlPlane,
    samples: Samples,
}

/// Each vector has one value for each round. Memory is anonymous memory.
#[derive(Default)]
struct Samples {
    binary_mb: f64,
    idle_mb: f64,
    plugin_start_ms: Vec<f64>,
    rollout_cpu_ms: Vec<f64>,
    deletion_cpu_ms: Vec<f64>,
    with_pods_mb: Vec<f64>,
    after_deletion_mb: Vec<f64>,
}

pub(crate) fn measure(plan: &Plan) -> Result<()> {
    run_isolated(async || {
        let mut builds = start(plan).await?;
        for _ in 0..plan.runs {
            time_plugin_starts(&mut builds)?;
            churn(plan, &mut builds).await?;
        }

        for (index, build) in builds.iter().enumerate() {
            print(build, (index > 0).then_some(&builds[0]));
        }
        Ok(())
    })
}

impl Plan {
    fn pods(&self) -> usize {
        usize::from(self.nodes) * PODS_PER_NODE
    }
}

async fn start(plan: &Plan) -> Result<Vec<Build>> {
    let mut servers = Vec::new();
    for binary in &plan.binaries {
        let binary = std::path::absolute(binary)?;
        let server = ControlPlane::svcnet_from(&binary).await;
        servers.push((server.with_context(|| binary.display().to_string())?, binary));
    }
    tokio::time::sleep(WARM_UP).await;

    let mut builds = Vec::new();
    for (server, binary) in servers {
        let samples = Samples {
            binary_mb: binary.metadata()?.len() as f64 / 1e6,
            idle_mb: server.anonymous_mb()?,
            ..Samples::default()
        };
        builds.push(Build {
            binary,
            kubelets: Kubelets::start(&server, plan.nodes).await?,
            workload: Workload::prepare(server.admin().await?, plan.pods()).await?,
            server,
            samples,
        });
    }
    Ok(builds)
}

/// The binaries alternate, so that a change in the machine's speed affects all alike.
fn time_plugin_starts(builds: &mut [Build]) -> Result<()> {
    let mut times = vec![Vec::new(); builds.len()];
    for _ in 0..PLUGIN_STARTS_PER_ROUND {
        for (build, times) in builds.iter().zip(&mut times) {
            times.push(plugin_start_ms(&build.binary)?);
        }
    }

    for (build, times) in builds.iter_mut().zip(&times) {
        build.samples.plugin_start_ms.push(median(times));
    }
    Ok(())
}

/// The duration of the CNI command VERSION, which only starts the process and prints a constant.
fn plugin_start_ms(binary: &Path) -> Result<f64> {
    let started = Instant::now();
    let status = Command::new(binary)
        .env("CNI_COMMAND", "VERSION")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()?;
    ensure!(status.success(), "{}: {status}", binary.display());
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

/// The servers work one after the other, and share the idle time.
async fn churn(plan: &Plan, builds: &mut [Build]) -> Result<()> {
    let settle = Duration::from_secs(plan.settle_seconds);
    let per_pod_ms = 1e3 / plan.pods() as f64;

    for build in &mut *builds {
        let before = build.server.cpu_seconds()?;
        let rollout = build.workload.roll_out(build.kubelets.running());
        build.kubelets.supervise(rollout).await?;
        let seconds = build.server.cpu_seconds()? - before;
        build.samples.rollout_cpu_ms.push(seconds * per_pod_ms);
    }
    tokio::time::sleep(settle).await;

    for build in &mut *builds {
        build.samples.with_pods_mb.push(build.server.anonymous_mb()?);

        let before = build.server.cpu_seconds()?;
        let deletion = build.workload.delete(build.kubelets.running());
        build.kubelets.supervise(deletion).await?;
        let seconds = build.server.cpu_seconds()? - before;
        build.samples.deletion_cpu_ms.push(seconds * per_pod_ms);

        build.workload.delete_events().await?;
    }
    tokio::time::sleep(settle).await;

    for build in builds {
        build.samples.after_deletion_mb.push(build.server.anonymous_mb()?);
    }
    Ok(())
}

fn print(build: &Build, peer: Option<&Build>) {
    let name = build.binary.display();
    let compare = |what: &str, unit: &'static str, read: fn(&Samples) -> &[f64]| {
        let what = format!("{name}: {what}");
        let ours = read(&build.samples);
        let format = |values| Spread::new(values, 2).unit(unit).to_string();

        match peer.map(|peer| read(&peer.samples)) {
            Some(theirs) => {
                let ratio = Spread::new(&ratios(ours, theirs), 2).to_string();
                row(&what, &format(ours), &format(theirs), &ratio);
            }
            None => row(&what, &format(ours), "", ""),
        }
    };

    compare("size", " MB", |s| std::slice::from_ref(&s.binary_mb));
    compare("start of the CNI plugin", " ms", |s| &s.plugin_start_ms);
    compare("CPU time per pod, rollout", " ms", |s| &s.rollout_cpu_ms);
    compare("CPU time per pod, deletion", " ms", |s| &s.deletion_cpu_ms);
    compare("memory at the start", " MB", |s| std::slice::from_ref(&s.idle_mb));
    compare("memory with all pods", " MB", |s| &s.with_pods_mb);
    compare("memory after deleting them", " MB", |s| &s.after_deletion_mb);

    // A median would hide growth.
    let rounds = format!("{:.1?} MB", build.samples.after_deletion_mb);
    row(&format!("{name}: the same in each round"), &rounds, "", "");
}
