//! Listeners for HTTP and HTTPS, and the connections that they accept.

mod http2;
mod request_body;
#[cfg(test)]
mod tests;
mod write_batch;

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener as StdListener};
use std::sync::{Arc, Weak};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use svcnet_handover::Inherited;
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::entrance::Entrance;
use super::head::Connection;
use super::http1::{self, Stream};
use super::incidents::{Subject, Symptom};
use super::telemetry::OpenConnection;
use super::{HEAD_TIMEOUT, Server, Worker, proxy_protocol};
use crate::routing::entry_point::EntryPoint;
use crate::routing::request::Scheme;

const BACKLOG: i32 = 4096;
/// The delay after a failure to accept a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const HTTPS: u16 = 443;

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
pub struct ListenError {
    address: SocketAddr,
    source: io::Error,
}

impl ListenError {
    /// Whether another program uses the port.
    pub fn is_taken(&self) -> bool {
        self.source.kind() == io::ErrorKind::AddrInUse
    }
}

/// A listening address. Dropping it closes the sockets; accepted connections stay open.
#[derive(Debug)]
pub struct Listener {
    pub address: SocketAddr,
    pub scheme: Scheme,
    /// The accept tasks own the sockets, so that they close at shutdown.
    sockets: Vec<Weak<Socket>>,
    _close_on_drop: DropGuard,
}

/// What a listener serves.
#[derive(Clone)]
struct Frontend {
    scheme: Scheme,
    entry_point: EntryPoint,
    entrance: Option<Arc<Entrance>>,
}

impl Listener {
    pub(crate) fn sockets(&self) -> impl Iterator<Item = Arc<Socket>> {
        self.sockets.iter().filter_map(Weak::upgrade)
    }
}

impl Server {
    /// Listens for Ingresses and for the Gateways that share their address.
    pub fn listen(&self, address: SocketAddr, scheme: Scheme) -> Result<Listener, ListenError> {
        self.listen_for(address, scheme, EntryPoint::Ingress)
    }

    /// Listens for the default entrance or for a Gateway.
    pub fn listen_for(
        &self,
        address: SocketAddr,
        scheme: Scheme,
        entry_point: EntryPoint,
    ) -> Result<Listener, ListenError> {
        let frontend = Frontend {
            scheme,
            entry_point,
            entrance: None,
        };
        self.open(address, &frontend)
    }

    pub(crate) fn listen_for_entrance(
        &self,
        address: SocketAddr,
        scheme: Scheme,
        entrance: Arc<Entrance>,
    ) -> Result<Listener, ListenError> {
        let frontend = Frontend {
            scheme,
            entry_point: EntryPoint::Ingress,
            entrance: Some(entrance),
        };
        self.open(address, &frontend)
    }

    /// Opens one socket for each worker, among which the kernel distributes connections.
    fn open(&self, address: SocketAddr, frontend: &Frontend) -> Result<Listener, ListenError> {
        let (bound, sockets) = self
            .sockets(address)
            .map_err(|source| ListenError { address, source })?;
        let sockets: Vec<Arc<Socket>> = sockets.into_iter().map(Arc::new).collect();
        let closed = self.shared.shutdown.child_token();
        let close_on_drop = closed.clone().drop_guard();

        for (socket, (runtime, worker)) in sockets.iter().zip(self.workers.iter().cycle()) {
            let listener: StdListener = socket
                .try_clone()
                .map_err(|source| ListenError { address, source })?
                .into();
            let worker = worker.clone();
            let closed = closed.clone();
            let socket = socket.clone();
            let frontend = frontend.clone();
            runtime.spawn(async move {
                let _socket = socket;
                match TcpListener::from_std(listener) {
                    Ok(listener) => worker.accept(listener, frontend, closed).await,
                    Err(error) => tracing::warn!(%error, "cannot accept connections"),
                }
            });
        }

        Ok(Listener {
            address: bound,
            scheme: frontend.scheme,
            sockets: sockets.iter().map(Arc::downgrade).collect(),
            _close_on_drop: close_on_drop,
        })
    }

    /// Stores the listeners inherited from the previous process. [`listen_for`](Self::listen_for) uses them
    /// instead of new sockets.
    pub(crate) fn inherit(&self, inherited: Inherited) {
        *self.inherited.lock() = inherited;
    }

    /// Returns the bound address and at least one socket per worker. All inherited sockets are kept, because
    /// closing one would reset the connections in its accept queue.
    fn sockets(&self, address: SocketAddr) -> io::Result<(SocketAddr, Vec<Socket>)> {
        let mut inherited = self.inherited.lock();
        let claimed = inherited.claim(Type::STREAM, address);
        let mut sockets: Vec<Socket> = claimed.into_iter().map(Socket::from).collect();

        let mut bound = address;
        if sockets.is_empty() {
            // Bind without `SO_REUSEPORT` first: with it, a port that another program uses would be shared
            // silently.
            let probe = new_socket(address)?;
            match probe.bind(&address.into()) {
                Ok(()) => bound = probe.local_addr()?.as_socket().unwrap_or(address),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && has_only_relays(address) => {}
                Err(error) => return Err(error),
            }
        }
        while sockets.len() < self.workers.len() {
            sockets.push(listen_shared(bound)?);
        }

        Ok((bound, sockets))
    }
}

/// Whether only the userspace proxy uses the port of this wildcard address. Its sockets have the addresses of
/// Services, so the kernel still prefers them.
fn has_only_relays(address: SocketAddr) -> bool {
    let mut listeners = listening_processes(address);
    listeners.retain(ListeningProcess::is_tcp);
    address.ip().is_unspecified()
        && !listeners.is_empty()
        && listeners
            .iter()
            .all(|other| other.is_svcnet() && !other.address.ip().is_unspecified())
}

/// Opens a listening socket that shares its port with the other workers.
fn listen_shared(address: SocketAddr) -> io::Result<Socket> {
    let socket = new_socket(address)?;
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

fn new_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address == (Ipv6Addr::UNSPECIFIED, address.port()).into() {
        // Also accept IPv4 connections.
        socket.set_only_v6(false)?;
    }

    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

impl Worker {
    async fn accept(self: Arc<Self>, listener: TcpListener, frontend: Frontend, closed: CancellationToken) {
        // The drain must not complete between `accept` and the task of the connection.
        let _accepting = self.shared.tasks.token();
        loop {
            let accepted = tokio::select! {
                () = closed.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "accepting a connection failed");
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            if let Some(entrance) = &frontend.entrance
                && !entrance.admits(&stream, peer.ip().to_canonical())
            {
                entrance.record_refusal(peer);
                continue;
            }

            let Ok(permit) = self.shared.connections.admit(peer.ip()) else {
                continue;
            };

            let worker = self.clone();
            let frontend = frontend.clone();
            tokio::spawn(self.shared.tasks.track_future(async move {
                let _permit = permit;
                let _open = OpenConnection::new(&worker.shared.open_connections);
                if let Err(error) = worker.serve(stream, peer, frontend).await {
                    tracing::debug!(
                        src.addr = %peer,
                        error = %svcnet_runtime::reason(&*error),
                        "a connection failed"
                    );
                }
            }));
        }
    }

    async fn serve(
        self: Arc<Self>,
        mut stream: TcpStream,
        peer: SocketAddr,
        frontend: Frontend,
    ) -> Result<(), BoxError> {
        stream.set_nodelay(true)?;
        let scheme = frontend.scheme;
        let mut connection = Connection {
            client: peer.ip().to_canonical(),
            scheme,
            handshake: None,
            entry_point: frontend.entry_point,
            entrance: frontend.entrance,
        };

        let is_default_entrance =
            connection.entry_point == EntryPoint::Ingress && connection.entrance.is_none();
        if is_default_entrance && self.shared.table.load().defaults.use_proxy_protocol {
            let proxied = timeout(HEAD_TIMEOUT, proxy_protocol::read(&mut stream)).await?;
            // Health checks connect without sending anything.
            if matches!(&proxied, Err(error) if error.kind() == io::ErrorKind::InvalidData) {
                self.incidents.record(
                    Subject::Client(connection.client),
                    Symptom::missing_proxy_header(connection.client),
                );
            }
            if let Some(client) = proxied? {
                connection.client = client.address.to_canonical();
                // The load balancer has terminated TLS.
                if client.port == HTTPS {
                    connection.scheme = Scheme::Https;
                }
            }
        }

        match scheme {
            Scheme::Http => self.http(Stream::Plain(stream), connection).await,
            Scheme::Https => {
                // Boxed, because few connections need it: keeps the future small.
                let Some(stream) = Box::pin(self.pass_through(stream, &connection)).await? else {
                    return Ok(());
                };

                let accepted = Box::pin(timeout(HEAD_TIMEOUT, self.accept_tls(stream, &connection))).await;
                let (stream, handshake) = accepted??;

                let name = handshake.server_name.as_deref();
                let Some(stream) = Box::pin(self.relay_terminated(stream, &connection, name)).await? else {
                    return Ok(());
                };

                connection.handshake = Some(Arc::new(handshake));
                self.http(Stream::Tls(Box::new(stream.into())), connection).await
            }
        }
    }

    async fn http(self: Arc<Self>, stream: Stream, connection: Connection) -> Result<(), BoxError> {
        let mut stream = http1::Connection::new(stream);
        stream.head_timeout = self.shared.table.load().defaults.client_timeouts.head;
        let close_idle = self.shared.close_idle.clone();

        let is_http2 = tokio::select! {
            // A connection whose request has arrived is not idle.
            biased;
            is_http2 = timeout(HEAD_TIMEOUT, stream.is_http2()) => is_http2??,
            () = close_idle.cancelled() => return Ok(()),
        };

        if is_http2 {
            // Boxed: connections with HTTP/1 need much less memory.
            Ok(Box::pin(self.http2(stream, connection)).await?)
        } else {
            Ok(self.http1(stream, connection).await?)
        }
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;
