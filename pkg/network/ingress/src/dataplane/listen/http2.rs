//! Serves a client's HTTP/2 connection with hyper.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use http::{Method, Request, Response, StatusCode, header};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::sync::Notify;

use super::request_body;
use super::write_batch::WriteBatch;
use crate::dataplane::body::Body;
use crate::dataplane::exchange::Http1Details;
use crate::dataplane::head::Connection;
use crate::dataplane::http1::{self, HEAD_MAX};
use crate::dataplane::{IDLE_TIMEOUT, Worker};

const STREAMS_MAX: u32 = 128;

impl Worker {
    pub(super) async fn http2(
        self: Arc<Self>,
        stream: http1::Connection,
        connection: Connection,
    ) -> io::Result<()> {
        // Polling a token takes its lock, and all workers share the parent.
        let shutdown = self.shared.shutdown.child_token();
        let close_idle = self.shared.close_idle.clone();
        let requested = &Notify::new();
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(IDLE_TIMEOUT)
            .max_header_list_size(HEAD_MAX as u32)
            .max_concurrent_streams(STREAMS_MAX);

        let service = service_fn(move |request: Request<Incoming>| {
            requested.notify_one();
            let worker = self.clone();
            let connection = connection.clone();
            // Boxed, because the future has kilobytes, and hyper and tokio move it several times.
            Box::pin(async move {
                let is_head = request.method() == Method::HEAD;
                let mut response = worker
                    .respond(
                        &connection,
                        request.map(request_body::source),
                        Http1Details::default(),
                    )
                    .await;
                remove_forbidden_content(&mut response, is_head);
                Ok::<_, Infallible>(response)
            })
        });

        // A client may not start a request after a GOAWAY (RFC 9113, section 6.8), and not every client repeats one
        // that has failed on a new connection. So a connection stays open for its first request, as with HTTP/1.
        let should_close = async {
            shutdown.cancelled().await;
            tokio::select! {
                () = requested.notified() => {}
                () = close_idle.cancelled() => {}
            }
        };

        let (batch, stream) = WriteBatch::new(stream);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            served = batch.drive(serving.as_mut()) => return served?.map_err(io::Error::other),
            () = should_close => serving.as_mut().graceful_shutdown(),
        }
        batch.drive(serving).await?.map_err(io::Error::other)
    }
}

/// Over HTTP/2, hyper sends any body, but clients treat one as a protocol error in a response to HEAD, or with
/// the status 204 or 304 (RFC 9113, section 8.1.1).
fn remove_forbidden_content(response: &mut Response<Body>, is_head: bool) {
    let is_bodiless = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&response.status());
    if !is_head && !is_bodiless {
        return;
    }

    if !is_bodiless
        && response.body().is_generated()
        && let Some(length) = response.body().size_hint().exact()
    {
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, length.into());
    }
    response.body_mut().discard_content();
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use bytes::Bytes;
    use http_body_util::Empty;
    use hyper::client::conn::http2::{SendRequest, handshake};
    use svcnet_model::connection_policy::HostNetworkPod;
    use svcnet_model::types::ObjectKey;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::task::JoinHandle;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::dataplane::{Config, Listener, Names, Server, self_signed};
    use crate::routing::request::Scheme;

    const DEADLINE: Duration = Duration::from_secs(60);

    fn start() -> (Server, Listener) {
        let server = Server::start(Config {
            threads: 1,
            names: Names::new(&[], "cluster.local").unwrap(),
            default_certificate: self_signed().unwrap(),
            pod: HostNetworkPod {
                key: ObjectKey::new("ingress-nginx", "ingress-nginx-controller-n1"),
                labels: BTreeMap::new(),
                addresses: Vec::new(),
            },
            policy: None,
        })
        .unwrap();
        let listener = server.listen(([127, 0, 0, 1], 0).into(), Scheme::Http).unwrap();
        (server, listener)
    }

    struct Client {
        sender: SendRequest<Empty<Bytes>>,
        connection: JoinHandle<hyper::Result<()>>,
    }

    impl Client {
        async fn connect(listener: &Listener) -> Self {
            let stream = TokioIo::new(TcpStream::connect(listener.address).await.unwrap());
            let (sender, connection) = handshake(TokioExecutor::new(), stream).await.unwrap();
            Self {
                sender,
                connection: tokio::spawn(connection),
            }
        }

        async fn get(&mut self) -> StatusCode {
            let request = Request::get("http://w.test/").body(Empty::new()).unwrap();
            self.sender.send_request(request).await.unwrap().status()
        }

        async fn closed(self) {
            _ = timeout(DEADLINE, self.connection).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_new_connection_gets_its_first_request_served_after_a_handover() {
        let (server, listener) = start();
        let mut new = Client::connect(&listener).await;
        // The only worker accepts in order, so this response shows that it has both connections.
        let mut used = Client::connect(&listener).await;
        assert_eq!(used.get().await, StatusCode::NOT_FOUND);

        server.hand_over();
        used.closed().await;
        // A GOAWAY that was sent to both connections arrives in this time.
        sleep(Duration::from_millis(100)).await;

        assert_eq!(new.get().await, StatusCode::NOT_FOUND);
        new.closed().await;
    }

    /// Reads a frame, and returns its type (RFC 9113, section 4.1).
    async fn read_frame(stream: &mut TcpStream) -> u8 {
        let [high, middle, low, kind] = stream.read_u32().await.unwrap().to_be_bytes();
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        // The flags and the stream's ID precede the payload.
        stream.read_exact(&mut vec![0; 5 + length]).await.unwrap();
        kind
    }

    #[tokio::test]
    async fn a_connection_without_a_request_gets_a_goaway_before_the_drain_times_out() {
        const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        const GOAWAY: u8 = 7;

        for stop in [Server::hand_over, Server::shutdown] {
            let (server, listener) = start();
            let mut stream = TcpStream::connect(listener.address).await.unwrap();
            stream.write_all(PREFACE_AND_SETTINGS).await.unwrap();
            read_frame(&mut stream).await;

            stop(&server);
            let goaway = async { while read_frame(&mut stream).await != GOAWAY {} };
            timeout(DEADLINE, goaway).await.unwrap();
        }
    }
}
