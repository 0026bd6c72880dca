//! Serves the WebSocket protocols of kubectl 1.30 and later, and uses SPDY with the kubelet.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::header::{CONNECTION, HOST, UPGRADE, USER_AGENT};
use http::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use svcnet_api::{ApiError, Reason};
use svcnet_http_client::Stream;
use svcnet_streams::translate::{
    self, COMMAND_SPDY, COMMAND_WEBSOCKET, Channels, PORT_FORWARD_SPDY, PORT_FORWARD_WEBSOCKET,
};
use tokio::time::timeout;

use super::tunnel::{self, Client, TunnelGauge};
use super::upstream::Upstream;
use super::{agents, kubelet};
use crate::http::Query;
use crate::object::Subresource;
use crate::server::Server;

const PROTOCOL_VERSION: &str = "x-stream-protocol-version";
/// How long a kubelet may take to accept a session. It allows its runtime two minutes for a call.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(130);

/// A request whose protocol kubelets do not accept.
pub(super) struct Translation {
    /// The headers that accept the client's WebSocket.
    headers: HeaderMap,
    session: Session,
}

#[derive(Debug, Clone, Copy)]
enum Session {
    Command(Channels),
    PortForward,
}

impl Translation {
    /// `None` for a request that is relayed unchanged.
    pub(super) fn of(subresource: &Subresource, query: &Query, request: &Request<Body>) -> Option<Self> {
        let (protocol, session) = match subresource {
            Subresource::Attach | Subresource::Exec => (
                COMMAND_WEBSOCKET,
                Session::Command(channels(query, request.headers())),
            ),
            Subresource::PortForward => (PORT_FORWARD_WEBSOCKET, Session::PortForward),
            _ => return None,
        };

        // The pipeline has refused invalid handshakes.
        let handshake = svcnet_websocket::handshake(request.method(), request.headers()).ok()??;
        if !handshake.protocols.iter().any(|offered| offered == protocol) {
            return None;
        }
        Some(Self {
            headers: handshake.accept(Some(protocol)),
            session,
        })
    }

    /// Starts the session. `path` is that of the request to the kubelet.
    pub(super) async fn serve(
        self,
        server: &Arc<Server>,
        client: Client,
        upstream: Upstream,
        path: String,
    ) -> Result<Response, ApiError> {
        match self.session {
            // As in kube-apiserver, a failure is reported on the error channel. After a refused handshake,
            // kubectl would try SPDY and show only the error of that attempt.
            Session::Command(channels) => {
                let kubelet = connect(&upstream, &path, COMMAND_SPDY)
                    .await
                    .map_err(|error| error.to_status());
                tunnel::serve(server, client, async move |socket| {
                    let _gauge = TunnelGauge::new();
                    translate::command(socket, kubelet, channels).await;
                })?;
            }
            Session::PortForward => {
                let kubelet = connect(&upstream, &path, PORT_FORWARD_SPDY).await?;
                tunnel::serve(server, client, async move |socket| {
                    let _gauge = TunnelGauge::new();
                    translate::port_forward(socket, kubelet).await;
                })?;
            }
        }
        Ok(agents::switching_protocols(self.headers))
    }
}

fn channels(query: &Query, headers: &HeaderMap) -> Channels {
    let mut channels = Channels::default();
    channels.stdin = query.flag("stdin");
    channels.stdout = query.flag("stdout");
    channels.stderr = query.flag("stderr");
    channels.tty = query.flag("tty");
    // client-go may read before it has created its streams, and then prints "Unknown stream id"
    // (kubernetes/kubernetes#131189). It does not need the greeting.
    channels.omits_greeting = is_client_go(headers);
    channels
}

/// Whether the user agent has client-go's default form, such as `kubectl/v1.33.0 (linux/amd64) kubernetes/…`.
fn is_client_go(headers: &HeaderMap) -> bool {
    headers
        .get(USER_AGENT)
        .and_then(|agent| agent.to_str().ok())
        .is_some_and(|agent| agent.contains(") kubernetes/"))
}

/// Opens a SPDY connection to the kubelet.
async fn connect(upstream: &Upstream, path: &str, protocol: &str) -> Result<Box<dyn Stream>, ApiError> {
    timeout(UPGRADE_TIMEOUT, upgrade(upstream, path, protocol))
        .await
        .unwrap_or_else(|_| {
            let why = format!(
                "{} did not respond within {UPGRADE_TIMEOUT:?}",
                upstream.description
            );
            Err(ApiError::new(Reason::Timeout, why))
        })
}

async fn upgrade(upstream: &Upstream, path: &str, protocol: &str) -> Result<Box<dyn Stream>, ApiError> {
    let (_, response) = upstream
        .request(|address| {
            Request::post(path)
                .header(HOST, address.to_string())
                .header(CONNECTION, "Upgrade")
                .header(UPGRADE, "SPDY/3.1")
                .header(PROTOCOL_VERSION, protocol)
                .body(Body::empty())
                .map_err(ApiError::internal)
        })
        .await?;

    if response.status() == StatusCode::UNAUTHORIZED {
        return Err(kubelet::unauthorized_error(upstream));
    }
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let mut error = kubelet::error_from_response(response.map(Body::new)).await;
        error.message = format!("unable to upgrade connection: {}", error.message);
        return Err(error);
    }

    let description = &upstream.description;
    let chosen = response.headers().get(PROTOCOL_VERSION);
    if chosen.is_none_or(|chosen| chosen != protocol) {
        return Err(ApiError::internal(format!(
            "{description} does not support {protocol}"
        )));
    }
    match hyper::upgrade::on(response).await {
        Ok(upgraded) => Ok(Box::new(TokioIo::new(upgraded))),
        Err(error) => Err(ApiError::internal(format!(
            "the connection to {description} failed: {error}"
        ))),
    }
}
