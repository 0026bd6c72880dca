//! Many HTTPRoutes, each with its own Service and endpoint: their creation, single changes, and memory.

use std::time::Instant;

use anyhow::Result;

use super::Plan;
use super::cluster::{Cluster, settle};
use super::objects::{self, Kind, Object, Route};
use super::traffic::Response;
use crate::memory::{SETTLE, anonymous_mb, peak_mb, resident_mb};
use crate::stats::{median, percentile, row};

pub(super) fn measure(plan: &Plan) -> Result<()> {
    let cluster = Cluster::start(plan)?;
    let mut routes: Vec<Route> = (0..plan.scale).map(Route::with_own_backend).collect();
    let print = |what: &str, result: String| {
        row(
            &format!("{} HTTPRoutes with their own backends: {what}", plan.scale),
            &result,
            "",
            "",
        );
    };

    print(
        "all are stored; all have responded; CPU time",
        create(&cluster, &routes)?,
    );

    let result = churn(plan, &cluster, &mut routes, |route| {
        route.switch_port();
        route.object()
    })?;
    print("a route changes: median; p99; CPU time; failed requests", result);

    let result = churn(plan, &cluster, &mut routes, |route| {
        route.move_endpoint();
        route.slice()
    })?;
    print(
        "an endpoint changes: median; p99; CPU time; failed requests",
        result,
    );

    let idle_percent = cluster.cpu_share(SETTLE)? * 100.0;
    print("idle CPU time", format!("{idle_percent:.1} % of a core"));

    let pid = cluster.pid;
    print(
        "anonymous memory; resident; its peak",
        format!(
            "{:.0}; {:.0}; {:.0} MB",
            anonymous_mb(pid)?,
            resident_mb(pid)?,
            peak_mb(pid)?
        ),
    );

    // The changes must have left every other route intact.
    cluster.wait_until_served(Kind::HttpRoute, &routes)
}

fn create(cluster: &Cluster, routes: &[Route]) -> Result<String> {
    let cpu_before = cluster.cpu_seconds()?;
    let start = Instant::now();
    cluster.apply(objects::namespaces(routes))?;
    cluster.apply(
        routes
            .iter()
            .flat_map(|route| [route.service(), route.slice(), route.object()]),
    )?;
    let stored = start.elapsed().as_secs_f64();

    cluster.wait_until_served(Kind::HttpRoute, routes)?;
    let served = start.elapsed().as_secs_f64();

    cluster.wait_for_statuses(Kind::HttpRoute)?;
    settle(&[cluster])?;
    let cpu = cluster.cpu_seconds()? - cpu_before;
    Ok(format!("{stored:.1}; {served:.1}; {cpu:.1} s"))
}

/// Changes evenly spaced routes, one after the other. `change` returns the object to apply.
fn churn(
    plan: &Plan,
    cluster: &Cluster,
    routes: &mut [Route],
    change: fn(&mut Route) -> Object,
) -> Result<String> {
    let mut client = cluster.connect(Kind::HttpRoute)?;
    let changes = usize::from(plan.changes);
    let mut times_ms = Vec::new();
    let mut failures = 0;

    let cpu_before = cluster.cpu_seconds()?;
    for step in 0..changes {
        let route = &mut routes[step * routes.len() / changes];
        let previous = Response::From(route.endpoint);
        let object = change(route);
        let result = cluster.propagate(&mut client, &object, route, previous)?;
        times_ms.push(result.seconds * 1e3);
        failures += result.failures;
    }
    settle(&[cluster])?;

    let cpu_ms = (cluster.cpu_seconds()? - cpu_before) * 1e3 / f64::from(plan.changes);
    let p99 = percentile(&times_ms, 0.99);
    Ok(format!(
        "{:.1}; {p99:.1}; {cpu_ms:.1} ms; {failures}",
        median(&times_ms)
    ))
}
