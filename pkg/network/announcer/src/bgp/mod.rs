//! Advertises LoadBalancer addresses and pod CIDRs to routers. Routes that they send are ignored.
//!
//! `view` holds the configuration, `desired` computes the routes, and one `session` for each router sends them.

mod connection;
mod desired;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod message;
mod session;
mod view;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use svcnet_api::metallb::bgp::Peer;
use svcnet_api::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Context, Health};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(crate) use self::desired::Desired;
use self::session::{Routes, Session, State};
pub(crate) use self::view::{Configuration, Kind};

/// How long the first sessions wait for the ingress. The end of their first routes makes routers drop the
/// others, which they keep for twice as long.
const INGRESS_WAIT: Duration = Duration::from_secs(15);

/// For each address that a BGPAdvertisement selects: the routers that have a route to it through this node, or
/// why none has.
pub(crate) type Advertised = BTreeMap<IpAddr, Result<Vec<IpAddr>, String>>;

struct Running {
    peer: Peer,
    routes: watch::Sender<Routes>,
    state: watch::Receiver<State>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

pub(crate) struct Speaker {
    context: Context,
    desired: watch::Receiver<Desired>,
    advertised: watch::Sender<Advertised>,
    sessions: BTreeMap<String, Running>,
    changed: Arc<Notify>,
    /// The problems that were logged.
    problems: Vec<Problem>,
}

impl Speaker {
    pub(crate) fn new(
        context: &Context,
        desired: watch::Receiver<Desired>,
        advertised: watch::Sender<Advertised>,
    ) -> Self {
        Self {
            context: context.clone(),
            desired,
            advertised,
            sessions: BTreeMap::new(),
            changed: Arc::default(),
            problems: Vec::new(),
        }
    }

    /// Runs until shutdown, and returns when all connections are closed: the keeper must not inherit them.
    pub(crate) async fn run(mut self) {
        self.context
            .shutdown
            .clone()
            .run_until_cancelled(self.follow())
            .await;
        for session in self.sessions.into_values() {
            _ = session.task.await;
        }
    }

    async fn follow(&mut self) {
        if self.desired.changed().await.is_err() {
            return;
        }
        let health = self.context.health.clone();
        until_ready(&health, "proxy").await;
        let mut has_ingress = tokio::time::timeout(INGRESS_WAIT, until_ready(&health, "ingress"))
            .await
            .is_ok();

        loop {
            let desired = self.desired.borrow_and_update().clone();
            self.apply(&desired, has_ingress).await;
            self.report(&desired);
            tokio::select! {
                Ok(()) = self.desired.changed() => {}
                () = self.changed.notified() => {}
                () = until_ready(&health, "ingress"), if !has_ingress => has_ingress = true,
            }
        }
    }

    async fn apply(&mut self, desired: &Desired, has_ingress: bool) {
        let is_current = |name: &String, running: &Running| {
            desired
                .sessions
                .get(name)
                .is_some_and(|new| new.peer == running.peer)
        };
        let (current, outdated): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.sessions)
            .into_iter()
            .partition(|(name, running)| is_current(name, running));
        self.sessions = current;
        for running in outdated.values() {
            running.stop.cancel();
            set_metrics(&running.peer, &State::Connecting);
        }
        // Routers refuse a second connection from the same address.
        for running in outdated.into_values() {
            _ = running.task.await;
        }

        for (name, session) in &desired.sessions {
            let usable = session
                .routes
                .iter()
                .filter(|(_, route)| has_ingress || !route.needs_ingress);
            let routes = Routes {
                prefixes: usable
                    .map(|(prefix, route)| (*prefix, route.attributes.clone()))
                    .collect(),
                own: desired.own.clone(),
            };
            match self.sessions.get(name) {
                Some(running) => {
                    _ = running
                        .routes
                        .send_if_modified(|old| std::mem::replace(old, routes) != *old)
                }
                None => {
                    _ = self
                        .sessions
                        .insert(name.clone(), self.start(&session.peer, routes))
                }
            }
        }
    }

    fn start(&self, peer: &Peer, routes: Routes) -> Running {
        let (routes, (state_sender, state)) = (watch::Sender::new(routes), watch::channel(State::Connecting));
        let session = Session {
            context: self.context.clone(),
            peer: peer.clone(),
            routes: routes.subscribe(),
            state: state_sender,
            changed: self.changed.clone(),
            stop: self.context.shutdown.child_token(),
        };
        Running {
            peer: peer.clone(),
            routes,
            state,
            stop: session.stop.clone(),
            task: svcnet_runtime::task::spawn(session.run()),
        }
    }

    fn report(&mut self, desired: &Desired) {
        for problem in desired
            .problems
            .iter()
            .filter(|problem| !self.problems.contains(problem))
        {
            tracing::warn!(reason = problem.cause, "invalid BGP configuration");
        }
        self.problems.clone_from(&desired.problems);

        let mut feature = Feature::new(Vec::new(), desired.problems.clone());
        for (name, running) in &self.sessions {
            let session = format!(
                "{}: BGP session with {name} ({})",
                self.context.node_name,
                running.peer.address.ip()
            );
            let state = running.state.borrow();
            set_metrics(&running.peer, &state);
            match &*state {
                State::Connecting => feature.states.push(format!("{session} is connecting")),
                State::Established(prefixes) => feature.states.push(format!("{session} is established, routes: {}", prefixes.len())),
                State::Down(reason) => feature.problems.push(Problem::new(
                    ProblemId::BgpSessionDown,
                    ("BGPPeer", &format!("{NAMESPACE_METALLB}/{name}")),
                    format!("{session} is down: {reason}"),
                    "check that the router has this node as a neighbor, with the same AS numbers and password",
                )),
            }
        }
        feature.report(&self.context.health, "bgp");

        let addresses = desired.addresses.iter().map(|(address, peers)| match peers {
            Ok(peers) => (*address, self.routers_of(*address, peers.iter())),
            Err(why) => (*address, Err(why.to_string())),
        });
        let advertised: Advertised = addresses.collect();
        self.advertised
            .send_if_modified(|old| std::mem::replace(old, advertised) != *old);
    }

    fn routers_of<'a>(
        &self,
        address: IpAddr,
        peers: impl Iterator<Item = &'a String>,
    ) -> Result<Vec<IpAddr>, String> {
        let (mut routers, mut why) = (Vec::new(), String::new());
        for running in peers.filter_map(|name| self.sessions.get(name)) {
            let router = running.peer.address.ip();
            match &*running.state.borrow() {
                State::Established(prefixes) if prefixes.iter().any(|prefix| prefix.contains(&address)) => {
                    routers.push(router)
                }
                State::Established(_) => {
                    why = format!(
                        "the BGP session with {router} lacks the address family, or this node's ingress is not ready"
                    );
                }
                State::Connecting => why = format!("the BGP session with {router} is not established yet"),
                State::Down(reason) => why = format!("the BGP session with {router} is down: {reason}"),
            }
        }
        if routers.is_empty() { Err(why) } else { Ok(routers) }
    }
}

/// A role that this process does not run counts as ready.
async fn until_ready(health: &Health, role: &str) {
    if health.reason(role).is_some() {
        health.until_ready(&[role]).await;
    }
}

/// MetalLB's metrics.
fn set_metrics(peer: &Peer, state: &State) {
    let (is_up, prefixes) = match state {
        State::Established(prefixes) => (1.0, prefixes.len() as f64),
        State::Connecting | State::Down(_) => (0.0, 0.0),
    };
    metrics::gauge!("metallb_bgp_session_up", "peer" => peer.address.to_string()).set(is_up);
    metrics::gauge!("metallb_bgp_announced_prefixes_total", "peer" => peer.address.to_string()).set(prefixes);
}
