//! Pods of a lab: the time until a Deployment responds, and the resource usage of its idle pods.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use svcnet_e2e::{Lab, wait_until};

use crate::stats::{Spread, row};
use crate::{cpu, memory};

/// CPU time is counted in hundredths of a second, so idle processes need a while.
const IDLE_TIME: Duration = Duration::from_secs(20);

pub(crate) fn measure(rounds: usize, nodes: u32, pods: u32) -> Result<()> {
    let startup: Vec<f64> = (0..rounds).map(|_| time_to_first_response()).collect();
    row(
        "`lab up`, `kubectl create deployment` and `expose`, to the first answer",
        &Spread::s(&startup).to_string(),
        "target 2 s",
        "",
    );
    measure_idle(nodes, pods)
}

fn time_to_first_response() -> f64 {
    let start_time = Instant::now();
    let lab = Lab::up(&[]);
    lab.kubectl(&["create", "deployment", "web", "--image=nginx"])
        .text();
    let address = "--output=jsonpath={.spec.clusterIP}";
    let exposed = lab.kubectl(&["expose", "deployment", "web", "--port=80", address]);
    let url = format!("http://{}/", exposed.text());
    wait_until("the Deployment answers", || lab.curl("n1", &url).ok);
    start_time.elapsed().as_secs_f64()
}

fn format_usage(total: &Usage) -> String {
    format!(
        "{:.1} % of a core, {:.0} MB",
        100.0 * total.cores,
        total.megabytes
    )
}

fn measure_idle(nodes: u32, pods: u32) -> Result<()> {
    let lab = Lab::up(&["--nodes", &nodes.to_string()]);
    let empty = Usage::of(&lab)?;

    let start_time = Instant::now();
    let replicas = format!("--replicas={pods}");
    lab.kubectl(&["create", "deployment", "web", "--image=nginx", &replicas])
        .text();
    let ready = lab.kubectl(&["rollout", "status", "deployment/web", "--timeout=10m"]);
    ensure!(ready.ok, "the pods are not ready: {}", ready.err);
    let seconds = start_time.elapsed().as_secs_f64();

    let full = Usage::of(&lab)?;
    row(
        &format!("{nodes} nodes at rest, with {pods} pods; without"),
        &format!("{}; ready after {seconds:.1} s", format_usage(&full)),
        &format_usage(&empty),
        "",
    );

    let cores_per_pod = (full.cores - empty.cores) / f64::from(pods);
    let megabytes_per_pod = (full.megabytes - empty.megabytes) / f64::from(pods);
    row(
        "one pod at rest: its server, its supervisor, and its share of the agents",
        &format!(
            "{:.3} % of a core, {megabytes_per_pod:.1} MB",
            100.0 * cores_per_pod
        ),
        "targets 0.1 %, 5 MB",
        "",
    );
    Ok(())
}

/// The resource usage of all processes of a lab.
struct Usage {
    cores: f64,
    megabytes: f64,
}

impl Usage {
    fn of(lab: &Lab) -> Result<Self> {
        std::thread::sleep(memory::SETTLE);
        let state = lab.state();
        let members = state["members"].as_array().context("the lab has no members")?;
        let pids = members
            .iter()
            .filter_map(|member| member["pids"].as_array())
            .flatten();
        let pids: Vec<u32> = pids.filter_map(|pid| pid.as_u64()?.try_into().ok()).collect();

        let before = cpu_seconds(&pids)?;
        std::thread::sleep(IDLE_TIME);
        Ok(Self {
            cores: (cpu_seconds(&pids)? - before) / IDLE_TIME.as_secs_f64(),
            megabytes: pids.iter().map(|pid| memory::pss_mb(*pid)).sum::<Result<f64>>()?,
        })
    }
}

fn cpu_seconds(pids: &[u32]) -> Result<f64> {
    pids.iter().map(|pid| cpu::of_process(*pid)).sum()
}
