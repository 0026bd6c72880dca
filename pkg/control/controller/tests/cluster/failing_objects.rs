//! For each controller, including those of workloads, an object whose writes the API server keeps refusing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::Method;
use serde_json::{Value, json};
use svcnet_api::admission::{Admission, Operation, Request, Reservation};
use svcnet_api::error::ApiError;
use svcnet_api::registry;
use svcnet_model::Fields as _;

use crate::harness::Cluster;

/// Each change of a failing object justifies one more attempt.
const CHANGES: usize = 10;
/// Twelve attempts until the delay reaches a minute, one a minute until the timeout, and some after changes.
const ATTEMPTS_MAX: usize = 12 + 5 + CHANGES + 5;
/// The cluster counts as idle after this long without an attempt or a write.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
/// The first attempt to delete an orphaned pod comes after up to a minute.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    kind: &'static str,
    /// The name, or the prefix of a generated one.
    name: String,
    action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Create,
    Delete,
    /// With the first field that changes.
    Update(Part, String),
    /// Changes no field of `spec` or `status`.
    UpdateOther,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Spec,
    Status,
}

/// A write that a controller must attempt.
#[derive(Debug)]
struct Expected {
    controller: &'static str,
    kind: &'static str,
    name_prefix: &'static str,
    /// `None` for any.
    action: Option<Action>,
}

impl Action {
    fn update(part: Part, field: &str) -> Self {
        Self::Update(part, field.to_string())
    }
}

impl Expected {
    fn new(controller: &'static str, kind: &'static str, name_prefix: &'static str) -> Self {
        Self {
            controller,
            kind,
            name_prefix,
            action: None,
        }
    }

    fn with(self, action: Action) -> Self {
        Self {
            action: Some(action),
            ..self
        }
    }

    fn matches(&self, write: &Write) -> bool {
        write.kind == self.kind
            && write.name.starts_with(self.name_prefix)
            && self.action.as_ref().is_none_or(|action| *action == write.action)
    }
}

fn expected_writes() -> Vec<Expected> {
    vec![
        Expected::new("addresses", "IPAddress", "10.96.0.77").with(Action::Create),
        Expected::new("endpoints", "EndpointSlice", "web"),
        Expected::new("loadbalancer", "Service", "balanced"),
        Expected::new("namespaces", "ConfigMap", "kept").with(Action::Delete),
        Expected::new("node-life", "Node", "silent").with(Action::update(Part::Status, "conditions")),
        Expected::new("node networks", "Node", "bare").with(Action::update(Part::Spec, "podCIDR")),
        Expected::new("orphans", "Pod", "orphan"),
        Expected::new("pool usage", "IPAddressPool", "pool"),
        Expected::new("scheduler", "Pod", "pending").with(Action::update(Part::Spec, "nodeName")),
        Expected::new("taints", "Node", "down").with(Action::update(Part::Spec, "taints")),
        Expected::new("CronJob", "Job", "cronjob"),
        Expected::new("DaemonSet", "Pod", "daemonset"),
        Expected::new("Deployment", "ReplicaSet", "blocked"),
        Expected::new("HorizontalPodAutoscaler", "Deployment", "blocked")
            .with(Action::update(Part::Spec, "replicas")),
        Expected::new("Job", "Pod", "job"),
        Expected::new("PersistentVolumeClaim", "PersistentVolume", "pvc"),
        Expected::new("PodDisruptionBudget", "PodDisruptionBudget", "budget"),
        Expected::new("ReplicaSet", "Pod", "deployment"),
        Expected::new("ReplicationController", "Pod", "replicationcontroller"),
        Expected::new("StatefulSet", "Pod", "statefulset"),
    ]
}

/// Refuses and counts writes, once it is enabled.
#[derive(Default)]
struct RejectingAdmission {
    is_enabled: AtomicBool,
    attempts: Mutex<BTreeMap<Write, usize>>,
}

impl Admission for RejectingAdmission {
    fn admit(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        let write = describe(request, new.as_deref());
        if !self.is_enabled.load(Ordering::SeqCst) || is_permitted(request, &write) {
            return Ok(None);
        }

        let mut attempts = self.attempts.lock().unwrap();
        let count = attempts.entry(write).or_default();
        *count += 1;
        // Real messages differ too, by the generated name.
        Err(ApiError::forbidden(
            request.kind,
            request.name,
            &format!("refusal {count}"),
        ))
    }

    fn restore(&self, _: &'static svcnet_api::kind::Kind, _: &Value) {}
}

/// Workloads may write their status and intermediate objects, so that they get as far as creating pods.
fn is_permitted(request: &Request<'_>, write: &Write) -> bool {
    match request.kind.kind {
        "ConfigMap" => request.name != "kept",
        "Deployment" => write.action != Action::update(Part::Spec, "replicas"),
        "Job" => request.name == "job",
        "ReplicaSet" => !request.name.starts_with("blocked"),
        "EndpointSlice"
        | "IPAddress"
        | "IPAddressPool"
        | "Node"
        | "PersistentVolume"
        | "Pod"
        | "PodDisruptionBudget"
        | "Service" => false,
        _ => true,
    }
}

/// The update of the first field that changes in a part of an object.
fn changed_field(old: Option<&Value>, new: Option<&Value>, part: Part) -> Option<Action> {
    let key = match part {
        Part::Spec => "spec",
        Part::Status => "status",
    };
    let (Some(old), Some(new)) = (old, new) else {
        return None;
    };
    let old = &old[key];
    let fields = new[key].as_object()?;

    let (field, _) = fields.iter().find(|(field, value)| old[field] != **value)?;
    Some(Action::update(part, field))
}

fn describe(request: &Request<'_>, new: Option<&Value>) -> Write {
    let prefix = new.and_then(|new| new["metadata"]["generateName"].as_str());
    let action = match request.operation {
        Operation::Create => Action::Create,
        Operation::Delete => Action::Delete,
        Operation::Update => changed_field(request.old, new, Part::Spec)
            .or_else(|| changed_field(request.old, new, Part::Status))
            .unwrap_or(Action::UpdateOther),
    };

    Write {
        kind: request.kind.kind,
        name: prefix.unwrap_or(request.name).to_string(),
        action,
    }
}

async fn send(cluster: &Cluster, method: Method, path: &str, body: Value) -> Value {
    let type_ = if method == Method::PATCH {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let body = if body.is_null() {
        Vec::new()
    } else {
        body.to_string().into_bytes()
    };

    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", type_);
    cluster
        .client
        .request(request.body(body).unwrap())
        .await
        .expect(path)
}

/// Creates an object, writes its status if it has one, and returns its path.
async fn create(cluster: &Cluster, kind: &str, name: &str, mut object: Value) -> String {
    let kind = registry::kinds().iter().find(|known| known.kind == kind).unwrap();
    let root = if kind.group.is_empty() { "api" } else { "apis" };
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
    let scope = if kind.namespaced {
        format!("/namespaces/{namespace}")
    } else {
        String::new()
    };
    let collection = format!("/{root}/{}{scope}/{}", kind.api_version(), kind.plural);
    let path = format!("{collection}/{name}");

    object["metadata"]["name"] = json!(name);
    object["apiVersion"] = json!(kind.api_version());
    object["kind"] = json!(kind.kind);

    send(cluster, Method::POST, &collection, object.clone()).await;
    if let Some(status) = object.get("status") {
        send(
            cluster,
            Method::PATCH,
            &format!("{path}/status"),
            json!({"status": status}),
        )
        .await;
    }
    path
}

fn pod_spec() -> Value {
    json!({"containers": [{"name": "c", "image": "none"}]})
}

fn node(cidr: &str, ready: &str) -> Value {
    let resources = json!({"cpu": "1", "memory": "1Gi", "pods": "110"});
    json!({
        "spec": {"podCIDR": cidr},
        "status": {
            "nodeInfo": {"kubeletVersion": "v1.36.0"},
            "capacity": resources,
            "allocatable": resources,
            "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z"}],
        },
    })
}

async fn create_cluster_objects(cluster: &Cluster) {
    create(cluster, "Node", "bare", json!({})).await;
    // The controllers cannot remove the taint of a new Node, because their writes are refused.
    let silent = create(cluster, "Node", "silent", node("10.244.1.0/24", "True")).await;
    send(cluster, Method::PATCH, &silent, json!({"spec": {"taints": null}})).await;

    let mut down = node("10.244.2.0/24", "Unknown");
    down["status"]["conditions"][0]["reason"] = json!("NodeStatusUnknown");
    down["status"]["nodeInfo"] = Value::Null;
    create(cluster, "Node", "down", down).await;

    let mut orphan = json!({"spec": pod_spec()});
    create(cluster, "Pod", "pending", orphan.clone()).await;
    orphan["spec"]["nodeName"] = json!("missing");
    create(cluster, "Pod", "orphan", orphan).await;

    let ports = json!([{"port": 80}]);
    let web = json!({"spec": {"clusterIP": "10.96.0.77", "selector": {"app": "web"}, "ports": ports}});
    create(cluster, "Service", "web", web).await;
    create(
        cluster,
        "Service",
        "balanced",
        json!({"spec": {"type": "LoadBalancer", "ports": ports}}),
    )
    .await;

    let pool = json!({
        "metadata": {"namespace": "metallb-system"},
        "spec": {"addresses": ["192.0.2.128/28"]},
    });
    create(cluster, "IPAddressPool", "pool", pool).await;

    let namespace = create(cluster, "Namespace", "doomed", json!({})).await;
    create(
        cluster,
        "ConfigMap",
        "kept",
        json!({"metadata": {"namespace": "doomed"}}),
    )
    .await;
    send(cluster, Method::DELETE, &namespace, Value::Null).await;
}

fn workload(name: &str) -> Value {
    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": pod_spec()});
    json!({"spec": {"selector": {"matchLabels": labels}, "template": template}})
}

async fn create_workloads(cluster: &Cluster) {
    for kind in ["DaemonSet", "Deployment", "ReplicationController", "StatefulSet"] {
        let name = kind.to_lowercase();
        let mut object = workload(&name);
        if kind == "ReplicationController" {
            object["spec"]["selector"] = json!({"app": name});
        }
        create(cluster, kind, &name, object).await;
    }

    create(cluster, "Deployment", "blocked", workload("blocked")).await;
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "blocked"});
    let autoscaler = json!({"spec": {"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 2}});
    create(cluster, "HorizontalPodAutoscaler", "autoscaler", autoscaler).await;

    let mut job = json!({"spec": {"parallelism": 100, "template": {"spec": pod_spec()}}});
    job["spec"]["template"]["spec"]["restartPolicy"] = json!("Never");
    create(cluster, "Job", "job", job.clone()).await;
    let overdue = json!({"lastScheduleTime": "2020-01-01T00:00:00Z"});
    let cron_job = json!({"spec": {"schedule": "@yearly", "jobTemplate": job}, "status": overdue});
    create(cluster, "CronJob", "cronjob", cron_job).await;

    let budget = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    create(cluster, "PodDisruptionBudget", "budget", budget).await;

    let claim = json!({
        "metadata": {"annotations": {"volume.kubernetes.io/selected-node": "silent"}},
        "spec": {
            "storageClassName": "local-path",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        },
    });
    create(cluster, "PersistentVolumeClaim", "claim", claim).await;

    let mut user = json!({"spec": pod_spec()});
    user["spec"]["nodeName"] = json!("silent");
    user["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}]);
    create(cluster, "Pod", "user", user).await;
}

#[derive(PartialEq)]
struct Activity {
    /// The revision of the store.
    revision: Value,
    /// The number of rejected attempts of each write.
    attempts: BTreeMap<Write, usize>,
}

impl Activity {
    fn has_retried(&self, expected: &Expected) -> bool {
        self.attempts
            .iter()
            .any(|(seen, count)| expected.matches(seen) && *count >= 4)
    }
}

async fn activity(cluster: &Cluster, admission: &RejectingAdmission) -> Activity {
    let mut list = send(cluster, Method::GET, "/api/v1/namespaces", Value::Null).await;
    Activity {
        revision: list["metadata"]["resourceVersion"].take(),
        attempts: admission.attempts.lock().unwrap().clone(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_keeps_failing_comes_to_rest_in_each_controller() {
    let admission = Arc::new(RejectingAdmission::default());
    let mut cluster = Cluster::start_with_admission(admission.clone()).await;
    create_cluster_objects(&cluster).await;
    create_workloads(&cluster).await;

    admission.is_enabled.store(true, Ordering::SeqCst);
    cluster.start_controllers().await;
    cluster.start_workloads();

    for change in 0..CHANGES {
        let patch = json!({"metadata": {"annotations": {"change": change.to_string()}}});
        send(
            &cluster,
            Method::PATCH,
            "/apis/apps/v1/namespaces/default/statefulsets/statefulset",
            patch,
        )
        .await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let start = Instant::now();
    loop {
        let before = activity(&cluster, &admission).await;
        tokio::time::sleep(IDLE_PERIOD).await;
        let after = activity(&cluster, &admission).await;
        let attempts = &after.attempts;
        assert!(
            attempts.values().all(|count| *count <= ATTEMPTS_MAX),
            "too many attempts: {attempts:#?}"
        );

        let missing: Vec<&str> = expected_writes()
            .iter()
            .filter(|expected| !after.has_retried(expected))
            .map(|expected| expected.controller)
            .collect();
        if missing.is_empty() && before == after {
            break;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "not at rest, or no retries by {missing:?}: {attempts:#?}"
        );
    }

    let events = send(&cluster, Method::GET, "/api/v1/events", Value::Null).await;
    let mut counts: BTreeMap<(&str, &str), i64> = BTreeMap::new();
    for event in events.list("items") {
        let key = (event["involvedObject"].text("name"), event.text("type"));
        *counts.entry(key).or_default() += event.number("count");
    }
    assert!(!counts.is_empty(), "{counts:#?}");
    assert!(counts.values().all(|count| *count <= 26), "{counts:#?}");
}
