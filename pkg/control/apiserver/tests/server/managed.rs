//! Field ownership and server-side apply over HTTP.

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::{Reply, TestServer};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";

fn service(patch: Value) -> Value {
    let mut object = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}});
    merge_patch(&mut object, patch);
    object
}

/// Implements RFC 7396, as far as these tests need it.
fn merge_patch(target: &mut Value, patch: Value) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (key, value) in patch {
                merge_patch(target.entry(key).or_insert(Value::Null), value);
            }
        }
        (target, patch) => *target = patch,
    }
}

async fn apply(server: &TestServer, manager: &str, query: &str, patch: Value) -> Reply {
    let path = format!("{SERVICES}/web?fieldManager={manager}{query}");
    server
        .http(Method::PATCH, &path, APPLY, service(patch).to_string())
        .await
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum Operation {
    Apply,
    Update,
}

/// An entry of `managedFields`, without its fields.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct Owner {
    manager: String,
    operation: Operation,
    #[serde(default)]
    subresource: String,
}

impl Owner {
    pub fn apply(manager: &str) -> Self {
        Self::new(manager, Operation::Apply)
    }

    pub fn update(manager: &str) -> Self {
        Self::new(manager, Operation::Update)
    }

    fn new(manager: &str, operation: Operation) -> Self {
        Self {
            manager: manager.to_string(),
            operation,
            subresource: String::new(),
        }
    }

    fn of_status(self) -> Self {
        Self {
            subresource: "status".to_string(),
            ..self
        }
    }
}

/// Returns the owners sorted by name, because their stored order depends on the second of the write.
pub fn owners(object: &Value) -> Vec<Owner> {
    let entries = object["metadata"]["managedFields"].clone();
    let mut owners: Vec<Owner> = serde_json::from_value(entries).unwrap();
    owners.sort();
    owners
}

fn owned_by(object: &Value, manager: &str) -> Value {
    let entries = object["metadata"]["managedFields"].as_array().unwrap();
    entries
        .iter()
        .find(|entry| entry["manager"] == manager)
        .map(|entry| entry["fieldsV1"].clone())
        .unwrap_or_default()
}

#[tokio::test]
async fn fields_that_a_new_service_type_drops_keep_their_owner() {
    let server = TestServer::start().await;
    let spec = json!({"type": "NodePort", "ports": [{"port": 80}],
        "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local"});
    assert_eq!(apply(&server, "a", "", json!({"spec": spec})).await.code, 201);

    let path = format!("{SERVICES}/web?fieldManager=b");
    let patch = json!({"spec": {"type": "ClusterIP"}}).to_string();
    let patched = server.http(Method::PATCH, &path, MERGE, patch).await.body;

    assert_eq!(patched["spec"].get("externalTrafficPolicy"), None);
    assert_eq!(
        owned_by(&patched, "a")["f:spec"]["f:externalTrafficPolicy"],
        json!({})
    );
    assert_eq!(owned_by(&patched, "b"), json!({"f:spec": {"f:type": {}}}));

    let patch = json!({"spec": {"type": "ExternalName", "externalName": "a.example"}}).to_string();
    let external = server.http(Method::PATCH, &path, MERGE, patch).await.body;
    assert_eq!(external["spec"].get("internalTrafficPolicy"), None);
    assert_eq!(owned_by(&external, "a"), owned_by(&patched, "a"));
}

#[tokio::test]
async fn every_write_has_an_owner() {
    let server = TestServer::start().await;
    let manifest =
        service(json!({"spec": {"clusterIP": "10.96.1.1", "selector": {"a": "b"}, "ports": [{"port": 80}]}}));
    let headers = [
        ("content-type", "application/json"),
        ("user-agent", "kubectl/v1.33.0 (linux/amd64)"),
    ];

    let reply = server
        .http_raw(Method::POST, SERVICES, &headers, manifest.to_string())
        .await;
    assert_eq!(reply.code, 201);

    let created = reply.json();
    assert_eq!(
        owned_by(&created, "kubectl"),
        json!({
            "f:spec": {
                "f:clusterIP": {},
                "f:internalTrafficPolicy": {},
                "f:ports": {
                    ".": {},
                    "k:{\"port\":80,\"protocol\":\"TCP\"}": {
                        ".": {},
                        "f:port": {},
                        "f:protocol": {},
                        "f:targetPort": {},
                    },
                },
                "f:selector": {},
                "f:sessionAffinity": {},
                "f:type": {},
            },
        }),
        "with the defaults, without what the server has allocated, without the status"
    );

    let editor_path = format!("{SERVICES}/web?fieldManager=editor");
    let patched = server
        .http(
            Method::PATCH,
            &editor_path,
            MERGE,
            json!({"metadata": {"labels": {"x": "1"}}}).to_string(),
        )
        .await
        .body;
    assert_eq!(
        owners(&patched),
        [Owner::update("editor"), Owner::update("kubectl")]
    );

    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}}});
    let path = format!("{SERVICES}/web/status?fieldManager=announcer");
    let with_status = server
        .http(Method::PATCH, &path, MERGE, status.to_string())
        .await
        .body;

    assert_eq!(
        owners(&with_status),
        [
            Owner::update("announcer").of_status(),
            Owner::update("editor"),
            Owner::update("kubectl")
        ]
    );
    assert_eq!(
        owned_by(&with_status, "announcer"),
        json!({"f:status": {"f:loadBalancer": {"f:ingress": {}}}})
    );

    // An update that drops unknown fields and changes nothing creates no revision.
    let mut without_managed_fields = with_status.clone();
    without_managed_fields["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("managedFields");

    let unchanged = server
        .put(&format!("{SERVICES}/web"), &without_managed_fields)
        .await
        .assert_code(200);
    assert_eq!(
        unchanged["metadata"]["resourceVersion"],
        with_status["metadata"]["resourceVersion"]
    );
    assert_eq!(
        unchanged["metadata"]["managedFields"],
        with_status["metadata"]["managedFields"]
    );

    for reset in [json!([]), json!([{}])] {
        let kubernetes = server.get(&format!("{SERVICES}/kubernetes")).await.body;
        assert_eq!(
            owners(&kubernetes),
            [Owner::update("svcnet")],
            "the server's own writes have an owner too"
        );

        without_managed_fields["metadata"]["managedFields"] = reset;
        let cleared = server
            .put(&format!("{SERVICES}/web"), &without_managed_fields)
            .await
            .body;
        assert_eq!(cleared["metadata"].get("managedFields"), None, "{cleared}");

        without_managed_fields["metadata"]["resourceVersion"] =
            cleared["metadata"]["resourceVersion"].clone();
    }

    server.stop().await;
}

#[tokio::test]
async fn an_apply_creates_merges_removes_and_skips_empty_writes() {
    let server = TestServer::start().await;
    let spec = json!({
        "spec": {
            "clusterIP": "10.96.1.1",
            "ports": [{"port": 80, "name": "http"}, {"port": 81, "name": "b"}],
        },
    });

    let dry_run = apply(&server, "a", "&dryRun=All", spec.clone())
        .await
        .assert_code(201);
    assert_eq!(owners(&dry_run), [Owner::apply("a")], "{dry_run}");
    assert_eq!(server.get(&format!("{SERVICES}/web")).await.code, 404);

    let created = apply(&server, "a", "", spec.clone()).await.assert_code(201);
    assert_eq!(owners(&created), [Owner::apply("a")]);
    assert_eq!(
        created["spec"]["type"], "ClusterIP",
        "defaults exist without an owner"
    );
    assert_eq!(
        owned_by(&created, "a"),
        json!({
            "f:spec": {
                "f:clusterIP": {},
                "f:ports": {
                    "k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:name": {}, "f:port": {}},
                    "k:{\"port\":81,\"protocol\":\"TCP\"}": {".": {}, "f:name": {}, "f:port": {}},
                },
            },
        })
    );

    let reapplied = apply(&server, "a", "", spec.clone()).await.assert_code(200);
    assert_eq!(reapplied, created, "not even a revision");

    let mut fewer_ports = spec.clone();
    fewer_ports["spec"]["ports"].as_array_mut().unwrap().pop();
    let pruned = apply(&server, "a", "", fewer_ports).await.body;
    assert_eq!(
        pruned["spec"]["ports"],
        json!([{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 80}]),
        "what nobody owns besides goes"
    );

    server.stop().await;
}

fn target_port_patch(port: u16) -> Value {
    json!({"spec": {"clusterIP": "10.96.1.1", "ports": [{"port": 80, "targetPort": port}]}})
}

#[tokio::test]
async fn conflicts_name_the_owner_and_force_takes() {
    let server = TestServer::start().await;
    server
        .post(
            &format!("{SERVICES}?fieldManager=kubectl-create"),
            &service(target_port_patch(8080)),
        )
        .await;

    let conflict = apply(&server, "b", "", target_port_patch(9090))
        .await
        .assert_code(409);

    let field = ".spec.ports[port=80,protocol=\"TCP\"].targetPort";
    let conflict_with = "conflict with \"kubectl-create\" using v1";
    let expected = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "reason": "Conflict",
        "code": 409,
        "message": format!("Apply failed with 1 conflict: {conflict_with}: {field}"),
        "details": {
            "causes": [{"reason": "FieldManagerConflict", "message": conflict_with, "field": field}],
        },
    });
    assert_eq!(conflict, expected);

    let forced = apply(&server, "b", "&force=true", target_port_patch(9090))
        .await
        .assert_code(200);
    assert_eq!(forced["spec"]["ports"][0]["targetPort"], 9090);

    let ports =
        &owned_by(&forced, "kubectl-create")["f:spec"]["f:ports"]["k:{\"port\":80,\"protocol\":\"TCP\"}"];
    assert_eq!(ports.get("f:targetPort"), None);
    assert_eq!(ports.get("f:port"), Some(&json!({})));

    server.stop().await;
}

#[tokio::test]
async fn an_apply_needs_a_manager_and_only_applies_can_be_forced() {
    let server = TestServer::start().await;
    let valid = json!({"spec": {"clusterIP": "10.96.1.1", "ports": [{"port": 80}]}});
    let path = format!("{SERVICES}/web");

    let refused = server
        .http(Method::PATCH, &path, APPLY, service(valid.clone()).to_string())
        .await
        .assert_code(422);
    assert_eq!(
        refused["message"],
        "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch"
    );
    assert_eq!(
        refused["details"],
        json!({
            "group": "meta.k8s.io",
            "kind": "PatchOptions",
            "causes": [{
                "reason": "FieldValueRequired",
                "field": "fieldManager",
                "message": "Required value: is required for apply patch",
            }],
        })
    );

    let reply = server
        .http(Method::PATCH, &format!("{path}?force=true"), MERGE, "{}")
        .await;
    reply.assert_refused(422, "may not be specified for non-apply patch");

    server.stop().await;
}

#[tokio::test]
async fn invalid_applies_are_refused_in_kubernetes_words() {
    let server = TestServer::start().await;
    let valid = json!({"spec": {"clusterIP": "10.96.1.1", "ports": [{"port": 80}]}});

    for (patch, code, expected) in [
        (json!({"kind": "Pod"}), 400, "invalid object type: /v1, Kind=Pod"),
        (
            json!({"metadata": {"managedFields": []}}),
            400,
            "metadata.managedFields must be nil",
        ),
        (
            json!({"metadata": {"name": "other"}}),
            400,
            "the name of the object (other) does not match the name on the URL (web)",
        ),
        (
            json!({"metadata": {"uid": "x"}}),
            409,
            "Operation cannot be fulfilled on services \"web\": uid mismatch: the provided object \
             specified uid x, and no existing object was found",
        ),
        (
            json!({"spec": {"foo": 1}}),
            500,
            "failed to create typed patch object (/web; /v1, Kind=Service): .spec.foo: field not declared \
             in schema",
        ),
    ] {
        let mut object = valid.clone();
        merge_patch(&mut object, patch);
        let refused = apply(&server, "a", "", object).await.assert_code(code);
        assert_eq!(refused["message"], expected, "{refused}");
    }

    let created = apply(&server, "a", "", valid.clone()).await.body;
    let mut old = valid;
    old["metadata"] = json!({"resourceVersion": "1", "labels": {"x": "y"}});
    let refused = apply(&server, "a", "", old.clone()).await.assert_code(409);
    assert_eq!(refused["reason"], "Conflict", "a revision is a condition");

    old["metadata"]["resourceVersion"] = created["metadata"]["resourceVersion"].clone();
    assert_eq!(apply(&server, "a", "", old).await.code, 200);

    server.stop().await;
}

#[tokio::test]
async fn the_status_is_applied_separately() {
    let server = TestServer::start().await;
    apply(
        &server,
        "a",
        "",
        json!({"spec": {"clusterIP": "10.96.1.1", "ports": [{"port": 80}]}}),
    )
    .await;

    let status = service(json!({
        "spec": {"type": "NodePort"},
        "status": {
            "conditions": [{
                "type": "Ready",
                "status": "True",
                "reason": "Fine",
                "message": "",
                "lastTransitionTime": "2026-11-27T00:00:00Z",
            }],
        },
    }));
    let path = format!("{SERVICES}/web/status?fieldManager=b");

    let with_status = server
        .http(Method::PATCH, &path, APPLY, status.to_string())
        .await
        .assert_code(200);
    assert_eq!(with_status["spec"]["type"], "ClusterIP");
    assert_eq!(with_status["status"]["conditions"][0]["reason"], "Fine");
    assert_eq!(
        owners(&with_status),
        [Owner::apply("a"), Owner::apply("b").of_status()]
    );
    assert_eq!(owned_by(&with_status, "b").get("f:spec"), None);

    let path = format!("{SERVICES}/gone/status?fieldManager=b");
    let code = server
        .http(
            Method::PATCH,
            &path,
            APPLY,
            status.to_string().replace("web", "gone"),
        )
        .await
        .code;
    assert_eq!(code, 404, "a subresource makes nothing");

    server.stop().await;
}

/// Concurrent appliers, each with its own label, lose nothing.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_appliers_lose_nothing() {
    let server = std::sync::Arc::new(TestServer::start().await);
    let tasks: Vec<_> = (0..12)
        .map(|i| {
            let server = server.clone();
            tokio::spawn(async move {
                let patch = json!({
                    "metadata": {"labels": {format!("l{i}"): "1"}},
                    "spec": {"clusterIP": "10.96.1.1", "ports": [{"port": 80}]},
                });
                apply(&server, &format!("m{i}"), "", patch).await
            })
        })
        .collect();

    for task in tasks {
        let reply = task.await.unwrap();
        assert!(matches!(reply.code, 200 | 201), "{reply}");
    }

    let all = server.get(&format!("{SERVICES}/web")).await.body;
    assert_eq!(all["metadata"]["labels"].as_object().unwrap().len(), 12);
    assert_eq!(owners(&all).len(), 12);
}
