//! The controllers against the real API server. The tests take the place of kubelets.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod expiry;
mod volumes;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::Api;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, PropagationPolicy,
};
use kube::core::GroupVersionKind;
use serde_json::{Value, json};
use svcnet_apiserver::ApiServer;
use svcnet_runtime::{Context, Health, Informers};
use tempfile::TempDir;
use tokio_util::sync::{CancellationToken, DropGuard};

const TIMEOUT: Duration = Duration::from_secs(60);
const IMAGE: &str = "/spec/template/spec/containers/0/image";

struct Cluster {
    client: kube::Client,
    _stop: DropGuard,
    _dir: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let stop = CancellationToken::new();

        let config = svcnet_apiserver::Config {
            listen: vec!["127.0.0.1:0".parse().unwrap()],
            listen_plain: None,
            advertise_address: "192.0.2.1".parse().unwrap(),
            data_dir: dir.path().join("data"),
            datastore: None,
            token: None,
            admin_kubeconfig: dir.path().join("admin.yaml"),
            node_name: "server".to_string(),
            service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
            cluster_cidr: "10.244.0.0/16".to_string(),
            cluster_dns: vec!["10.96.0.10".parse().unwrap()],
            cluster_domain: "cluster.local".to_string(),
            tls_sans: Vec::new(),
            limits: svcnet_apiserver::Limits::default(),
            audit: None,
            certificates_last: svcnet_apiserver::DEFAULT_CERTIFICATE_LIFETIME,
            ingress_secrets: svcnet_apiserver::IngressSecrets::default(),
            admissions: Vec::new(),
            metrics: None,
        };

        let server = ApiServer::start(config).await.unwrap();
        let client = server.controller_client();
        tokio::spawn(server.run(stop.clone()));

        let context = Context {
            node_name: "server".to_string(),
            informers: Informers::new(client.clone(), None, stop.clone()),
            client: client.clone(),
            health: Health::default(),
            shutdown: stop.clone(),
            data_dir: dir.path().to_path_buf(),
            run_dir: dir.path().to_path_buf(),
        };
        let work = svcnet_workloads::start(&context);
        context.informers.start();
        tokio::spawn(work);

        Self {
            client,
            _stop: stop.drop_guard(),
            _dir: dir,
        }
    }

    fn api(&self, group: &str, kind: &str) -> Api<DynamicObject> {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
        Api::namespaced_with(self.client.clone(), "default", &resource)
    }

    async fn create(&self, group: &str, kind: &str, mut object: Value) {
        object["apiVersion"] = json!(if group.is_empty() {
            "v1".to_string()
        } else {
            format!("{group}/v1")
        });
        object["kind"] = json!(kind);

        let object: DynamicObject = serde_json::from_value(object).unwrap();
        self.api(group, kind)
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
    }

    async fn list(&self, group: &str, kind: &str) -> Vec<Value> {
        let all = self.api(group, kind).list(&ListParams::default()).await.unwrap();
        all.items
            .into_iter()
            .map(|object| serde_json::to_value(object).unwrap())
            .collect()
    }

    async fn patch(&self, group: &str, kind: &str, name: &str, patch: Value) {
        let patch = Patch::Strategic(patch);
        self.api(group, kind)
            .patch(name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    /// Sets this status on all pending pods.
    async fn start_pods(&self, status: &Value) {
        for pod in self.list("", "Pod").await {
            if pod["status"]["phase"] == "Pending" && pod["metadata"]["deletionTimestamp"].is_null() {
                let name = pod["metadata"]["name"].as_str().unwrap();
                let patch = Patch::Strategic(json!({"status": status}));
                // It may have been deleted.
                _ = self
                    .api("", "Pod")
                    .patch_status(name, &PatchParams::default(), &patch)
                    .await;
            }
        }
    }

    /// Starts pods until `check` has a result.
    async fn wait_for<T>(&self, what: &str, status: &Value, check: impl AsyncFn() -> Option<T>) -> T {
        let begin = Instant::now();
        loop {
            self.start_pods(status).await;
            if let Some(found) = check().await {
                return found;
            }

            assert!(begin.elapsed() < TIMEOUT, "timed out: {what}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Starts pods as ready until `condition` is true.
    async fn wait_until(&self, what: &str, condition: impl AsyncFn() -> bool) {
        let check = async || if condition().await { Some(()) } else { None };
        self.wait_for(what, &ready(), check).await;
    }

    async fn get(&self, group: &str, kind: &str, name: &str) -> Value {
        serde_json::to_value(self.api(group, kind).get(name).await.unwrap()).unwrap()
    }

    async fn images(&self) -> Vec<String> {
        let pods = self.list("", "Pod").await;
        pods.iter()
            .map(|pod| {
                pod["spec"]["containers"][0]["image"]
                    .as_str()
                    .unwrap()
                    .to_string()
            })
            .collect()
    }
}

fn ready() -> Value {
    json!({
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}],
    })
}

fn workload(name: &str, extra: &Value) -> Value {
    let mut spec = json!({
        "selector": {"matchLabels": {"app": name}},
        "template": {
            "metadata": {"labels": {"app": name}},
            "spec": {"containers": [{"name": "c", "image": "v1"}]},
        },
    });
    spec.as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

/// Whether all pods of a Deployment are available and run this image.
fn is_rolled_out(deployment: &Value, image: &str) -> bool {
    let status = &deployment["status"];
    let replicas = &deployment["spec"]["replicas"];
    let counts = ["replicas", "updatedReplicas", "availableReplicas"];

    status["observedGeneration"] == deployment["metadata"]["generation"]
        && counts.iter().all(|count| status[*count] == *replicas)
        && deployment.pointer(IMAGE).unwrap() == image
}

async fn is_complete(cluster: &Cluster, name: &str, image: &str) -> bool {
    is_rolled_out(&cluster.get("apps", "Deployment", name).await, image)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_rolls_out_and_back() {
    let cluster = Cluster::start().await;
    cluster
        .create("apps", "Deployment", workload("web", &json!({"replicas": 3})))
        .await;
    cluster
        .wait_until("three pods", async || is_complete(&cluster, "web", "v1").await)
        .await;

    for image in ["v2", "v1"] {
        let containers = json!([{"name": "c", "image": image}]);
        cluster
            .patch(
                "apps",
                "Deployment",
                "web",
                json!({"spec": {"template": {"spec": {"containers": containers}}}}),
            )
            .await;
        cluster
            .wait_until("the rollout", async || is_complete(&cluster, "web", image).await)
            .await;
        assert_eq!(cluster.images().await, [image; 3]);
    }

    // The rollback reused the old ReplicaSet.
    assert_eq!(cluster.list("apps", "ReplicaSet").await.len(), 2);
    let deployment = cluster.get("apps", "Deployment", "web").await;
    assert_eq!(
        deployment["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
        "3"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_cascade_as_asked() {
    let cluster = Cluster::start().await;
    let policies = [
        ("background", PropagationPolicy::Background, 0),
        ("foreground", PropagationPolicy::Foreground, 0),
        ("orphan", PropagationPolicy::Orphan, 1),
    ];

    for (name, policy, remaining) in policies {
        cluster
            .create("apps", "Deployment", workload(name, &json!({"replicas": 1})))
            .await;
        cluster
            .wait_until("a pod", async || is_complete(&cluster, name, "v1").await)
            .await;

        let params = DeleteParams {
            propagation_policy: Some(policy),
            ..DeleteParams::default()
        };
        cluster
            .api("apps", "Deployment")
            .delete(name, &params)
            .await
            .unwrap();

        cluster
            .wait_until(name, async || {
                cluster.list("apps", "Deployment").await.is_empty()
                    && cluster.list("apps", "ReplicaSet").await.len() == remaining
                    && cluster.list("", "Pod").await.len() == remaining
            })
            .await;
    }

    let set = &cluster.list("apps", "ReplicaSet").await[0];
    assert!(set["metadata"]["ownerReferences"].is_null(), "{set}");

    // A new Deployment adopts the orphaned ReplicaSet.
    cluster
        .create("apps", "Deployment", workload("orphan", &json!({"replicas": 1})))
        .await;
    cluster
        .wait_until("adoption", async || {
            let sets = cluster.list("apps", "ReplicaSet").await;
            sets.len() == 1 && sets[0]["metadata"]["ownerReferences"][0]["name"] == "orphan"
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_count_their_pods_and_sets_number_them() {
    let cluster = Cluster::start().await;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "v1"}]}});
    let job = json!({
        "metadata": {"name": "job"},
        "spec": {"completions": 3, "parallelism": 2, "template": template},
    });
    cluster.create("batch", "Job", job).await;

    let succeeded = json!({"phase": "Succeeded"});
    let status = cluster
        .wait_for("the job", &succeeded, async || {
            let status = cluster.get("batch", "Job", "job").await["status"].clone();
            if status["completionTime"].is_string() {
                Some(status)
            } else {
                None
            }
        })
        .await;
    assert_eq!(status["succeeded"], 3);
    assert_eq!(status["failed"], Value::Null);
    assert_eq!(status["uncountedTerminatedPods"], json!({}));

    cluster
        .create(
            "apps",
            "StatefulSet",
            workload("db", &json!({"replicas": 2, "serviceName": "db"})),
        )
        .await;
    cluster
        .wait_until("the set", async || {
            let status = cluster.get("apps", "StatefulSet", "db").await["status"].clone();
            status["readyReplicas"] == 2
        })
        .await;
    assert_eq!(cluster.get("", "Pod", "db-1").await["spec"]["hostname"], "db-1");
}

/// Whether all Deployments have rolled out this image.
async fn have_rolled_out(cluster: &Cluster, image: &str) -> bool {
    let deployments = cluster.list("apps", "Deployment").await;
    deployments
        .iter()
        .all(|deployment| is_rolled_out(deployment, image))
}

/// The lowest number of ready, non-terminating pods in any Deployment: the endpoints of its Service.
async fn min_ready_pods(cluster: &Cluster) -> usize {
    let mut ready: BTreeMap<String, usize> = BTreeMap::new();
    for pod in cluster.list("", "Pod").await {
        let is_ready = pod["status"]["conditions"][0]["status"] == "True";
        let app = pod["metadata"]["labels"]["app"].as_str().unwrap().to_string();
        let count = ready.entry(app).or_default();
        if is_ready && pod["metadata"]["deletionTimestamp"].is_null() {
            *count += 1;
        }
    }
    ready.into_values().min().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_roll_out_while_most_pods_are_ready() {
    let cluster = Cluster::start().await;
    let names: Vec<String> = (0..4).map(|number| format!("web-{number}")).collect();
    for name in &names {
        cluster
            .create("apps", "Deployment", workload(name, &json!({"replicas": 10})))
            .await;
    }
    cluster
        .wait_until("the first pods", async || have_rolled_out(&cluster, "v1").await)
        .await;

    let containers = json!([{"name": "c", "image": "v2"}]);
    let patch = json!({"spec": {"template": {"spec": {"containers": containers}}}});
    for name in &names {
        cluster.patch("apps", "Deployment", name, patch.clone()).await;
    }

    cluster
        .wait_until("the rollouts", async || {
            // A quarter of ten pods may be missing, rounded down.
            assert!(min_ready_pods(&cluster).await >= 8);
            have_rolled_out(&cluster, "v2").await
        })
        .await;
    assert_eq!(cluster.images().await, vec!["v2"; 40]);
}

/// The message of the first condition of the ReplicationController `web`, or null. `None` while its status is
/// stale.
async fn condition_message(cluster: &Cluster) -> Option<Value> {
    let controller = cluster.get("", "ReplicationController", "web").await;
    let status = &controller["status"];
    if status["observedGeneration"] != controller["metadata"]["generation"] {
        return None;
    }
    Some(status["conditions"][0]["message"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_that_is_used_up_shows_at_the_controller() {
    let cluster = Cluster::start().await;
    let quota = json!({"metadata": {"name": "few"}, "spec": {"hard": {"pods": "2"}}});
    cluster.create("", "ResourceQuota", quota).await;

    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c", "image": "v1"}]},
    });
    let controller = json!({
        "metadata": {"name": "web"},
        "spec": {"replicas": 3, "template": template},
    });
    cluster.create("", "ReplicationController", controller).await;

    let message = cluster
        .wait_for("the failure", &ready(), async || {
            condition_message(&cluster).await.filter(Value::is_string)
        })
        .await;
    let message = message.as_str().unwrap();
    assert!(
        message.ends_with("exceeded quota: few, requested: pods=1, used: pods=2, limited: pods=2"),
        "{message}"
    );

    let fewer = json!({"spec": {"replicas": 2}});
    cluster.patch("", "ReplicationController", "web", fewer).await;
    cluster
        .wait_for("the end of the failure", &ready(), async || {
            condition_message(&cluster).await.filter(Value::is_null)
        })
        .await;

    let used = cluster
        .wait_for("the status of the quota", &ready(), async || {
            let status = cluster.get("", "ResourceQuota", "few").await["status"].clone();
            if status["used"]["pods"] == "2" {
                Some(status)
            } else {
                None
            }
        })
        .await;
    assert_eq!(used["hard"], json!({"pods": "2"}));
}

/// Defines a kind in the group `example.com`.
async fn define_kind(cluster: &Cluster, kind: &str, subresources: Value) {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "schema": schema,
        "subresources": subresources,
    });
    let definition = json!({
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [version],
        },
    });

    let gvk = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    let definitions: Api<DynamicObject> = Api::all_with(cluster.client.clone(), &ApiResource::from_gvk(&gvk));
    let definition = serde_json::from_value(definition).unwrap();
    definitions
        .create(&PostParams::default(), &definition)
        .await
        .unwrap();

    let objects = cluster.api("example.com", kind);
    let is_served = async || objects.list(&ListParams::default()).await.ok();
    cluster.wait_for("the kind is served", &ready(), is_served).await;
}

/// Creates a custom workload with three pods, and a budget for them.
async fn create_custom_workload(cluster: &Cluster, kind: &str, name: &str) {
    let workload = json!({"metadata": {"name": name}, "spec": {"size": 3}});
    cluster.create("example.com", kind, workload).await;
    let uid = cluster.get("example.com", kind, name).await["metadata"]["uid"].take();

    let labels = json!({"app": name});
    let owner = json!({
        "apiVersion": "example.com/v1",
        "kind": kind,
        "name": name,
        "uid": uid,
        "controller": true,
    });

    for index in 0..3 {
        let metadata =
            json!({"name": format!("{name}-{index}"), "labels": labels, "ownerReferences": [owner]});
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        cluster
            .create("", "Pod", json!({"metadata": metadata, "spec": spec}))
            .await;
    }

    let spec = json!({"selector": {"matchLabels": labels}, "maxUnavailable": 1});
    let budget = json!({"metadata": {"name": name}, "spec": spec});
    cluster.create("policy", "PodDisruptionBudget", budget).await;
}

async fn wait_for_budget(cluster: &Cluster, name: &str, field: &str, expected: Value) -> Value {
    let check = async || {
        let status = cluster.get("policy", "PodDisruptionBudget", name).await["status"].take();
        if status.pointer(field) == Some(&expected) {
            Some(status)
        } else {
            None
        }
    };
    cluster.wait_for(field, &ready(), check).await
}

#[tokio::test(flavor = "multi_thread")]
async fn budgets_and_autoscalers_use_the_scale_of_a_custom_kind() {
    let cluster = Cluster::start().await;
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    // The custom kind has the name of a built-in kind, as in OpenKruise.
    define_kind(&cluster, "StatefulSet", json!({"scale": scale})).await;
    define_kind(&cluster, "Fleet", json!({})).await;
    create_custom_workload(&cluster, "StatefulSet", "db").await;
    create_custom_workload(&cluster, "Fleet", "unscaled").await;

    let status = wait_for_budget(&cluster, "db", "/disruptionsAllowed", json!(1)).await;
    assert_eq!(status["expectedPods"], 3);

    let failure = json!("fleets.example.com does not implement the scale subresource");
    let failed = wait_for_budget(&cluster, "unscaled", "/conditions/0/message", failure).await;
    assert_eq!(failed["disruptionsAllowed"], 0);

    let mut foreign = status["conditions"][0].clone();
    foreign["type"] = json!("example.com/Reviewed");
    let patch = Patch::Strategic(json!({"status": {"conditions": [foreign]}}));
    let budgets = cluster.api("policy", "PodDisruptionBudget");
    budgets
        .patch_status("db", &PatchParams::default(), &patch)
        .await
        .unwrap();

    // The version of the reference is not served.
    let target = json!({"apiVersion": "example.com/v1beta1", "kind": "StatefulSet", "name": "db"});
    let spec = json!({"scaleTargetRef": target, "minReplicas": 5, "maxReplicas": 9});
    let autoscaler = json!({"metadata": {"name": "db"}, "spec": spec});
    cluster
        .create("autoscaling", "HorizontalPodAutoscaler", autoscaler)
        .await;

    let status = wait_for_budget(&cluster, "db", "/expectedPods", json!(5)).await;
    assert_eq!(status["disruptionsAllowed"], 0);
    assert!(
        status["conditions"].as_array().unwrap().contains(&foreign),
        "{status}"
    );
    assert_eq!(
        cluster.get("example.com", "StatefulSet", "db").await["spec"]["size"],
        5
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stateful_set_adds_and_removes_only_its_own_reference() {
    let cluster = Cluster::start().await;
    let keeper = json!({
        "apiVersion": "example.com/v1",
        "kind": "Backup",
        "name": "keeper",
        "uid": "k",
    });
    let storage = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let claim = json!({
        "metadata": {"name": "data-db-0", "ownerReferences": [keeper]},
        "spec": storage,
    });
    cluster.create("", "PersistentVolumeClaim", claim).await;

    let labels = json!({"app": "db"});
    let spec = json!({
        "selector": {"matchLabels": labels},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": storage}],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Delete"},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
    });
    cluster
        .create(
            "apps",
            "StatefulSet",
            json!({"metadata": {"name": "db"}, "spec": spec}),
        )
        .await;

    // After the pod's deletion, the garbage collector removes the reference to it.
    for (replicas, count) in [(1, 2), (0, 1)] {
        cluster
            .patch(
                "apps",
                "StatefulSet",
                "db",
                json!({"spec": {"replicas": replicas}}),
            )
            .await;

        let check = async || {
            let claim = cluster.get("", "PersistentVolumeClaim", "data-db-0").await;
            claim["metadata"]["ownerReferences"]
                .as_array()
                .filter(|all| all.len() == count)
                .cloned()
        };
        let owners = cluster
            .wait_for("the claim has its owners", &ready(), check)
            .await;
        assert!(owners.contains(&keeper), "{owners:?}");
    }
}
