//! The nftables proxy at growing numbers of Services: initial load, one changed endpoint from the watch event
//! to the kernel's acknowledgement, a steady rate of changes, and a restart. The peer is in `peer.rs`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_proxy::{Engine, Update};
use svcnet_runtime::Change;

use crate::peer::{self, Measurement};
use crate::stats::{Spread, median, percentile, ratios, row};
use crate::sustained;
use crate::synthetic::{self, Lists};

/// Changes measured in each run.
const CHANGES: u32 = 500;

/// How long changes are measured right after the load.
const EARLY_SECONDS: u32 = 1;

const UNCHANGED: &str = "with correct kernel state";

pub(crate) struct Plan {
    pub(crate) runs: usize,
    /// Changes per second; 0 skips the steady-rate rows.
    pub(crate) rate: u32,
    pub(crate) seconds: u32,
    /// The peer is not loaded with more Services than this.
    pub(crate) peer_max: u32,
    /// Limit for the peer's first load, after which it is aborted, and for all its runs together, after which
    /// no new one starts.
    pub(crate) peer_timeout: Duration,
}

/// Our results, in seconds.
pub(crate) struct Timings {
    pub(crate) load: f64,
    pub(crate) changes: Vec<f64>,
}

/// Results of several runs, in seconds.
#[derive(Default)]
struct Runs {
    load: Vec<f64>,
    median: Vec<f64>,
    p99: Vec<f64>,
    steady_median: Vec<f64>,
    steady_p99: Vec<f64>,
    steady_commits: Vec<f64>,
    early_p99: Vec<f64>,
    early_max: Vec<f64>,
    restart: Vec<f64>,
}

/// Prints rows for each number of Services.
pub(crate) fn measure(sizes: &[u32], plan: &Plan) -> Result<()> {
    for &services in sizes {
        let mut runs = Runs::default();
        for _ in 0..plan.runs {
            let netns = OwnedNetNs::unique("bench")?;
            netns.run(|| runs.run(services, plan))??;
        }

        let peer = if services <= plan.peer_max {
            peer::measure(services, plan.runs, plan.peer_timeout)?
        } else {
            Measurement::default()
        };

        runs.print(services, plan, &peer);
    }

    Ok(())
}

/// Prints only the cold start and restarts, including one that has changes to catch up with.
pub(crate) fn measure_restart(services: u32, runs: usize) -> Result<()> {
    let mut cold = Vec::new();
    let mut unchanged = Vec::new();
    let mut outdated = Vec::new();
    for _ in 0..runs {
        OwnedNetNs::unique("bench")?.run(|| -> Result<()> {
            cold.push(load(&mut synthetic::nftables()?, services)?);
            unchanged.push(restart(services)?);

            let mut engine = synthetic::nftables()?;
            load(&mut engine, services + services / 100)?;
            change(&mut engine, services, services / 100)?;
            drop(engine);
            outdated.push(load(&mut synthetic::nftables()?, services)?);
            Ok(())
        })??;
    }

    print_restart(UNCHANGED, services, &unchanged, &cold);
    print_restart("after 1% were deleted and 1% changed", services, &outdated, &cold);
    Ok(())
}

fn print_restart(case: &str, services: u32, restart: &[f64], cold: &[f64]) {
    row(
        &format!("restart {case}, {services} services x 3; cold start"),
        &Spread::s(restart).to_string(),
        &Spread::s(cold).to_string(),
        &Spread::new(&ratios(restart, cold), 2).to_string(),
    );
}

impl Runs {
    fn run(&mut self, services: u32, plan: &Plan) -> Result<()> {
        let mut engine = synthetic::nftables()?;
        self.load.push(load(&mut engine, services)?);

        if plan.rate > 0 {
            let early = sustained::churn(&mut engine, services, plan.rate, EARLY_SECONDS)?;
            self.early_p99.push(percentile(&early.latencies, 0.99));
            self.early_max.push(percentile(&early.latencies, 1.0));
            restore(&mut engine, services, plan.rate * EARLY_SECONDS)?;
        }

        let changes = change(&mut engine, services, CHANGES)?;
        self.median.push(median(&changes));
        self.p99.push(percentile(&changes, 0.99));
        restore(&mut engine, services, CHANGES)?;

        self.restart.push(restart(services)?);
        if plan.rate > 0 {
            let steady = sustained::churn(&mut engine, services, plan.rate, plan.seconds)?;
            self.steady_median.push(median(&steady.latencies));
            self.steady_p99.push(percentile(&steady.latencies, 0.99));
            self.steady_commits.push(f64::from(steady.commits));
        }

        Ok(())
    }

    fn print(&self, services: u32, plan: &Plan, peer: &Measurement) {
        let ratio = match &peer.changes[..] {
            [] => String::new(),
            changes => format!("{:.0} times faster", median(changes) / median(&self.median)),
        };
        row(
            &format!(
                "one endpoint changed, {services} services x 3: event to commit; chains through `nft -f`"
            ),
            &format!("{}; p99 {}", Spread::ms(&self.median), Spread::ms(&self.p99)),
            &peer.change_text(),
            &ratio,
        );
        row(
            &format!("cold start, {services} services x 3; chains through `nft -f`"),
            &Spread::s(&self.load).to_string(),
            &peer.load_text(),
            if services >= 100_000 { "bar 5 s" } else { "" },
        );
        print_restart(UNCHANGED, services, &self.restart, &self.load);

        if plan.rate == 0 {
            return;
        }

        row(
            &format!(
                "{} changes a second for {} s, {services} services x 3: event to commit",
                plan.rate, plan.seconds
            ),
            &format!(
                "{}; p99 {}; in {:.0} commits",
                Spread::ms(&self.steady_median),
                Spread::ms(&self.steady_p99),
                median(&self.steady_commits)
            ),
            "",
            "",
        );
        row(
            "the same in the first second after the cold start: p99; the most",
            &format!("{}; {}", Spread::ms(&self.early_p99), Spread::ms(&self.early_max)),
            "",
            "",
        );
    }
}

/// Loads the Services, then changes endpoints of some of them one by one.
pub(crate) fn load_and_change(engine: &mut Engine, services: u32, changes: u32) -> Result<Timings> {
    Ok(Timings {
        load: load(engine, services)?,
        changes: change(engine, services, changes)?,
    })
}

/// Seconds until the Services are programmed.
fn load(engine: &mut Engine, services: u32) -> Result<f64> {
    let lists = Lists::new(services)?;
    let start_time = Instant::now();
    lists.load(engine)?;
    Ok(start_time.elapsed().as_secs_f64())
}

/// Seconds for each of several consecutive changes.
fn change(engine: &mut Engine, services: u32, changes: u32) -> Result<Vec<f64>> {
    let mut seconds = Vec::new();
    for change in 0..changes {
        let event = synthetic::slice(
            stride(change, services),
            synthetic::ENDPOINTS + 1 + change / services,
        )?;

        let start_time = Instant::now();
        engine.apply_change(Update::Slices(Change::Apply(event)));
        let report = engine.sync()?;
        seconds.push(start_time.elapsed().as_secs_f64());

        ensure!(report.operations > 0, "a change came to nothing");
    }
    Ok(seconds)
}

/// Restores the state of the lists after `changes` changes.
fn restore(engine: &mut Engine, services: u32, changes: u32) -> Result<()> {
    for n in (0..changes.min(services)).map(|change| stride(change, services)) {
        let event = synthetic::slice(n, synthetic::ENDPOINTS)?;
        engine.apply_change(Update::Slices(Change::Apply(event)));
    }
    engine.sync()?;
    Ok(())
}

/// Spreads changes over the whole table, visiting each Service once before any repeats.
pub(crate) fn stride(change: u32, services: u32) -> u32 {
    change.wrapping_mul(7919) % services
}

/// Seconds for a new proxy to find that the kernel is up to date. As in [`load`], they exclude
/// opening and dropping the proxy.
fn restart(services: u32) -> Result<f64> {
    let mut engine = synthetic::nftables()?;
    let lists = Lists::new(services)?;
    let start_time = Instant::now();
    let report = lists.load(&mut engine)?;
    let seconds = start_time.elapsed().as_secs_f64();
    ensure!(
        report.operations == 0,
        "a restart wrote {} operations",
        report.operations
    );
    Ok(seconds)
}
