//! Idle connections. A task closes those that have been unused for long, and runs only while there are any.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use svcnet_sync::Mutex;
use tokio::time::{Instant, sleep};

use super::endpoints::Route;
use super::target::Target;
use super::trust::Trust;

/// Connections are closed after one to two times this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum idle connections, for all targets together.
const IDLE_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) sender: SendRequest<Body>,
    authority: String,
    /// The roots that verified the server's certificate.
    trust: Trust,
    /// The name that was resolved to `peer`. `None` for an endpoint.
    host: Option<String>,
    /// `None` behind a proxy.
    peer: Option<SocketAddr>,
}

#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Oldest first.
    idle: Vec<Idle>,
    /// Whether the task that runs [`sweep`] exists.
    has_sweeper: bool,
}

#[derive(Debug)]
struct Idle {
    since: Instant,
    connection: Connection,
}

impl Connection {
    pub(super) fn new(
        target: &Target,
        route: &Route,
        peer: Option<SocketAddr>,
        sender: SendRequest<Body>,
    ) -> Self {
        Self {
            sender,
            authority: target.authority.clone(),
            trust: target.trust.clone(),
            host: match route {
                Route::Endpoints(_) => None,
                Route::Host(host, _) => Some(host.clone()),
            },
            peer,
        }
    }

    fn serves(&self, target: &Target, route: &Route) -> bool {
        let is_current = match route {
            Route::Endpoints(ready) => self.peer.is_some_and(|peer| ready.contains(&peer)),
            Route::Host(host, _) => self.host.as_ref() == Some(host),
        };
        is_current && self.authority == target.authority && self.trust == target.trust
    }
}

impl Pool {
    /// Takes the most recently used connection whose peer still belongs to the target.
    pub(super) fn take(&self, target: &Target, route: &Route) -> Option<Connection> {
        let idle = &mut self.0.lock().idle;
        idle.retain(|entry| !entry.connection.sender.is_closed());
        let index = idle
            .iter()
            .rposition(|entry| entry.connection.serves(target, route))?;
        Some(idle.remove(index).connection)
    }

    pub(super) fn put(self: &Arc<Self>, connection: Connection) {
        let mut state = self.0.lock();
        if state.idle.len() == IDLE_MAX {
            state.idle.remove(0);
        }
        state.idle.push(Idle {
            since: Instant::now(),
            connection,
        });

        if !state.has_sweeper {
            state.has_sweeper = true;
            svcnet_runtime::task::spawn(sweep(Arc::downgrade(self)));
        }
    }
}

async fn sweep(pool: Weak<Pool>) {
    loop {
        sleep(IDLE_TIMEOUT).await;
        let Some(pool) = pool.upgrade() else { return };

        let mut state = pool.0.lock();
        state.idle.retain(|entry| entry.since.elapsed() < IDLE_TIMEOUT);
        if state.idle.is_empty() {
            state.has_sweeper = false;
            return;
        }
    }
}
