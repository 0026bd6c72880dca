//! Time until a lab responds, and memory and wake-ups of idle processes.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use svcnet_e2e::Lab;

use crate::stats::{Spread, ratios, row};
use crate::{cpu, memory};

/// It includes one round of the readiness probes.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Brings up labs of three nodes with a Service of two pods, one by one, and for comparison the same
/// namespaces and links made with `ip`, with nothing running in them.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let mut startup = Vec::new();
    let mut baseline = Vec::new();
    let mut server = Vec::new();
    let mut agent = Vec::new();
    let mut wake_ups = [Vec::new(), Vec::new()];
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
        let pids = [pid(&lab, "n1")?, pid(&lab, "n3")?];
        let before = pids.map(cpu::wake_ups);
        std::thread::sleep(IDLE_TIME);
        for ((rates, pid), before) in wake_ups.iter_mut().zip(pids).zip(before) {
            rates.push((cpu::wake_ups(pid)? - before?) / IDLE_TIME.as_secs_f64());
        }
        server.push(resident_mb(&lab, "n1")?);
        agent.push(resident_mb(&lab, "n3")?);
    }

    row(
        "`lab up`, 3 nodes, 2 pods, to the first answer; the bare links by `ip`",
        &Spread::s(&startup).to_string(),
        &Spread::s(&baseline).to_string(),
        &Spread::new(&ratios(&startup, &baseline), 1).to_string(),
    );
    for (process, megabytes, wake_ups, bar) in [
        ("server with agent", &server, &wake_ups[0], "35 MB"),
        ("agent", &agent, &wake_ups[1], "22 MB"),
    ] {
        let rate = Spread::new(wake_ups, 1).to_string();
        row(&format!("wake-ups per second, idle: {process}"), &rate, "", "");
        row(
            &format!("resident memory, idle, program text included: {process}"),
            &Spread::new(megabytes, 1).unit(" MB").to_string(),
            &format!("target {bar}"),
            "",
        );
    }
    Ok(())
}

/// Polls until the condition holds, and panics on timeout.
#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    svcnet_e2e::until(what, || if condition() { Some(()) } else { None });
}

fn resident_mb(lab: &Lab, node: &str) -> Result<f64> {
    memory::resident_mb(pid(lab, node)?)
}

/// The process of a node's server or agent.
pub(crate) fn pid(lab: &Lab, node: &str) -> Result<u32> {
    let state = lab.state();
    let members = state["members"].as_array().context("the lab has no members")?;
    let member = members
        .iter()
        .find(|member| member["name"] == node)
        .context("no such node")?;
    let pid = member["pids"][0].as_u64().context("the node has no process")?;
    Ok(u32::try_from(pid)?)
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
