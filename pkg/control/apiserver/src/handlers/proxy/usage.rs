//! Reads CPU and memory usage from the kubelets' Summary API. Unlike `/metrics/resource`, it has CPU usage as
//! a rate, so one request suffices and nothing is polled.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::Request;
use http::header::HOST;
use jiff::Timestamp;
use serde::Deserialize;
use svcnet_api::{ApiError, Reason};
use svcnet_runtime::task::spawn;
use svcnet_sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::kubelet::{self, TlsVerification};
use crate::outbound::document;
use crate::server::Server;

const PATH: &str = "/stats/summary?only_cpu_and_memory=true";
/// Concurrent requests to kubelets, over all clients.
const REQUESTS_MAX: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a request may wait for a permit.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a result is reused, which bounds the load that clients can put on a kubelet.
const RESULT_TTL: Duration = Duration::from_secs(5);
/// Maximum size of a summary, in bytes. A pod takes about 2 kB.
const SUMMARY_MAX: usize = 4 << 20;
/// Maximum number of fields and list elements in a summary. A pod has about 40.
const SUMMARY_VALUES_MAX: usize = 100_000;

/// A node's summary, `None` if it has no kubelet, or the reason for the failure.
pub(in crate::handlers) type Outcome = Result<Option<Arc<Summary>>, ApiError>;
type Pending = Shared<BoxFuture<'static, Outcome>>;

#[derive(Debug, Deserialize)]
pub(in crate::handlers) struct Summary {
    pub(in crate::handlers) node: Stats,
    pub(in crate::handlers) pods: Option<Vec<PodStats>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::handlers) struct PodStats {
    pub(in crate::handlers) pod_ref: PodReference,
    pub(in crate::handlers) containers: Option<Vec<Stats>>,
}

#[derive(Debug, Deserialize)]
pub(in crate::handlers) struct PodReference {
    pub(in crate::handlers) namespace: String,
    pub(in crate::handlers) name: String,
}

/// The statistics of a node or container.
#[derive(Debug, Deserialize)]
pub(in crate::handlers) struct Stats {
    #[serde(default)]
    pub(in crate::handlers) name: String,
    cpu: Option<Sample>,
    memory: Option<Sample>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Sample {
    time: Option<String>,
    usage_nano_cores: Option<u64>,
    working_set_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::handlers) struct Usage {
    pub(in crate::handlers) time: Timestamp,
    pub(in crate::handlers) nanocores: u64,
    pub(in crate::handlers) bytes: u64,
}

impl Stats {
    /// `None` until the kubelet has two samples of a new container.
    pub(in crate::handlers) fn usage(&self) -> Option<Usage> {
        let cpu = self.cpu.as_ref()?;
        Some(Usage {
            time: cpu.time.as_ref()?.parse().ok()?,
            nanocores: cpu.usage_nano_cores?,
            bytes: self.memory.as_ref()?.working_set_bytes?,
        })
    }
}

/// Shares requests to kubelets and their recent results among clients.
pub(in crate::handlers) struct Kubelets {
    recent: Mutex<HashMap<String, Pending>>,
    permits: Semaphore,
}

impl Kubelets {
    pub(in crate::handlers) fn new() -> Self {
        Self {
            recent: Mutex::default(),
            permits: Semaphore::new(REQUESTS_MAX),
        }
    }

    /// Starts a request to the node's kubelet, unless there is a recent one.
    pub(in crate::handlers) fn summary(self: &Arc<Self>, server: &Arc<Server>, node: &str) -> Pending {
        let mut recent = self.recent.lock();
        if let Some(pending) = recent.get(node) {
            return pending.clone();
        }

        let pending = self
            .clone()
            .request(server.clone(), node.to_string())
            .boxed()
            .shared();
        recent.insert(node.to_string(), pending.clone());

        let kubelets = self.clone();
        let node = node.to_string();
        let request = pending.clone();
        spawn(async move {
            _ = request.await;
            sleep(RESULT_TTL).await;
            kubelets.recent.lock().remove(&node);
        });
        pending
    }

    async fn request(self: Arc<Self>, server: Arc<Server>, node: String) -> Outcome {
        let _permit = timeout(QUEUE_TIMEOUT, self.permits.acquire())
            .await
            .map_err(|_| failed("too many other kubelets are slow to respond".to_string()))?;

        match timeout(REQUEST_TIMEOUT, fetch(&server, &node)).await {
            Ok(Err(error)) if error.reason == Reason::MethodNotAllowed => Ok(None),
            Ok(Err(error)) => Err(error),
            Ok(Ok(summary)) => Ok(Some(Arc::new(summary))),
            Err(_) => Err(failed(format!(
                "no response within {} s",
                REQUEST_TIMEOUT.as_secs()
            ))),
        }
    }
}

async fn fetch(server: &Server, node: &str) -> Result<Summary, ApiError> {
    let upstream = kubelet::of_name(server, node, TlsVerification::Verified, "")?;
    let (_, response) = upstream
        .request(|address| {
            Request::get(PATH)
                .header(HOST, address.to_string())
                .body(Body::empty())
                .map_err(ApiError::internal)
        })
        .await?;
    if !response.status().is_success() {
        return Err(failed(format!(
            "the kubelet responded with {}",
            response.status()
        )));
    }

    let body = document::read(Body::new(response.into_body()), SUMMARY_MAX)
        .await
        .map_err(|error| failed(format!("cannot read the summary: {error}")))?;
    document::decode(&body, SUMMARY_VALUES_MAX).map_err(|error| failed(format!("invalid summary: {error}")))
}

fn failed(why: String) -> ApiError {
    ApiError::new(Reason::ServiceUnavailable, why)
}
