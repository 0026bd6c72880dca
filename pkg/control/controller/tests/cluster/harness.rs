//! A cluster without nodes: API server, allocator and controllers in this process, with their own loopback
//! ports and data directory.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::{NamespaceResourceScope, Resource as K8sResource};
use kube::Api;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};
use svcnet_api::Admission;
use svcnet_apiserver::ApiServer;
use svcnet_controller::alloc::ServiceAllocator;
use svcnet_controller::{Config, Controllers, Selection};
use svcnet_model::types::CidrList;
use svcnet_poll::future::until;
use svcnet_runtime::{Context, Health, Informers, connect};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Cluster {
    pub(crate) client: kube::Client,
    pub(crate) shutdown: CancellationToken,
    controllers: Option<(DropGuard, JoinHandle<()>)>,
    agent_kubeconfig: std::path::PathBuf,
    cluster_cidr: CidrList,
    /// These settings take effect at the next start of the controllers.
    pub(crate) selection: Selection,
    pub(crate) load_balancer_class: Option<String>,
    dir: TempDir,
    _stop: DropGuard,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        Self::start_with("10.244.0.0/16").await
    }

    pub(crate) async fn start_with(cluster_cidr: &str) -> Self {
        let mut cluster = Self::start_server(cluster_cidr, None).await;
        cluster.start_controllers().await;
        cluster
    }

    /// Without controllers.
    pub(crate) async fn start_with_admission(admission: Arc<dyn Admission>) -> Self {
        Self::start_server("10.244.0.0/16", Some(admission)).await
    }

    async fn start_server(cluster_cidr: &str, admission: Option<Arc<dyn Admission>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let shutdown = CancellationToken::new();
        let mut config = server_config(dir.path());
        if let Some(admission) = admission {
            config.admissions.push(admission);
        }

        let server = ApiServer::start(config).await.unwrap();
        // The administrator's kubeconfig has the advertised address, which is not served here.
        let client = connect::client(server.controller_kubeconfig()).await.unwrap();
        let agent_kubeconfig = server.agent_kubeconfig().to_path_buf();
        tokio::spawn(server.run(shutdown.clone()));

        Self {
            client,
            _stop: shutdown.clone().drop_guard(),
            shutdown,
            controllers: None,
            agent_kubeconfig,
            cluster_cidr: cluster_cidr.parse().unwrap(),
            selection: Selection::All,
            load_balancer_class: None,
            dir,
        }
    }

    /// Starts the controllers and waits until they are ready.
    pub(crate) async fn start_controllers(&mut self) {
        let stop = self.shutdown.child_token();
        let context = self.context("controller", self.client.clone(), stop.clone());
        let config = Config {
            cluster_cidr: self.cluster_cidr.clone(),
            allocator: None,
            selection: self.selection.clone(),
            load_balancer_class: self.load_balancer_class.clone(),
        };

        let controllers = Controllers::new(config, &context).unwrap();
        let task = tokio::spawn(async move { controllers.run().await.unwrap() });
        self.controllers = Some((stop.drop_guard(), task));

        until("the controllers are ready", async || {
            let (is_ready, _) = context.health.report();
            if is_ready { Some(()) } else { None }
        })
        .await;
    }

    /// Starts the controllers of workloads, which also bind claims.
    pub(crate) fn start_workloads(&self) {
        let context = self.context("controller", self.client.clone(), self.shutdown.clone());
        tokio::spawn(svcnet_workloads::start(&context));
        context.informers.start();
    }

    /// The stored state of an object; null if it does not exist.
    pub(crate) async fn reload(&self, object: &Value) -> Value {
        let metadata = &object["metadata"];
        let api = self.dynamic(object, metadata["namespace"].as_str().unwrap_or("default"));
        json!(api.get_opt(metadata["name"].as_str().unwrap()).await.unwrap())
    }

    pub(crate) async fn stop_controllers(&mut self) {
        if let Some((guard, task)) = self.controllers.take() {
            drop(guard);
            task.await.unwrap();
        }
    }

    /// The context of a role on node `name`, with the identity of the server's own agent.
    pub(crate) async fn agent_context(&self, stop: CancellationToken) -> Context {
        let client = connect::client(&self.agent_kubeconfig).await.unwrap();
        self.context("server", client, stop)
    }

    fn context(&self, node_name: &str, client: kube::Client, shutdown: CancellationToken) -> Context {
        Context {
            node_name: node_name.to_string(),
            informers: Informers::new(client.clone(), None, shutdown.clone()),
            client,
            health: Health::default(),
            shutdown,
            data_dir: self.dir.path().to_path_buf(),
            run_dir: self.dir.path().to_path_buf(),
        }
    }

    pub(crate) fn api<
        K: K8sResource<Scope = NamespaceResourceScope> + k8s_openapi::Metadata<Ty = kube::core::ObjectMeta>,
    >(
        &self,
    ) -> Api<K> {
        Api::namespaced(self.client.clone(), "default")
    }

    /// Creates an object of any kind.
    pub(crate) async fn create(&self, object: Value) -> Value {
        self.try_create(object).await.unwrap()
    }

    pub(crate) async fn try_create(&self, object: Value) -> kube::Result<Value> {
        let namespace = object["metadata"]["namespace"]
            .as_str()
            .unwrap_or("default")
            .to_string();
        let api = self.dynamic(&object, &namespace);
        let object: DynamicObject = serde_json::from_value(object).unwrap();
        let stored = api.create(&PostParams::default(), &object).await?;
        Ok(json!(stored))
    }

    /// The message with which the server refuses to create an object.
    pub(crate) async fn create_error(&self, object: Value) -> String {
        self.try_create(object).await.unwrap_err().to_string()
    }

    /// Applies a JSON merge patch to an object.
    pub(crate) async fn merge(&self, object: &Value, patch: Value) {
        let metadata = &object["metadata"];
        let api = self.dynamic(object, metadata["namespace"].as_str().unwrap_or("default"));
        let name = metadata["name"].as_str().unwrap();
        api.patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .unwrap();
    }

    /// Applies a JSON merge patch to the status of an object.
    pub(crate) async fn merge_status(&self, object: &Value, status: Value) {
        let metadata = &object["metadata"];
        let api = self.dynamic(object, metadata["namespace"].as_str().unwrap_or("default"));
        let name = metadata["name"].as_str().unwrap();
        let patch = Patch::Merge(json!({"status": status}));
        api.patch_status(name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    fn dynamic(&self, object: &Value, namespace: &str) -> Api<DynamicObject> {
        let api_version = object["apiVersion"].as_str().unwrap();
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let kind = object["kind"].as_str().unwrap();
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        match kind {
            "Node" | "Namespace" | "ServiceCIDR" | "IPAddress" | "PersistentVolume" | "StorageClass" => {
                Api::all_with(self.client.clone(), &resource)
            }
            "CSIDriver" | "CSINode" | "VolumeAttachment" => Api::all_with(self.client.clone(), &resource),
            "APIService" | "CustomResourceDefinition" => Api::all_with(self.client.clone(), &resource),
            _ => Api::namespaced_with(self.client.clone(), namespace, &resource),
        }
    }

    /// A pod with this address.
    pub(crate) async fn pod(&self, name: &str, app: &str, node: &str, ip: &str) {
        self.create(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {"app": app}},
            "spec": {
                "nodeName": node,
                "containers": [{
                    "name": "c",
                    "image": "none",
                    "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
                }],
            },
        }))
        .await;
        self.pod_ready(name, Some(ip), true).await;
    }

    pub(crate) async fn pod_ready(&self, name: &str, ip: Option<&str>, ready: bool) {
        let mut status = json!({
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }, "reason": null}],
        });
        if let Some(ip) = ip {
            status["podIP"] = json!(ip);
            status["podIPs"] = json!([{"ip": ip}]);
        }

        let pods = self.api::<k8s_openapi::api::core::v1::Pod>();
        let patch = Patch::Strategic(json!({"status": status}));
        pods.patch_status(name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    /// The messages of Events with this reason.
    pub(crate) async fn events(&self, namespace: &str, reason: &str) -> Vec<String> {
        let events: Api<k8s_openapi::api::core::v1::Event> = Api::namespaced(self.client.clone(), namespace);
        let list = events.list(&ListParams::default()).await.unwrap();
        list.items
            .into_iter()
            .filter(|event| event.reason.as_deref() == Some(reason))
            .filter_map(|event| event.message)
            .collect()
    }
}

fn server_config(dir: &Path) -> svcnet_apiserver::Config {
    let service_cidr: CidrList = "10.96.0.0/12".parse().unwrap();
    let reserved = ["10.96.0.1".parse().unwrap(), "10.96.0.10".parse().unwrap()];
    let allocator = ServiceAllocator::new(&service_cidr, "30000-32767".parse().unwrap(), &reserved).unwrap();
    svcnet_apiserver::Config {
        listen: vec!["127.0.0.1:0".parse().unwrap()],
        listen_plain: None,
        // An address that Endpoints may have, unlike loopback.
        advertise_address: "192.0.2.1".parse().unwrap(),
        data_dir: dir.join("data"),
        datastore: None,
        token: None,
        admin_kubeconfig: dir.join("admin.yaml"),
        node_name: "server".to_string(),
        service_cidrs: service_cidr.iter().collect(),
        cluster_cidr: "10.244.0.0/16".to_string(),
        cluster_dns: vec![reserved[1]],
        cluster_domain: "cluster.local".to_string(),
        tls_sans: Vec::new(),
        limits: svcnet_apiserver::Limits::default(),
        audit: None,
        certificates_last: svcnet_apiserver::DEFAULT_CERTIFICATE_LIFETIME,
        ingress_secrets: svcnet_apiserver::IngressSecrets::default(),
        admissions: vec![Arc::new(allocator)],
        metrics: None,
    }
}

/// Waits until `poll` returns `expected`; panics with the last value otherwise.
pub(crate) async fn wait_for_value<T: PartialEq + std::fmt::Debug>(
    expected: T,
    mut poll: impl AsyncFnMut() -> T,
) {
    let start = Instant::now();
    loop {
        let seen = poll().await;
        if seen == expected {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "wanted {expected:?}, saw {seen:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
