//! The runtime's calls for a termination (`runtime.v1` of `k8s.io/cri-api`), and the labels and annotations
//! that a kubelet gives a container (pkg/kubelet/kuberuntime/labels.go).

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use futures::future::join_all;
use prost::Message;
use svcnet_cni::cri::{Error, Runtime};
use svcnet_host_kubelet::container_runtime;

/// A runtime that hangs must not hold up the shutdown.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time between the stop signal and SIGKILL that the kubelet always grants.
const GRACE_PERIOD_MIN: Duration = Duration::from_secs(2);
const RUNTIME_START_TIMEOUT: Duration = Duration::from_secs(30);
const RUNTIME_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONTAINER_RUNNING: i32 = 1;

#[derive(Clone, PartialEq, Message)]
struct Empty {}

/// A request whose only field is the ID of a container or sandbox.
#[derive(Clone, PartialEq, Message)]
struct Id {
    #[prost(string, tag = "1")]
    id: String,
}

#[derive(Clone, PartialEq, Message)]
struct ListContainersResponse {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Container>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Container {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    pub(super) sandbox_id: String,
    #[prost(int32, tag = "6")]
    state: i32,
    #[prost(btree_map = "string, string", tag = "8")]
    labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "9")]
    annotations: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct StopContainerRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(int64, tag = "2")]
    timeout_seconds: i64,
}

#[derive(Clone, PartialEq, Message)]
struct ExecSyncRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, repeated, tag = "2")]
    command: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct ExecSyncResponse {
    #[prost(int32, tag = "3")]
    exit_code: i32,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatusResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<PodSandboxStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatus {
    #[prost(message, optional, tag = "5")]
    network: Option<PodSandboxNetworkStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxNetworkStatus {
    #[prost(string, tag = "1")]
    ip: String,
}

#[derive(Clone, PartialEq, Message)]
struct ContainerStatusResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<ContainerStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct ContainerStatus {
    #[prost(int32, tag = "7")]
    exit_code: i32,
}

impl Container {
    fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }

    pub(super) fn name(&self) -> &str {
        self.label("io.kubernetes.container.name")
    }

    pub(super) fn namespace(&self) -> &str {
        self.label("io.kubernetes.pod.namespace")
    }

    pub(super) fn pod_name(&self) -> &str {
        self.label("io.kubernetes.pod.name")
    }

    pub(super) fn pod_uid(&self) -> &str {
        self.label("io.kubernetes.pod.uid")
    }

    pub(super) fn grace_period(&self) -> Option<Duration> {
        let seconds = self.annotations.get("io.kubernetes.pod.terminationGracePeriod")?;
        seconds.parse().ok().map(Duration::from_secs)
    }

    pub(super) fn hook_json(&self) -> Option<&str> {
        self.annotations
            .get("io.kubernetes.container.preStopHandler")
            .map(String::as_str)
    }

    pub(super) fn ports_json(&self) -> &str {
        self.annotations
            .get("io.kubernetes.container.ports")
            .map_or("[]", String::as_str)
    }
}

impl fmt::Display for Container {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "container {} of {}/{}",
            self.name(),
            self.namespace(),
            self.pod_name()
        )
    }
}

/// Retries a call while containerd starts: it listens before it has recovered its containers. Only the message
/// identifies that state.
pub(crate) async fn once_initialized<T>(mut call: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    let deadline = Instant::now() + RUNTIME_START_TIMEOUT;
    loop {
        match call().await {
            Err(Error::Refused { message, .. })
                if message.contains("not initialized") && Instant::now() < deadline =>
            {
                tokio::time::sleep(RUNTIME_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Lists only the containers that a kubelet has created.
pub(super) async fn running_containers(runtime: &Runtime) -> Result<Vec<Container>, Error> {
    let ListContainersResponse { mut containers } = runtime
        .call_within(TIMEOUT, "RuntimeService/ListContainers", &Empty {})
        .await?;
    containers.retain(|container| container.state == CONTAINER_RUNNING && !container.pod_uid().is_empty());
    Ok(containers)
}

/// Returns the command's exit status. The caller sets the deadline.
pub(super) async fn exec(
    runtime: &Runtime,
    container: &Container,
    command: Vec<String>,
) -> Result<i32, Error> {
    let request = ExecSyncRequest {
        id: container.id.clone(),
        command,
    };
    let response: ExecSyncResponse = runtime
        .call_within(Duration::MAX, "RuntimeService/ExecSync", &request)
        .await?;
    Ok(response.exit_code)
}

pub(super) async fn pod_ip(runtime: &Runtime, container: &Container) -> Result<Option<String>, Error> {
    let request = Id {
        id: container.sandbox_id.clone(),
    };
    let response: PodSandboxStatusResponse =
        runtime.call("RuntimeService/PodSandboxStatus", &request).await?;
    let network = response.status.and_then(|status| status.network);
    Ok(network.map(|network| network.ip).filter(|ip| !ip.is_empty()))
}

pub(super) async fn stop(
    runtime: &Runtime,
    container: &Container,
    grace_period: Duration,
) -> Result<(), Error> {
    let grace_period = grace_period.max(GRACE_PERIOD_MIN);
    let request = StopContainerRequest {
        id: container.id.clone(),
        timeout_seconds: grace_period.as_secs_f64().ceil() as i64,
    };
    runtime
        .call_within::<Empty>(grace_period + TIMEOUT, "RuntimeService/StopContainer", &request)
        .await
        .map(drop)
}

pub(super) async fn exit_code(runtime: &Runtime, container: &Container) -> Result<i32, Error> {
    let request = Id {
        id: container.id.clone(),
    };
    let response: ContainerStatusResponse = runtime
        .call_within(TIMEOUT, "RuntimeService/ContainerStatus", &request)
        .await?;
    Ok(response.status.unwrap_or_default().exit_code)
}

pub(super) async fn remove(runtime: &Runtime, container: &Container) -> Result<(), Error> {
    call_with_id(runtime, "RuntimeService/RemoveContainer", &container.id).await
}

pub(super) async fn stop_sandboxes(runtime: &Runtime) -> Result<(), Error> {
    let pods = container_runtime::pods(runtime).await?;
    let calls = pods
        .iter()
        .map(|pod| call_with_id(runtime, "RuntimeService/StopPodSandbox", &pod.id));
    join_all(calls).await.into_iter().collect()
}

async fn call_with_id(runtime: &Runtime, method: &str, id: &str) -> Result<(), Error> {
    runtime
        .call_within::<Empty>(TIMEOUT, method, &Id { id: id.into() })
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_runtime_that_is_starting_is_called_again() {
        for (message, is_retried) in [("server is not initialized yet", true), ("disk is full", false)] {
            let mut refusal = Some(Error::Refused {
                method: "ListPodSandbox".to_string(),
                status: 2,
                message: message.to_string(),
            });

            let result = once_initialized(async || refusal.take().map_or(Ok(()), Err)).await;

            assert_eq!(result.is_ok(), is_retried, "{message}");
        }
    }
}
