//! The test's objects: a namespace with two pods for each node, two Services and a NetworkPolicy.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use svcnet_agent_api::Agents;
use svcnet_model::node_addresses;
use svcnet_model::read::{node, pod};
use svcnet_model::types::Pod;
use svcnet_runtime::create;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_why::cluster::published_addresses;
use tokio::time::sleep;

use crate::agent::{LABEL_ROLE, PodRole, START, TestPod};
use crate::checks::LoadBalancer;
use crate::sockets::{PORT, RESTRICTED_PORT};
use crate::{LIFETIME, NAMESPACE_PREFIX};

/// Marks the namespaces of tests.
const LABEL_TEST: &str = "svcnet.io/test";
/// The Service with a cluster IP and a node port.
pub(crate) const SERVICE: &str = "server";
const LOAD_BALANCER: &str = "load-balancer";
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Kubernetes rejects pods until it has created the ServiceAccount of their namespace.
const SERVICE_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(20);
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(15);
/// Nodes add their addresses one by one. The list counts as complete once it is unchanged for this long.
const ADDRESS_SETTLE_TIME: Duration = Duration::from_secs(2);
const DELETE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest node name that is used in a pod's name. Longer names are hashed.
const NODE_NAME_MAX: usize = 48;

/// The outcome of requesting a LoadBalancer address.
pub(crate) enum Assignment {
    Assigned(LoadBalancer),
    /// The Service got no address, for this reason.
    Unassigned(String),
}

pub(crate) struct Fixture {
    client: kube::Client,
    pub(crate) namespace: String,
}

impl Fixture {
    /// Prepares the fixture without creating any objects.
    pub(crate) fn new(client: kube::Client) -> Self {
        Self {
            client,
            namespace: format!("{NAMESPACE_PREFIX}{:06x}", rand::random_range(0..1 << 24)),
        }
    }

    /// Creates the namespace and its objects. Also deletes stale namespaces of tests that were killed.
    pub(crate) async fn create(&self) -> anyhow::Result<()> {
        let namespaces = Api::<Namespace>::all(self.client.clone());
        let existing = namespaces
            .list_leniently(&ListParams::default().labels(LABEL_TEST))
            .await
            .context("list namespaces")?;
        for namespace in existing {
            let age = namespace
                .creation_timestamp()
                .map(|at| Timestamp::now().duration_since(at.0));
            let is_stale = age.is_some_and(|age| age.is_positive() && age.unsigned_abs() > LIFETIME);
            if is_stale && namespace.name_any().starts_with(NAMESPACE_PREFIX) {
                _ = namespaces
                    .delete(&namespace.name_any(), &DeleteParams::default())
                    .await;
            }
        }

        let object = json!({"metadata": {"name": self.namespace, "labels": {LABEL_TEST: "true"}}});
        create::<Namespace>(&self.client, object)
            .await
            .context("create the test namespace, which requires an administrator's kubeconfig")?;

        let ports = json!([
            {"name": "tcp", "port": PORT, "protocol": "TCP"},
            {"name": "udp", "port": PORT, "protocol": "UDP"},
        ]);
        self.create_service(SERVICE, "NodePort", ports).await
    }

    async fn create_service(&self, name: &str, type_: &str, ports: Value) -> anyhow::Result<()> {
        let object = json!({
            "metadata": {"name": name, "namespace": self.namespace},
            "spec": {
                "type": type_,
                "ipFamilyPolicy": "PreferDualStack",
                "ports": ports,
                "selector": {LABEL_ROLE: PodRole::Server.name()},
            },
        });
        create::<Service>(&self.client, object)
            .await
            .with_context(|| format!("create the Service {name}"))?;
        Ok(())
    }

    pub(crate) fn pod(&self, node: &str, role: PodRole) -> TestPod {
        let name = if node.len() <= NODE_NAME_MAX {
            format!("{}-{node}", role.name())
        } else {
            let hash = node.bytes().fold(0_u64, |hash, byte| {
                hash.wrapping_mul(31).wrapping_add(byte.into())
            });
            format!("{}-{hash:x}", role.name())
        };

        TestPod {
            namespace: self.namespace.clone(),
            name,
            role,
        }
    }

    /// Starts the pods. On a node without a kubelet, the agent starts a process for each.
    pub(crate) async fn start_pods(&self, agents: &Agents, target: &Node, image: &str) -> anyhow::Result<()> {
        let name = target.name_any();
        for pod in [PodRole::Client, PodRole::Server].map(|role| self.pod(&name, role)) {
            if !node::has_kubelet(target) {
                let is_started: bool = agents.post(&name, START, &pod).await?;
                if is_started {
                    continue;
                }
            }

            self.create_pod(pod_object(&pod, &name, image)).await?;
        }
        Ok(())
    }

    async fn create_pod(&self, object: Value) -> anyhow::Result<()> {
        let started_at = Instant::now();
        loop {
            match create::<Pod>(&self.client, object.clone()).await {
                Err(error)
                    if is_service_account_missing(&error)
                        && started_at.elapsed() < SERVICE_ACCOUNT_TIMEOUT =>
                {
                    sleep(POLL_INTERVAL).await;
                }
                created => return created.map(drop).context("create a pod"),
            }
        }
    }

    pub(crate) async fn pods(&self) -> anyhow::Result<Vec<Pod>> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        let list = pods
            .list_leniently(&ListParams::default())
            .await
            .context("list the test's pods")?;
        Ok(list.items)
    }

    /// The addresses of a pod, once it is ready.
    pub(crate) fn addresses(&self, pods: &[Pod], node: &str, role: PodRole) -> Option<Vec<IpAddr>> {
        let name = self.pod(node, role).name;
        let found = pods
            .iter()
            .find(|found| found.metadata.name.as_ref() == Some(&name))?;

        let addresses = pod::addresses(found);
        if !pod::is_ready(found) || addresses.is_empty() {
            return None;
        }
        Some(addresses)
    }

    pub(crate) async fn service(&self, name: &str) -> anyhow::Result<Service> {
        let services = Api::<Service>::namespaced(self.client.clone(), &self.namespace);
        services
            .get(name)
            .await
            .with_context(|| format!("get the Service {name}"))
    }

    /// Creates a LoadBalancer Service, and returns its addresses or why it has none.
    pub(crate) async fn load_balancer(&self) -> anyhow::Result<Assignment> {
        self.create_service(LOAD_BALANCER, "LoadBalancer", json!([{"port": PORT}]))
            .await?;

        let started_at = Instant::now();
        let mut observed = LoadBalancer::default();
        let mut changed_at = started_at;
        loop {
            let service = self.service(LOAD_BALANCER).await?;
            let current = LoadBalancer {
                addresses: published_addresses(&service).collect(),
                is_on_nodes: node_addresses::is_in_use(&service),
            };
            if current != observed {
                observed = current;
                changed_at = Instant::now();
            }

            let is_timed_out = started_at.elapsed() > ADDRESS_TIMEOUT;
            let is_complete =
                !observed.is_on_nodes || is_timed_out || changed_at.elapsed() > ADDRESS_SETTLE_TIME;
            if !observed.addresses.is_empty() && is_complete {
                return Ok(Assignment::Assigned(observed));
            }

            let mut refusal = svcnet_model::metallb::refusal(&service);
            // A refusal by the nodes is not final, because it is also reported until the first node has
            // decided.
            if refusal.is_none() && is_timed_out {
                refusal = node_addresses::refusal(&service);
            }
            if let Some(reason) = refusal {
                return Ok(Assignment::Unassigned(format!(
                    "no LoadBalancer address: {reason}"
                )));
            }
            if is_timed_out {
                let seconds = ADDRESS_TIMEOUT.as_secs();
                return Ok(Assignment::Unassigned(format!(
                    "no LoadBalancer address within {seconds} s"
                )));
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets clients reach only the servers' first port, and servers only the second.
    pub(crate) async fn create_policy(&self) -> anyhow::Result<()> {
        let object = json!({
            "metadata": {"name": SERVICE, "namespace": self.namespace},
            "spec": {
                "podSelector": selector(PodRole::Server),
                "ingress": [
                    ingress_rule(PodRole::Client, PORT),
                    ingress_rule(PodRole::Server, RESTRICTED_PORT),
                ],
            },
        });
        create::<NetworkPolicy>(&self.client, object)
            .await
            .context("create the NetworkPolicy")?;
        Ok(())
    }

    /// Deletes the namespace, if it exists, and waits until it is gone.
    pub(crate) async fn delete(&self) -> anyhow::Result<()> {
        let namespaces = Api::<Namespace>::all(self.client.clone());
        let name = &self.namespace;

        let deletion = async {
            if namespaces.get_opt(name).await?.is_some() {
                namespaces.delete(name, &DeleteParams::default()).await?;
            }
            while namespaces.get_opt(name).await?.is_some() {
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };

        tokio::time::timeout(DELETE_TIMEOUT, deletion)
            .await
            .unwrap_or_else(|_| Err(anyhow::Error::msg("timed out waiting for its deletion")))
            .with_context(|| {
                format!("the namespace {name} was left behind (kubectl delete namespace {name})")
            })
    }
}

fn selector(role: PodRole) -> Value {
    json!({"matchLabels": {LABEL_ROLE: role.name()}})
}

fn ingress_rule(from: PodRole, port: u16) -> Value {
    json!({"from": [{"podSelector": selector(from)}], "ports": [{"port": port}]})
}

/// Builds a Pod that meets the `restricted` Pod Security Standard.
fn pod_object(pod: &TestPod, node: &str, image: &str) -> Value {
    json!({
        "metadata": {"name": pod.name, "namespace": pod.namespace, "labels": {LABEL_ROLE: pod.role.name()}},
        "spec": {
            "nodeName": node,
            "tolerations": [{"operator": "Exists"}],
            "activeDeadlineSeconds": LIFETIME.as_secs(),
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": 65535,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "containers": [{
                "name": "pause",
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    })
}

/// Whether Kubernetes' admission plugin `ServiceAccount` has rejected a pod. Only its message distinguishes
/// this from other refusals: `serviceaccount "default" not found`.
fn is_service_account_missing(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.message.contains("serviceaccount"))
}
