//! Translates kubectl's WebSocket protocols into SPDY, as kube-apiserver does (k8s.io/apiserver,
//! pkg/util/proxy). Container runtimes accept neither of them, and kubelets translate them only since 1.36.

mod command;
#[cfg(test)]
mod tests;

use std::future::pending;

use tokio::io::{AsyncRead, AsyncWrite, split};

pub use self::command::{Channels, command};
use crate::stream::{copy_in, copy_out};
use crate::websocket;

/// The WebSocket subprotocol of `exec` and `attach` in which a client can close its input.
pub const COMMAND_WEBSOCKET: &str = "v5.channel.k8s.io";
/// The protocol that it is translated into. Every SPDY stream can be closed, so version 5 adds nothing there.
pub const COMMAND_SPDY: &str = "v4.channel.k8s.io";
/// The WebSocket subprotocol whose messages carry a SPDY connection.
pub const PORT_FORWARD_WEBSOCKET: &str = "SPDY/3.1+portforward.k8s.io";
/// The protocol of that connection.
pub const PORT_FORWARD_SPDY: &str = "portforward.k8s.io";

/// Relays the SPDY connection within a client's WebSocket to a kubelet, until either side disconnects.
pub async fn port_forward(client: impl AsyncRead + AsyncWrite, kubelet: impl AsyncRead + AsyncWrite) {
    let (from_kubelet, to_kubelet) = split(kubelet);

    websocket::serve_bytes(client, async |input, output| {
        // The kubelet's last bytes are delivered even if it no longer reads.
        let sending = async {
            copy_in(input, to_kubelet).await;
            pending().await
        };
        tokio::select! {
            () = copy_out(from_kubelet, &output, pending::<()>) => {}
            () = sending => {}
        }
    })
    .await;
}
