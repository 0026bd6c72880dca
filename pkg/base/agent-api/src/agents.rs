//! The client: finds the agent of a node and sends it a request.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kube::Api;
use kube::api::ListParams;
use kube::client::Body;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use svcnet_model::read::pod;
use svcnet_model::types::Pod;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::reason;
use svcnet_websocket::port_forward::{self, Side};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::exchange::{AgentRequest, AgentResponse, exchange};
use crate::{AGENT_PREFIX, NAMESPACE, POD_PORT};

/// The Pods of the DaemonSet that `svcnet manifest` prints.
const SELECTOR: &str = "app.kubernetes.io/name=svcnet";
/// How long the list of these Pods is reused.
const PODS_TTL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of a request. Probes and measurements take seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
const RELAY_BUFFER_BYTES: usize = 64 << 10;
/// No Node can have this name.
const NO_NODE: &str = "-";

/// How [`QueryError::Silent`] starts for an undecodable response. The released enum cannot get a new variant.
const UNDECODABLE: &str = "its response has an unexpected format, probably from another release";

/// Why a query to an agent failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("querying agents requires permission for pods/portforward in the namespace {NAMESPACE}")]
    Forbidden,
    #[error("querying the agent of this host directly requires root")]
    NotRoot,
    #[error("no svcnet agent runs on {node}, or it cannot reach the API server")]
    NoAgent { node: String },
    #[error("the agent of {node} does not answer: {why}")]
    Silent { node: String, why: String },
    #[error(
        "the agent of {node} cannot serve this request: it is starting, lacks the role, or is an older \
         release"
    )]
    TooOld { node: String },
    /// The agent or the API server has returned an error, which says nothing about the agent's health.
    #[error("the query to the agent of {node} failed: {why}")]
    Failed { node: String, why: String },
}

impl QueryError {
    /// Whether the agent has responded, but in an unknown format.
    pub fn is_undecodable(&self) -> bool {
        matches!(self, Self::Silent { why, .. } if why.starts_with(UNDECODABLE))
    }

    fn no_agent(node: &str) -> Self {
        Self::NoAgent {
            node: node.to_string(),
        }
    }

    fn unresponsive(node: &str, why: impl ToString) -> Self {
        Self::Silent {
            node: node.to_string(),
            why: why.to_string(),
        }
    }

    fn failed(node: &str, why: String) -> Self {
        Self::Failed {
            node: node.to_string(),
            why,
        }
    }

    /// Classifies an error response of the API server. `via_kubelet` is whether the agent has a Pod.
    fn from_response(node: &str, status: StatusCode, body: &[u8], via_kubelet: bool) -> Self {
        let response: ErrorStatus = serde_json::from_slice(body).unwrap_or_default();
        let why = response.message.as_deref().unwrap_or(status.as_str());

        // Kubernetes reports a failed webhook as an InternalError, and an unreachable kubelet without a
        // reason.
        let is_internal_error = response.reason.as_deref() == Some("InternalError");
        if via_kubelet && status.is_server_error() && !is_internal_error {
            return Self::unresponsive(node, why);
        }

        Self::failed(node, format!("the API server rejected it: {why}"))
    }
}

/// The `Status` in an error response of the API server.
#[derive(Default, Deserialize)]
struct ErrorStatus {
    message: Option<String>,
    reason: Option<String>,
}

/// The agents of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct Agents {
    client: kube::Client,
    local: Option<LocalAgent>,
    pods: Arc<Mutex<Option<AgentPods>>>,
}

/// The agent of this host.
#[derive(Clone)]
struct LocalAgent {
    node: String,
    /// The operations port.
    address: SocketAddr,
}

struct AgentPods {
    listed_at: Instant,
    by_node: HashMap<String, String>,
}

impl Agents {
    pub fn new(client: kube::Client) -> Self {
        Self {
            client,
            local: None,
            pods: Arc::default(),
        }
    }

    /// Queries this host's agent directly if the API server cannot forward to it.
    #[must_use]
    pub fn with_local(self, node: &str, address: SocketAddr) -> Self {
        Self {
            local: Some(LocalAgent {
                node: node.to_string(),
                address,
            }),
            ..self
        }
    }

    pub fn client(&self) -> &kube::Client {
        &self.client
    }

    pub async fn get<T: DeserializeOwned>(&self, node: &str, path: &str) -> Result<T, QueryError> {
        let response = self.send(node, &AgentRequest { path, body: None }).await?;
        parse(node, &response)
    }

    pub async fn post<T: DeserializeOwned>(
        &self,
        node: &str,
        path: &str,
        parameters: &impl Serialize,
    ) -> Result<T, QueryError> {
        let body = Some(encode(node, parameters)?);
        let response = self.send(node, &AgentRequest { path, body }).await?;
        parse(node, &response)
    }

    /// Whether the API server handles requests for agents within `limit`. If it does not, for example because
    /// an admission webhook hangs, a query that has timed out says nothing about its agent.
    pub async fn is_forwarding(&self, limit: Duration) -> bool {
        match timeout(limit, self.open(NO_NODE)).await {
            Err(_) | Ok(Err(QueryError::Failed { .. })) => false,
            Ok(_) => true,
        }
    }

    async fn send(&self, node: &str, request: &AgentRequest<'_>) -> Result<Bytes, QueryError> {
        // Try the API server first: the kubeconfig may belong to another cluster with a node of the same
        // name.
        let error = match timeout(CONNECT_TIMEOUT, self.open(node)).await {
            Ok(Ok(socket)) => return send_forwarded(node, socket, request).await,
            Ok(Err(error)) => error,
            Err(_) => QueryError::unresponsive(node, "the connection timed out"),
        };

        match &self.local {
            Some(local) if local.node == node => {
                send_direct(node, local.address, request).await.map_err(|_| error)
            }
            _ => Err(error),
        }
    }

    /// Opens a WebSocket to the agent's operations port.
    async fn open(&self, node: &str) -> Result<Upgraded, QueryError> {
        if node.is_empty() || !node.chars().all(is_node_name_char) {
            return Err(QueryError::no_agent(node));
        }

        let pod = self.pod_on(node).await;
        let via_kubelet = pod.is_some();
        let pod = pod.unwrap_or_else(|| format!("{AGENT_PREFIX}{node}"));

        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}/portforward?ports={POD_PORT}");
        let mut request = Request::get(path)
            .body(Body::empty())
            .map_err(|error| QueryError::unresponsive(node, error))?;
        *request.headers_mut() = svcnet_websocket::request_headers(port_forward::PROTOCOL);

        let response = self.client.send(request).await.map_err(|error| {
            QueryError::failed(node, format!("cannot reach the API server: {}", reason(&error)))
        })?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => hyper::upgrade::on(response)
                .await
                .map_err(|error| QueryError::unresponsive(node, reason(&error))),
            StatusCode::FORBIDDEN => Err(QueryError::Forbidden),
            StatusCode::NOT_FOUND => Err(QueryError::no_agent(node)),
            status => {
                let body = response.into_body().collect_bytes().await.unwrap_or_default();
                Err(QueryError::from_response(node, status, &body, via_kubelet))
            }
        }
    }

    /// Returns the name of svcnet's Pod on a node. Without permission to list Pods, port-forwarding reports
    /// what is missing.
    async fn pod_on(&self, node: &str) -> Option<String> {
        let mut cache = self.pods.lock().await;
        let is_stale = cache
            .as_ref()
            .is_none_or(|pods| pods.listed_at.elapsed() > PODS_TTL);
        if is_stale {
            *cache = Some(self.list_pods().await);
        }

        cache.as_ref()?.by_node.get(node).cloned()
    }

    async fn list_pods(&self) -> AgentPods {
        let api = Api::<Pod>::namespaced(self.client.clone(), NAMESPACE);
        let listed = api.list_leniently(&ListParams::default().labels(SELECTOR)).await;
        let mut pods = listed.map(|list| list.items).unwrap_or_default();

        // During a rollout a node has several Pods. The preferred one sorts last, and replaces the others.
        pods.sort_by_key(|pod| {
            let is_running = pod::phase(pod) == "Running";
            (is_running, pod.metadata.deletion_timestamp.is_none())
        });

        let mut by_node = HashMap::new();
        for pod in &pods {
            if let Some(node) = pod::node_name(pod)
                && let Some(name) = &pod.metadata.name
            {
                by_node.insert(node.to_string(), name.clone());
            }
        }

        AgentPods {
            listed_at: Instant::now(),
            by_node,
        }
    }
}

fn is_node_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '.'
}

/// Queries the agent of this host, without the API server. `node` is its name, for error messages.
pub async fn query_local<T: DeserializeOwned>(
    node: &str,
    address: SocketAddr,
    path: &str,
    parameters: &impl Serialize,
) -> Result<T, QueryError> {
    let body = Some(encode(node, parameters)?);
    let response = send_direct(node, address, &AgentRequest { path, body }).await?;
    parse(node, &response)
}

async fn send_direct(
    node: &str,
    address: SocketAddr,
    request: &AgentRequest<'_>,
) -> Result<Bytes, QueryError> {
    let response = async {
        let stream = TcpStream::connect(address).await?;
        exchange(stream, request).await
    };
    response_body(node, timeout(RESPONSE_TIMEOUT, response).await.ok())
}

async fn send_forwarded(
    node: &str,
    socket: Upgraded,
    request: &AgentRequest<'_>,
) -> Result<Bytes, QueryError> {
    let (http_io, relay_io) = tokio::io::duplex(RELAY_BUFFER_BYTES);
    let response = async {
        let relay = port_forward::relay(TokioIo::new(socket), relay_io, Side::Client);
        match tokio::join!(relay, exchange(http_io, request)) {
            // The kubelet reports why the connection was closed.
            (Err(error), Err(_)) => Err(error.into()),
            (_, response) => response,
        }
    };
    response_body(node, timeout(RESPONSE_TIMEOUT, response).await.ok())
}

/// Returns the body of a successful response. `response` is `None` after a timeout.
fn response_body(node: &str, response: Option<anyhow::Result<AgentResponse>>) -> Result<Bytes, QueryError> {
    let response = response.ok_or_else(|| QueryError::unresponsive(node, "the request timed out"))?;
    let AgentResponse { status, body } =
        response.map_err(|error| QueryError::unresponsive(node, reason(&*error)))?;

    let node = node.to_string();
    match status {
        StatusCode::OK => Ok(body),
        StatusCode::FORBIDDEN => Err(QueryError::NotRoot),
        StatusCode::NOT_FOUND => Err(QueryError::TooOld { node }),
        _ => Err(QueryError::Failed {
            node,
            why: String::from_utf8_lossy(&body).trim().to_string(),
        }),
    }
}

fn encode(node: &str, parameters: &impl Serialize) -> Result<Bytes, QueryError> {
    serde_json::to_vec(parameters)
        .map(Bytes::from)
        .map_err(|error| QueryError::unresponsive(node, error))
}

fn parse<T: DeserializeOwned>(node: &str, body: &[u8]) -> Result<T, QueryError> {
    serde_json::from_slice(body)
        .map_err(|error| QueryError::unresponsive(node, format!("{UNDECODABLE}: {error}")))
}

#[cfg(test)]
mod tests {
    use axum::Router;

    use super::*;

    const WEBHOOK: &str = r#"{"reason": "InternalError", "message": "failed calling webhook"}"#;

    fn agents(server: Router) -> Agents {
        Agents::new(kube::Client::new(server, "default"))
    }

    fn is_unresponsive(body: &str, via_kubelet: bool) -> bool {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        let error = QueryError::from_response("n1", status, body.as_bytes(), via_kubelet);
        matches!(error, QueryError::Silent { .. })
    }

    #[test]
    fn only_an_unreachable_kubelet_makes_an_agent_silent() {
        assert!(is_unresponsive(r#"{"message": "error dialing backend"}"#, true));
        assert!(!is_unresponsive(WEBHOOK, true));
        assert!(!is_unresponsive(WEBHOOK, false));
    }

    #[tokio::test]
    async fn a_server_that_rejects_or_hangs_is_not_forwarding() {
        let long_timeout = Duration::from_secs(60);
        assert!(agents(Router::new()).is_forwarding(long_timeout).await);

        let rejecting = Router::new().fallback(async || (StatusCode::INTERNAL_SERVER_ERROR, WEBHOOK));
        assert!(!agents(rejecting).is_forwarding(long_timeout).await);

        let hanging = Router::new().fallback(std::future::pending::<()>);
        assert!(!agents(hanging).is_forwarding(Duration::from_millis(50)).await);
    }
}
