//! A new route to its first response, among many routes against among few. Two labs alternate.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Plan;
use super::cluster::{Cluster, settle};
use super::objects::{Kind, Layout, Route};
use super::traffic::Response;
use crate::stats::{Spread, median, ratios, row};

/// The lowest sample counts, so that a periodic task is not extrapolated to a whole round.
const IDLE_SAMPLES: usize = 3;
const IDLE_TIME: Duration = Duration::from_secs(1);

/// A cluster of one size, and its results per route, one for each round.
struct Side {
    cluster: Cluster,
    seconds: Vec<f64>,
    cpu_seconds: Vec<f64>,
    failures: u32,
}

pub(super) fn measure(plan: &Plan, kind: Kind, layout: Layout) -> Result<()> {
    let route = |index: u32| {
        let mut route = Route::new(kind, layout, index);
        // On a shared host, that rule would match the requests for routes that do not exist yet.
        route.has_unresolved_rule = layout == Layout::Hosts;
        route
    };
    let mut few = Side::start(plan, kind, &Vec::from_iter((0..plan.few.into()).map(route)))?;
    let mut many = Side::start(plan, kind, &Vec::from_iter((0..plan.many.into()).map(route)))?;

    // Both clusters have the first route's namespace and its Service.
    let unused = u32::from(plan.few.max(plan.many))..;
    let mut added: Vec<Route> = unused.take(plan.added.into()).map(route).collect();
    for new in &mut added {
        new.namespace = route(0).namespace;
    }

    // Idle CPU time would move the ratio towards 1. Only the small cluster's is subtracted, so periodic work
    // that grows with the routes still counts.
    settle(&[&few.cluster, &many.cluster])?;
    let mut idle_share = f64::INFINITY;
    for _ in 0..IDLE_SAMPLES {
        idle_share = idle_share.min(few.cluster.cpu_share(IDLE_TIME)?);
    }

    for round in 0..plan.runs {
        if round > 0 {
            few.cluster.delete(&added)?;
            many.cluster.delete(&added)?;
            settle(&[&few.cluster, &many.cluster])?;
        }

        let start = Instant::now();
        let cpu_before = [few.cluster.cpu_seconds()?, many.cluster.cpu_seconds()?];
        few.add(kind, &added)?;
        few.cluster.wait_until_idle()?;
        many.add(kind, &added)?;
        settle(&[&many.cluster])?;

        let idle = idle_share * start.elapsed().as_secs_f64();
        for (side, before) in [&mut few, &mut many].into_iter().zip(cpu_before) {
            let used = side.cluster.cpu_seconds()? - before - idle;
            ensure!(
                used > 0.0,
                "idle CPU time varies by more than the routes cost: raise --added"
            );
            side.cpu_seconds.push(used / f64::from(plan.added));
        }
    }

    let unit = match layout {
        Layout::Hosts => "hosts",
        Layout::Paths => "paths of one host",
    };
    let what = format!(
        "a new {} among {} {unit}, among {}",
        kind.resource().kind,
        plan.many,
        plan.few
    );
    print_pair(
        &format!("{what}: time to its first response"),
        &many.seconds,
        &few.seconds,
    );
    print_pair(
        &format!("{what}: CPU time, in a series of {}", plan.added),
        &many.cpu_seconds,
        &few.cpu_seconds,
    );
    row(
        &format!("{what}: failed requests"),
        &many.failures.to_string(),
        &few.failures.to_string(),
        "",
    );
    Ok(())
}

impl Side {
    fn start(plan: &Plan, kind: Kind, routes: &[Route]) -> Result<Self> {
        let cluster = Cluster::start(plan)?;
        cluster.populate(kind, routes)?;
        Ok(Self {
            cluster,
            seconds: Vec::new(),
            cpu_seconds: Vec::new(),
            failures: 0,
        })
    }

    /// Creates each route once the previous one responds.
    fn add(&mut self, kind: Kind, routes: &[Route]) -> Result<()> {
        let mut client = self.cluster.connect(kind)?;
        let mut seconds = Vec::new();
        for route in routes {
            let result =
                self.cluster
                    .propagate(&mut client, &route.object(), route, Response::Status(404))?;
            seconds.push(result.seconds);
            self.failures += result.failures;
        }
        self.seconds.push(median(&seconds));
        Ok(())
    }
}

fn print_pair(what: &str, many: &[f64], few: &[f64]) {
    row(
        what,
        &Spread::ms(many).to_string(),
        &Spread::ms(few).to_string(),
        &Spread::new(&ratios(many, few), 2).to_string(),
    );
}
