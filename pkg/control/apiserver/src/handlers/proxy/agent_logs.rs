//! `kubectl logs` for Pods that no kubelet runs: a node's ingress Pod, and the Pods of `svcnet pod run`. The
//! node's agent has their logs, and is reached through its standby connection.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::header::HOST;
use http::{Request, StatusCode};
use serde_json::Value;
use svcnet_agent_api::Access;
use svcnet_agent_api::logs::{INGRESS, LogRequest, PROCESS};
use svcnet_api::wellknown::{ANNOTATION_MIRROR, ANNOTATION_NOT_FOR_KUBELETS, PROCESS_IMAGE_PREFIX};
use svcnet_api::{ApiError, Fields as _, Reason};
use svcnet_http_client::http1;
use svcnet_runtime::reason;
use tokio::time::timeout;

use super::agents;
use crate::object::meta_text;
use crate::server::Server;

/// Timeout for the agent's response headers. A followed log may then be idle indefinitely.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The component that runs a Pod in place of a kubelet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    Ingress,
    Process,
    /// A container runtime that was started without a kubelet.
    Runtime,
}

impl Runner {
    /// `None` for Pods that a kubelet runs. Users can forge these markers, so agents verify that the Pod is
    /// theirs.
    pub(super) fn of(pod: &Value) -> Option<Self> {
        let annotations = &pod["metadata"]["annotations"];
        annotations.get(ANNOTATION_NOT_FOR_KUBELETS)?;

        let image = pod["spec"]["containers"][0].text("image");
        if annotations[ANNOTATION_MIRROR] == "svcnet" {
            Some(Self::Ingress)
        } else if image.starts_with(PROCESS_IMAGE_PREFIX) {
            Some(Self::Process)
        } else {
            Some(Self::Runtime)
        }
    }

    /// The agent's route for the log.
    pub(super) fn log_route(self) -> Option<&'static str> {
        match self {
            Self::Ingress => Some(INGRESS),
            Self::Process => Some(PROCESS),
            Self::Runtime => None,
        }
    }

    /// The error for a request that needs a kubelet.
    pub(super) fn unsupported(self, pod: &str, alternative: &str) -> ApiError {
        let why = match self {
            Self::Ingress => {
                format!(
                    "pod {pod} represents the ingress in svcnet's agent, and supports only logs and \
                     port-forward"
                )
            }
            Self::Process | Self::Runtime => {
                format!("pod {pod} was not started by a kubelet, which this request requires: {alternative}")
            }
        };
        ApiError::new(Reason::MethodNotAllowed, why)
    }
}

/// Requests a log from the agent of the Pod's node. The caller has authorized the user. `options` is the
/// query for a kubelet.
pub(super) async fn request(
    server: &Server,
    route: &str,
    pod: &Value,
    options: &str,
) -> Result<Response, ApiError> {
    let node = pod["spec"].text("nodeName");

    let parameters = LogRequest {
        namespace: meta_text(pod, "namespace").to_string(),
        pod: meta_text(pod, "name").to_string(),
        uid: meta_text(pod, "uid").to_string(),
        options: options.to_string(),
    };
    let body = serde_json::to_vec(&parameters).map_err(ApiError::internal)?;
    let request = Request::post(route)
        .header(HOST, "localhost")
        .body(Body::from(body))
        .map_err(ApiError::internal)?;

    let agent = agents::connect(server, node, Access::Full)
        .await
        .ok_or_else(|| unavailable(node, "it is not connected"))?;
    let response = timeout(RESPONSE_TIMEOUT, http1::send(agent, request))
        .await
        .map_err(|_| unavailable(node, "it does not respond"))?
        .map_err(|error| unavailable(node, &reason(&error)))?;

    if response.status() == StatusCode::NOT_FOUND {
        return Err(unavailable(
            node,
            "it runs an earlier release, or no longer runs this pod",
        ));
    }
    Ok(response.map(Body::new))
}

fn unavailable(node: &str, why: &str) -> ApiError {
    let message = format!("cannot get the log from the agent of node {node}: {why}");
    ApiError::new(Reason::ServiceUnavailable, message)
}
