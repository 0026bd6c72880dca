//! Withdraws pods from their Services, and reads the fields that the runtime does not know.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use http::Request;
use http::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::json;
use svcnet_runtime::connect;

use super::Pod;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The priority of the class `system-cluster-critical`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

#[derive(Deserialize)]
struct Object {
    spec: Spec,
}

/// The default stands for a pod that could not be read.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    priority: i32,
    restart_policy: Option<RestartPolicy>,
    /// Earlier releases stored null here.
    init_containers: Option<Vec<InitContainer>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InitContainer {
    name: String,
    restart_policy: Option<RestartPolicy>,
}

#[derive(PartialEq, Deserialize)]
enum RestartPolicy {
    Always,
    #[serde(other)]
    Other,
}

impl Spec {
    pub(super) fn is_critical(&self) -> bool {
        self.priority >= CRITICAL_PRIORITY
    }

    pub(super) fn always_restarts(&self) -> bool {
        self.restart_policy == Some(RestartPolicy::Always)
    }

    pub(super) fn sidecar_position(&self, name: &str) -> Option<usize> {
        self.init_containers.iter().flatten().position(|container| {
            container.name == name && container.restart_policy == Some(RestartPolicy::Always)
        })
    }
}

/// Marks the pods as not ready until the next kubelet reports them, and sets their `spec`.
pub(super) async fn withdraw(kubeconfig: &Path, pods: &mut [Pod]) -> anyhow::Result<()> {
    let requests = async {
        let client = connect::client(kubeconfig).await?;
        let results = join_all(pods.iter_mut().map(|pod| withdraw_one(&client, pod))).await;
        results.into_iter().collect::<anyhow::Result<()>>()
    };
    tokio::time::timeout(TIMEOUT, requests)
        .await
        .context("it does not respond")?
}

async fn withdraw_one(client: &kube::Client, pod: &mut Pod) -> anyhow::Result<()> {
    let Some(container) = pod.containers.first() else {
        return Ok(());
    };

    let condition = json!({
        "type": "Ready",
        "status": "False",
        "reason": "NodeShutdown",
        "lastTransitionTime": format!("{:.0}", jiff::Timestamp::now()),
    });
    let patch = json!({"metadata": {"uid": container.pod_uid()}, "status": {"conditions": [condition]}});
    let path = format!(
        "/api/v1/namespaces/{}/pods/{}/status",
        container.namespace(),
        container.pod_name()
    );
    let request = Request::patch(path)
        .header(CONTENT_TYPE, "application/strategic-merge-patch+json")
        .body(serde_json::to_vec(&patch)?)?;

    match client.request_text(request).await {
        Ok(text) => pod.spec = serde_json::from_str::<Object>(&text)?.spec,
        // The pod is deleted, or the API has another one of this name, such as the mirror of a static pod.
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409 | 422) => {}
        Err(error) => anyhow::bail!(svcnet_runtime::reason(&error)),
    }
    Ok(())
}
