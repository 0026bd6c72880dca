//! Failed requests while their route changes, and while another route of its host is created and deleted.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio_util::sync::CancellationToken;

use super::Plan;
use super::cluster::Cluster;
use super::objects::{Kind, Layout, Route};
use super::traffic::{Client, REQUEST_PAUSE, Response};
use crate::stats::row;

/// The requests per connection of each client: one reconnects often, and the others never.
const CLIENTS: [u32; 4] = [10, u32::MAX, u32::MAX, u32::MAX];
/// With this pause, the default number of changes overlaps with the work that svcnet defers.
const CHANGE_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Counts {
    requests: u32,
    failures: u32,
}

pub(super) fn measure(plan: &Plan) -> Result<()> {
    for kind in [Kind::HttpRoute, Kind::Ingress] {
        let cluster = Cluster::start(plan)?;
        let routes = Vec::from_iter((0..plan.few.into()).map(|index| Route::new(kind, Layout::Paths, index)));
        cluster.populate(kind, &routes)?;

        let Counts { requests, failures } = change_under_traffic(plan, &cluster, &routes[0])?;
        row(
            &format!(
                "failed requests during {} changes of their {}",
                plan.changes,
                kind.resource().kind
            ),
            &format!("{failures} of {requests}"),
            "",
            "",
        );
    }
    Ok(())
}

fn change_under_traffic(plan: &Plan, cluster: &Cluster, route: &Route) -> Result<Counts> {
    let stop = &CancellationToken::new();
    std::thread::scope(|scope| {
        let stop_clients = stop.clone().drop_guard();
        let clients = CLIENTS.map(|limit| scope.spawn(move || send_requests(cluster, route, limit, stop)));
        let failures = change(plan, cluster, route.clone())?;
        drop(stop_clients);

        let mut total = Counts {
            requests: failures,
            failures,
        };
        for client in clients {
            let counts = client.join().map_err(|_| anyhow!("a client panicked"))?;
            total.requests += counts.requests;
            total.failures += counts.failures;
        }
        Ok(total)
    })
}

/// Waits for each change to take effect, so that ignoring it cannot pass. Returns the failed polls.
fn change(plan: &Plan, cluster: &Cluster, mut route: Route) -> Result<u32> {
    let neighbor = Route::new(route.kind, Layout::Paths, plan.few.into());
    let mut client = cluster.connect(route.kind)?;
    let mut failures = 0;
    for step in 0..plan.changes {
        let previous = Response::From(route.endpoint);
        route.switch_port();
        failures += cluster
            .propagate(&mut client, &route.object(), &route, previous)?
            .failures;

        if step % 2 == 0 {
            cluster.apply([neighbor.object()])?;
        } else {
            cluster.delete(std::slice::from_ref(&neighbor))?;
        }
        sleep(CHANGE_PAUSE);
    }
    Ok(failures)
}

/// Never retries: a closed or refused connection is a failure too.
fn send_requests(cluster: &Cluster, route: &Route, per_connection: u32, stop: &CancellationToken) -> Counts {
    let mut counts = Counts::default();
    let mut open: Option<Client> = None;
    while !stop.is_cancelled() {
        counts.requests += 1;
        let client = open.take().map_or_else(|| cluster.connect(route.kind), Ok);
        match client.and_then(|mut client| Ok((client.get(route)?, client))) {
            Ok((Response::From(_), client)) => {
                open = (counts.requests % per_connection != 0).then_some(client)
            }
            failed => {
                if counts.failures == 0 {
                    eprintln!("first failed request: {:?}", failed.map(|(response, _)| response));
                }
                counts.failures += 1;
            }
        }
        sleep(REQUEST_PAUSE);
    }
    counts
}
