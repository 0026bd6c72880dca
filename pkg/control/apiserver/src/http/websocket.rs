//! Watches and logs over WebSocket (RFC 6455), for browsers, which cannot read unbounded responses. As in
//! kube-apiserver, each event is a text frame (apiserver, pkg/endpoints/handlers/watch.go), output is
//! streamed (apimachinery, pkg/util/httpstream/wsstream), and the client's messages are ignored. A WebSocket
//! to a pod is passed through to the pod. Any other WebSocket request gets a plain HTTP response.
//!
//! Browsers cannot set `Authorization`, so the token may be sent as a subprotocol
//! (pkg/authentication/request/websocket).

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue, Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use svcnet_api::{ApiError, Reason};
use svcnet_websocket::{Frame, Input, NORMAL, Reader, write};
use tokio::io::{self, AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::Connection;

const PROTOCOL: HeaderName = HeaderName::from_static("sec-websocket-protocol");
/// Prefix of the subprotocol that is a token, in base64url without padding.
const BEARER: &str = "base64url.bearer.authorization.k8s.io.";

/// Interval of pings, as over HTTP/2.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait for the client's closing frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Control frames that await a response. A client that sends more has to wait.
const CONTROLS_MAX: usize = 4;

/// The content of a WebSocket's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// One event per message.
    Events,
    /// Raw output, in Base64 if the client's subprotocol requires it.
    Output { is_base64: bool },
}

/// Prefix of the subprotocols whose messages are Base64.
const BASE64: &str = "base64.";

/// A WebSocket upgrade request.
pub(crate) struct Handshake {
    upgrade: OnUpgrade,
    request: svcnet_websocket::Handshake,
    protocol: Option<String>,
}

/// Parses the WebSocket handshake of a request, if any. A token among its subprotocols becomes its bearer
/// token. Fails with 400 for an invalid handshake, and with 401 for an invalid token.
pub(crate) fn handshake<B>(request: &mut Request<B>) -> Result<Option<Handshake>, ApiError> {
    let offer = svcnet_websocket::handshake(request.method(), request.headers())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let Some(offer) = offer else {
        return Ok(None);
    };

    let (token, others) = split_token(&offer.protocols)?;
    if let Some(token) = token
        && !request.headers().contains_key(AUTHORIZATION)
    {
        request.headers_mut().insert(AUTHORIZATION, token);
    }

    // A pod that gets the request must not see the token.
    request.headers_mut().remove(PROTOCOL);
    if let Ok(others) = HeaderValue::from_bytes(others.join(", ").as_bytes())
        && !others.is_empty()
    {
        request.headers_mut().insert(PROTOCOL, others);
    }

    let protocol = others.first().map(ToString::to_string);
    let upgrade = hyper::upgrade::on(&mut *request);
    request.extensions_mut().insert(upgrade.clone());
    Ok(Some(Handshake {
        upgrade,
        request: offer,
        protocol,
    }))
}

/// Returns the token, formatted for `Authorization`, and the other subprotocols. The client expects the
/// response to echo the selected one.
fn split_token(offered: &[String]) -> Result<(Option<HeaderValue>, Vec<&str>), ApiError> {
    let (tokens, others): (Vec<&str>, Vec<&str>) = offered
        .iter()
        .map(String::as_str)
        .partition(|protocol| protocol.starts_with(BEARER));
    let token = match tokens[..] {
        [] => return Ok((None, others)),
        [token] => token.strip_prefix(BEARER).unwrap_or_default(),
        _ => return Err(unauthorized("several subprotocols contain a token")),
    };
    if others.is_empty() {
        return Err(unauthorized(
            "offer another subprotocol besides the one with the token",
        ));
    }

    let token = URL_SAFE_NO_PAD
        .decode(token)
        .ok()
        .and_then(|token| HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat()).ok())
        .ok_or_else(|| unauthorized("the token in the subprotocol is not base64url without padding"))?;
    Ok((Some(token), others))
}

fn unauthorized(why: &str) -> ApiError {
    ApiError::new(Reason::Unauthorized, format!("Unauthorized: {why}"))
}

impl Handshake {
    /// How to send output to this client.
    pub(super) fn output(&self) -> Framing {
        let protocol = self.protocol.as_deref().unwrap_or_default();
        Framing::Output {
            is_base64: protocol.starts_with(BASE64),
        }
    }

    /// Accepts the handshake, and sends the content once the connection is a WebSocket.
    pub(super) fn accept(self, framing: Framing, content: Body, connection: &Connection) -> Response {
        let Self {
            upgrade,
            request,
            protocol,
        } = self;
        let abort = connection.abort.clone();
        connection.sockets.spawn(async move {
            // This fails if the client disconnects before it has the response.
            if let Ok(upgraded) = upgrade.await {
                tokio::select! {
                    () = serve(TokioIo::new(upgraded), framing, content) => {}
                    () = abort.cancelled() => {}
                }
            }
        });

        let mut response = Response::default();
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        *response.headers_mut() = request.accept(protocol.as_deref());
        response
    }
}

/// A control frame that needs a response.
enum Control {
    Ping(Bytes),
    Close(Bytes),
}

/// The side that initiated the closing handshake, or disconnected.
enum ClosedBy {
    Client,
    Server,
}

/// Sends the content until it ends, or the client closes or disconnects.
async fn serve<S: AsyncRead + AsyncWrite>(connection: S, framing: Framing, content: Body) {
    let (reader, mut writer) = io::split(connection);
    let (controls, mut received) = mpsc::channel(CONTROLS_MAX);
    let listening = async {
        listen(reader, controls).await;
        // This closes the sending half's channel, which makes it exit.
        std::future::pending::<()>().await;
    };

    let sending = async {
        // This fails if the client has disconnected, or does not read (`WriteTimeout`).
        if let Ok(ClosedBy::Server) = send(&mut writer, framing, content, &mut received).await {
            // The client closes the connection after its own closing frame.
            let closed = async { while !matches!(received.recv().await, None | Some(Control::Close(_))) {} };
            _ = timeout(CLOSE_TIMEOUT, closed).await;
        }
        _ = writer.shutdown().await;
    };

    tokio::select! {
        () = sending => {}
        () = listening => {}
    }
}

/// Sends the content and pings, and responds to control frames.
async fn send<W: AsyncWrite + Unpin>(
    writer: &mut W,
    framing: Framing,
    mut content: Body,
    received: &mut mpsc::Receiver<Control>,
) -> io::Result<ClosedBy> {
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            control = received.recv() => match control {
                Some(Control::Ping(data)) => write(writer, Frame::Pong, &data).await?,
                Some(Control::Close(status)) => {
                    write(writer, Frame::Close, &status).await?;
                    return Ok(ClosedBy::Client);
                }
                None => return Ok(ClosedBy::Client),
            },
            chunk = content.frame() => {
                let Some(Ok(chunk)) = chunk else {
                    write(writer, Frame::Close, &NORMAL).await?;
                    return Ok(ClosedBy::Server);
                };
                let chunk = chunk.into_data().unwrap_or_default();
                match framing {
                    // A chunk consists of whole events, one per line.
                    Framing::Events => {
                        for event in chunk.split(|byte| *byte == b'\n').filter(|event| !event.is_empty()) {
                            write(writer, Frame::Text, event).await?;
                        }
                    }
                    Framing::Output { is_base64: true } => {
                        write(writer, Frame::Text, STANDARD.encode(&chunk).as_bytes()).await?;
                    }
                    Framing::Output { is_base64: false } => write(writer, Frame::Binary, &chunk).await?,
                }
            }
            _ = pings.tick() => write(writer, Frame::Ping, &[]).await?,
        }
    }
}

/// Reads the client's frames until the end of the connection, or the first invalid frame.
async fn listen<R: AsyncRead + Unpin>(reader: R, controls: mpsc::Sender<Control>) {
    let mut reader = Reader::new(reader);
    while let Ok(input) = reader.next().await {
        let control = match input {
            Input::Ping(content) => Control::Ping(content),
            Input::Close(status) => Control::Close(status),
            Input::Data { .. } | Input::Pong => continue,
        };
        if controls.send(control).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::http::response::stream;

    fn upgrade_request(headers: &[(&'static str, &str)]) -> Request<()> {
        let mut request = Request::get("/api/v1/pods?watch=1")
            .header("connection", "keep-alive, Upgrade")
            .header("upgrade", "WebSocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap()
    }

    #[test]
    fn a_subprotocol_may_be_the_token() {
        // `YS5i` is "a.b" in base64url.
        let token = format!("{BEARER}YS5i");
        let mut request = upgrade_request(&[(
            "sec-websocket-protocol",
            &format!("{token}, base64.binary.k8s.io, x"),
        )]);

        let received = handshake(&mut request).unwrap().unwrap();
        assert_eq!(received.protocol.as_deref(), Some("base64.binary.k8s.io"));
        assert_eq!(request.headers()[AUTHORIZATION], "Bearer a.b");
        assert_eq!(request.headers()[PROTOCOL], "base64.binary.k8s.io, x");

        for (offered, expected) in [
            (token.clone(), "offer another subprotocol"),
            (format!("{token}, {token}, x"), "several subprotocols"),
            (format!("{BEARER}YS5i==, x"), "not base64url"),
        ] {
            let mut request = upgrade_request(&[("sec-websocket-protocol", &offered)]);
            let error = handshake(&mut request).err().unwrap();
            assert_eq!(error.reason, Reason::Unauthorized);
            assert!(error.message.contains(expected), "{error}");
        }
    }

    /// A frame as a client sends it.
    fn masked(frame: Frame, content: &[u8]) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let mut frame = svcnet_websocket::head(frame, content.len());
        frame[1] |= 0x80;
        frame.extend(mask);
        frame.extend(
            content
                .iter()
                .zip(mask.iter().cycle())
                .map(|(byte, mask)| byte ^ mask),
        );
        frame
    }

    #[tokio::test]
    async fn events_are_text_frames_and_controls_are_answered() {
        let (server, mut client) = io::duplex(1 << 20);
        let (events, receiver) = mpsc::channel(4);
        let task = tokio::spawn(serve(server, Framing::Events, stream(receiver)));

        let long = "x".repeat(70_000);
        for chunk in ["{\"a\":1}\n{\"b\":2}\n".to_string(), format!("{long}\n")] {
            events.send(Bytes::from(chunk)).await.unwrap();
        }
        let mut received = vec![0; 2 * 9 + 10 + long.len()];
        client.read_exact(&mut received).await.unwrap();
        assert!(received.starts_with(b"\x81\x07{\"a\":1}\x81\x07{\"b\":2}\x81\x7f\0\0\0\0\0\x01\x11\x70xx"));

        client.write_all(&masked(Frame::Text, b"ignored")).await.unwrap();
        client.write_all(&masked(Frame::Ping, b"there?")).await.unwrap();
        let mut pong = [0; 8];
        client.read_exact(&mut pong).await.unwrap();
        assert_eq!(&pong, b"\x8a\x06there?");

        client.write_all(&masked(Frame::Close, &NORMAL)).await.unwrap();
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, [0x88, 2, 3, 0xe8]);
        task.await.unwrap();
        assert!(events.is_closed(), "the watch ends with its client");
    }

    #[tokio::test]
    async fn output_is_sent_as_it_comes() {
        for (is_base64, frame) in [(false, &b"\x82\x04a\n\nb"[..]), (true, b"\x81\x08YQoKYg==")] {
            let (server, mut client) = io::duplex(1 << 10);
            let (output, receiver) = mpsc::channel(1);
            let task = tokio::spawn(serve(server, Framing::Output { is_base64 }, stream(receiver)));

            output.send(Bytes::from_static(b"a\n\nb")).await.unwrap();
            let mut received = vec![0; frame.len()];
            client.read_exact(&mut received).await.unwrap();
            assert_eq!(received, frame);

            drop(client);
            task.await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_end_of_the_watch_closes_the_socket() {
        let (server, mut client) = io::duplex(1 << 10);
        let (events, receiver) = mpsc::channel(1);
        drop(events);
        let task = tokio::spawn(serve(server, Framing::Events, stream(receiver)));

        let mut close = [0; 4];
        client.read_exact(&mut close).await.unwrap();
        assert_eq!(close, [0x88, 2, 3, 0xe8]);

        client.write_all(&masked(Frame::Close, &NORMAL)).await.unwrap();
        task.await.unwrap();
    }
}
