//! The built-in admission plugins: Pod Security, RuntimeClass, DefaultStorageClass and TaintNodesByCondition.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use crate::harness::{TestServer, enable_audit_log};

const NAMESPACES: &str = "/api/v1/namespaces";
const TEAM: &str = "/api/v1/namespaces/team";
const PODS: &str = "/api/v1/namespaces/team/pods";

struct Response {
    code: u16,
    body: Value,
    warnings: Vec<String>,
}

async fn send(server: &TestServer, method: Method, path: &str, body: Value) -> Response {
    let media = match method {
        Method::PATCH => "application/strategic-merge-patch+json",
        _ => "application/json",
    };
    let reply = server
        .http_raw(method, path, &[("content-type", media)], body.to_string())
        .await;

    let warnings = reply
        .headers
        .get_all("warning")
        .iter()
        .map(|header| serde_json::from_slice::<String>(&header.as_bytes()["299 - ".len()..]).unwrap())
        // Without those about the missing kubelet.
        .filter(|warning| !warning.contains("kubelet"))
        .collect();
    Response {
        code: reply.code,
        body: reply.json(),
        warnings,
    }
}

fn team_namespace(labels: &[(&str, &str)]) -> Value {
    let labels = labels
        .iter()
        .map(|(key, value)| (format!("pod-security.kubernetes.io/{key}"), *value));
    json!({"metadata": {"name": "team", "labels": Value::from_iter(labels)}})
}

fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    json!({"metadata": {"name": name, "labels": {"app": "a"}}, "spec": spec})
}

#[tokio::test]
async fn pod_security_enforces_warns_and_audits() {
    let server =
        TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), enable_audit_log).await;
    server
        .post(NAMESPACES, &team_namespace(&[("enforce", "restrictd")]))
        .await
        .assert_code(422);

    let labels = [
        ("enforce", "baseline"),
        ("audit", "restricted"),
        ("audit-version", "v1.0"),
    ];
    assert_eq!(server.post(NAMESPACES, &team_namespace(&labels)).await.code, 201);

    let violation = "PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    let root = pod("root", json!({"hostPID": true}));
    let denied = server.post(PODS, &root).await;
    let message = format!("pods \"root\" is forbidden: violates {violation}");
    assert_eq!(denied.code, 403);
    assert_eq!(denied.body["message"], message);
    assert_eq!(server.post(PODS, &pod("plain", json!({}))).await.code, 201);

    for name in ["root", "plain"] {
        let event = server
            .wait_for_audit_event(name, |event| event["objectRef"]["name"] == name)
            .await;
        let annotations = &event["annotations"];
        assert_eq!(annotations["authorization.k8s.io/decision"], "allow");
        assert_eq!(
            annotations["pod-security.kubernetes.io/enforce-policy"],
            "baseline:latest"
        );

        let violations = annotations["pod-security.kubernetes.io/audit-violations"]
            .as_str()
            .unwrap();
        assert!(
            violations.starts_with("would violate PodSecurity \"restricted:v1.0\""),
            "{violations}"
        );
    }

    // A workload is accepted with a warning. Its controller's pods are denied.
    let spec = json!({"selector": {"matchLabels": {"app": "a"}}, "template": root});
    let path = "/apis/apps/v1/namespaces/team/deployments";
    let created = send(
        &server,
        Method::POST,
        path,
        json!({"metadata": {"name": "d"}, "spec": spec}),
    )
    .await;
    assert_eq!(created.code, 201);
    assert_eq!(created.warnings, [format!("would violate {violation}")]);

    let path = format!("{PODS}/plain/ephemeralcontainers");
    for (privileged, code) in [(true, 403), (false, 200)] {
        let debugger = json!({"name": "debug", "image": "i", "securityContext": {"privileged": privileged}});
        let patch = json!({"spec": {"ephemeralContainers": [debugger]}});
        assert_eq!(send(&server, Method::PATCH, &path, patch).await.code, code);
    }

    server.stop().await;
}

#[tokio::test]
async fn pod_security_reports_existing_pods_and_keeps_them_manageable() {
    let server = TestServer::start().await;
    assert_eq!(server.post(NAMESPACES, &team_namespace(&[])).await.code, 201);
    server
        .post(PODS, &pod("root", json!({"hostPID": true})))
        .await
        .assert_code(201);

    let tightened = send(
        &server,
        Method::PATCH,
        TEAM,
        team_namespace(&[("enforce", "baseline")]),
    )
    .await;
    assert_eq!(
        tightened.warnings,
        [
            "existing pods in namespace \"team\" violate the new PodSecurity enforce level \
             \"baseline:latest\"",
            "root: host namespaces",
        ]
    );

    let misspelt = send(
        &server,
        Method::PATCH,
        TEAM,
        team_namespace(&[("warn-version", "1.30")]),
    )
    .await;
    assert_eq!(misspelt.code, 422, "{}", misspelt.body);

    for (subresource, patch, code) in [
        ("", json!({"metadata": {"labels": {"a": "b"}}}), 200),
        ("/status", json!({"status": {"phase": "Running"}}), 200),
        (
            "",
            json!({"spec": {"containers": [{"name": "c", "image": "other"}]}}),
            403,
        ),
    ] {
        let response = send(
            &server,
            Method::PATCH,
            &format!("{PODS}/root{subresource}"),
            patch,
        )
        .await;
        assert_eq!(response.code, code, "{}", response.body);
    }
    assert_eq!(server.delete(&format!("{PODS}/root")).await.code, 200);

    server.stop().await;
}

#[tokio::test]
async fn a_runtime_class_completes_or_rejects_its_pods() {
    let server = TestServer::start().await;
    assert_eq!(server.post(NAMESPACES, &team_namespace(&[])).await.code, 201);

    let wide = json!({"key": "box", "operator": "Exists"});
    let other = json!({"key": "other", "operator": "Exists"});
    let class = json!({
        "metadata": {"name": "boxed"},
        "handler": "runc",
        "overhead": {"podFixed": {"cpu": "50m"}},
        "scheduling": {"nodeSelector": {"box": "yes"}, "tolerations": [wide]},
    });
    server
        .post("/apis/node.k8s.io/v1/runtimeclasses", &class)
        .await
        .assert_code(201);

    let narrow = json!({"key": "box", "operator": "Equal", "value": "a"});
    let spec =
        json!({"runtimeClassName": "boxed", "nodeSelector": {"a": "b"}, "tolerations": [narrow, other]});
    let created = server.post(PODS, &pod("p", spec)).await.body;
    assert_eq!(created["spec"]["overhead"], json!({"cpu": "50m"}), "{created}");
    assert_eq!(created["spec"]["nodeSelector"], json!({"a": "b", "box": "yes"}));
    let [not_ready, unreachable] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"].map(
        |key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}),
    );
    assert_eq!(
        created["spec"]["tolerations"],
        json!([other, not_ready, unreachable, wide])
    );

    for (spec, reason) in [
        (
            json!({"runtimeClassName": "absent"}),
            "RuntimeClass \"absent\" not found",
        ),
        (
            json!({"overhead": {"cpu": "50m"}}),
            "Overhead set without corresponding RuntimeClass",
        ),
        (
            json!({"runtimeClassName": "boxed", "overhead": {"cpu": "1"}}),
            "Overhead doesn't match",
        ),
        (
            json!({"runtimeClassName": "boxed", "nodeSelector": {"box": "no"}}),
            "conflict: runtimeClass",
        ),
    ] {
        let reply = server.post(PODS, &pod("q", spec)).await;
        reply.assert_refused(403, reason);
    }

    server.stop().await;
}

/// The class of a new claim that requests `class`.
async fn class_of_claim(server: &TestServer, class: Value) -> Value {
    let spec = json!({
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let path = "/api/v1/namespaces/default/persistentvolumeclaims?dryRun=All";
    let claim = server
        .post(path, &json!({"metadata": {"name": "c"}, "spec": spec}))
        .await
        .assert_code(201);
    claim["spec"]["storageClassName"].clone()
}

#[tokio::test]
async fn a_claim_without_a_class_gets_the_default_class() {
    let server = TestServer::start().await;

    assert_eq!(class_of_claim(&server, Value::Null).await, Value::Null);

    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    for (name, domain) in [
        ("beta", "storageclass.beta.kubernetes.io"),
        ("fast", "storageclass.kubernetes.io"),
    ] {
        let annotations = json!({format!("{domain}/is-default-class"): "true"});
        let class =
            json!({"metadata": {"name": name, "annotations": annotations}, "provisioner": "a.test/p"});
        assert_eq!(server.post(classes, &class).await.code, 201);
        assert_eq!(class_of_claim(&server, Value::Null).await, name);
        assert_eq!(class_of_claim(&server, json!("")).await, "");
        server.delete(&format!("{classes}/{name}")).await;
    }

    server.stop().await;
}

#[tokio::test]
async fn a_new_node_is_tainted_unless_an_agent_registers_it() {
    let server = TestServer::start().await;
    let own = json!({"key": "edge", "effect": "NoSchedule"});
    let not_ready = json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"});

    for (name, version, given, expected) in [
        ("kubelet", "v1.36.0", &own, json!([own, not_ready])),
        ("tainted", "", &not_ready, json!([not_ready])),
        ("agent", "v1.36.0+svcnet", &own, json!([own])),
    ] {
        let node = json!({
            "metadata": {"name": name},
            "spec": {"taints": [given]},
            "status": {"nodeInfo": {"kubeletVersion": version}},
        });
        let created = server.post("/api/v1/nodes", &node).await.assert_code(201);
        assert_eq!(created["spec"]["taints"], expected, "{name}");
    }

    let patch = json!({"spec": {"taints": [own]}});
    let patched = send(&server, Method::PATCH, "/api/v1/nodes/kubelet", patch).await;
    assert_eq!(patched.body["spec"]["taints"], json!([own]));

    server.stop().await;
}

#[tokio::test]
async fn a_new_pod_reports_its_gates_and_has_its_label_keys_merged() {
    let server = TestServer::start().await;
    let spread = json!({
        "maxSkew": 1,
        "topologyKey": "zone",
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {},
        "matchLabelKeys": ["hash"],
    });
    let spec = json!({"schedulingGates": [{"name": "queue"}], "topologySpreadConstraints": [spread]});
    let mut gated = pod("p", spec);
    gated["metadata"]["labels"] = json!({"hash": "1"});
    let pods = "/api/v1/namespaces/default/pods";
    let created = server.post(pods, &gated).await.assert_code(201);
    assert_eq!(created["status"]["conditions"][0]["reason"], "SchedulingGated");

    let spec =
        json!({"nodeSelector": {"zone": "a"}, "topologySpreadConstraints": [spread, {"$patch": "replace"}]});
    let patch = json!({"metadata": {"labels": {"hash": "2"}}, "spec": spec});
    let patched = send(&server, Method::PATCH, &format!("{pods}/p"), patch)
        .await
        .body;
    assert_eq!(
        patched["spec"]["topologySpreadConstraints"][0]["labelSelector"],
        json!({"matchExpressions": [{"key": "hash", "operator": "In", "values": ["1"]}]}),
        "{patched}"
    );

    server.stop().await;
}
