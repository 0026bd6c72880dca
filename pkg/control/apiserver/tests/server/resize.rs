//! `pods/resize`. The messages are those of kube-apiserver.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::actor::{Actor, DEFAULT, create, grant, rule};
use crate::harness::{Reply, TestServer};

const POD: &str = "/api/v1/namespaces/default/pods/p";
const RESIZE: &str = "/api/v1/namespaces/default/pods/p/resize";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

async fn start_with_pod() -> TestServer {
    let server = TestServer::start().await;
    let labels = json!({"topology.kubernetes.io/zone": "east", "kubernetes.io/hostname": "n1"});
    let node = json!({
        "metadata": {"name": "n1", "labels": labels},
        "status": {"allocatable": {"cpu": "8", "memory": "4Gi"}},
    });
    create(&server, "/api/v1/nodes", node).await;

    let small = json!({"requests": {"cpu": "1"}});
    let resources =
        json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "4", "memory": "2Gi"}});
    let spec = json!({
        "nodeName": "n1",
        "containers": [{"name": "a", "image": "i", "resources": resources}],
        "initContainers": [
            {"name": "init", "image": "i", "resources": small},
            {"name": "sidecar", "image": "i", "restartPolicy": "Always", "resources": small},
        ],
    });
    create(
        &server,
        &format!("{DEFAULT}/pods"),
        json!({"metadata": {"name": "p"}, "spec": spec}),
    )
    .await;
    server
}

async fn patch(server: &TestServer, path: &str, patch: &Value) -> Reply {
    server
        .http(Method::PATCH, path, STRATEGIC, patch.to_string())
        .await
}

fn resources(resources: Value) -> Value {
    json!({"spec": {"containers": [{"name": "a", "resources": resources}]}})
}

fn cpu(amount: &str) -> Value {
    resources(json!({"requests": {"cpu": amount}}))
}

async fn assert_refused(server: &TestServer, change: &Value, code: u16, suffix: &str) {
    let status = patch(server, RESIZE, change).await.assert_code(code);
    assert!(status["message"].as_str().unwrap().ends_with(suffix), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_resources_change_and_only_through_the_subresource() {
    let server = start_with_pod().await;
    assert_eq!(patch(&server, POD, &cpu("2")).await.code, 422);

    let before = server.get(RESIZE).await.body;
    let mut desired = before.clone();
    desired["metadata"]["labels"] = json!({"a": "b"});
    desired["spec"]["containers"][0]["image"] = "other".into();
    desired["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "2".into();
    desired["spec"]["initContainers"][1]["resources"]["limits"] = json!({"memory": "1Gi"});
    desired["status"]["phase"] = "Failed".into();

    let pod = server.put(RESIZE, &desired).await.assert_code(200);

    let mut expected = before["spec"].clone();
    expected["containers"][0]["resources"]["requests"]["cpu"] = "2".into();
    expected["initContainers"][1]["resources"] =
        json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "1Gi"}});
    assert_eq!(pod["spec"], expected);
    assert_eq!(pod["status"], before["status"]);
    assert_eq!(pod["metadata"]["generation"], 2);
    assert_eq!(pod["metadata"]["labels"], before["metadata"]["labels"]);
    assert_eq!(server.put(RESIZE, &desired).await.code, 409);

    let change = cpu("3").to_string();
    let patched = server
        .kubectl(&["patch", "pod", "p", "--subresource=resize", "-p", &change])
        .await;
    assert_eq!(patched, "pod/p patched\n");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_resizes_are_refused() {
    let server = start_with_pod().await;
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let immutable = "spec: Forbidden: only cpu and memory resources are mutable";

    for (change, suffix) in [
        (cpu("5"), "must be less than or equal to cpu limit of 4"),
        (
            resources(json!({"limits": null})),
            "resources.limits: Forbidden: resource limits cannot be removed",
        ),
        (
            resources(json!({"requests": {"ephemeral-storage": "3"}})),
            immutable,
        ),
        (
            json!({"spec": {"containers": [{"name": "a", "resizePolicy": policy}]}}),
            immutable,
        ),
        (
            json!({"spec": {"containers": [{"name": "b", "image": "i"}]}}),
            "spec.containers: Forbidden: containers may not be added or removed on resize",
        ),
        (
            json!({
                "spec": {
                    "initContainers": [{
                        "name": "init",
                        "resources": {"requests": {"ephemeral-storage": "3"}},
                    }],
                },
            }),
            "only cpu and memory resources for init or sidecar containers are mutable",
        ),
    ] {
        assert_refused(&server, &change, 422, suffix).await;
    }

    let plain = json!({"metadata": {"name": "plain"}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
    create(&server, &format!("{DEFAULT}/pods"), plain).await;
    let status = patch(&server, &format!("{DEFAULT}/pods/plain/resize"), &cpu("1"))
        .await
        .body;
    let suffix = "\"BestEffort\": Pod QOS Class may not change as a result of resizing";
    assert!(status["message"].as_str().unwrap().ends_with(suffix), "{status}");

    // This kubelet does not report the resources of its containers.
    let running = json!({"status": {"containerStatuses": [{"name": "a", "state": {"running": {}}}]}});
    assert_eq!(patch(&server, &format!("{POD}/status"), &running).await.code, 200);
    assert_refused(
        &server,
        &cpu("2"),
        422,
        "Pod running on node without support for resize",
    )
    .await;

    server.stop().await;
}

async fn wait_for_usage(server: &TestServer, cpu: &str) {
    wait_until(cpu, async || {
        let quota = server.get(&format!("{DEFAULT}/resourcequotas/q")).await.body;
        quota["status"]["used"]["requests.cpu"] == cpu
    })
    .await;
}

/// Reports the CPU that the container has, as its kubelet does.
async fn report_cpu(server: &TestServer, amount: &str) {
    let actual = json!({
        "name": "a",
        "allocatedResources": {"cpu": amount},
        "resources": {"requests": {"cpu": amount}},
    });
    let conditions = json!([{"type": "PodResizeInProgress", "status": "True", "observedGeneration": 2}]);
    let status = json!({
        "status": {"containerStatuses": [actual], "conditions": conditions, "observedGeneration": 2},
    });
    Actor::node(server, "n1")
        .patch(&format!("{POD}/status"), &status)
        .await
        .assert_code(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_charge_the_larger_of_desired_and_actual_resources() {
    let server = start_with_pod().await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"requests.cpu": "4"}}});
    create(&server, &format!("{DEFAULT}/resourcequotas"), quota).await;

    let suffix = "requested: requests.cpu=3, used: requests.cpu=2, limited: requests.cpu=4";
    assert_refused(&server, &cpu("4"), 403, suffix).await;
    assert_eq!(patch(&server, RESIZE, &cpu("3")).await.code, 200);

    report_cpu(&server, "3").await;
    assert_eq!(patch(&server, RESIZE, &cpu("500m")).await.code, 200);

    wait_for_usage(&server, "4").await;

    report_cpu(&server, "500m").await;
    wait_for_usage(&server, "1500m").await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_ranges_apply_to_a_resize() {
    let server = start_with_pod().await;
    let limits = json!([{"type": "Container", "min": {"cpu": "500m"}}]);

    create(
        &server,
        &format!("{DEFAULT}/limitranges"),
        json!({"metadata": {"name": "l"}, "spec": {"limits": limits}}),
    )
    .await;

    assert_refused(
        &server,
        &cpu("100m"),
        403,
        "minimum cpu usage per Container is 500m, but request is 100m",
    )
    .await;
    assert_eq!(patch(&server, RESIZE, &cpu("500m")).await.code, 200);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resizing_is_a_permission_of_its_own() {
    let server = start_with_pod().await;
    let mut change = resources(json!({"requests": {"cpu": "2"}, "limits": {"cpu": "4", "memory": "2Gi"}}));
    change["spec"]["containers"][0]["image"] = "i".into();
    let alice = Actor::user(&server, "alice");
    let node = Actor::node(&server, "n1");

    grant(&server, "pods", "alice", json!([rule(&["patch"], "", &["pods"])])).await;
    assert_eq!(alice.patch(RESIZE, &change).await.code, 403);

    grant(
        &server,
        "resize",
        "alice",
        json!([rule(&["patch"], "", &["pods/resize"])]),
    )
    .await;
    assert_eq!(alice.patch(RESIZE, &change).await.code, 200);

    // NodeRestriction overrides a binding.
    grant(
        &server,
        "node",
        "system:node:n1",
        json!([rule(&["patch"], "", &["pods/resize"])]),
    )
    .await;
    assert_eq!(node.patch(RESIZE, &change).await.code, 403);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_must_be_able_to_apply_a_resize() {
    let server = start_with_pod().await;
    let large = resources(json!({"requests": {"memory": "5Gi"}, "limits": {"memory": "5Gi"}}));
    let status = patch(&server, RESIZE, &large).await.assert_code(403);
    assert_eq!(status["details"]["causes"], json!([{"reason": "NodeCapacity"}]));

    assert_refused(
        &server,
        &large,
        403,
        "memory, requested: 5368709120, allocatable: 4294967296",
    )
    .await;

    // A kubelet 1.34 declares no features.
    let init =
        json!({"spec": {"initContainers": [{"name": "init", "resources": {"requests": {"cpu": "3"}}}]}});
    let shared = json!({"spec": {"resources": {"requests": {"cpu": "5"}}}});
    let features = [
        "InPlacePodLevelResourcesVerticalScaling",
        "InPlacePodVerticalScalingInitContainers",
    ];

    for (change, feature) in [&shared, &init].into_iter().zip(features) {
        let suffix = format!("requires features {feature} which are not available on node \"n1\"");
        assert_refused(&server, change, 403, &suffix).await;
    }

    let declared = json!({"status": {"declaredFeatures": features}});
    let node = Actor::node(&server, "n1");
    assert_eq!(node.patch("/api/v1/nodes/n1/status", &declared).await.code, 200);
    assert_eq!(patch(&server, RESIZE, &init).await.code, 200);

    let pod = patch(&server, RESIZE, &shared).await.body;
    assert_eq!(pod["spec"]["resources"], shared["spec"]["resources"], "{pod}");

    for (resources, suffix) in [
        (
            json!({"requests": {"cpu": "1"}}),
            "aggregate container requests of 3",
        ),
        (Value::Null, "pod-level resources cannot be removed"),
    ] {
        assert_refused(&server, &json!({"spec": {"resources": resources}}), 422, suffix).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_level_resize_is_charged_until_the_kubelet_has_applied_it() {
    let server = start_with_pod().await;
    let declared = json!({"status": {"declaredFeatures": ["InPlacePodLevelResourcesVerticalScaling"]}});
    assert_eq!(
        patch(&server, "/api/v1/nodes/n1/status", &declared).await.code,
        200
    );

    let shared = json!({"spec": {"resources": {"requests": {"cpu": "3"}}}});
    assert_eq!(patch(&server, RESIZE, &shared).await.code, 200);

    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"requests.cpu": "8"}}});
    create(&server, &format!("{DEFAULT}/resourcequotas"), quota).await;

    for (actual, charged) in [("5", "5"), ("2", "3")] {
        let status = json!({"status": {"resources": {"requests": {"cpu": actual}}}});
        assert_eq!(patch(&server, &format!("{POD}/status"), &status).await.code, 200);
        wait_for_usage(&server, charged).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_get_the_zone_of_their_node() {
    let server = start_with_pod().await;
    let labels = json!({"topology.kubernetes.io/zone": "claimed"});
    let pending = json!({
        "metadata": {"name": "q", "labels": labels},
        "spec": {"containers": [{"name": "a", "image": "i"}]},
    });
    create(&server, &format!("{DEFAULT}/pods"), pending).await;

    let binding = json!({"metadata": {"name": "q"}, "target": {"name": "n1"}});
    create(&server, &format!("{DEFAULT}/pods/q/binding"), binding).await;

    for name in ["p", "q"] {
        let pod = server.get(&format!("{DEFAULT}/pods/{name}")).await.body;
        assert_eq!(
            pod["metadata"]["labels"],
            json!({"topology.kubernetes.io/zone": "east"})
        );
    }

    server.stop().await;
}
