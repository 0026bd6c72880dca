//! `port-forward`: connects clients to the ports of a pod.
//!
//! The client opens two streams for each connection: `data`, and `error` for the reason of a failure. After a
//! failure, kubectl aborts the whole port-forward.

use std::collections::HashMap;
use std::fmt::Display;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::spdy::Stream;
use crate::stream::{copy_in, copy_out};
use crate::translate::{PORT_FORWARD_SPDY, PORT_FORWARD_WEBSOCKET};
use crate::{Protocols, spdy, websocket};

pub const PROTOCOLS: Protocols = Protocols::new(&[PORT_FORWARD_WEBSOCKET], &[PORT_FORWARD_SPDY]);

#[derive(Debug, thiserror::Error)]
enum ForwardError<E> {
    #[error("not a port number")]
    InvalidPort,
    #[error("{0}")]
    Connect(E),
}

/// Serves an upgraded connection until the client disconnects. `connect` opens a port of the pod.
pub async fn serve<S, F, E>(client: S, is_websocket: bool, pod: &str, connect: impl Fn(u16) -> F)
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = Result<TcpStream, E>>,
    E: Display,
{
    if is_websocket {
        websocket::serve_tunnel(client, |opened| run(pod, &connect, opened)).await;
    } else {
        spdy::serve(client, |opened| run(pod, &connect, opened)).await;
    }
}

async fn run<F, E>(pod: &str, connect: &impl Fn(u16) -> F, mut opened: mpsc::Receiver<Stream>)
where
    F: Future<Output = Result<TcpStream, E>>,
    E: Display,
{
    // The first stream of each connection, by the client's request ID.
    let mut unpaired: HashMap<String, Stream> = HashMap::new();
    let mut connections = FuturesUnordered::new();
    loop {
        let stream = tokio::select! {
            stream = opened.recv() => stream,
            Some(()) = connections.next() => continue,
        };

        let Some(stream) = stream else { return };
        let is_data = match stream.headers.get("streamtype") {
            "data" => true,
            "error" => false,
            _ => continue,
        };

        let request_id = stream.headers.get("requestid").to_string();
        match unpaired.remove(&request_id) {
            Some(other) if is_data => connections.push(forward(pod, connect, stream, other)),
            Some(other) => connections.push(forward(pod, connect, other, stream)),
            None => {
                unpaired.insert(request_id, stream);
            }
        }
    }
}

async fn forward<F, E>(pod: &str, connect: &impl Fn(u16) -> F, data: Stream, error: Stream)
where
    F: Future<Output = Result<TcpStream, E>>,
    E: Display,
{
    let Stream {
        headers,
        input,
        output,
    } = data;
    let port = headers.get("port");
    let connection = match port.parse() {
        Ok(port @ 1..) => connect(port).await.map_err(ForwardError::Connect),
        _ => Err(ForwardError::InvalidPort),
    };

    match connection {
        Ok(connection) => {
            _ = connection.set_nodelay(true);
            let (from, to) = connection.into_split();
            let sending = async {
                copy_in(input, to).await;
                std::future::pending().await
            };
            // As with a kubelet, the connection is done once the pod closes its side.
            tokio::select! {
                () = copy_out(from, &output, std::future::pending::<()>) => {}
                () = sending => {}
                () = output.reset() => {}
            }
        }
        Err(reason) => {
            let reason = format!("error forwarding port {port} to pod {pod}: {reason}");
            _ = error.output.send(reason).await;
        }
    }

    output.end().await;
    error.output.end().await;
}
