//! One virtual address for the API of several servers (`--api-address`), held by a server whose API works.
//!
//! It depends on neither the API nor etcd: the servers elect the holder on the link itself (`election`,
//! `heartbeat`), each on a thread of its own (`elector`). The holder's kernel has the address only for a few
//! seconds at a time (`link`).

mod election;
mod elector;
mod freshness;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod health;
mod heartbeat;
mod link;
mod report;
mod tenure;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_runtime::Context;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::election::INTERVAL;
use crate::elector::{Elector, Observation, Stages};
use crate::health::{CHECK_TIMEOUT, Check};
use crate::report::Reporter;
use crate::tenure::TenureFile;

/// How long a stop waits for each response of the election's thread.
const STAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The API server behind the address.
pub trait Server: Send + Sync + 'static {
    /// A secret that all servers of the cluster share. Must not block.
    fn heartbeat_key(&self) -> [u8; 32];

    /// Whether the cluster has a server that cannot sign its heartbeats.
    fn has_earlier_release(&self) -> bool;

    /// Closes the connections to the address, which is about to move. Must not block.
    fn disconnect_clients(&self);
}

pub struct ApiAddress {
    address: IpAddr,
    context: Context,
    server: Arc<dyn Server>,
    stages: Stages,
}

/// Hands the address over at a planned stop.
#[derive(Debug)]
pub struct Departure(Stages);

/// The default if no server was configured. It accepts every heartbeat.
struct Unauthenticated;

impl ApiAddress {
    /// The context's client must connect to this server only. Without [`with_server`](Self::with_server),
    /// heartbeats are not authenticated.
    pub fn new(address: IpAddr, context: &Context) -> Self {
        Self {
            address,
            context: context.clone(),
            server: Arc::new(Unauthenticated),
            stages: Stages::new(&context.shutdown),
        }
    }

    #[must_use]
    pub fn with_server(mut self, server: impl Server) -> Self {
        self.server = Arc::new(server);
        self
    }

    pub fn departure(&self) -> Departure {
        Departure(self.stages.clone())
    }

    /// Runs until the [`Departure`] or shutdown, and then gives the address up.
    pub async fn run(self) -> Result<(), Infallible> {
        let unchecked = Check {
            started_at: Instant::now(),
            has_passed: false,
        };
        let observations = watch::Sender::new(self.observation(unchecked));
        let name = &self.context.node_name;
        let file = TenureFile::new(&self.context.data_dir, self.address);
        let (tenure, changes) = watch::channel(file.read());
        let elector = Elector {
            address: self.address,
            name: name.clone(),
            server: self.server.clone(),
            observations: observations.subscribe(),
            stages: self.stages.clone(),
            reporter: Reporter::new(self.address, name, &self.context.health),
            tenure,
        };

        // The thread must not outlive this future.
        let _resign = self.stages.resign.clone().drop_guard();
        if let Err(error) = elector.spawn() {
            tracing::error!(reason = %error, "cannot start the election for the API address");
        }
        let checking = self.check_api(&observations);
        tokio::join!(
            self.stages.finished.run_until_cancelled(checking),
            file.follow(changes)
        );
        Ok(())
    }

    /// Requests `/readyz` as a client would, so that a hanging datastore or server counts as a failure.
    async fn check_api(&self, observations: &watch::Sender<Observation>) {
        loop {
            let mut request = http::Request::new(Vec::new());
            *request.uri_mut() = http::Uri::from_static("/readyz");

            let started_at = Instant::now();
            let response = timeout(CHECK_TIMEOUT, self.context.client.request_text(request)).await;
            let has_passed = matches!(response, Ok(Ok(_)));
            observations.send_replace(self.observation(Check {
                started_at,
                has_passed,
            }));
            tokio::time::sleep_until((started_at + INTERVAL).into()).await;
        }
    }

    fn observation(&self, check: Check) -> Observation {
        Observation {
            check,
            has_earlier_release: self.server.has_earlier_release(),
        }
    }
}

impl Departure {
    /// Keeps the address while `drain` closes its connections, and then passes it to a standby. The API must
    /// be served until this returns.
    pub async fn hand_over(self, drain: impl Future<Output = ()>) {
        let stages = self.0;
        stages.leave.cancel();
        _ = timeout(STAGE_TIMEOUT, stages.prepared.cancelled()).await;

        drain.await;

        stages.resign.cancel();
        _ = timeout(STAGE_TIMEOUT, stages.finished.cancelled()).await;
    }
}

impl Server for Unauthenticated {
    fn heartbeat_key(&self) -> [u8; 32] {
        [0; 32]
    }

    fn has_earlier_release(&self) -> bool {
        true
    }

    fn disconnect_clients(&self) {}
}
