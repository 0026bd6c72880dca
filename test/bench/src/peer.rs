//! The nftables backend's peer: kube-proxy's layout (a chain per service and endpoint behind a verdict map),
//! loaded and changed with `nft` in a namespace of its own.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use svcnet_netlink::netns::OwnedNetNs;

use crate::stats::{Spread, median};
use crate::synthetic::{cluster_ip, endpoint_ip};

/// The peer is slow, so a few changes per run are enough.
const CHANGES: u32 = 5;
const POLL: Duration = Duration::from_millis(5);

/// Seconds for each run; empty if the peer was skipped.
#[derive(Default)]
pub(crate) struct Measurement {
    pub(crate) loads: Vec<f64>,
    /// The median change of each run.
    pub(crate) changes: Vec<f64>,
    /// How long the first load ran before it was aborted.
    aborted_after: Option<Duration>,
}

impl Measurement {
    pub(crate) fn load_text(&self) -> String {
        match self.aborted_after {
            Some(after) => format!("given up: not loaded after {} s", after.as_secs()),
            None if self.loads.is_empty() => "not tried".into(),
            None => Spread::s(&self.loads).to_string(),
        }
    }

    pub(crate) fn change_text(&self) -> String {
        match self.aborted_after {
            Some(_) => "given up while loading".into(),
            None if self.changes.is_empty() => "not tried".into(),
            None => Spread::ms(&self.changes).to_string(),
        }
    }
}

/// Runs of one load and a few changes each: `runs` of them, or fewer if `timeout` ends first, but at least
/// one. A first load that takes longer than `timeout` is aborted.
pub(crate) fn measure(services: u32, runs: usize, timeout: Duration) -> Result<Measurement> {
    let mut measurement = Measurement::default();
    let start_time = Instant::now();

    for run in 0..runs {
        if run > 0 && start_time.elapsed() >= timeout {
            break;
        }

        let Some(run_times) = run_once(services, timeout)? else {
            if run == 0 {
                measurement.aborted_after = Some(timeout);
            }
            break;
        };

        measurement.loads.push(run_times.load);
        measurement.changes.push(run_times.change);
    }

    Ok(measurement)
}

/// The results of one run, in seconds.
struct RunTimes {
    load: f64,
    /// The median for changing one Service.
    change: f64,
}

/// Returns `None` on timeout.
fn run_once(services: u32, timeout: Duration) -> Result<Option<RunTimes>> {
    let netns = OwnedNetNs::unique("bench")?;
    let scratch = tempfile::tempdir()?;
    let file = scratch.path().join("rules.nft");
    let Some(loaded) = load(&netns, &file, &rules(services)?, timeout)? else {
        return Ok(None);
    };

    let mut seconds = Vec::new();
    for change in 0..CHANGES {
        let n = change * 17 % services;
        let text = format!(
            "add chain ip peer e{n}x3\n\
             add rule ip peer e{n}x3 meta l4proto tcp dnat to {}:80\n\
             flush chain ip peer s{n}\n\
             add rule ip peer s{n} {}\n",
            endpoint_ip(n, 3),
            load_balancing_rule(n, 4)
        );

        let Some(changed) = load(&netns, &file, &text, timeout)? else {
            return Ok(None);
        };
        seconds.push(changed);
    }

    Ok(Some(RunTimes {
        load: loaded,
        change: median(&seconds),
    }))
}

/// Seconds that `nft -f` takes for a file; `None` if it timed out and was killed.
fn load(netns: &OwnedNetNs, file: &Path, text: &str, timeout: Duration) -> Result<Option<f64>> {
    std::fs::write(file, text)?;
    let start_time = Instant::now();
    // A child process inherits the network namespace of the thread that spawns it.
    let child = netns.run(|| Command::new("nft").arg("-f").arg(file).spawn())?;
    let mut child = child.context("the peer is the program nft: install nftables")?;

    loop {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "nft refused its rules");
            return Ok(Some(start_time.elapsed().as_secs_f64()));
        }
        if start_time.elapsed() >= timeout {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        // The pause is short compared with the measured time, but long enough to add no load.
        std::thread::sleep(POLL.min(start_time.elapsed() / 50));
    }
}

fn rules(services: u32) -> Result<String> {
    let mut rules = String::from("table ip peer {\n");
    for n in 0..services {
        for i in 0..3 {
            writeln!(
                rules,
                " chain e{n}x{i} {{ meta l4proto tcp dnat to {}:80; }}",
                endpoint_ip(n, i)
            )?;
        }
        writeln!(rules, " chain s{n} {{ {}; }}", load_balancing_rule(n, 3))?;
    }

    rules.push_str(" map services { type ipv4_addr . inet_proto . inet_service : verdict; elements = {\n");
    for n in 0..services {
        writeln!(rules, "  {} . tcp . 80 : goto s{n},", cluster_ip(n))?;
    }
    rules.push_str(
        " } }\n chain prerouting { type nat hook prerouting priority dstnat;\n  \
         ip daddr . meta l4proto . th dport vmap @services; }\n}\n",
    );
    Ok(rules)
}

fn load_balancing_rule(n: u32, endpoints: u32) -> String {
    let goto: Vec<String> = (0..endpoints).map(|i| format!("{i} : goto e{n}x{i}")).collect();
    format!("numgen random mod {endpoints} vmap {{ {} }}", goto.join(", "))
}
