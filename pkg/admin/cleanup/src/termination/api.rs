//! Reports a termination to the API, in place of the stopped kubelet.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use http::Request;
use http::header::CONTENT_TYPE;
use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_model::wellknown::NAMESPACE_NODE_LEASE;
use svcnet_runtime::connect;

use super::Pod;
use super::cri::Container;
use super::object::{ExitCodes, Object};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The kubelet's interval, for a Lease of 40 s.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Api(kube::Client);

impl Api {
    pub(super) async fn connect(kubeconfig: &Path) -> anyhow::Result<Self> {
        with_timeout(async { Ok(Self(connect::client(kubeconfig).await?)) }).await
    }

    /// Reads the pods' objects, and announces their termination.
    pub(super) async fn announce(&self, pods: &mut [Pod]) -> anyhow::Result<()> {
        let requests = pods.iter_mut().map(|pod| with_timeout(self.announce_one(pod)));
        join_all(requests).await.into_iter().collect()
    }

    async fn announce_one(&self, pod: &mut Pod) -> anyhow::Result<()> {
        let Some(container) = pod.containers.first() else {
            return Ok(());
        };
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}",
            container.namespace(),
            container.pod_name()
        );
        let Some(text) = self.send(Request::get(path).body(Vec::new())?).await? else {
            return Ok(());
        };
        let object: Object = serde_json::from_str(&text)?;
        if !object.represents(container.pod_uid()) {
            return Ok(());
        }

        let object = pod.object.insert(object);
        let running: Vec<&str> = pod.containers.iter().map(Container::name).collect();
        match object.terminating_patch(&running, Timestamp::now()) {
            Some(patch) => self.patch(object.status_path(), &patch).await,
            None => Ok(()),
        }
    }

    pub(super) async fn report_stopped(&self, pod: &Pod, exit_codes: &ExitCodes<'_>) -> anyhow::Result<()> {
        let Some(object) = &pod.object else {
            return Ok(());
        };
        let patch = object.stopped_patch(exit_codes, Timestamp::now());
        with_timeout(self.patch(object.status_path(), &patch)).await
    }

    /// Never returns. Grace periods can outlast the node's Lease, whose expiry would make all pods not ready.
    pub(super) async fn renew_lease(&self, pods: &[Pod]) {
        // Without a ready pod, the Lease may have expired already, and the node must not attract traffic again.
        let mut objects = pods.iter().filter_map(|pod| pod.object.as_ref());
        let Some(node) = objects.find(|object| object.is_ready()).map(Object::node) else {
            return std::future::pending().await;
        };

        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE_NODE_LEASE}/leases/{node}");
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            let patch = json!({"spec": {"renewTime": format!("{:.6}", Timestamp::now())}});
            // The reports of the pods warn of an API that stays down.
            _ = with_timeout(self.patch(path.clone(), &patch)).await;
        }
    }

    async fn patch(&self, path: String, patch: &Value) -> anyhow::Result<()> {
        let request = Request::patch(path)
            .header(CONTENT_TYPE, "application/strategic-merge-patch+json")
            .body(serde_json::to_vec(patch)?)?;
        self.send(request).await.map(drop)
    }

    /// Returns `None` if the object was deleted or replaced.
    async fn send(&self, request: Request<Vec<u8>>) -> anyhow::Result<Option<String>> {
        match self.0.request_text(request).await {
            Ok(text) => Ok(Some(text)),
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(None),
            Err(error) => anyhow::bail!(svcnet_runtime::reason(&error)),
        }
    }
}

async fn with_timeout<T>(request: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, request)
        .await
        .context("the server does not respond")?
}
