//! Connections to the members of an etcd that svcnet manages.
//!
//! The first member is the one on the server's own host. A channel that has failed over returns to it,
//! because requests through another member would fail with that host too.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use svcnet_sync::Mutex;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::channel::{CONNECT_TIMEOUT, CallError, Channel, MessageBody, error_chain, handshake};
use super::config::{EtcdConfig, MANAGED_ETCD_HOST};
use super::wire::{RangeRequest, RangeResponse};

/// The head start of each member over the next one, so that a dead host does not cost a whole timeout.
const STAGGER: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Members {
    config: EtcdConfig,
    preferred: Arc<Mutex<Preferred>>,
}

/// The state of failing back to the first member.
enum Preferred {
    InUse,
    ProbeAt(Instant),
    Probing,
    /// The member has served a linearizable read on this connection.
    Ready(SendRequest<MessageBody>),
}

impl Members {
    pub(super) fn new(config: &EtcdConfig) -> Self {
        Self {
            config: config.clone(),
            preferred: Arc::new(Mutex::new(Preferred::InUse)),
        }
    }

    /// Connects to any member, starting with the one at index `first`. Returns its index.
    pub(super) async fn connect(&self, first: usize) -> Result<(usize, SendRequest<MessageBody>), CallError> {
        let addresses = addresses(&self.config).await;
        let tls = match self.config.tls() {
            Ok(Some(tls)) if !addresses.is_empty() => TlsConnector::from(Arc::new(tls)),
            Ok(_) => return Err(CallError::Unreachable("no member is known".to_string())),
            Err(error) => return Err(CallError::Unreachable(error.to_string())),
        };

        let mut attempts = JoinSet::new();
        let mut delay = Duration::ZERO;
        for offset in 0..addresses.len() {
            let index = (first + offset) % addresses.len();
            let address = addresses[index];
            let tls = tls.clone();
            attempts.spawn(async move {
                sleep(delay).await;
                (index, timeout(CONNECT_TIMEOUT, connect(address, tls)).await)
            });
            delay += STAGGER;
        }

        let mut errors = Vec::new();
        while let Some(Ok((index, result))) = attempts.join_next().await {
            let address = addresses[index];
            match result {
                Ok(Ok(sender)) => {
                    *self.preferred.lock() = if index == 0 {
                        Preferred::InUse
                    } else {
                        Preferred::ProbeAt(Instant::now() + PROBE_INTERVAL)
                    };
                    return Ok((index, sender));
                }
                Ok(Err(error)) => errors.push(format!("{address}: {}", error_chain(&error))),
                Err(_) => errors.push(format!("{address}: no response within {CONNECT_TIMEOUT:?}")),
            }
        }
        Err(CallError::Unreachable(errors.join("; ")))
    }

    /// Returns a connection to the first member once that works again. Probes run in the background, so that
    /// they delay no call.
    pub(super) fn return_to_preferred(&self) -> Option<SendRequest<MessageBody>> {
        let mut preferred = self.preferred.lock();
        match &*preferred {
            Preferred::Ready(sender) => {
                let sender = sender.clone();
                *preferred = Preferred::InUse;
                Some(sender)
            }
            Preferred::ProbeAt(due) if *due <= Instant::now() => {
                *preferred = Preferred::Probing;
                tokio::spawn(probe(self.config.clone(), self.preferred.clone()));
                None
            }
            Preferred::InUse | Preferred::ProbeAt(_) | Preferred::Probing => None,
        }
    }
}

async fn addresses(config: &EtcdConfig) -> Vec<SocketAddr> {
    match &config.resolve {
        Some(resolve) => resolve(MANAGED_ETCD_HOST.to_string()).await.unwrap_or_default(),
        None => Vec::new(),
    }
}

async fn connect(address: SocketAddr, tls: TlsConnector) -> io::Result<SendRequest<MessageBody>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;

    let name = ServerName::try_from(MANAGED_ETCD_HOST).map_err(io::Error::other)?;
    let stream = tls.connect(name, stream).await?;
    handshake(TokioIo::new(stream)).await
}

async fn probe(config: EtcdConfig, preferred: Arc<Mutex<Preferred>>) {
    let sender = read_from_first(&config).await;

    let mut preferred = preferred.lock();
    if matches!(*preferred, Preferred::Probing) {
        *preferred = match sender {
            Some(sender) => Preferred::Ready(sender),
            None => Preferred::ProbeAt(Instant::now() + PROBE_INTERVAL),
        };
    }
}

async fn read_from_first(config: &EtcdConfig) -> Option<SendRequest<MessageBody>> {
    let first = *addresses(config).await.first()?;
    let channel = Channel::new(&config.for_member(first)).ok()?;
    let request = RangeRequest {
        key: Bytes::from_static(b"/"),
        ..RangeRequest::default()
    };

    let _: RangeResponse = channel
        .call_once("/etcdserverpb.KV/Range", &request, CONNECT_TIMEOUT)
        .await
        .ok()?;
    channel.into_sender()
}
