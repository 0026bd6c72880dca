//! Handles requests. Most clients then upgrade to a protocol that multiplexes several streams.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use serde_json::json;
use svcnet_runtime::connections;
use tokio_util::sync::CancellationToken;

use super::authorization::{Authorizer, User};
use super::command::{self, ClientStreams, Version};
use super::request::{ErrorResponse, Request, Session};
use super::{port_forward, spdy, summary, websocket};
use crate::container::{AccessError, PodAccess};

type Body = UnsyncBoxBody<Bytes, io::Error>;
/// Counts a connection until it is closed.
pub(super) type Permit = Arc<connections::Permit>;

/// The protocols of `exec` and `attach`, over WebSocket and over SPDY. The last one is that of clients that
/// name none.
const COMMANDS: [&str; 3] = ["v5.channel.k8s.io", "v4.channel.k8s.io", "channel.k8s.io"];
const COMMANDS_SPDY: [&str; 5] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v3.channel.k8s.io",
    "v2.channel.k8s.io",
    "channel.k8s.io",
];
const PORT_FORWARD: &str = "SPDY/3.1+portforward.k8s.io";
const PORT_FORWARD_SPDY: &str = "portforward.k8s.io";

const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

#[derive(Clone)]
pub(super) struct Handler {
    pub(super) pods: Arc<dyn PodAccess>,
    pub(super) authorizer: Authorizer,
    pub(super) shutdown: CancellationToken,
}

/// The protocol that both sides use after the upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NegotiatedProtocol {
    headers: HeaderMap,
    is_websocket: bool,
    version: Version,
}

impl Handler {
    pub(super) async fn answer(
        &self,
        request: http::Request<Incoming>,
        user: Option<&User>,
        permit: Permit,
    ) -> Result<Response<Body>, Infallible> {
        let answer = self.try_answer(request, user, permit).await;
        Ok(answer.unwrap_or_else(|ErrorResponse { status, why }| {
            let mut response = text(format!("{why}\n"));
            *response.status_mut() = status;
            response
        }))
    }

    async fn try_answer(
        &self,
        request: http::Request<Incoming>,
        user: Option<&User>,
        permit: Permit,
    ) -> Result<Response<Body>, ErrorResponse> {
        let uri = request.uri();
        let asked = Request::parse(uri.path(), uri.query().unwrap_or_default(), Timestamp::now());
        // Authorize before returning 404.
        let verb = asked.as_ref().map_or("get", Request::verb);
        self.authorizer.check(user, verb).await?;
        match asked? {
            Request::Health => Ok(text("ok")),
            Request::Pods => {
                let list =
                    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": self.pods.pods()});
                Ok(document(&list))
            }
            Request::Summary => {
                let (node, pods) = (self.authorizer.node.clone(), self.pods.clone());
                let measured = svcnet_runtime::task::spawn_blocking(move || summary::measure(&node, &*pods));
                let measured = measured.await.map_err(anyhow::Error::from);
                Ok(document(&measured.map_err(|error| refusal(error.into()))?))
            }
            Request::Logs(of, options) => {
                let lines = self.pods.logs(&of, &options).await.map_err(refusal)?;
                let body = StreamBody::new(lines.map_ok(Frame::data));
                Ok(Response::new(body.boxed_unsync()))
            }
            Request::Session(session) => self.upgrade(request, session, permit),
        }
    }

    /// Accepts the upgrade, and serves the session.
    fn upgrade(
        &self,
        mut request: http::Request<Incoming>,
        session: Session,
        permit: Permit,
    ) -> Result<Response<Body>, ErrorResponse> {
        let NegotiatedProtocol {
            headers,
            is_websocket,
            version,
        } = negotiate(&request, matches!(session, Session::PortForward { .. }))?;
        let (pods, shutdown) = (self.pods.clone(), self.shutdown.clone());
        let upgrade = hyper::upgrade::on(&mut request);
        svcnet_runtime::task::spawn(async move {
            let _permit = permit;
            // Fails if the client disconnects before it has the response.
            if let Ok(client) = upgrade.await {
                let serving = session.serve(client, &*pods, is_websocket, version);
                shutdown.run_until_cancelled(serving).await;
            }
        });
        let mut response = text("");
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        *response.headers_mut() = headers;
        Ok(response)
    }
}

impl Session {
    async fn serve(self, client: Upgraded, pods: &dyn PodAccess, is_websocket: bool, version: Version) {
        let client = TokioIo::new(client);
        match self {
            Self::Command { of, command, io } if is_websocket => {
                let session = async |streams| {
                    let streams = ClientStreams::of_websocket(streams, io);
                    command::run(pods, &of, &command, io, streams, version).await;
                };
                websocket::serve(client, session).await;
            }
            Self::Command { of, command, io } => {
                let session = async |mut opened| {
                    let Some(streams) = ClientStreams::of_spdy(&mut opened, io, version).await else {
                        return;
                    };
                    command::run(pods, &of, &command, io, streams, version).await;
                };
                spdy::serve(client, session).await;
            }
            Self::PortForward { namespace, pod } => {
                let session = async |opened| port_forward::run(pods, &namespace, &pod, opened).await;
                match is_websocket {
                    true => websocket::serve_tunnel(client, session).await,
                    false => spdy::serve(client, session).await,
                }
            }
        }
    }
}

/// Negotiates a protocol that both sides support. kubectl tries another one after any error.
fn negotiate<B>(
    request: &http::Request<B>,
    is_port_forward: bool,
) -> Result<NegotiatedProtocol, ErrorResponse> {
    let headers = request.headers();
    let handshake = svcnet_websocket::handshake(request.method(), headers);
    if let Some(handshake) = handshake.map_err(|error| ErrorResponse::bad_request(error.to_string()))? {
        let ours = if is_port_forward {
            &[PORT_FORWARD][..]
        } else {
            &COMMANDS
        };
        let offered: Vec<&str> = handshake.protocols.iter().map(String::as_str).collect();
        let protocol = choose(&offered, ours)?;
        return Ok(NegotiatedProtocol {
            headers: handshake.accept(protocol),
            is_websocket: true,
            version: Version::of(protocol.unwrap_or_default()),
        });
    }
    let upgrade = headers.get(UPGRADE).and_then(|value| value.to_str().ok());
    if !upgrade.is_some_and(|protocol| protocol.eq_ignore_ascii_case(SPDY)) {
        let why = "this request requires a connection upgrade to WebSocket or SPDY/3.1";
        return Err(ErrorResponse::bad_request(why));
    }
    let offered = headers.get_all(SPDY_PROTOCOL).into_iter();
    let offered = offered
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    let offered: Vec<&str> = offered.map(str::trim).collect();
    let ours = if is_port_forward {
        &[PORT_FORWARD_SPDY][..]
    } else {
        &COMMANDS_SPDY
    };
    let protocol = choose(&offered, ours)?;
    let mut headers = HeaderMap::new();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(SPDY));
    if let Some(protocol) = protocol {
        headers.insert(SPDY_PROTOCOL, HeaderValue::from_static(protocol));
    }
    Ok(NegotiatedProtocol {
        headers,
        is_websocket: false,
        version: Version::of(protocol.unwrap_or_default()),
    })
}

/// The client's first protocol that the server supports. `None` if the client offers none.
fn choose(offered: &[&str], ours: &[&'static str]) -> Result<Option<&'static str>, ErrorResponse> {
    let mut common = offered
        .iter()
        .filter_map(|name| ours.iter().find(|ours| *ours == name));
    match common.next() {
        Some(protocol) => Ok(Some(protocol)),
        None if offered.is_empty() => Ok(None),
        None => {
            let why = format!(
                "unable to negotiate protocol: client supports {}, server accepts {}",
                offered.join(", "),
                ours.join(", ")
            );
            Err(ErrorResponse::new(StatusCode::FORBIDDEN, why))
        }
    }
}

fn refusal(error: AccessError) -> ErrorResponse {
    let status = match &error {
        AccessError::NotFound(_) => StatusCode::NOT_FOUND,
        AccessError::BadRequest(_) => StatusCode::BAD_REQUEST,
        AccessError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    ErrorResponse::new(status, format!("{error:#}"))
}

fn document(value: &serde_json::Value) -> Response<Body> {
    let mut response = text(value.to_string());
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

fn text(text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(
        Full::new(text.into())
            .map_err(|never| match never {})
            .boxed_unsync(),
    );
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agreed(headers: &[(&str, &str)], is_port_forward: bool) -> Result<(String, Version), String> {
        let mut request = http::Request::get("/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let agreed = negotiate(&request.body(()).unwrap(), is_port_forward).map_err(|refusal| refusal.why)?;
        let name = if agreed.is_websocket {
            "sec-websocket-protocol"
        } else {
            "x-stream-protocol-version"
        };
        let protocol = agreed
            .headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap());
        Ok((protocol.to_string(), agreed.version))
    }

    fn spdy(protocols: &str, is_port_forward: bool) -> Result<(String, Version), String> {
        let upgrade = [("connection", "Upgrade"), ("upgrade", "SPDY/3.1")];
        let protocol = [("x-stream-protocol-version", protocols)];
        let protocol = protocol
            .into_iter()
            .filter(|(_, protocols)| !protocols.is_empty());
        agreed(
            &upgrade.into_iter().chain(protocol).collect::<Vec<_>>(),
            is_port_forward,
        )
    }

    fn websocket(protocols: &str, is_port_forward: bool) -> Result<(String, Version), String> {
        let headers = [
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("sec-websocket-protocol", protocols),
        ];
        agreed(&headers, is_port_forward)
    }

    #[test]
    fn every_kubectl_finds_its_protocol() {
        let found = |protocol: &str| Ok((protocol.to_string(), Version::of(protocol)));
        // 1.28, 1.29, and 1.30 and later.
        let old = "v4.channel.k8s.io,v3.channel.k8s.io,v2.channel.k8s.io,channel.k8s.io";
        assert_eq!(spdy(old, false), found("v4.channel.k8s.io"));
        assert_eq!(
            spdy(&format!("v5.channel.k8s.io,{old}"), false),
            found("v5.channel.k8s.io")
        );
        assert_eq!(websocket("v5.channel.k8s.io", false), found("v5.channel.k8s.io"));
        assert_eq!(spdy("portforward.k8s.io", true), found("portforward.k8s.io"));
        assert_eq!(
            websocket("SPDY/3.1+portforward.k8s.io", true).unwrap().0,
            PORT_FORWARD
        );
        assert_eq!(spdy("", false), found(""));
        assert!(Version::of("channel.k8s.io") < Version::of("v4.channel.k8s.io"));
    }

    #[test]
    fn other_requests_are_refused_with_the_reason() {
        let refused = websocket("base64.channel.k8s.io", false).unwrap_err();
        assert!(refused.contains("server accepts v5.channel.k8s.io"), "{refused}");
        assert!(
            agreed(&[], false)
                .unwrap_err()
                .contains("requires a connection upgrade")
        );
    }
}
