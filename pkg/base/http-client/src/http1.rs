//! One HTTP/1.1 request. The caller sets its `Host` header.

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, select};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;

use crate::connect::Stream;

/// Performs a connection's I/O while it is polled, and closes the connection when it is dropped.
pub type Driver = BoxFuture<'static, ()>;

/// Returns the head of the response, and the driver that its body or upgrade needs, unless that has finished.
pub fn start(
    stream: Box<dyn Stream>,
    request: Request<Body>,
) -> BoxFuture<'static, hyper::Result<(Response<Incoming>, Option<Driver>)>> {
    async move {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // The response or its body reports a failure of the connection.
        let driver = connection.with_upgrades().map(drop).boxed();
        let response = sender.send_request(request).boxed();

        match select(response, driver).await {
            Either::Left((response, driver)) => Ok((response?, Some(driver))),
            Either::Right(((), response)) => Ok((response.await?, None)),
        }
    }
    .boxed()
}

/// Returns the head of the response. A task drives the connection until the body is complete or dropped.
pub async fn send(stream: Box<dyn Stream>, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
    let (response, driver) = start(stream, request).await?;
    if let Some(driver) = driver {
        svcnet_runtime::task::spawn(driver);
    }

    Ok(response)
}

/// Returns the whole response, and closes the connection. Fails if the body exceeds `body_bytes_max`.
pub async fn fetch(
    stream: Box<dyn Stream>,
    request: Request<Body>,
    body_bytes_max: usize,
) -> anyhow::Result<Response<Bytes>> {
    let (response, driver) = start(stream, request).await?;
    let (head, body) = response.into_parts();

    let reading = Limited::new(body, body_bytes_max).collect().boxed();
    let body = match driver {
        Some(driver) => match select(reading, driver).await {
            Either::Left((body, _)) => body,
            Either::Right(((), reading)) => reading.await,
        },
        None => reading.await,
    };

    let body = body.map_err(anyhow::Error::from_boxed)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Fetches from a server that responds with five bytes, and then waits for the client to close.
    async fn fetch_five_bytes(body_bytes_max: usize) -> anyhow::Result<Response<Bytes>> {
        let (client, mut server) = tokio::io::duplex(1024);
        let serve = async {
            server.read_u8().await.unwrap();
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
            server.write_all(response).await.unwrap();
            server.read_to_end(&mut Vec::new()).await.unwrap();
        };

        let request = Request::new(Body::empty());
        let (response, ()) = tokio::join!(fetch(Box::new(client), request, body_bytes_max), serve);
        response
    }

    #[tokio::test]
    async fn fetch_limits_the_body_and_closes_the_connection() {
        assert_eq!(fetch_five_bytes(5).await.unwrap().body(), "hello");

        let error = fetch_five_bytes(4).await.unwrap_err();
        assert_eq!(error.to_string(), "length limit exceeded");
    }
}
