//! For each controller, including those of workloads, an object whose writes the API server keeps refusing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_api::admission::{Admission, Operation, Request, Reservation};
use svcnet_api::error::ApiError;
use svcnet_api::registry;
use svcnet_model::Fields as _;

use crate::harness::Cluster;

/// A write that each controller must attempt, as `KIND NAME FIELD`.
const EXPECTED: [(&str, &str); 20] = [
    ("addresses", "IPAddress 10.96.0.77 create"),
    ("endpoints", "EndpointSlice web"),
    ("loadbalancer", "Service balanced"),
    ("namespaces", "ConfigMap kept delete"),
    ("node-life", "Node silent status.conditions"),
    ("node networks", "Node bare spec.podCIDR"),
    ("orphans", "Pod orphan"),
    ("pool usage", "IPAddressPool pool"),
    ("scheduler", "Pod pending spec.nodeName"),
    ("taints", "Node down spec.taints"),
    ("CronJob", "Job cronjob"),
    ("DaemonSet", "Pod daemonset"),
    ("Deployment", "ReplicaSet blocked"),
    ("HorizontalPodAutoscaler", "Deployment blocked spec.replicas"),
    ("Job", "Pod job"),
    ("PersistentVolumeClaim", "PersistentVolume pvc"),
    ("PodDisruptionBudget", "PodDisruptionBudget budget"),
    ("ReplicaSet", "Pod deployment"),
    ("ReplicationController", "Pod replicationcontroller"),
    ("StatefulSet", "Pod statefulset"),
];
/// Each change of a failing object justifies one more attempt.
const CHANGES: usize = 10;
/// Twelve attempts until the delay reaches a minute, one a minute until the timeout, and some after changes.
const ATTEMPTS_MAX: usize = 12 + 5 + CHANGES + 5;
/// The cluster counts as idle after this long without an attempt or a write.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
/// The first attempt to delete an orphaned pod comes after up to a minute.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Refuses and counts writes, once it is enabled.
#[derive(Default)]
struct RejectingAdmission {
    is_enabled: AtomicBool,
    attempts: Mutex<BTreeMap<String, usize>>,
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
fn is_permitted(request: &Request<'_>, write: &str) -> bool {
    match request.kind.kind {
        "ConfigMap" => request.name != "kept",
        "Deployment" => !write.contains("spec.replicas"),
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

/// The first field of `spec` or `status` that an update changes.
fn changed_field(old: Option<&Value>, new: Option<&Value>, part: &str) -> Option<String> {
    let old = old?;
    let fields = new?[part].as_object()?;
    let (field, _) = fields.iter().find(|(field, value)| old[part][field] != **value)?;
    Some(format!("{part}.{field}"))
}

fn describe(request: &Request<'_>, new: Option<&Value>) -> String {
    let prefix = new.and_then(|new| new["metadata"]["generateName"].as_str());
    let field = match request.operation {
        Operation::Create => Some("create".to_string()),
        Operation::Delete => Some("delete".to_string()),
        Operation::Update => {
            changed_field(request.old, new, "spec").or_else(|| changed_field(request.old, new, "status"))
        }
    };
    format!(
        "{} {} {}",
        request.kind.kind,
        prefix.unwrap_or(request.name),
        field.unwrap_or_default()
    )
}

async fn send(cluster: &Cluster, method: &str, path: &str, body: Value) -> Value {
    let type_ = if method == "PATCH" {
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

    send(cluster, "POST", &collection, object.clone()).await;
    if let Some(status) = object.get("status") {
        send(
            cluster,
            "PATCH",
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
    json!({"spec": {"podCIDR": cidr}, "status": {
        "nodeInfo": {"kubeletVersion": "v1.36.0"}, "capacity": resources, "allocatable": resources,
        "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z"}],
    }})
}

async fn create_cluster_objects(cluster: &Cluster) {
    create(cluster, "Node", "bare", json!({})).await;
    create(cluster, "Node", "silent", node("10.244.1.0/24", "True")).await;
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

    let pool =
        json!({"metadata": {"namespace": "metallb-system"}, "spec": {"addresses": ["192.0.2.128/28"]}});
    create(cluster, "IPAddressPool", "pool", pool).await;

    let namespace = create(cluster, "Namespace", "doomed", json!({})).await;
    create(
        cluster,
        "ConfigMap",
        "kept",
        json!({"metadata": {"namespace": "doomed"}}),
    )
    .await;
    send(cluster, "DELETE", &namespace, Value::Null).await;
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
        "spec": {"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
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
    attempts: BTreeMap<String, usize>,
}

impl Activity {
    fn has_retried(&self, write: &str) -> bool {
        self.attempts
            .iter()
            .any(|(seen, count)| seen.starts_with(write) && *count >= 4)
    }
}

async fn activity(cluster: &Cluster, admission: &RejectingAdmission) -> Activity {
    let mut list = send(cluster, "GET", "/api/v1/namespaces", Value::Null).await;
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
            "PATCH",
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

        let missing: Vec<_> = EXPECTED
            .iter()
            .filter(|(_, write)| !after.has_retried(write))
            .collect();
        if missing.is_empty() && before == after {
            break;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "not at rest, or no retries by {missing:?}: {attempts:#?}"
        );
    }

    let events = send(&cluster, "GET", "/api/v1/events", Value::Null).await;
    let mut counts: BTreeMap<String, i64> = BTreeMap::new();
    for event in events.list("items") {
        let key = format!("{} {}", event["involvedObject"]["name"], event["type"]);
        *counts.entry(key).or_default() += event.number("count");
    }
    assert!(
        !counts.is_empty() && counts.values().all(|count| *count <= 26),
        "{counts:#?}"
    );
}
