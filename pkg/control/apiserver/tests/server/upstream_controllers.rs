//! What kube-scheduler and the autoscaler of kube-controller-manager need: their default roles, and the
//! priorities of pods.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::actor::{Actor, RBAC, create};
use crate::harness::{Reply, TestServer};

const CLASSES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";
const PODS: &str = "/api/v1/namespaces/default/pods";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    spec["automountServiceAccountToken"] = false.into();
    json!({"metadata": {"name": name}, "spec": spec})
}

#[track_caller]
fn assert_priority(pod: &Value, class: Option<&str>, priority: i64, preemption_policy: &str) {
    assert_eq!(pod["spec"]["priorityClassName"].as_str(), class);
    assert_eq!(pod["spec"]["priority"], priority);
    assert_eq!(pod["spec"]["preemptionPolicy"], preemption_policy);
}

async fn forbidden_reason(server: &TestServer, path: &str, object: &Value) -> String {
    let status = server.post(path, object).await.assert_code(403);
    let (_, reason) = status["message"]
        .as_str()
        .unwrap()
        .split_once(" is forbidden: ")
        .unwrap();
    reason.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_gets_the_priority_of_its_class() {
    let server = TestServer::start().await;
    let plain = create(&server, PODS, pod("plain", json!({}))).await;
    assert_priority(&plain, None, 0, "PreemptLowerPriority");

    let critical = pod("critical", json!({"priorityClassName": "system-node-critical"}));
    let critical = create(&server, PODS, critical).await;
    assert_priority(
        &critical,
        Some("system-node-critical"),
        2_000_001_000,
        "PreemptLowerPriority",
    );

    let class =
        json!({"metadata": {"name": "low"}, "value": -5, "globalDefault": true, "preemptionPolicy": "Never"});
    create(&server, CLASSES, class).await;
    let mut defaulted = create(&server, PODS, pod("defaulted", json!({}))).await;
    assert_priority(&defaulted, Some("low"), -5, "Never");

    // An update keeps the priority, even after the class is gone.
    assert_eq!(server.delete(&format!("{CLASSES}/low")).await.code, 200);

    let spec = defaulted["spec"].as_object_mut().unwrap();
    spec.remove("priority");
    spec.remove("preemptionPolicy");
    let updated = server
        .put(&format!("{PODS}/defaulted"), &defaulted)
        .await
        .assert_code(200);
    assert_priority(&updated, Some("low"), -5, "Never");
    assert_eq!(updated["metadata"]["generation"], 1);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_cannot_choose_its_own_priority() {
    let server = TestServer::start().await;
    for (spec, expected) in [
        (
            json!({"priorityClassName": "high"}),
            "no PriorityClass with name high was found",
        ),
        (
            json!({"priority": 7}),
            "the integer value of priority (7) must not be provided in pod spec; priority admission \
             controller computed 0 from the given PriorityClass name",
        ),
        (
            json!({"preemptionPolicy": "Never"}),
            "the string value of PreemptionPolicy (Never) must not be provided in pod spec; priority \
             admission controller computed PreemptLowerPriority from the given PriorityClass name",
        ),
    ] {
        assert_eq!(forbidden_reason(&server, PODS, &pod("p", spec)).await, expected);
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_priority_class_is_the_default() {
    let server = TestServer::start().await;
    let mut class = json!({"metadata": {"name": "first"}, "value": 1, "globalDefault": true});
    create(&server, CLASSES, class.clone()).await;

    class["description"] = "changed".into();
    assert_eq!(server.put(&format!("{CLASSES}/first"), &class).await.code, 200);

    class["metadata"]["name"] = "second".into();
    assert_eq!(
        forbidden_reason(&server, CLASSES, &class).await,
        "PriorityClass first is already marked as default. Only one default can exist"
    );

    server.stop().await;
}

async fn patch_status(actor: &Actor<'_>, pod: &str, status: Value) -> Reply {
    let path = format!("{PODS}/{pod}/status");
    actor
        .send(Method::PATCH, &path, STRATEGIC, &json!({"status": status}))
        .await
}

/// The requests of pkg/scheduler/framework/preemption, in their order.
#[tokio::test(flavor = "multi_thread")]
async fn kube_scheduler_can_preempt_a_pod() {
    let server = TestServer::start().await;
    let scheduler = Actor::user(&server, "system:kube-scheduler");
    create(&server, PODS, pod("victim", json!({"nodeName": "n1"}))).await;
    create(&server, PODS, pod("urgent", json!({}))).await;

    let nominated = patch_status(&scheduler, "urgent", json!({"nominatedNodeName": "n1"}))
        .await
        .body;
    assert_eq!(nominated["status"]["nominatedNodeName"], "n1", "{nominated}");

    let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
    let marked =
        json!({"$setElementOrder/conditions": [{"type": "DisruptionTarget"}], "conditions": [condition]});
    let victim = patch_status(&scheduler, "victim", marked).await.body;
    assert_eq!(victim["status"]["conditions"], json!([condition]), "{victim}");
    assert_eq!(scheduler.delete(&format!("{PODS}/victim")).await, 200);

    let event = json!({
        "metadata": {"name": "victim.1"},
        "eventTime": "2026-12-01T10:00:00.000001Z",
        "type": "Normal",
        "reportingController": "default-scheduler",
        "reportingInstance": "default-scheduler-host",
        "action": "Preempting",
        "reason": "Preempted",
        "regarding": {"kind": "Pod", "namespace": "default", "name": "victim"},
        "related": {"kind": "Pod", "namespace": "default", "name": "urgent"},
    });
    let events = "/apis/events.k8s.io/v1/namespaces/default/events";
    scheduler.post(events, &event).await.assert_code(201);

    let binding = json!({"metadata": {"name": "urgent"}, "target": {"kind": "Node", "name": "n1"}});
    scheduler
        .post(&format!("{PODS}/urgent/binding"), &binding)
        .await
        .assert_code(201);

    let bound = server.get(&format!("{PODS}/urgent")).await.body;
    assert_eq!(bound["spec"]["nodeName"], "n1");
    assert_eq!(bound["status"].get("nominatedNodeName"), None);
    patch_status(&scheduler, "urgent", json!({"nominatedNodeName": "n2"}))
        .await
        .assert_code(422);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_programs_elect_a_leader_and_read_the_authentication_settings() {
    let server = TestServer::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let settings = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";

    for program in ["kube-scheduler", "kube-controller-manager"] {
        let user = Actor::user(&server, &format!("system:{program}"));
        assert_eq!(user.get(settings).await, 200, "{program}");

        let lease = user
            .post(leases, &json!({"metadata": {"name": program}}))
            .await
            .assert_code(201);
        let path = format!("{leases}/{program}");
        user.send(Method::PUT, &path, "application/json", &lease)
            .await
            .assert_code(200);
        assert!(
            !user.can("update", "coordination.k8s.io", "leases").await,
            "{program}"
        );
    }

    let binding = format!("{RBAC}/namespaces/kube-system/rolebindings/system::leader-locking-kube-scheduler");
    assert_eq!(server.delete(&binding).await.code, 200);

    wait_until("the binding is restored", async || {
        server.get(&binding).await.code == 200
    })
    .await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_autoscaler_scales_with_its_service_account() {
    let server = TestServer::start().await;
    let manager = Actor::user(&server, "system:kube-controller-manager");
    let autoscaler = Actor::user(
        &server,
        "system:serviceaccount:kube-system:horizontal-pod-autoscaler",
    );

    for (actor, verb, group, resource, expected) in [
        (&manager, "watch", "autoscaling", "horizontalpodautoscalers", true),
        (&manager, "create", "", "serviceaccounts", true),
        (&manager, "create", "", "serviceaccounts/token", true),
        (&manager, "update", "apps", "deployments/scale", false),
        (&autoscaler, "update", "apps", "deployments/scale", true),
        (
            &autoscaler,
            "update",
            "autoscaling",
            "horizontalpodautoscalers/status",
            true,
        ),
        (&autoscaler, "list", "metrics.k8s.io", "pods", true),
        (&autoscaler, "update", "apps", "deployments", false),
        (&autoscaler, "get", "", "secrets", false),
    ] {
        assert_eq!(
            actor.can(verb, group, resource).await,
            expected,
            "{verb} {resource}"
        );
    }

    server.stop().await;
}
