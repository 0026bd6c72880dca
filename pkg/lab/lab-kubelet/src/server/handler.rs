//! Handles requests. Most clients then upgrade to a protocol that multiplexes several streams.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use serde_json::json;
use svcnet_runtime::connections;
use svcnet_streams::translate::PORT_FORWARD_SPDY;
use svcnet_streams::{NegotiationError, Protocols, port_forward, spdy, websocket};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::authorization::{Authorizer, User};
use super::command::{self, ClientStreams, Version};
use super::request::{ErrorResponse, Request, Session};
use super::summary;
use crate::container::{AccessError, PodAccess};

type Body = UnsyncBoxBody<Bytes, io::Error>;
/// Counts a connection until it is closed.
pub(super) type Permit = Arc<connections::Permit>;

/// The protocols of `exec` and `attach`, over WebSocket and over SPDY. The last one is the default for
/// clients that request none. Like a stock kubelet before 1.36, this server leaves kubectl's WebSocket
/// protocols to the API server.
const WEBSOCKET_PROTOCOLS: [&str; 2] = ["v4.channel.k8s.io", "channel.k8s.io"];
const SPDY_PROTOCOLS: [&str; 5] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v3.channel.k8s.io",
    "v2.channel.k8s.io",
    "channel.k8s.io",
];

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
    pub(super) async fn handle(
        &self,
        request: http::Request<Incoming>,
        user: Option<&User>,
        permit: Permit,
    ) -> Result<Response<Body>, Infallible> {
        let result = self.try_handle(request, user, permit).await;
        Ok(result.unwrap_or_else(|ErrorResponse { status, message }| {
            let mut response = text(format!("{message}\n"));
            *response.status_mut() = status;
            response
        }))
    }

    async fn try_handle(
        &self,
        request: http::Request<Incoming>,
        user: Option<&User>,
        permit: Permit,
    ) -> Result<Response<Body>, ErrorResponse> {
        let uri = request.uri();
        let parsed = Request::parse(uri.path(), uri.query().unwrap_or_default(), Timestamp::now());
        // Authorize before returning 404.
        let verb = parsed.as_ref().map_or("get", Request::verb);
        self.authorizer.check(user, verb).await?;

        match parsed? {
            Request::Health => Ok(text("ok")),

            Request::Pods => {
                let list = json!({
                    "kind": "PodList",
                    "apiVersion": "v1",
                    "metadata": {},
                    "items": self.pods.pods(),
                });
                Ok(json_response(&list))
            }

            Request::Summary => {
                let node = self.authorizer.node.clone();
                let pods = self.pods.clone();
                let summary = svcnet_runtime::task::spawn_blocking(move || summary::measure(&node, &*pods))
                    .await
                    .map_err(|error| access_error_response(AccessError::Failed(error.into())))?;
                Ok(json_response(&summary))
            }

            Request::Logs(container, options) => {
                let lines = self
                    .pods
                    .logs(&container, &options)
                    .await
                    .map_err(access_error_response)?;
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

        let pods = self.pods.clone();
        let shutdown = self.shutdown.clone();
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
            Self::Command {
                container,
                command,
                io,
            } if is_websocket => {
                websocket::serve(client, async |streams| {
                    let streams = ClientStreams::of_websocket(streams, io);
                    command::run(pods, &container, &command, io, streams, version).await;
                })
                .await;
            }

            Self::Command {
                container,
                command,
                io,
            } => {
                spdy::serve(client, async |mut opened| {
                    if let Some(streams) = ClientStreams::of_spdy(&mut opened, io, version).await {
                        command::run(pods, &container, &command, io, streams, version).await;
                    }
                })
                .await;
            }

            Self::PortForward { namespace, pod } => {
                port_forward::serve(client, is_websocket, &pod, |port| {
                    connect(pods, &namespace, &pod, port)
                })
                .await;
            }
        }
    }
}

pub(super) async fn connect(
    pods: &dyn PodAccess,
    namespace: &str,
    pod: &str,
    port: u16,
) -> anyhow::Result<TcpStream> {
    // The client only receives the outermost message, so it must include the causes.
    pods.connect(namespace, pod, port)
        .await
        .map_err(|error| anyhow::anyhow!("{error:#}"))
}

fn negotiate<B>(
    request: &http::Request<B>,
    is_port_forward: bool,
) -> Result<NegotiatedProtocol, ErrorResponse> {
    let supported = if is_port_forward {
        Protocols::new(&[], &[PORT_FORWARD_SPDY])
    } else {
        Protocols::new(&WEBSOCKET_PROTOCOLS, &SPDY_PROTOCOLS)
    };

    match svcnet_streams::negotiate(request, supported) {
        Ok(negotiated) => Ok(NegotiatedProtocol {
            headers: negotiated.headers,
            is_websocket: negotiated.is_websocket,
            version: Version::of(negotiated.protocol.unwrap_or_default()),
        }),
        Err(error @ NegotiationError::NoCommonProtocol { .. }) => {
            Err(ErrorResponse::new(StatusCode::FORBIDDEN, error.to_string()))
        }
        Err(error) => Err(ErrorResponse::bad_request(error.to_string())),
    }
}

fn access_error_response(error: AccessError) -> ErrorResponse {
    let status = match &error {
        AccessError::NotFound(_) => StatusCode::NOT_FOUND,
        AccessError::BadRequest(_) => StatusCode::BAD_REQUEST,
        AccessError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    ErrorResponse::new(status, format!("{error:#}"))
}

fn json_response(value: &serde_json::Value) -> Response<Body> {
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

    #[derive(Debug, PartialEq)]
    struct Accepted {
        /// The protocol in the response's header.
        protocol: String,
        version: Version,
    }

    fn negotiated(headers: &[(&str, &str)], is_port_forward: bool) -> Result<Accepted, ErrorResponse> {
        let mut request = http::Request::get("/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let negotiated = negotiate(&request.body(()).unwrap(), is_port_forward)?;
        let name = if negotiated.is_websocket {
            "sec-websocket-protocol"
        } else {
            "x-stream-protocol-version"
        };
        let protocol = negotiated
            .headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap());

        Ok(Accepted {
            protocol: protocol.to_string(),
            version: negotiated.version,
        })
    }

    fn spdy(protocols: &str, is_port_forward: bool) -> Result<Accepted, ErrorResponse> {
        let mut headers = vec![("connection", "Upgrade"), ("upgrade", "SPDY/3.1")];
        if !protocols.is_empty() {
            headers.push(("x-stream-protocol-version", protocols));
        }

        negotiated(&headers, is_port_forward)
    }

    fn websocket(protocols: &str, is_port_forward: bool) -> Result<Accepted, ErrorResponse> {
        let headers = [
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("sec-websocket-protocol", protocols),
        ];
        negotiated(&headers, is_port_forward)
    }

    fn accepted(protocol: &str) -> Result<Accepted, ErrorResponse> {
        Ok(Accepted {
            protocol: protocol.to_string(),
            version: Version::of(protocol),
        })
    }

    #[test]
    fn every_kubectl_finds_its_protocol() {
        // These are the protocols of kubectl 1.28, kubectl 1.29 and the Python client.
        let old = "v4.channel.k8s.io,v3.channel.k8s.io,v2.channel.k8s.io,channel.k8s.io";
        assert_eq!(spdy(old, false), accepted("v4.channel.k8s.io"));
        assert_eq!(
            spdy(&format!("v5.channel.k8s.io,{old}"), false),
            accepted("v5.channel.k8s.io")
        );
        assert_eq!(
            websocket("v4.channel.k8s.io", false),
            accepted("v4.channel.k8s.io")
        );
        assert_eq!(spdy("portforward.k8s.io", true), accepted("portforward.k8s.io"));
        assert_eq!(spdy("", false), accepted(""));
        assert!(Version::of("channel.k8s.io") < Version::of("v4.channel.k8s.io"));
    }

    #[test]
    fn other_requests_are_refused_with_the_reason() {
        let error = websocket("v5.channel.k8s.io", false).unwrap_err();
        assert!(
            error.message.contains("server accepts v4.channel.k8s.io"),
            "{error:?}"
        );
        assert!(websocket("SPDY/3.1+portforward.k8s.io", true).is_err());
        assert!(
            negotiated(&[], false)
                .unwrap_err()
                .message
                .contains("requires a connection upgrade")
        );
    }
}
