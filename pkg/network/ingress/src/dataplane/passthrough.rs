//! Passes TLS connections through to a backend, as configured by a TLSRoute or `ssl-passthrough`: only the
//! server name is read.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustls::server::Acceptor;
use svcnet_model::connection_policy::PolicyDecision;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::server::TlsStream;

use super::balance::{self, Order};
use super::head::Connection;
use super::{Worker, outbound, tls, upgrade};
use crate::routing::entry_point::EntryPoint;
use crate::routing::table::routes::pick;
use crate::routing::table::{Backend, Endpoints};

/// A ClientHello is at most one record of 16 kB with its header.
const HELLO_MAX: usize = (16 << 10) + 5;
/// The initial delay before an incomplete ClientHello is read again. It doubles each time.
const PEEK_DELAY: Duration = Duration::from_millis(2);
/// The maximum delay. After it, the TLS server waits for the rest of the ClientHello.
const PEEK_DELAY_MAX: Duration = Duration::from_secs(2);

impl Worker {
    /// Relays the connection if it should be passed through. Otherwise returns it untouched.
    pub(super) async fn pass_through(
        &self,
        client: TcpStream,
        connection: &Connection,
    ) -> io::Result<Option<TcpStream>> {
        let table = self.shared.table_of(connection).load_full();
        let gateway_port = match connection.entry_point {
            EntryPoint::Ingress => None,
            EntryPoint::Gateway(port) => table.ports.get(&port),
        };
        let passthrough = gateway_port.map_or(&*table.passthrough, |port| &port.passthrough);
        if passthrough.is_empty() {
            return Ok(Some(client));
        }

        let Some(name) = server_name(&client).await? else {
            return Ok(Some(client));
        };

        let backend = match gateway_port {
            Some(port) => port.pass_through(&name, rand::random()),
            None => table.pass_through(&name, rand::random()),
        };
        let Some(backend) = backend else {
            return Ok(Some(client));
        };

        let backend = backend.map_err(io::Error::other)?;
        let (backend, endpoint) = self.dial(backend, table.defaults.connect_timeout).await?;
        let denied = self.shared.denied(endpoint);
        upgrade::relay(client, backend, upgrade::UPGRADE_IDLE_TIMEOUT, denied).await?;
        Ok(None)
    }

    /// Relays the decrypted stream if a TLSRoute matches the server name. Otherwise returns it untouched.
    pub(super) async fn relay_terminated(
        &self,
        client: TlsStream<TcpStream>,
        connection: &Connection,
        name: Option<&str>,
    ) -> io::Result<Option<TlsStream<TcpStream>>> {
        let table = self.shared.table_of(connection).load_full();
        let Some(backends) = table.terminated(connection.entry_point, name.unwrap_or_default()) else {
            return Ok(Some(client));
        };

        let (backend, weighted) = pick(backends, rand::random()).map_err(io::Error::other)?;
        let connect_timeout = table.defaults.connect_timeout;
        let (backend, endpoint) = self.dial(backend, connect_timeout).await?;
        let denied = self.shared.denied(endpoint);

        if let Some(tls) = &weighted.tls
            && let Some(name) = &tls.server_name
        {
            let connector = TlsConnector::from(tls.stream_config());
            let backend = timeout(connect_timeout, connector.connect(name.clone(), backend)).await??;
            upgrade::relay(client, backend, upgrade::UPGRADE_IDLE_TIMEOUT, denied).await?;
        } else {
            upgrade::relay(client, backend, upgrade::UPGRADE_IDLE_TIMEOUT, denied).await?;
        }

        Ok(None)
    }

    /// Connects to one of the endpoints, trying each once.
    async fn dial(
        &self,
        backend: &Backend,
        connect_timeout: Duration,
    ) -> io::Result<(TcpStream, SocketAddr)> {
        let endpoints = backend
            .endpoints
            .as_ref()
            .map_err(|reason| io::Error::other(reason.clone()))?;
        let addresses = match endpoints {
            Endpoints::Addresses(addresses) => addresses.clone(),
            Endpoints::Name { host, port } => self.shared.names.lookup(host, *port).await?,
        };

        let order = Order::RoundRobin(backend.turn.fetch_add(1, Ordering::Relaxed));
        let mut tried = Vec::new();
        let mut last_error = io::Error::other("NetworkPolicies deny all endpoints");
        while let Some(address) = balance::next(&addresses, &tried, order) {
            tried.push(address);
            let PolicyDecision::Allowed { from: source } = self.shared.decide(address) else {
                continue;
            };

            let socket = outbound::socket(address, source)?;
            match timeout(connect_timeout, socket.connect(address)).await {
                Ok(Ok(stream)) => {
                    stream.set_nodelay(true)?;
                    return Ok((stream, address));
                }
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = io::ErrorKind::TimedOut.into(),
            }
        }

        Err(last_error)
    }
}

/// Peeks at the server name in the ClientHello without consuming it. Returns `None` for other data.
async fn server_name(stream: &TcpStream) -> io::Result<Option<String>> {
    let mut buffer = vec![0; HELLO_MAX];
    let mut peeked_length = 0;
    let mut delay = PEEK_DELAY;
    loop {
        let length = stream.peek(&mut buffer).await?;
        if length == peeked_length {
            if length == 0 || length == HELLO_MAX || delay > PEEK_DELAY_MAX {
                return Ok(None);
            }
            sleep(delay).await;
            delay *= 2;
            continue;
        }

        peeked_length = length;
        let mut acceptor = Acceptor::default();
        let mut bytes = &buffer[..length];
        while !bytes.is_empty() {
            if acceptor.read_tls(&mut bytes).is_err() {
                return Ok(None);
            }
        }

        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => {
                return Ok(tls::requested_name(&accepted.client_hello()));
            }
            // The TLS server reports the error to the client.
            Err(_) => return Ok(None),
        }
    }
}
