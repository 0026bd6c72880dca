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
