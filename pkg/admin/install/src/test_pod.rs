//! Checks that this node runs containers: a pod must start here, and respond through a Service.
//!
//! The server creates both on the node's request. The pod runs svcnet's sandbox image, so the test needs no
//! registry.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use http::{Method, Request, header};
use serde::Deserialize;
use serde_json::json;
use svcnet_host_kubelet::sandbox_image;
use svcnet_runtime::{connect, reason};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const PATH: &str = "/svcnet/v1/test-pod";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const API_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const EXPECTED_BODY: &[u8] = b"svcnet\n";
const RESPONSE_BYTES_MAX: u64 = 4096;

/// How the test reaches the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Route {
    Service,
    /// For nodes on which svcnet does not implement Services.
    PodAddress,
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TestError {
    #[error("the API server cannot create a test pod: it is not svcnet's, or older than this node")]
    Unsupported,
    /// The kubelet did not admit the pod, for example because the node is full. The installation may be fine.
    #[error("the kubelet rejected the test pod: {0}")]
    Rejected(String),
    #[error("{0}")]
    Failed(String),
}

/// The status of the test pod and its Service, as the server reports it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TestPodStatus {
    namespace: String,
    name: String,
    phase: Option<Phase>,
    /// Why the pod has failed.
    message: Option<String>,
    /// Why its container does not run.
    waiting: Option<ContainerStateWaiting>,
    #[serde(rename = "podIP")]
    pod_ip: Option<IpAddr>,
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<IpAddr>,
    port: u16,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
enum Phase {
    Running,
    Failed,
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerStateWaiting {
    reason: String,
    message: String,
}

/// Runs the test with a node's credentials, and deletes the pod and the Service afterwards.
pub async fn run(kubeconfig: &Path, route: Route, limit: Duration) -> Result<(), TestError> {
    let client = connect::client(kubeconfig)
        .await
        .map_err(|error| TestError::Failed(reason(&error)))?;
    let started = Instant::now();

    // Delete the pod of an interrupted test, which would prove nothing about the current runtime.
    while let Err(error) = request(&client, Method::DELETE).await {
        retry(error, started, limit).await?;
    }

    let outcome = poll(&client, route, started, limit).await;
    // If this fails, the server deletes them later.
    _ = request(&client, Method::DELETE).await;
    outcome
}

async fn poll(
    client: &kube::Client,
    route: Route,
    started: Instant,
    limit: Duration,
) -> Result<(), TestError> {
    while let Err(error) = attempt(client, route).await {
        retry(error, started, limit).await?;
    }
    Ok(())
}

/// Waits for the next attempt, or returns the error if it is final.
async fn retry(error: TestError, started: Instant, limit: Duration) -> Result<(), TestError> {
    if !matches!(error, TestError::Failed(_)) || started.elapsed() >= limit {
        return Err(error);
    }
    sleep(POLL_INTERVAL).await;
    Ok(())
}

async fn attempt(client: &kube::Client, route: Route) -> Result<(), TestError> {
    let state = request(client, Method::POST).await?;
    let address = target(&state, route)?;

    match timeout(RESPONSE_TIMEOUT, get(address)).await {
        Ok(Ok(response)) if response.ends_with(EXPECTED_BODY) => Ok(()),
        Ok(Ok(_)) => Err(TestError::Failed(format!(
            "another program than the test pod answers at {address}"
        ))),
        Ok(Err(error)) => Err(unreachable_error(address, &error)),
        Err(elapsed) => Err(unreachable_error(address, &elapsed)),
    }
}

fn unreachable_error(address: SocketAddr, error: &dyn std::error::Error) -> TestError {
    TestError::Failed(format!(
        "the test pod runs, but does not answer at {address} ({error}); `svcnet status` and `svcnet \
         check` look for the cause"
    ))
}

/// The address at which a running pod must respond.
fn target(state: &TestPodStatus, route: Route) -> Result<SocketAddr, TestError> {
    match state.phase {
        Some(Phase::Running) => {}
        Some(Phase::Failed) => return Err(TestError::Rejected(state.message.clone().unwrap_or_default())),
        Some(Phase::Other) | None => return Err(TestError::Failed(not_running_message(state))),
    }

    let ip = match route {
        Route::Service => state.cluster_ip,
        Route::PodAddress => state.pod_ip,
    };
    let ip = ip.ok_or_else(|| TestError::Failed("the test pod has no address".to_string()))?;
    Ok(SocketAddr::new(ip, state.port))
}

fn not_running_message(state: &TestPodStatus) -> String {
    let cause = match &state.waiting {
        Some(waiting) => format!("{} {}", waiting.reason, waiting.message),
        None => "the kubelet has not reported on it".to_string(),
    };
    format!(
        "the test pod does not start ({}); `kubectl events -n {} --for pod/{}` shows the cause",
        cause.trim(),
        state.namespace,
        state.name
    )
}

async fn request(client: &kube::Client, method: Method) -> Result<TestPodStatus, TestError> {
    let body = json!({"image": sandbox_image::NAME}).to_string();
    let request = Request::builder()
        .method(method)
        .uri(PATH)
        .header(header::CONTENT_TYPE, "application/json")
        .body(body.into_bytes())
        .map_err(|error| TestError::Failed(reason(&error)))?;

    let text = match timeout(API_TIMEOUT, client.request_text(request)).await {
        Ok(Ok(text)) => text,
        Ok(Err(kube::Error::Api(status))) if is_unsupported(&status) => return Err(TestError::Unsupported),
        Ok(Err(error)) => {
            return Err(TestError::Failed(format!(
                "cannot request a test pod: {}",
                reason(&error)
            )));
        }
        Err(_) => return Err(TestError::Failed("the API server does not respond".to_string())),
    };
    serde_json::from_str(&text).map_err(|error| TestError::Failed(format!("invalid test pod: {error}")))
}

/// Whether the server lacks the endpoint, in which case it returns 404 or denies the path. A denial of the
/// pod itself, as by a quota, includes its kind in the details.
fn is_unsupported(status: &kube::core::Status) -> bool {
    let has_kind = status
        .details
        .as_ref()
        .is_some_and(|details| !details.kind.is_empty());
    matches!(status.code, 403 | 404) && !has_kind
}

async fn get(address: SocketAddr) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;

    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn state(mut fields: Value) -> TestPodStatus {
        fields["clusterIP"] = json!("10.96.0.7");
        fields["port"] = json!(8080);
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn only_a_running_pod_is_connected_to() {
        let running = state(json!({"phase": "Running", "podIP": "10.244.0.5"}));
        assert_eq!(
            target(&running, Route::Service).unwrap().to_string(),
            "10.96.0.7:8080"
        );
        assert_eq!(
            target(&running, Route::PodAddress).unwrap().to_string(),
            "10.244.0.5:8080"
        );

        let waiting = json!({"reason": "ErrImageNeverPull"});
        let pending = state(json!({"phase": "Pending", "waiting": waiting}));
        let error = target(&pending, Route::Service).unwrap_err();
        assert!(
            matches!(&error, TestError::Failed(message) if message.contains("ErrImageNeverPull")),
            "{error}"
        );

        let full = state(json!({"phase": "Failed", "message": "Node didn't have enough resource: pods"}));
        assert!(matches!(
            target(&full, Route::Service),
            Err(TestError::Rejected(_))
        ));
    }
}
