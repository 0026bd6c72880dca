//! Upgraded connections: WebSockets, and SPDY for older kubectl versions. Their bytes are relayed unchanged.

use std::io;
use std::sync::Arc;

use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use svcnet_api::ApiError;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use crate::auth::User;
use crate::handlers::watch;
use crate::http::{Connection, Permit};
use crate::server::Server;

/// Buffer for each direction, in bytes: `kubectl cp` moves whole directories.
const BUFFER: usize = 32 << 10;

/// The client of a forwarded request.
pub(in crate::handlers) struct Client {
    pub(in crate::handlers) user: User,
    pub(in crate::handlers) connection: Arc<Connection>,
    /// The pending protocol upgrade, which only HTTP/1.1 offers.
    pub(in crate::handlers) upgrade: Option<OnUpgrade>,
    /// Counts the tunnel against the client's request limit.
    pub(in crate::handlers) permit: Option<Arc<Permit>>,
}

/// Counts a tunnel in the metrics while it exists.
pub(super) struct TunnelGauge;

impl TunnelGauge {
    pub(super) fn new() -> Self {
        metrics::gauge!("svcnet_apiserver_tunnels").increment(1);
        Self
    }
}

impl Drop for TunnelGauge {
    fn drop(&mut self) {
        metrics::gauge!("svcnet_apiserver_tunnels").decrement(1);
    }
}

/// Connects the client to an upstream that has accepted the upgrade, until either side closes the tunnel.
pub(super) fn open(server: &Arc<Server>, client: Client, upstream: OnUpgrade) -> Result<(), ApiError> {
    serve(server, client, async move |downstream| {
        if let Ok(upstream) = upstream.await {
            let _gauge = TunnelGauge::new();
            relay(downstream, TokioIo::new(upstream)).await;
        }
    })
}

/// Runs `session` on the client's connection after the upgrade. It is terminated if the user's token or
/// certificate becomes invalid, or this server shuts down.
pub(super) fn serve<F: Future<Output = ()> + Send>(
    server: &Arc<Server>,
    client: Client,
    session: impl FnOnce(TokioIo<Upgraded>) -> F + Send + 'static,
) -> Result<(), ApiError> {
    let Client {
        user,
        connection,
        upgrade,
        permit,
    } = client;
    let downstream = upgrade.ok_or_else(|| ApiError::bad_request("protocol upgrades require HTTP/1.1"))?;
    let server = server.clone();
    let abort = connection.abort.clone();

    connection.begin_tunnel();
    connection.sockets.spawn(async move {
        let _permit = permit;
        // Fails if the client disconnects before it has the response.
        let Ok(downstream) = downstream.await else { return };
        tokio::select! {
            () = session(TokioIo::new(downstream)) => {}
            () = watch::invalidated(&server, &user) => {}
            () = server.shutdown.cancelled() => {}
            () = abort.cancelled() => {}
        }
    });
    Ok(())
}

/// Copies in both directions until either is closed. Data received by then is delivered.
pub(super) async fn relay(downstream: impl AsyncRead + AsyncWrite, upstream: impl AsyncRead + AsyncWrite) {
    let (downstream_reader, mut downstream_writer) = tokio::io::split(downstream);
    let (upstream_reader, mut upstream_writer) = tokio::io::split(upstream);
    tokio::select! {
        _ = copy(upstream_reader, &mut downstream_writer) => {}
        _ = copy(downstream_reader, &mut upstream_writer) => {}
    }
    _ = downstream_writer.shutdown().await;
    _ = upstream_writer.shutdown().await;
}

async fn copy(reader: impl AsyncRead, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<u64> {
    let reader = tokio::io::BufReader::with_capacity(BUFFER, reader);
    tokio::pin!(reader);
    tokio::io::copy_buf(&mut reader, writer).await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn the_last_bytes_of_either_side_arrive() {
        for client_closes in [false, true] {
            let (client, downstream) = duplex(16);
            let (upstream, kubelet) = duplex(16);
            let tunnel = tokio::spawn(relay(downstream, upstream));
            let (mut sender, mut receiver) = if client_closes {
                (client, kubelet)
            } else {
                (kubelet, client)
            };

            let send = async {
                sender.write_all(&[7; 1000]).await.unwrap();
                sender.shutdown().await.unwrap();
            };
            let mut received = Vec::new();
            let (_, read) = tokio::join!(send, receiver.read_to_end(&mut received));

            assert_eq!(read.unwrap(), 1000);
            assert_eq!(received, [7; 1000]);
            tunnel.await.unwrap();
        }
    }
}
