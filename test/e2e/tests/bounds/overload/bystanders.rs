//! The clients that the load must not disturb: simulated nodes, a health probe, and a user who rolls out a
//! Deployment. They run on a thread of their own, so that the load generator cannot delay them.

use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use http::Method;
use jiff::Timestamp;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use tokio::time::{sleep, timeout};

use super::fixtures;
use super::server::Server;
use crate::bounds::client::{Api, Client, Protocol, Reply, Request};
use crate::bounds::until;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The timing of an agent (pkg/network/node/src/heartbeat.rs).
const NODE_LEASE: Duration = Duration::from_secs(6);
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const RENEW_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout of kubeadm's liveness probe for kube-apiserver.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const CONTROLLER_LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases\
    ?watch=1&fieldSelector=metadata.name%3Dsvcnet-controller";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/shop/deployments";
const REPLICAS: i64 = 3;

#[derive(Debug, Clone, Default)]
pub(super) struct Observations {
    pub(super) failures: Vec<String>,
    /// Whether the nodes are ready, and the Deployment has its first pods.
    pub(super) is_ready: bool,
    pub(super) rollouts: usize,
    rollout_max: Duration,
    node_gap_max: Duration,
    controller_gap_max: Duration,
    livez_max: Duration,
    /// The peak since this field was last reset.
    pub(super) recent_bytes_max: usize,
    anonymous_bytes_max: usize,
}

impl fmt::Display for Observations {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "peak of anonymous memory: {} MB",
            self.anonymous_bytes_max / super::MB
        )?;
        writeln!(out, "longest gap of a node's Lease: {:.1?}", self.node_gap_max)?;
        writeln!(
            out,
            "longest gap of the controllers' Lease: {:.1?}",
            self.controller_gap_max
        )?;
        writeln!(out, "slowest /livez: {:.1?}", self.livez_max)?;
        write!(
            out,
            "slowest of {} rollouts: {:.1?}",
            self.rollouts, self.rollout_max
        )
    }
}

pub(super) struct Bystanders<'a> {
    pub(super) server: &'a Server,
    pub(super) observations: &'a Mutex<Observations>,
}

impl Bystanders<'_> {
    /// Returns only if one of them cannot continue.
    pub(super) async fn run(&self) -> Result<()> {
        let client = self.server.administrator()?;
        let admin = Api::new(client.clone());
        let mut nodes = Vec::new();
        for name in NODES {
            nodes.push(Node::join(&client, &admin, name).await?);
        }

        futures::try_join!(
            self.sample_memory(),
            try_join_all(nodes.iter().map(|node| self.renew_lease(node))),
            try_join_all(nodes.iter().map(Node::run_pods)),
            self.watch_nodes(&admin),
            self.watch_controller_lease(&admin),
            self.probe(&client),
            self.roll_out(&client, &admin),
        )?;
        Ok(())
    }

    fn record(&self, change: impl FnOnce(&mut Observations)) {
        change(&mut self.observations.lock().unwrap());
    }

    fn fail(&self, failure: String) {
        self.record(|all| all.failures.push(failure));
    }

    async fn sample_memory(&self) -> Result<()> {
        loop {
            let bytes = self.server.cgroup.anonymous_bytes();
            self.record(|all| {
                all.recent_bytes_max = all.recent_bytes_max.max(bytes);
                all.anonymous_bytes_max = all.anonymous_bytes_max.max(bytes);
            });
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn renew_lease(&self, node: &Node) -> Result<()> {
        let path = format!("{NODE_LEASES}/{}", node.name);
        let mut renewed = Instant::now();
        loop {
            let started = Instant::now();
            let renewal = Request::json(
                Method::PATCH,
                &path,
                &json!({"spec": {"renewTime": micro_time()}}),
            );
            let reply = timeout(RENEW_TIMEOUT, node.api.send(&renewal)).await;

            let gap = renewed.elapsed();
            self.record(|all| all.node_gap_max = all.node_gap_max.max(gap));
            if gap > NODE_LEASE {
                self.fail(format!(
                    "the Lease of {} expired: no renewal for {gap:.1?}",
                    node.name
                ));
            }
            if let Ok(reply) = reply {
                let reply = reply.context("renewing a node's Lease")?;
                ensure!(reply.is_success(), "renewing a node's Lease: {}", reply.summary());
                renewed = Instant::now();
            }
            sleep(RENEW_INTERVAL.saturating_sub(started.elapsed())).await;
        }
    }

    async fn watch_nodes(&self, admin: &Api) -> Result<()> {
        loop {
            let mut watch = admin.watch("/api/v1/nodes?watch=1").await?;
            while let Some(event) = watch.next().await.context("watching the nodes")? {
                let node = &event["object"];
                let mut conditions = node["status"].list("conditions").iter();
                if let Some(ready) = conditions.find(|condition| condition["type"] == "Ready")
                    && ready["status"] != "True"
                {
                    self.fail(format!("node {} is not ready: {ready}", node["metadata"]["name"]));
                }
            }
        }
    }

    /// The events of a watch may arrive late, so the gaps are those between the Lease's own timestamps.
    async fn watch_controller_lease(&self, admin: &Api) -> Result<()> {
        let mut last: Option<Value> = None;
        loop {
            let mut watch = admin.watch(CONTROLLER_LEASE).await?;
            while let Some(event) = timeout(crate::bounds::TIMEOUT, watch.next())
                .await
                .context("the controllers' Lease is not renewed")??
            {
                let lease = &event["object"]["spec"];
                if !lease.has("renewTime") {
                    continue;
                }

                if let Some(last) = last.replace(lease.clone()) {
                    self.check_controller_renewal(&last, lease)?;
                }
            }
        }
    }

    fn check_controller_renewal(&self, last: &Value, lease: &Value) -> Result<()> {
        let renewed: Timestamp = lease.text("renewTime").parse()?;
        let gap = renewed
            .duration_since(last.text("renewTime").parse()?)
            .unsigned_abs();
        self.record(|all| all.controller_gap_max = all.controller_gap_max.max(gap));

        let duration = Duration::from_secs(last.number("leaseDurationSeconds").try_into()?);
        if gap > duration || lease["acquireTime"] != last["acquireTime"] {
            self.fail(format!("the controllers' Lease expired: {last}, then {lease}"));
        }
        Ok(())
    }

    /// Each probe has a new connection, as those of a kubelet do.
    async fn probe(&self, client: &Client) -> Result<()> {
        loop {
            let started = Instant::now();
            match timeout(PROBE_TIMEOUT, livez(client)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.fail(format!("/livez: {error:#}")),
                Err(_) => self.fail(format!("/livez did not respond in {PROBE_TIMEOUT:?}")),
            }
            self.record(|all| all.livez_max = all.livez_max.max(started.elapsed()));
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn roll_out(&self, client: &Client, admin: &Api) -> Result<()> {
        fixtures::create_namespace(admin, "shop").await?;
        let user = Api::new(fixtures::create_user(client, admin, "shop", "deployer", &["edit"]).await?);

        let labels = json!({"app": "web"});
        let deployment = json!({
            "metadata": {"name": "web"},
            "spec": {
                "replicas": REPLICAS,
                "revisionHistoryLimit": 1,
                "selector": {"matchLabels": labels},
                "template": {
                    "metadata": {"labels": labels},
                    "spec": {"containers": [{"name": "c", "image": "web"}]},
                },
            },
        });
        until("the role applies", async || user.get(DEPLOYMENTS).await).await?;
        user.create(DEPLOYMENTS, &deployment).await?;

        let path = format!("{DEPLOYMENTS}/web");
        for revision in 0.. {
            let started = Instant::now();
            let template = json!({"metadata": {"annotations": {"revision": revision.to_string()}}});
            user.patch(&path, &json!({"spec": {"template": template}}))
                .await?;
            until("the Deployment has rolled out", async || {
                check_rollout(&user.get(&path).await?)
            })
            .await?;

            self.record(|all| {
                all.is_ready = true;
                all.rollouts += 1;
                all.rollout_max = all.rollout_max.max(started.elapsed());
            });
            sleep(Duration::from_secs(2)).await;
        }
        Ok(())
    }
}

pub(super) async fn livez(client: &Client) -> Result<()> {
    let mut connection = client.connect(Protocol::Http1).await?;
    let response = connection.send_streaming(&Request::get("/livez")).await?;
    let reply = Reply::read(response, usize::MAX).await?;
    ensure!(reply.is_success(), "{}", reply.summary());
    Ok(())
}

fn check_rollout(deployment: &Value) -> Result<()> {
    let status = &deployment["status"];
    let is_current = status["observedGeneration"] == deployment["metadata"]["generation"];
    let counts = ["replicas", "updatedReplicas", "availableReplicas"];
    ensure!(
        is_current && counts.iter().all(|count| status[count] == REPLICAS),
        "{status}"
    );
    Ok(())
}

fn micro_time() -> String {
    format!("{:.6}", Timestamp::now())
}

/// A simulated node, with the certificate that it got by joining.
struct Node {
    name: &'static str,
    api: Api,
}

impl Node {
    async fn join(client: &Client, admin: &Api, name: &'static str) -> Result<Self> {
        let token = admin
            .create("/svcnet/v1/tokens", &json!({"role": "join", "node": name}))
            .await?;

        let key = KeyPair::generate()?;
        let mut parameters = CertificateParams::default();
        parameters
            .distinguished_name
            .push(DnType::CommonName, format!("system:node:{name}"));

        let request = json!({"node": name, "csr": parameters.serialize_request(&key)?.pem()?});
        let bootstrap_api = Api::new(client.with_token(token.text("token")));
        let joined = bootstrap_api.create("/svcnet/v1/join", &request).await?;

        let certificate = joined.text("certificate").as_bytes();
        let api = Api::new(client.with_certificate(certificate, key.serialize_pem().as_bytes())?);

        let lease = json!({
            "metadata": {"name": name},
            "spec": {
                "holderIdentity": name,
                "leaseDurationSeconds": NODE_LEASE.as_secs(),
                "renewTime": micro_time(),
            },
        });
        api.create(NODE_LEASES, &lease).await?;

        let capacity = json!({"cpu": "4", "memory": "4Gi", "pods": "110"});
        let node = json!({
            "metadata": {"name": name},
            "status": {
                "capacity": capacity,
                "allocatable": capacity,
                "nodeInfo": {"kubeletVersion": "v1.36.0"},
                "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}],
            },
        });
        api.create("/api/v1/nodes", &node).await?;
        Ok(Self { name, api })
    }

    /// Reports new pods as ready, and removes terminating ones.
    async fn run_pods(&self) -> Result<()> {
        let pods = format!("/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3D{}", self.name);
        loop {
            let mut watch = self.api.watch(&pods).await?;
            while let Some(event) = watch.next().await.context("watching a node's pods")? {
                if matches!(event.text("type"), "ADDED" | "MODIFIED") {
                    self.sync_pod(&event["object"]).await?;
                }
            }
        }
    }

    async fn sync_pod(&self, pod: &Value) -> Result<()> {
        let metadata = &pod["metadata"];
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}",
            metadata.text("namespace"),
            metadata.text("name")
        );
        let request = if metadata.has("deletionTimestamp") {
            Request::json(Method::DELETE, path, &json!({"gracePeriodSeconds": 0}))
        } else if pod["status"]["phase"] != "Running" {
            let now = format!("{:.0}", Timestamp::now());
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": now});
            let status = json!({"status": {"phase": "Running", "conditions": [ready]}});
            Request::json(Method::PATCH, format!("{path}/status"), &status)
        } else {
            return Ok(());
        };

        let reply = self.api.send_with_retries(&request).await?;
        if !reply.is_success() && reply.status != 404 {
            bail!("{} {}: {}", request.method, request.path, reply.summary());
        }
        Ok(())
    }
}
