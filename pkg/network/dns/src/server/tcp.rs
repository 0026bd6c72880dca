//! TCP: the connection limits, and the answers to the queries of a connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use hickory_server::net::xfer::Protocol;
use svcnet_dns_transport::ClientQuota;
use svcnet_dns_transport::tcp::{self, Connection};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::respond::{Client, Handler, Outcome};
use crate::stats::Counters;

/// Maximum number of connections per address.
const CONNECTIONS_MAX: usize = 1000;
/// Maximum number of connections per address from hosts outside the cluster, which only receive REFUSED.
const REFUSED_CONNECTIONS_MAX: usize = 16;

/// The connections of an address.
pub(super) struct Connections(ClientQuota);

impl Connections {
    /// Waits until the clients have their answers and all connections are closed.
    pub(super) async fn closed(&self) {
        self.0.wait_until_idle().await;
    }
}

/// Accepts connections until shutdown. Returns the listener, whose backlog may hold further clients, and the
/// open connections.
pub(super) async fn serve(
    handler: Arc<Handler>,
    listener: std::net::TcpListener,
    address: SocketAddr,
    shutdown: &CancellationToken,
) -> io::Result<(std::net::TcpListener, Connections)> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let connections = ClientQuota::new(CONNECTIONS_MAX);
    let refused_quota = ClientQuota::new(REFUSED_CONNECTIONS_MAX);

    let clients = handler.clients.clone();
    tcp::serve(
        &listener,
        shutdown,
        |client| {
            if clients.allows(client) {
                &connections
            } else {
                &refused_quota
            }
        },
        move |connection| serve_connection(handler, connection, address),
    )
    .await;

    Ok((listener.into_std()?, Connections(connections)))
}

/// Serves a connection. Returns once the client has all its responses and has closed, timed out, or sent
/// something other than a query.
async fn serve_connection(handler: Arc<Handler>, mut connection: Connection, address: SocketAddr) {
    let mut counters = Counters::new(address, handler.zone_name(), Protocol::Tcp);

    while let Some(message) = connection.next_query().await {
        let started = Instant::now();
        let mut reply = Vec::new();
        let zone = handler.zone.load_full();
        let from = Client {
            address: connection.client(),
            protocol: Protocol::Tcp,
        };
        let outcome = handler.respond(&zone, &message, from, &mut counters, &mut reply);

        if let Outcome::Reply = outcome {
            counters.record_sizes(message.len(), reply.len());
        }
        counters.record_duration(started.elapsed());
        counters.flush();

        match outcome {
            Outcome::Drop => break,
            Outcome::Reply => connection.reply(reply),
            Outcome::Pending(pending) => {
                let send = connection.reply_sender();
                connection.spawn(pending.finish(handler.clone(), address, send));
            }
            Outcome::Held(held) => {
                let send = connection.reply_sender();
                connection.spawn(held.finish(send));
            }
        }
    }

    connection.drain().await;
}
