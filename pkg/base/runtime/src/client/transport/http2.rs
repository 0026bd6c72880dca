//! The HTTP/2 connections that lists and watches share.
//!
//! hyper queues a request beyond the server's stream limit until another stream closes, which takes minutes
//! for a watch. This pool counts the streams of each connection and opens another one at the limit, as
//! client-go does.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Uri;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::client::legacy::connect::Connection as _;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::Body;
use svcnet_sync::Mutex;
use tokio::time::{Instant, sleep};
use tower::{BoxError, ServiceExt as _};

use super::connector::{Connector, HANDSHAKE_TIMEOUT, Stream};

/// How long a connection accepts new watches. A later watch opens a new connection, which presents the
/// current client certificate.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
/// The flow-control window of one watch, in bytes.
pub(super) const STREAM_WINDOW: u32 = 1 << 20;
/// The flow-control window of a connection. It exceeds the sum of all stream windows, so that an unread watch
/// cannot block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// The idle time before a ping, which detects a hung server. svcnet's servers send bookmarks more often, so
/// they get no pings.
const PING_INTERVAL: Duration = Duration::from_secs(12);
const PING_TIMEOUT: Duration = Duration::from_secs(8);
/// hyper does not signal the arrival of the server's settings, so a new connection polls for them.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(2);

type Driver = Mutex<http2::Connection<Stream, Body, TokioExecutor>>;

pub(super) struct Pool {
    connector: Connector,
    /// Locked while a connection is opened, so that concurrent watches share it.
    state: tokio::sync::Mutex<State>,
}

#[derive(Default)]
struct State {
    connections: Vec<Connection>,
    /// When the server last chose HTTP/1.1.
    declined_at: Option<Instant>,
    /// The last attempt that yielded no connection. Requests that waited for it share its result.
    last_failure: Option<FailedAttempt>,
}

struct FailedAttempt {
    at: Instant,
    /// `None` if the server closed the connection, so that requests fall back to HTTP/1.1.
    error: Option<ConnectFailed>,
}

struct Connection {
    sender: SendRequest<Body>,
    /// The connection's driver, which is owned by the task that polls it.
    driver: Weak<Driver>,
    streams: StreamPermit,
    opened_at: Instant,
}

/// Counts as one stream of its connection until it is dropped.
#[derive(Clone, Default)]
pub(super) struct StreamPermit(Arc<()>);

#[derive(Debug, Clone)]
pub(crate) struct ConnectFailed(Arc<dyn Error + Send + Sync>);

impl fmt::Display for ConnectFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("cannot connect")
    }
}

impl Error for ConnectFailed {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.0)
    }
}

impl Pool {
    /// The connector must offer HTTP/2.
    pub(super) fn new(connector: Connector) -> Self {
        Self {
            connector,
            state: tokio::sync::Mutex::default(),
        }
    }

    /// Reserves a stream. `None` if the request has to use HTTP/1.1.
    pub(super) async fn reserve(
        &self,
        url: &Uri,
    ) -> Result<Option<(SendRequest<Body>, StreamPermit)>, ConnectFailed> {
        let requested_at = Instant::now();
        let mut state = self.state.lock().await;

        // A connection that leaves the pool closes with its last stream.
        state.connections.retain(|connection| {
            connection.opened_at.elapsed() < CONNECTION_AGE_MAX && !connection.sender.is_closed()
        });
        if let Some(reserved) = state.connections.iter().find_map(Connection::reserve) {
            return Ok(Some(reserved));
        }

        if state
            .declined_at
            .is_some_and(|at| at.elapsed() < CONNECTION_AGE_MAX)
        {
            return Ok(None);
        }
        if let Some(failure) = &state.last_failure
            && failure.at > requested_at
        {
            return match &failure.error {
                Some(error) => Err(error.clone()),
                None => Ok(None),
            };
        }

        let opened = match self.connector.clone().oneshot(url.clone()).await {
            Ok(stream) if stream.connected().is_negotiated_h2() => Connection::open(stream).await,
            Ok(_) => {
                state.declined_at = Some(Instant::now());
                return Ok(None);
            }
            Err(error) => Err(error),
        };

        let error = match opened {
            Ok(Some(connection)) => {
                let reserved = connection.reserve();
                state.connections.push(connection);
                return Ok(reserved);
            }
            Ok(None) => None,
            Err(error) => Some(ConnectFailed(error.into())),
        };

        state.last_failure = Some(FailedAttempt {
            at: Instant::now(),
            error: error.clone(),
        });
        match error {
            Some(error) => Err(error),
            None => Ok(None),
        }
    }
}

impl Connection {
    /// Returns once the server's stream limit is known. `None` if the server closes the connection before
    /// that.
    async fn open(stream: Stream) -> Result<Option<Self>, BoxError> {
        let handshake = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_max_send_streams(0)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            // hyper considers a connection idle once it has left the pool, even with open streams.
            .keep_alive_while_idle(true)
            .handshake(stream)
            .await;
        let Ok((sender, driver)) = handshake else {
            return Ok(None);
        };

        let driver: Arc<Driver> = Arc::new(Mutex::new(driver));
        let connection = Self {
            sender,
            driver: Arc::downgrade(&driver),
            streams: StreamPermit::default(),
            opened_at: Instant::now(),
        };
        crate::task::spawn(poll_fn(move |context| {
            let mut driver = driver.lock();
            Pin::new(&mut *driver).poll(context).map(drop)
        }));

        loop {
            match connection.stream_limit() {
                None => return Ok(None),
                Some(1..) => return Ok(Some(connection)),
                Some(0) if connection.opened_at.elapsed() > HANDSHAKE_TIMEOUT => {
                    return Err("timed out waiting for HTTP/2 settings that allow a request".into());
                }
                Some(0) => sleep(SETTINGS_POLL_INTERVAL).await,
            }
        }
    }

    /// `None` if the connection is closed.
    fn stream_limit(&self) -> Option<usize> {
        let driver = self.driver.upgrade()?;
        let driver = driver.lock();
        Some(driver.current_max_send_streams())
    }

    fn reserve(&self) -> Option<(SendRequest<Body>, StreamPermit)> {
        let open = Arc::strong_count(&self.streams.0) - 1;
        if open >= self.stream_limit()? {
            return None;
        }

        Some((self.sender.clone(), self.streams.clone()))
    }
}
