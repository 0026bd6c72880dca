//! Time until a lab responds, and memory and wake-ups of idle processes.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use svcnet_e2e::{Lab, wait_until};

use crate::cpu::WakeUps;
use crate::memory;
use crate::stats::{Spread, ratios, row};

/// It includes one round of the readiness probes.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// The measurements of an idle process, one for each round.
#[derive(Default)]
struct IdleUsage {
    megabytes: Vec<f64>,
    wake_ups_per_second: Vec<f64>,
}

/// Brings up labs of three nodes with a Service of two pods, one by one, and for comparison the same
/// namespaces and links made with `ip`, with nothing running in them.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let mut startup = Vec::new();
    let mut baseline = Vec::new();
    let mut server = IdleUsage::default();
    let mut agent = IdleUsage::default();
    for round in 0..rounds {
        baseline.push(create_links_with_ip(round)?);

        let start_time = Instant::now();
        let lab = Lab::up(&[]);
        lab.web();
        lab.apply(
            "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\n\
             spec: {selector: {app: nginx}, ports: [{port: 80}]}\n",
        );
        let url = format!("http://{}/", lab.cluster_ip("nginx"));
        wait_until("the Service answers", || lab.curl("n1", &url).ok);
        startup.push(start_time.elapsed().as_secs_f64());

        std::thread::sleep(memory::SETTLE);
        let server_pid = pid(&lab, "n1")?;
        let agent_pid = pid(&lab, "n3")?;
        let server_wake_ups = WakeUps::read(server_pid)?;
        let agent_wake_ups = WakeUps::read(agent_pid)?;

        std::thread::sleep(IDLE_TIME);
        server.record(server_pid, &server_wake_ups)?;
        agent.record(agent_pid, &agent_wake_ups)?;
    }

    row(
        "`lab up`, 3 nodes, 2 pods, to the first answer; the bare links by `ip`",
        &Spread::s(&startup).to_string(),
        &Spread::s(&baseline).to_string(),
        &Spread::new(&ratios(&startup, &baseline), 1).to_string(),
    );
    server.print("server with agent", "35 MB");
    agent.print("agent", "22 MB");
    Ok(())
}

impl IdleUsage {
    /// `wake_ups_before` is the process's count at the start of [`IDLE_TIME`].
    fn record(&mut self, pid: u32, wake_ups_before: &WakeUps) -> Result<()> {
        let wake_ups = WakeUps::read(pid)?.since(wake_ups_before);
        self.wake_ups_per_second.push(wake_ups / IDLE_TIME.as_secs_f64());
        self.megabytes.push(memory::resident_mb(pid)?);
        Ok(())
    }

    fn print(&self, process: &str, target: &str) {
        let rate = Spread::new(&self.wake_ups_per_second, 1).to_string();
        row(&format!("wake-ups per second, idle: {process}"), &rate, "", "");
        row(
            &format!("resident memory, idle, program text included: {process}"),
            &Spread::new(&self.megabytes, 1).unit(" MB").to_string(),
            &format!("target {target}"),
            "",
        );
    }
}

/// The process of a node's server or agent.
pub(crate) fn pid(lab: &Lab, node: &str) -> Result<u32> {
    let state = lab.state();
    let members = state["members"].as_array().context("the lab has no members")?;
    let member = members
        .iter()
        .find(|member| member["name"] == node)
        .context("no such node")?;
    let pids: Vec<u32> = serde_json::from_value(member["pids"].clone())?;
    pids.into_iter()
        .find(|pid| is_server_or_agent(*pid))
        .context("the node has no process")
}

/// A pod's process may come first in the list, once PIDs have wrapped.
fn is_server_or_agent(pid: u32) -> bool {
    let arguments = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    matches!(arguments.split('\0').nth(1), Some("server" | "agent"))
}

/// Seconds to create a bridge with three hosts, each in a namespace, with `ip`.
fn create_links_with_ip(round: usize) -> Result<f64> {
    let name = format!("bare{}x{round}", std::process::id());
    let mut script = format!(
        "set -e; ip netns add {name}; ip -n {name} link add br0 type bridge; ip -n {name} link set br0 up\n"
    );
    for n in 1..=4 {
        script.push_str(&format!(
            "ip netns add {name}-{n}; ip -n {name} link add p{n} type veth peer name eth0 netns {name}-{n}\n\
             ip -n {name} link set p{n} master br0 up; ip -n {name}-{n} addr add 172.30.0.{n}/24 dev eth0\n\
             ip -n {name}-{n} link set eth0 up; ip -n {name}-{n} link set lo up\n"
        ));
    }

    let start_time = Instant::now();
    let status = Command::new("bash").args(["-c", &script]).status()?;
    let seconds = start_time.elapsed().as_secs_f64();

    let names: Vec<String> = (1..=4)
        .map(|n| format!("{name}-{n}"))
        .chain([name.clone()])
        .collect();
    for name in names {
        Command::new("ip").args(["netns", "del", &name]).status()?;
    }
    anyhow::ensure!(status.success(), "the links could not be made by hand");
    Ok(seconds)
}
