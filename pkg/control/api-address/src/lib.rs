//! One virtual address for the API of several servers (`--api-address`), held by a server whose API works.
//!
//! It depends on neither the API nor etcd: the servers elect the holder on the link itself (`election`,
//! `heartbeat`). The holder's kernel has the address only for a few seconds at a time (`link`).

mod election;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod heartbeat;
mod link;

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use svcnet_api::types::MacAddr;
use svcnet_runtime::Context;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use tokio::sync::watch;

use crate::election::{Election, INTERVAL, Readiness, State, TIMEOUT};
use crate::link::{Frame, Link, Place};

/// The interval at which the link is checked and the address is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// More frames than a socket's default buffer holds. The limit keeps a flood from delaying the heartbeats.
const QUEUED_FRAMES_MAX: usize = 1024;
const COMPONENT: &str = "api-address";

pub struct ApiAddress {
    address: IpAddr,
    context: Context,
    /// Whether this process has added the address to the link.
    is_leased: bool,
    reported: Option<Feature>,
}

impl ApiAddress {
    /// The context's client must connect to this server only.
    pub fn new(address: IpAddr, context: &Context) -> Self {
        Self {
            address,
            context: context.clone(),
            is_leased: false,
            reported: None,
        }
    }

    /// Runs until shutdown, and then hands the address over.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let health = watch::Sender::new(Readiness::Failed);
        let client = self.context.client.clone();
        tokio::select! {
            () = check_api(client, &health) => {}
            () = self.keep(health.subscribe()) => {}
        }
        Ok(())
    }

    async fn keep(&mut self, mut health: watch::Receiver<Readiness>) {
        let (shutdown, mut backoff) = (
            self.context.shutdown.clone(),
            Backoff::new(INTERVAL, RENEW_INTERVAL),
        );
        while let Err(error) = self.serve(&mut health).await {
            let remedy = "set --api-address to a free address in the servers' common network";
            self.report(None, Some((format!("{error:#}"), remedy)));
            let delay = tokio::time::sleep(backoff.next_delay());
            if shutdown.run_until_cancelled(delay).await.is_none() {
                return;
            }
        }
    }

    /// Takes part in the election until shutdown, or until the link changes.
    async fn serve(&mut self, health: &mut watch::Receiver<Readiness>) -> anyhow::Result<()> {
        let link = Link::open(Place::find(self.address, false).await?, self.address)?;
        let mut election = Election::new(
            self.address,
            (&self.context.node_name, link.place.mac),
            Instant::now(),
        );
        let result = self.elect(&link, &mut election, health).await;

        if std::mem::take(&mut self.is_leased) {
            _ = link.set_address(false).await;
            election.set_health(Readiness::Failed, Instant::now());
            link.send(&election.step(Instant::now()));
        }
        metrics::gauge!("svcnet_api_address_held").set(0.0);
        result
    }

    async fn elect(
        &mut self,
        link: &Link,
        election: &mut Election,
        health: &mut watch::Receiver<Readiness>,
    ) -> anyhow::Result<()> {
        let mut renew_at = Instant::now();
        loop {
            let now = Instant::now();
            election.set_health(*health.borrow_and_update(), now);
            let step = election.step(now);

            let is_holder = election.is_holder();
            if now >= renew_at || is_holder != self.is_leased {
                renew_at = now + RENEW_INTERVAL;
                ensure!(
                    Place::find(self.address, self.is_leased).await? == link.place,
                    "its interface has changed"
                );
                if is_holder || self.is_leased {
                    link.set_address(is_holder).await?;
                }
                self.is_leased = is_holder;
                metrics::gauge!("svcnet_api_address_held").set(f64::from(u8::from(is_holder)));
                self.report_election(election, &link.place, now);
            }
            link.send(&step);

            // Frames come first, so that a process that was suspended learns of its successor before it acts.
            tokio::select! {
                biased;
                () = self.context.shutdown.cancelled() => return Ok(()),
                frame = link.receive() => {
                    observe(election, frame?);
                    observe_queued(election, link).await?;
                }
                Ok(()) = health.changed() => {}
                () = tokio::time::sleep_until(election.deadline().into()) => {}
            }
        }
    }

    fn report_election(&mut self, election: &Election, place: &Place, now: Instant) {
        let state = match election.state(now) {
            State::Holder => format!("holds the API address {} on {}", self.address, place.name),
            State::Standby(holder) => format!(
                "is a standby for the API address {}, which {holder} holds",
                self.address
            ),
            State::Vacant => format!("waits to claim the API address {}", self.address),
        };
        let conflict = election.foreign(now).map(|mac| {
            let cause = format!(
                "another device, {} on {}, answers for it",
                MacAddr::new(mac),
                place.name
            );
            (
                cause,
                "give the device another address, or change --api-address on all servers",
            )
        });
        self.report(Some(state), conflict);
    }

    /// `problem` is a cause and its remedy.
    fn report(&mut self, state: Option<String>, problem: Option<(String, &str)>) {
        let node = &self.context.node_name;
        let problem = problem.map(|(cause, remedy)| {
            let cause = format!("{node}: cannot use the API address {}: {cause}", self.address);
            Problem::new(ProblemId::ApiAddressUnavailable, ("Node", node), cause, remedy)
        });
        let feature = Feature::new(
            Vec::from_iter(state.map(|state| format!("{node} {state}"))),
            Vec::from_iter(problem),
        );
        if self.reported.as_ref() == Some(&feature) {
            return;
        }

        match (feature.problems.first(), feature.states.first()) {
            (Some(problem), _) => tracing::warn!(
                reason = problem.cause,
                remedy = problem.remedy,
                "API address unavailable"
            ),
            (None, state) => tracing::info!(state, "API address"),
        }
        feature.report(&self.context.health, COMPONENT);
        self.reported = Some(feature);
    }
}

/// Requests `/readyz` as a client would, so that a hanging datastore or server counts as a failure.
async fn check_api(client: kube::Client, health: &watch::Sender<Readiness>) {
    loop {
        let mut request = http::Request::new(Vec::new());
        *request.uri_mut() = http::Uri::from_static("/readyz");

        let begun = Instant::now();
        match tokio::time::timeout(TIMEOUT, client.request_text(request)).await {
            Ok(Ok(_)) => health.send_replace(Readiness::Passed { begun }),
            _ => health.send_replace(Readiness::Failed),
        };
        tokio::time::sleep(INTERVAL).await;
    }
}

fn observe(election: &mut Election, frame: Frame) {
    match frame {
        Frame::Heartbeat(heartbeat) => election.receive(heartbeat, Instant::now()),
        Frame::Claim(mac) => election.claimed_by(mac, Instant::now()),
    }
}

/// After a suspension, only the last queued heartbeat of a server describes its current state.
async fn observe_queued(election: &mut Election, link: &Link) -> std::io::Result<()> {
    for _ in 0..QUEUED_FRAMES_MAX {
        tokio::select! {
            biased;
            // Without a budget, tokio does not report an empty socket while frames are waiting.
            frame = tokio::task::unconstrained(link.receive()) => observe(election, frame?),
            () = std::future::ready(()) => break,
        }
    }
    Ok(())
}
