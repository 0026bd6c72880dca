//! `metrics.k8s.io`, with a mock of a kubelet.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;
use tokio::net::TcpListener;

use crate::actor::{Actor, binding, create};
use crate::aggregation::{API_SERVICES, Backend};
use crate::fake_kubelet::FakeKubelet;
use crate::harness::TestServer;

const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn container_stats(name: &str, time: &str, nano_cores: u64, bytes: u64) -> Value {
    json!({
        "name": name,
        "cpu": {"time": time, "usageNanoCores": nano_cores},
        "memory": {"workingSetBytes": bytes},
    })
}

fn pod_stats(name: &str, containers: &[Value]) -> Value {
    json!({"podRef": {"namespace": "default", "name": name}, "containers": containers})
}

/// The kubelet's response. The container of the pod `new` has no CPU rate yet.
pub fn summary() -> Value {
    let web = [
        container_stats("b", "2026-01-01T10:00:02Z", 2_000_000, 2 << 20),
        container_stats("a", "2026-01-01T10:00:01Z", 1_000_000, 1 << 20),
    ];
    let new = [json!({"name": "a", "cpu": {}, "memory": {"workingSetBytes": 1}})];
    let elsewhere = [container_stats("a", "2026-01-01T10:00:01Z", 1, 1)];

    json!({
        "node": {
            "nodeName": "n1",
            "cpu": {"time": "2026-01-01T10:00:00Z", "usageNanoCores": 500_000_000},
            "memory": {"workingSetBytes": 1_073_741_824},
        },
        "pods": [pod_stats("web", &web), pod_stats("new", &new), pod_stats("elsewhere", &elsewhere)],
    })
}

async fn cluster() -> (TestServer, FakeKubelet) {
    let server = TestServer::start().await;
    let kubelet = FakeKubelet::start(&server).await;
    let mut node = kubelet.node("n1");
    node["status"]["allocatable"] = json!({"cpu": "2", "memory": "2Gi"});
    create(&server, "/api/v1/nodes", node).await;
    create(&server, "/api/v1/nodes", json!({"metadata": {"name": "router"}})).await;

    for (name, node) in [("web", "n1"), ("new", "n1"), ("elsewhere", "router")] {
        let spec = json!({"nodeName": node, "containers": [{"name": "a", "image": "i"}]});
        create(
            &server,
            PODS,
            json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec}),
        )
        .await;

        let path = format!("{PODS}/{name}/status");
        let running = r#"{"status": {"phase": "Running"}}"#;
        server
            .http(Method::PATCH, &path, "application/merge-patch+json", running)
            .await
            .assert_code(200);
    }

    (server, kubelet)
}

fn names(list: &Value) -> Vec<&str> {
    assert_eq!(list["items"][0].get("kind"), None);

    let items = list["items"].as_array().unwrap();
    items
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_top_shows_what_the_kubelets_report() {
    let (server, kubelet) = cluster().await;
    assert_eq!(kubelet.last_request(), "");

    for (command, row) in [
        ("top node n1", "n1 500m 25% 1024Mi 50%"),
        ("top pods", "web 3m 3Mi"),
        ("top pod web --containers", "web a 1m 1Mi web b 2m 2Mi"),
        ("get pods.metrics.k8s.io", "web 3m 3Mi 10s"),
    ] {
        let args: Vec<&str> = command.split(' ').chain(["--no-headers"]).collect();
        let output = server.kubectl(&args).await;
        assert_eq!(output.split_whitespace().collect::<Vec<_>>().join(" "), row);
    }

    assert_eq!(
        kubelet.last_request(),
        "GET /stats/summary?only_cpu_and_memory=true"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_selected_objects_with_complete_metrics_are_returned() {
    let (server, _kubelet) = cluster().await;
    for (path, expected) in [
        ("nodes", &["n1"][..]),
        ("pods", &["web"]),
        ("pods?labelSelector=app%3Dweb", &["web"]),
        ("pods?labelSelector=app%3Dnew", &[]),
        ("pods?fieldSelector=metadata.name%21%3Dweb", &[]),
        ("namespaces/kube-system/pods", &[]),
    ] {
        assert_eq!(
            names(&server.get(&format!("{METRICS}/{path}")).await.body),
            expected,
            "{path}"
        );
    }

    let status = server
        .get(&format!("{METRICS}/namespaces/default/pods/new"))
        .await
        .assert_code(404);
    assert_eq!(
        status["message"],
        "podmetrics.metrics.k8s.io \"default/new\" not found"
    );

    for (path, code) in [
        ("nodes/router", 404),
        ("nodes/n2", 404),
        ("nodes?watch=1", 405),
        ("pods?labelSelector=%3D", 400),
    ] {
        assert_eq!(
            server.get(&format!("{METRICS}/{path}")).await.code,
            code,
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_kubelet_causes_a_warning() {
    let (server, kubelet) = cluster().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut node = kubelet.node("n2");
    node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"] = silent.local_addr().unwrap().port().into();
    create(&server, "/api/v1/nodes", node).await;

    let reply = server
        .http_raw(Method::GET, &format!("{METRICS}/nodes"), &[], "")
        .await;
    assert_eq!(reply.code, 200);
    assert_eq!(names(&reply.json()), ["n1"]);
    assert!(
        reply.headers["warning"]
            .to_str()
            .unwrap()
            .contains("cannot get the metrics of node n2")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_role_view_grants_the_metrics_of_its_namespace() {
    let (server, _kubelet) = cluster().await;
    let alice = Actor::user(&server, "alice");
    let pods = format!("{METRICS}/namespaces/default/pods");
    assert_eq!(alice.get(&pods).await, 403);

    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    create(&server, bindings, binding("view", "alice", "ClusterRole", "view")).await;
    assert_eq!(alice.get(&pods).await, 200);
    assert_eq!(alice.get(&format!("{METRICS}/pods")).await, 403);
    assert_eq!(alice.get(&format!("{METRICS}/nodes/n1")).await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_api_service_takes_over_while_it_exists() {
    let server = TestServer::start().await;
    let nodes = format!("{METRICS}/nodes");
    Backend::start(&server)
        .await
        .register(&server, "metrics.k8s.io")
        .await;
    assert_eq!(server.get(&nodes).await.body["uri"], nodes);

    server
        .delete(&format!("{API_SERVICES}/v1beta1.metrics.k8s.io"))
        .await
        .assert_code(200);
    wait_until("the server answers", async || {
        server.get(&nodes).await.body["kind"] == "NodeMetricsList"
    })
    .await;
}
