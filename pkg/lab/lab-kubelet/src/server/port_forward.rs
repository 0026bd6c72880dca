//! `port-forward`: connects clients to the ports of a pod.
//!
//! The client opens two streams for each connection: `data`, and `error` for the reason of a failure. After a
//! failure, kubectl aborts the whole port-forward.

use std::collections::HashMap;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::spdy::Stream;
use super::streams::{copy_in, copy_out};
use crate::container::PodAccess;

/// Forwards connections to a pod until the client disconnects.
pub(super) async fn run(
    pods: &dyn PodAccess,
    namespace: &str,
    pod: &str,
    mut opened: mpsc::Receiver<Stream>,
) {
    // The first stream of each connection, by the client's request ID.
    let mut first: HashMap<String, Stream> = HashMap::new();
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
        let number = stream.headers.get("requestid").to_string();
        match first.remove(&number) {
            Some(other) if is_data => connections.push(forward(pods, namespace, pod, stream, other)),
            Some(other) => connections.push(forward(pods, namespace, pod, other, stream)),
            None => _ = first.insert(number, stream),
        }
    }
}

async fn forward(pods: &dyn PodAccess, namespace: &str, pod: &str, data: Stream, error: Stream) {
    let Stream {
        headers,
        input,
        output,
    } = data;
    let port = headers.get("port");
    let connection = match port.parse() {
        Ok(number @ 1..) => pods
            .connect(namespace, pod, number)
            .await
            .map_err(|error| format!("{error:#}")),
        _ => Err("not a port number".to_string()),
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
        Err(why) => {
            let why = format!("error forwarding port {port} to pod {pod}: {why}");
            _ = error.output.send(why).await;
        }
    }
    output.end().await;
    error.output.end().await;
}
