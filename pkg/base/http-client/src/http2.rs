//! One HTTP/2 request with prior knowledge, as gRPC uses it.

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio_util::task::AbortOnDropHandle;

use crate::connect::Stream;

/// Keeps a connection open until it is dropped.
#[derive(Debug)]
pub struct Connection {
    _sender: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

/// Returns the head of the response, and the connection that its body needs.
pub fn start(
    stream: Box<dyn Stream>,
    request: Request<Full<Bytes>>,
) -> BoxFuture<'static, hyper::Result<(Response<Incoming>, Connection)>> {
    async move {
        let (mut sender, driver) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        let driver = AbortOnDropHandle::new(svcnet_runtime::task::spawn(driver));

        let response = sender.send_request(request).await?;
        let connection = Connection {
            _sender: sender,
            _driver: driver,
        };
        Ok((response, connection))
    }
    .boxed()
}
