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
    /// Present over HTTP/1.1, where the client may request an upgrade.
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
pub(super) fn open(server: &Arc<Server>, client: Client, theirs: OnUpgrade) -> Result<(), ApiError> {
    serve(server, client, async move |ours| {
        if let Ok(theirs) = theirs.await {
            let _counted = TunnelGauge::new();
            exchange(ours, TokioIo::new(theirs)).await;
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
    let ours = upgrade.ok_or_else(|| ApiError::bad_request("protocol upgrades require HTTP/1.1"))?;
    let server = server.clone();
    let abort = connection.abort.clone();

    connection.begin_tunnel();
    connection.sockets.spawn(async move {
        let _permit = permit;
        // Fails if the client disconnects before it has the response.
        let Ok(ours) = ours.await else { return };
        tokio::select! {
            () = session(TokioIo::new(ours)) => {}
            () = watch::invalidated(&server, &user) => {}
            () = server.shutdown.cancelled() => {}
            () = abort.cancelled() => {}
        }
    });
    Ok(())
}

/// Copies in both directions until either is closed. Data received by then is delivered.
pub(super) async fn exchange(ours: impl AsyncRead + AsyncWrite, theirs: impl AsyncRead + AsyncWrite) {
    let (our_reader, mut our_writer) = tokio::io::split(ours);
    let (their_reader, mut their_writer) = tokio::io::split(theirs);
    tokio::select! {
        _ = copy(their_reader, &mut our_writer) => {}
        _ = copy(our_reader, &mut their_writer) => {}
    }
    _ = our_writer.shutdown().await;
    _ = their_writer.shutdown().await;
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
            let ((client, ours), (theirs, kubelet)) = (duplex(16), duplex(16));
            let tunnel = tokio::spawn(exchange(ours, theirs));
            let (mut from, mut to) = if client_closes {
                (client, kubelet)
            } else {
                (kubelet, client)
            };
            let sent = async {
                from.write_all(&[7; 1000]).await.unwrap();
                from.shutdown().await.unwrap();
            };
            let mut got = Vec::new();
            let (_, read) = tokio::join!(sent, to.read_to_end(&mut got));
            assert_eq!((read.unwrap(), got), (1000, vec![7; 1000]));
            tunnel.await.unwrap();
        }
    }
}
