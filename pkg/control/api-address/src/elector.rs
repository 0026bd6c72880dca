//! Runs the election on the link. It has a thread of its own, so no other work of the process delays it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_runtime::backoff::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Server;
use crate::election::{Election, INTERVAL, Identity};
use crate::health::Check;
use crate::heartbeat::Key;
use crate::link::{self, Frame, Link};
use crate::report::Reporter;
use crate::tenure::Tenure;

/// The interval at which the link is checked and the address is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a holder that stops repeats its release, unless the successor confirms it.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);
/// More frames than a socket's default buffer holds. The limit keeps a flood from delaying the heartbeats.
const QUEUED_FRAMES_MAX: usize = 1024;

/// The latest input from the process's main runtime.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    pub(crate) check: Check,
    pub(crate) has_earlier_release: bool,
}

/// The stages of a stop, in order. Each token is cancelled when its stage is reached.
#[derive(Debug, Clone)]
pub(crate) struct Stages {
    /// The server must not take the address any more.
    pub(crate) leave: CancellationToken,
    /// The clients can be drained.
    pub(crate) prepared: CancellationToken,
    /// The server must give the address up.
    pub(crate) resign: CancellationToken,
    pub(crate) finished: CancellationToken,
}

pub(crate) struct Elector {
    pub(crate) address: IpAddr,
    pub(crate) name: String,
    pub(crate) server: Arc<dyn Server>,
    pub(crate) observations: watch::Receiver<Observation>,
    pub(crate) stages: Stages,
    pub(crate) reporter: Reporter,
    pub(crate) tenure: watch::Sender<Tenure>,
}

impl Stages {
    pub(crate) fn new(shutdown: &CancellationToken) -> Self {
        let resign = shutdown.child_token();
        let finished = CancellationToken::new();
        Self {
            leave: resign.child_token(),
            prepared: finished.child_token(),
            resign,
            finished,
        }
    }
}

impl Elector {
    /// Starts the thread. It exits after the address has been given up.
    pub(crate) fn spawn(self) -> std::io::Result<()> {
        let finished = self.stages.finished.clone().drop_guard();
        let thread = std::thread::Builder::new().name("api-address".to_string());
        thread.spawn(move || {
            let _finished = finished;
            match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(self.run()),
                Err(error) => {
                    tracing::error!(reason = %error, "cannot start the election for the API address")
                }
            }
        })?;
        Ok(())
    }

    async fn run(mut self) {
        // The error is ignored: opening the link then fails too, and reports the cause.
        _ = link::remove_leftover(self.address);

        let mut backoff = Backoff::new(INTERVAL, RENEW_INTERVAL);
        while let Err(error) = self.serve().await {
            self.reporter.report_failure(&error);
            let delay = tokio::time::sleep(backoff.next_delay());
            if self.stages.leave.run_until_cancelled(delay).await.is_none() {
                return;
            }
        }
    }

    /// Takes part in the election until the server resigns, or until the link changes.
    async fn serve(&mut self) -> anyhow::Result<()> {
        let mut link = Link::open(self.address, Key::new(&self.server.heartbeat_key()))?;
        let identity = Identity {
            address: self.address,
            name: self.name.clone(),
            mac: link.interface.mac,
            session: rand::random(),
        };
        let mut election = Election::new(identity, Instant::now());
        election.tenure = *self.tenure.borrow();
        election.set_earlier_release(self.observations.borrow().has_earlier_release);

        let result = self.elect(&mut link, &mut election).await;
        self.resign(&mut link, &mut election).await;
        result
    }

    async fn elect(&mut self, link: &mut Link, election: &mut Election) -> anyhow::Result<()> {
        let mut renew_at = Instant::now();
        let mut check_carrier_at = Instant::now();
        let mut leased = None;

        loop {
            // A process that was suspended must learn of its successor before it acts. Yielding lets the
            // runtime notice the frames.
            tokio::task::yield_now().await;
            observe_queued(election, link).await?;

            let now = Instant::now();
            if now >= check_carrier_at {
                check_carrier_at = now + INTERVAL / 2;
                election.set_carrier(link.has_carrier()?, now);
            }
            let step = election.step(now);

            let lifetime = election.lifetime(now);
            if step.disconnect || (leased.is_some() && lifetime.is_none()) {
                self.server.disconnect_clients();
            }
            if now >= renew_at || lifetime != leased {
                renew_at = now + RENEW_INTERVAL;
                link.check_interface()?;
                link.set_address(lifetime)?;
                leased = lifetime;
                self.report(election, link);
            }

            link.send(&step);

            tokio::select! {
                biased;
                () = self.stages.resign.cancelled() => return Ok(()),
                () = self.stages.leave.cancelled(), if !self.stages.prepared.is_cancelled() => {
                    self.prepare(link, election);
                }
                Ok(()) = self.observations.changed() => {
                    let observation = *self.observations.borrow_and_update();
                    election.set_earlier_release(observation.has_earlier_release);
                    election.record_check(observation.check, Instant::now());
                }
                frame = link.receive() => observe(election, frame?),
                () = tokio::time::sleep_until(election.deadline().into()) => {}
            }
        }
    }

    fn prepare(&self, link: &mut Link, election: &mut Election) {
        election.leave();
        if let Some(lifetime) = election.lifetime(Instant::now())
            && let Err(error) = link.make_secondary(lifetime)
        {
            tracing::warn!("clients on this host may lose connections to the API address: {error:#}");
        }
        self.stages.prepared.cancel();
    }

    /// Releases the address, and notifies the other servers.
    async fn resign(&mut self, link: &mut Link, election: &mut Election) {
        if election.is_holder() {
            self.server.disconnect_clients();
        }
        election.resign(Instant::now());
        // The address expires if this fails.
        _ = link.set_address(None);

        let deadline = Instant::now() + SUCCESSOR_TIMEOUT;
        link.send(&election.step(Instant::now()));
        while election.awaits_successor() && Instant::now() < deadline {
            let received = tokio::time::timeout_at(election.deadline().into(), link.receive()).await;
            if let Ok(Ok(frame)) = received {
                observe(election, frame);
            }
            link.send(&election.step(Instant::now()));
        }

        self.report(election, link);
    }

    fn report(&mut self, election: &Election, link: &Link) {
        if *self.tenure.borrow() != election.tenure {
            self.tenure.send_replace(election.tenure);
        }

        let now = Instant::now();
        let state = election.state(now);
        self.reporter
            .report_state(&state, election.conflicting_mac(now), &link.interface.name);
    }
}

fn observe(election: &mut Election, frame: Frame) {
    match frame {
        Frame::Heartbeat(heartbeat) => election.receive(heartbeat, Instant::now()),
        Frame::Claim(mac) => election.observe_claim(mac, Instant::now()),
        Frame::Foreign => election.observe_foreign(),
        Frame::Other => {}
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
