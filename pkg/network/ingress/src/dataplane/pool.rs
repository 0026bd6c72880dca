//! A pool of connections to backends.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls_pki_types::ServerName;
use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::Mutex;
use tokio_rustls::TlsConnector;

use super::body::Upload;
use super::forward::Timeouts;
use super::http1::{Backend, Connection, HEAD_MAX, Stream};
use super::{outbound, tls};
use crate::routing::backend_tls::BackendTls;

/// The idle timeout, like nginx's `upstream-keepalive-timeout`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of idle connections to one endpoint.
const IDLE_CONNECTIONS_MAX: usize = 320;

/// The properties that determine which requests can use a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    /// The source address that other nodes accept.
    pub(super) source: Option<IpAddr>,
    pub(super) http2: bool,
    pub(super) tls: Option<ServerName<'static>>,
    /// Set only with `proxy-ssl-secret`.
    pub(super) backend_tls: Option<BackendTls>,
}

/// The connections of one worker.
#[derive(Default)]
pub(super) struct Pool {
    peers: Mutex<Peers>,
}

type Peers = HashMap<Peer, Vec<IdleConnection>, RandomState>;

struct IdleConnection {
    sender: Sender,
    idle_since: Instant,
}

/// Sends requests on a connection.
pub(super) enum Sender {
    Http1(Box<Backend>),
    /// Requests share the connection.
    Http2(http2::SendRequest<Upload>),
}

/// How thoroughly to check that an idle connection is still open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LivenessCheck {
    /// Relies on the readiness events that the runtime has seen.
    Readiness,
    /// Also peeks at the socket, because the runtime may not have seen the latest event. This is for requests
    /// that must not be sent twice.
    Socket,
}

/// Returns a connection to the pool after its request.
pub(super) struct PoolReturn {
    pool: Arc<Pool>,
    peer: Peer,
}

impl Pool {
    /// Takes an open connection from the pool.
    pub(super) fn take(&self, peer: &Peer, check: LivenessCheck) -> Option<Sender> {
        let mut peers = self.peers.lock();
        let idle = peers.get_mut(peer)?;
        while let Some(IdleConnection { mut sender, .. }) = idle.pop() {
            if sender.is_open(check) {
                if let Sender::Http2(shared) = &sender {
                    idle.push(IdleConnection::new(Sender::Http2(shared.clone())));
                }
                return Some(sender);
            }
        }

        None
    }

    pub(super) fn put(&self, peer: &Peer, sender: Sender) {
        let mut peers = self.peers.lock();
        let idle = match peers.get_mut(peer) {
            Some(idle) => idle,
            None => peers.entry(peer.clone()).or_default(),
        };
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(IdleConnection::new(sender));
        }
    }

    /// Closes connections that were idle for too long or whose endpoint was removed.
    pub(super) fn close_stale(&self, endpoints: &HashSet<SocketAddr>, previous: &HashSet<SocketAddr>) {
        let mut peers = self.peers.lock();
        peers.retain(|peer, idle| {
            let is_removed = previous.contains(&peer.address) && !endpoints.contains(&peer.address);
            idle.retain_mut(|connection| {
                !is_removed
                    && connection.idle_since.elapsed() < IDLE_TIMEOUT
                    && connection.sender.is_open(LivenessCheck::Readiness)
            });
            for connection in idle.iter_mut() {
                connection.sender.release_buffers();
            }
            !idle.is_empty()
        });
        peers.shrink_if_sparse();
    }
}

impl IdleConnection {
    fn new(sender: Sender) -> Self {
        Self {
            sender,
            idle_since: Instant::now(),
        }
    }
}

impl PoolReturn {
    pub(super) fn new(pool: &Arc<Pool>, peer: &Peer) -> Self {
        Self {
            pool: pool.clone(),
            peer: peer.clone(),
        }
    }

    pub(super) fn put(&self, backend: Box<Backend>) {
        self.pool.put(&self.peer, Sender::Http1(backend));
    }
}

impl Peer {
    /// Opens a connection.
    pub(super) async fn connect(&self, timeouts: &Timeouts) -> io::Result<Sender> {
        let socket = outbound::socket(self.address, self.source)?;
        let stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;

        let stream = match &self.tls {
            None => Stream::Plain(stream),
            Some(name) => {
                let config = match &self.backend_tls {
                    Some(backend) => backend.config(self.http2),
                    None => tls::backend_config(self.http2),
                };
                let connector = TlsConnector::from(Arc::clone(config));
                let stream = connector.connect(name.clone(), stream).await?;
                Stream::Tls(Box::new(stream.into()))
            }
        };

        let connection = Connection::new(stream);
        if !self.http2 {
            return Ok(Sender::Http1(Backend::new(connection, timeouts)));
        }

        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_header_list_size(HEAD_MAX as u32);
        let (sender, connection) = builder
            .handshake(TokioIo::new(connection))
            .await
            .map_err(io::Error::other)?;
        tokio::spawn(connection);

        Ok(Sender::Http2(sender))
    }
}

impl Sender {
    fn release_buffers(&mut self) {
        if let Self::Http1(backend) = self {
            backend.release_buffers();
        }
    }

    fn is_open(&mut self, check: LivenessCheck) -> bool {
        match self {
            Self::Http1(backend) => backend.is_open(check),
            Self::Http2(sender) => sender.is_ready(),
        }
    }
}
