//! Simulated kubelets. Each has its own connection and identity, registers its Node, renews its Lease,
//! watches its Node, its pods and all Services, and reports that its pods start and stop.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::try_join4;
use http::Method;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::WatchEvent;
use serde_json::json;
use tokio::task::JoinSet;

use super::api::{Api, until};
use super::control_plane::ControlPlane;
use super::objects::{self, PodState};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// A quarter of the Lease's duration, as in the kubelet.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// Dropping this stops the kubelets.
pub(super) struct Kubelets {
    tasks: JoinSet<Result<()>>,
    running: RunningPods,
}

/// The number of pods that run on all nodes.
#[derive(Debug, Clone, Default)]
pub(super) struct RunningPods(Arc<AtomicUsize>);

struct Kubelet {
    api: Api,
    name: String,
    address: Ipv4Addr,
    /// The first address of the node's pod network.
    pod_network: Ipv4Addr,
    running: RunningPods,
}

/// The pods of a node, by uid.
type Pods = HashMap<String, KnownPod>;

#[derive(Clone, Copy)]
enum KnownPod {
    /// `host` is the last byte of the pod's address.
    Running {
        host: u8,
    },
    Stopped,
}

impl Kubelets {
    pub(super) async fn start(control_plane: &ControlPlane, nodes: u8) -> Result<Self> {
        let mut kubelets = Self {
            tasks: JoinSet::new(),
            running: RunningPods::default(),
        };
        for number in 1..=nodes {
            let name = format!("node-{number}");
            let kubelet = Kubelet {
                api: control_plane.kubelet(&name).await?,
                name,
                address: Ipv4Addr::new(192, 0, 2, number),
                pod_network: Ipv4Addr::UNSPECIFIED,
                running: kubelets.running(),
            };
            // Spreads the renewals over their interval.
            let delay = RENEW_INTERVAL * u32::from(number) / u32::from(nodes);
            kubelets.tasks.spawn(kubelet.run(delay));
        }

        let admin = control_plane.admin().await?;
        let registered = until("all nodes are schedulable", async || {
            let registered = admin.list::<Node>("/api/v1/nodes").await?;
            let schedulable = registered.iter().filter(|node| is_schedulable(node)).count();
            Ok(schedulable == usize::from(nodes))
        });
        kubelets.supervise(registered).await?;
        Ok(kubelets)
    }

    pub(super) fn running(&self) -> RunningPods {
        self.running.clone()
    }

    /// Awaits `work`, unless a kubelet fails first.
    pub(super) async fn supervise(&mut self, work: impl Future<Output = Result<()>>) -> Result<()> {
        tokio::select! {
            result = work => result,
            Some(exited) = self.tasks.join_next() => {
                exited?.context("a kubelet has failed")?;
                Err(anyhow!("a kubelet has exited"))
            }
        }
    }
}

fn is_schedulable(node: &Node) -> bool {
    let Some(spec) = &node.spec else {
        return false;
    };
    spec.pod_cidr.is_some() && spec.taints.as_ref().is_none_or(Vec::is_empty)
}

impl RunningPods {
    pub(super) fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Kubelet {
    async fn run(mut self, renewal_delay: Duration) -> Result<()> {
        let node = objects::node(&self.name, self.address);
        self.api.call(Method::POST, "/api/v1/nodes", &node).await?;
        let lease = self
            .api
            .call(Method::POST, LEASES, &objects::lease(&self.name))
            .await?;
        let own_node = format!("/api/v1/nodes?fieldSelector=metadata.name%3D{}", self.name);
        self.pod_network = self.pod_network(&own_node).await?;

        try_join4(
            self.renew(lease, renewal_delay),
            self.watch_and_discard(&own_node),
            self.watch_and_discard("/api/v1/services?fieldSelector=spec.clusterIP%21%3DNone"),
            self.run_pods(),
        )
        .await?;
        Ok(())
    }

    /// Waits until the node has a pod network.
    async fn pod_network(&self, own_node: &str) -> Result<Ipv4Addr> {
        let mut events = self.api.watch(own_node).await?;
        loop {
            let event = events.next::<Node>().await?;
            let node = match event.context("the watch of the Node was closed")? {
                WatchEvent::Added(node) | WatchEvent::Modified(node) | WatchEvent::Deleted(node) => node,
                WatchEvent::Bookmark(_) => continue,
                WatchEvent::Error(status) => bail!("the watch of the Node failed: {status:?}"),
            };

            if let Some(cidr) = node.spec.and_then(|spec| spec.pod_cidr) {
                return Ok(cidr.trim_end_matches("/24").parse()?);
            }
        }
    }

    async fn renew(&self, mut stored: Vec<u8>, delay: Duration) -> Result<()> {
        let path = format!("{LEASES}/{}", self.name);
        let mut renewals = tokio::time::interval_at(tokio::time::Instant::now() + delay, RENEW_INTERVAL);
        loop {
            renewals.tick().await;
            let mut lease: Lease = serde_json::from_slice(&stored)?;
            lease.spec.get_or_insert_default().renew_time = Some(objects::micro_time());
            let lease = serde_json::to_value(lease)?;
            stored = self.api.call(Method::PUT, &path, &lease).await?;
        }
    }

    async fn watch_and_discard(&self, path: &str) -> Result<()> {
        loop {
            self.api.watch(path).await?.discard().await;
        }
    }

    /// A watch begins with the existing pods, so a closed one is simply opened again.
    async fn run_pods(&self) -> Result<()> {
        let path = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", self.name);
        let mut pods = Pods::new();
        loop {
            let mut events = self.api.watch(&path).await?;
            while let Some(event) = events.next::<Pod>().await? {
                if let WatchEvent::Added(pod) | WatchEvent::Modified(pod) = event {
                    self.sync_pod(&pod, &mut pods).await?;
                }
            }
        }
    }

    async fn sync_pod(&self, pod: &Pod, pods: &mut Pods) -> Result<()> {
        let metadata = &pod.metadata;
        let uid = metadata.uid.as_deref().context("a pod has no uid")?;
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}",
            metadata.namespace.as_deref().unwrap_or_default(),
            metadata.name.as_deref().unwrap_or_default()
        );

        match pods.get(uid).copied() {
            None => {
                let host = free_host(pods).context("the node has too many pods")?;
                pods.insert(uid.to_string(), KnownPod::Running { host });
                self.report(&path, uid, host, PodState::Creating).await?;
                self.report(&path, uid, host, PodState::Running).await?;
                self.running.0.fetch_add(1, Ordering::Relaxed);
            }
            Some(KnownPod::Running { host }) if metadata.deletion_timestamp.is_some() => {
                pods.insert(uid.to_string(), KnownPod::Stopped);
                self.report(&path, uid, host, PodState::Terminated).await?;
                self.confirm_deletion(&path, uid).await?;
                self.running.0.fetch_sub(1, Ordering::Relaxed);
            }
            Some(_) => {}
        }
        Ok(())
    }

    async fn report(&self, path: &str, uid: &str, host: u8, state: PodState) -> Result<()> {
        let address = Ipv4Addr::from_bits(self.pod_network.to_bits() + u32::from(host));
        let status = objects::pod_status(state, uid, self.address, address);
        let patch = json!({"metadata": {"uid": uid}, "status": status});
        self.api
            .call(Method::PATCH, &format!("{path}/status"), &patch)
            .await?;
        Ok(())
    }

    async fn confirm_deletion(&self, path: &str, uid: &str) -> Result<()> {
        let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
        match self.api.call(Method::DELETE, path, &options).await {
            // The garbage collector may have deleted the pod as soon as it had terminated.
            Err(error) if error.downcast_ref() != Some(&http::StatusCode::NOT_FOUND) => Err(error),
            _ => Ok(()),
        }
    }
}

/// The lowest host number that no running pod has. The first address is the gateway's.
fn free_host(pods: &Pods) -> Option<u8> {
    (2..u8::MAX).find(|number| {
        !pods
            .values()
            .any(|pod| matches!(pod, KnownPod::Running { host } if host == number))
    })
}
