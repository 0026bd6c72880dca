//! Custom resources: the verbs, subresources and schemas. Submodules cover versions and the lifecycle.

mod extension;
mod garbage;
mod lifecycle;
mod limits;
mod mutation;
mod versions;

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::actor::{Actor, create, grant, rule};
use crate::harness::{Reply, TestServer};
use crate::webhooks::mock::Mock;
use crate::webhooks::{REGISTRATION, merged, message, rules};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

fn version(name: &str, storage: bool) -> Value {
    let port = json!({"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}}});
    let spec = json!({
        "type": "object",
        "properties": {
            "replicas": {"type": "integer", "minimum": 0},
            "color": {"type": "string", "default": "red"},
            "host": {"type": "string"},
            "hostname": {"type": "string"},
            "ports": {
                "type": "array",
                "items": port,
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"],
            },
        },
        "x-kubernetes-validations": [{
            "rule": "self.color == oldSelf.color",
            "message": "color is immutable",
        }],
    });
    let status = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
    json!({
        "name": name,
        "served": true,
        "storage": storage,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}},
        "subresources": {
            "status": {},
            "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"},
        },
        "additionalPrinterColumns": [{"name": "Color", "type": "string", "jsonPath": ".spec.color"}],
        "selectableFields": [{"jsonPath": ".spec.color"}],
    })
}

fn definition(kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    json!({
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind},
            "versions": [version("v1", true)],
        },
    })
}

async fn define(server: &TestServer, definition: Value) {
    let plural = definition["spec"]["names"]["plural"].as_str().unwrap();
    let path = format!("/apis/example.com/v1/{plural}");
    create(server, DEFINITIONS, definition).await;
    wait_until("the kind is served", async || server.get(&path).await.code == 200).await;
}

async fn server_with_widgets() -> TestServer {
    let server = TestServer::start().await;
    define(&server, definition("Widget")).await;
    server
}

fn widget(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}, "spec": spec})
}

async fn merge(server: &TestServer, path: &str, patch: &Value) -> Reply {
    let media = "application/merge-patch+json";
    server.http(Method::PATCH, path, media, patch.to_string()).await
}

async fn names(server: &TestServer, path: &str) -> Vec<String> {
    let list = server.get(path).await.assert_code(200);
    let items = list["items"].as_array().unwrap().iter();
    items
        .map(|item| item["metadata"]["name"].as_str().unwrap().to_string())
        .collect()
}

#[tokio::test]
async fn objects_are_pruned_defaulted_and_validated() {
    let server = server_with_widgets().await;
    let path = format!("{WIDGETS}/a");

    let created = create(&server, WIDGETS, widget("a", &json!({"unknown": 1}))).await;
    assert_eq!(created["spec"], json!({"color": "red"}));
    assert_eq!(server.get(&path).await.body, created);

    for (patch, expected) in [
        (
            json!({"replicas": -1}),
            "spec.replicas in body should be greater than or equal to 0",
        ),
        (json!({"color": "blue"}), "color is immutable"),
    ] {
        let reply = merge(&server, &path, &json!({"spec": patch})).await;
        reply.assert_refused(422, expected);
    }

    let strict = format!("{WIDGETS}?fieldValidation=Strict");
    let reply = server.post(&strict, &widget("b", &json!({"unknown": 1}))).await;
    reply.assert_refused(400, "unknown field \"spec.unknown\"");

    let strategic = "application/strategic-merge-patch+json";
    assert_eq!(server.http(Method::PATCH, &path, strategic, "{}").await.code, 415);
}

#[tokio::test]
async fn a_default_of_the_written_version_is_a_new_generation() {
    let server = TestServer::start().await;
    let mut second = version("v2", false);
    second["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["host"]["default"] = json!("a");
    second["selectableFields"] = json!([]);
    let mut widgets = definition("Widget");
    widgets["spec"]["versions"] = json!([version("v1", true), second]);
    define(&server, widgets).await;
    create(&server, WIDGETS, widget("a", &json!({}))).await;

    for (version, generation) in [("v1", 1), ("v2", 2), ("v2", 2)] {
        let path = format!("/apis/example.com/{version}/namespaces/default/widgets/a");
        let object = merge(&server, &path, &json!({"spec": {}})).await.body;
        assert_eq!(object["metadata"]["generation"], generation, "{object}");
    }
}

fn finalizer_removal(replicas: i32) -> Value {
    json!({"metadata": {"finalizers": null}, "spec": {"replicas": replicas}})
}

#[tokio::test]
async fn a_terminating_object_stays_until_a_valid_update_removes_its_finalizer() {
    let server = server_with_widgets().await;
    let path = format!("{WIDGETS}/a");
    let with_finalizer = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    create(&server, WIDGETS, merged(widget("a", &json!({})), &with_finalizer)).await;

    let listed = server
        .http(Method::DELETE, WIDGETS, "application/json", "")
        .await
        .body;
    assert_eq!(listed["items"][0]["metadata"]["generation"], 1, "{listed}");

    let conflict = server.post(WIDGETS, &widget("a", &json!({}))).await.body;
    assert_eq!(
        message(&conflict),
        "object is being deleted: widgets.example.com \"a\" already exists"
    );

    assert_eq!(merge(&server, &path, &finalizer_removal(-1)).await.code, 422);

    let object = merge(&server, &path, &finalizer_removal(2))
        .await
        .assert_code(200);
    assert_eq!(object["metadata"]["finalizers"], Value::Null);
    assert_eq!(object["spec"]["replicas"], 2);
    assert_eq!(server.get(&path).await.code, 404);
}

fn replicas_patch(replicas: i32) -> Value {
    json!({"spec": {"replicas": replicas}, "status": {"replicas": replicas}})
}

#[derive(Debug, PartialEq)]
struct Counters {
    spec_replicas: Option<i64>,
    status_replicas: Option<i64>,
    generation: Option<i64>,
}

fn counters(object: &Value) -> Counters {
    Counters {
        spec_replicas: object["spec"]["replicas"].as_i64(),
        status_replicas: object["status"]["replicas"].as_i64(),
        generation: object["metadata"]["generation"].as_i64(),
    }
}

#[tokio::test]
async fn status_and_scale_change_only_their_own_fields() {
    let server = server_with_widgets().await;
    let path = format!("{WIDGETS}/a");

    let created = create(
        &server,
        WIDGETS,
        merged(widget("a", &json!({})), &replicas_patch(1)),
    )
    .await;
    assert_eq!(
        counters(&created),
        Counters {
            spec_replicas: Some(1),
            status_replicas: None,
            generation: Some(1)
        }
    );

    let object = merge(&server, &format!("{path}/status"), &replicas_patch(2))
        .await
        .body;
    assert_eq!(
        counters(&object),
        Counters {
            spec_replicas: Some(1),
            status_replicas: Some(2),
            generation: Some(1)
        }
    );

    let object = merge(&server, &path, &replicas_patch(3)).await.body;
    assert_eq!(
        counters(&object),
        Counters {
            spec_replicas: Some(3),
            status_replicas: Some(2),
            generation: Some(2)
        }
    );

    server.kubectl(&["scale", "widget/a", "--replicas=5"]).await;
    assert_eq!(
        counters(&server.get(&path).await.body),
        Counters {
            spec_replicas: Some(5),
            status_replicas: Some(2),
            generation: Some(3)
        }
    );

    let table = server.kubectl(&["get", "widget/a", "--subresource=scale"]).await;
    let cells: Vec<&str> = table.split_whitespace().take(7).collect();
    assert_eq!(cells, ["NAME", "DESIRED", "AVAILABLE", "AGE", "a", "5", "2"]);
}

#[tokio::test]
async fn a_write_to_the_scale_is_validated_without_defaults_and_needs_typed_fields() {
    let server = TestServer::start().await;
    let mut strict = version("v1", true);
    let spec_schema = &mut strict["schema"]["openAPIV3Schema"]["properties"]["spec"];
    spec_schema["x-kubernetes-validations"] = json!([{"rule": "has(self.host) || !has(self.color)"}]);
    spec_schema["properties"]["hostname"]["x-kubernetes-validations"] =
        json!([{"rule": "oldSelf.hasValue() || self == 'a'", "optionalOldSelf": true}]);

    let mut loose = version("v2", false);
    loose["subresources"] = json!({});
    loose["selectableFields"] = json!([]);
    loose["schema"]["openAPIV3Schema"] =
        json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});

    let versions = json!({"spec": {"versions": [strict, loose]}});
    define(&server, merged(definition("Widget"), &versions)).await;
    let scale = json!({"spec": {"replicas": 2}});

    // The write creates the spec, whose default color would violate the rule.
    create(
        &server,
        WIDGETS,
        json!({"kind": "Widget", "metadata": {"name": "a"}}),
    )
    .await;

    merge(&server, &format!("{WIDGETS}/a/scale"), &scale)
        .await
        .assert_code(200);

    let stored = server.get(&format!("{WIDGETS}/a")).await.body;
    assert_eq!(stored["spec"], json!({"color": "red", "replicas": 2}));

    // The rule of the mistyped hostname does not read it.
    let spec = json!({"host": "a", "hostname": 1});
    let unread = json!({"kind": "Widget", "metadata": {"name": "c"}, "spec": spec});
    create(&server, &WIDGETS.replace("/v1/", "/v2/"), unread).await;
    merge(&server, &format!("{WIDGETS}/c/scale"), &scale)
        .await
        .assert_code(200);

    let mistyped = json!({"kind": "Widget", "metadata": {"name": "b"}, "spec": {"replicas": "one"}});
    create(&server, &WIDGETS.replace("/v1/", "/v2/"), mistyped).await;
    let path = format!("{WIDGETS}/b/scale");
    for reply in [server.get(&path).await, merge(&server, &path, &scale).await] {
        assert_eq!(
            message(&reply.assert_code(500)),
            ".spec.replicas accessor error: one is of the type string, expected int64"
        );
    }
}

#[tokio::test]
async fn a_write_to_a_subresource_adds_no_defaults_of_its_version_to_the_spec() {
    let server = TestServer::start().await;
    let mut other = version("v2", false);
    other["selectableFields"] = json!([]);
    let parts = &mut other["schema"]["openAPIV3Schema"]["properties"];
    parts["spec"]["properties"]["host"]["default"] = "a".into();
    parts["status"]["properties"]["replicas"]["default"] = 7.into();

    let versions = json!({"spec": {"versions": [version("v1", true), other]}});
    define(&server, merged(definition("Widget"), &versions)).await;
    create(&server, WIDGETS, widget("a", &json!({}))).await;

    let path = format!("{}/a", WIDGETS.replace("/v1/", "/v2/"));
    for (subresource, patch) in [
        ("status", json!({"status": {}})),
        ("scale", json!({"spec": {"replicas": 2}})),
    ] {
        merge(&server, &format!("{path}/{subresource}"), &patch)
            .await
            .assert_code(200);
    }

    let stored = server.get(&format!("{WIDGETS}/a")).await.body;
    assert_eq!(stored["spec"], json!({"color": "red", "replicas": 2}));
    assert_eq!(stored["status"], json!({"replicas": 7}));
}

#[tokio::test]
async fn a_write_to_the_object_adds_no_defaults_of_its_version_to_the_status() {
    let server = TestServer::start().await;
    let mut other = version("v2", false);
    other["selectableFields"] = json!([]);
    let status = &mut other["schema"]["openAPIV3Schema"]["properties"]["status"];
    status["default"] = json!({});
    status["properties"]["replicas"]["default"] = 7.into();

    let versions = json!({"spec": {"versions": [version("v1", true), other]}});
    define(&server, merged(definition("Widget"), &versions)).await;
    let widgets = WIDGETS.replace("/v1/", "/v2/");
    let in_other = merged(widget("a", &json!({})), &json!({"apiVersion": "example.com/v2"}));
    create(&server, &widgets, in_other).await;

    let stored = format!("{WIDGETS}/a");
    assert_eq!(server.get(&stored).await.body.get("status"), None);

    let patch = json!({"spec": {"replicas": 2}, "status": {}});
    for path in [format!("{stored}/status"), format!("{widgets}/a")] {
        merge(&server, &path, &patch).await.assert_code(200);
    }
    let stored = server.get(&stored).await.body;
    assert_eq!(stored["spec"]["replicas"], 2);
    assert_eq!(stored["status"], json!({}));
}

#[tokio::test]
async fn a_rule_with_an_invalid_constant_still_counts_as_using_old_self() {
    let server = TestServer::start().await;
    for (rule, expected) in [
        ("oldSelf.hasValue() && uint('1.0') == 1u", 1),
        ("uint('1.0') == 1u", 2),
    ] {
        let mut definition = definition("Widget");
        let spec = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        spec["x-kubernetes-validations"] = json!([{"rule": rule, "optionalOldSelf": true}]);

        let status = server.post(DEFINITIONS, &definition).await.body;
        let causes = status["details"]["causes"].as_array().map(Vec::len);
        assert_eq!(causes, Some(expected), "{status}");
    }
}

#[tokio::test]
async fn a_webhook_cannot_mistype_the_metadata() {
    let server = server_with_widgets().await;
    let mock = Mock::start().await;
    let for_widgets = json!({"rules": rules("example.com", "v1", "widgets")});
    let configuration =
        json!({"metadata": {"name": "a"}, "webhooks": [merged(mock.webhook("a", "/reply"), &for_widgets)]});
    create(
        &server,
        &format!("{REGISTRATION}/mutatingwebhookconfigurations"),
        configuration,
    )
    .await;

    mock.reply_with_patch(&json!([{"op": "add", "path": "/metadata/labels", "value": 1}]));
    let reply = server.post(WIDGETS, &widget("a", &json!({}))).await;
    reply.assert_refused(500, "a patch with an invalid result");
}

#[tokio::test]
async fn an_invalid_duplicate_is_reported_as_invalid() {
    let server = server_with_widgets().await;
    for (replicas, status) in [(json!(1), 201), (json!(2), 409), (json!("many"), 422)] {
        let object = widget("a", &json!({"replicas": replicas}));
        assert_eq!(server.post(WIDGETS, &object).await.code, status);
    }
}

fn collection_path(kind: &str) -> String {
    WIDGETS.replace("widgets", &format!("{}s", kind.to_lowercase()))
}

/// With more kinds than shared collections, some kinds share one.
#[tokio::test]
async fn lists_and_watches_see_only_their_own_kind() {
    let server = server_with_widgets().await;
    let kinds: Vec<String> = (0..20).map(|index| format!("Widget{index}")).collect();
    let mut watches = Vec::new();
    for kind in &kinds {
        define(&server, definition(kind)).await;
        watches.push(
            server
                .watch(&format!("{}?watch=true", collection_path(kind)))
                .await,
        );
    }

    for kind in &kinds {
        let object = merged(widget(&kind.to_lowercase(), &json!({})), &json!({"kind": kind}));
        create(&server, &collection_path(kind), object).await;
    }

    for (kind, watch) in kinds.iter().zip(&mut watches) {
        assert_eq!(watch.next_named().await.name, kind.to_lowercase());
        assert_eq!(
            names(&server, &collection_path(kind)).await,
            [kind.to_lowercase()]
        );
    }
    assert_eq!(names(&server, WIDGETS).await, Vec::<String>::new());
}

#[tokio::test]
async fn lists_are_selected_paged_and_printed() {
    let server = server_with_widgets().await;
    for (name, color) in [("a", "red"), ("b", "blue"), ("c", "red")] {
        create(&server, WIDGETS, widget(name, &json!({"color": color}))).await;
    }

    let red = format!("{WIDGETS}?fieldSelector=spec.color%3Dred");
    assert_eq!(names(&server, &red).await, ["a", "c"]);

    let table = server.kubectl(&["get", "widgets", "--chunk-size=2"]).await;
    let cells: Vec<&str> = table.split_whitespace().collect();
    assert_eq!(cells, ["NAME", "COLOR", "a", "red", "b", "blue", "c", "red"]);
    assert!(
        server
            .kubectl(&["explain", "widgets.spec"])
            .await
            .contains("hostname")
    );
}

async fn apply(server: &TestServer, manager: &str, spec: Value) -> Reply {
    let path = format!("{WIDGETS}/a?fieldManager={manager}");
    let body = widget("a", &spec).to_string();
    server
        .http(Method::PATCH, &path, "application/apply-patch+yaml", body)
        .await
}

#[tokio::test]
async fn server_side_apply_merges_lists_by_their_keys() {
    let server = server_with_widgets().await;

    apply(&server, "one", json!({"replicas": 1, "ports": [{"name": "a"}]}))
        .await
        .assert_code(201);

    let merged = apply(&server, "two", json!({"ports": [{"name": "b"}]}))
        .await
        .body;
    assert_eq!(merged["spec"]["ports"], json!([{"name": "a"}, {"name": "b"}]));
    assert_eq!(apply(&server, "two", json!({"replicas": 2})).await.code, 409);

    let released = apply(&server, "one", json!({})).await.body;
    assert_eq!(
        released["spec"],
        json!({"color": "red", "ports": [{"name": "b"}]})
    );
}

#[tokio::test]
async fn a_kind_named_like_a_built_in_one_shares_neither_rules_nor_permissions() {
    let server = TestServer::start().await;
    grant(&server, "core", "alice", json!([rule(&["*"], "", &["*"])])).await;

    for kind in ["Pod", "Service", "Secret", "ConfigMap", "Deployment"] {
        define(&server, definition(kind)).await;
        let path = WIDGETS.replace("widgets", &format!("{}s", kind.to_lowercase()));
        let created = create(
            &server,
            &path,
            merged(widget("a", &json!({})), &json!({"kind": kind})),
        )
        .await;

        assert_eq!(created["spec"], json!({"color": "red"}));
        assert_eq!(Actor::user(&server, "alice").get(&path).await, 403, "{kind}");
        assert_eq!(Actor::node(&server, "n1").get(&path).await, 403, "{kind}");
        assert_eq!(server.delete(&format!("{path}/a")).await.code, 200);
        assert_eq!(names(&server, &path).await, Vec::<String>::new());
    }
}

#[tokio::test]
async fn viewers_read_custom_resources() {
    let server = server_with_widgets().await;
    create(&server, WIDGETS, widget("a", &json!({"replicas": 1}))).await;
    let viewer = Actor::user(&server, "alice").in_group("svcnet:viewers");

    for path in ["", "/a", "/a/status", "/a/scale"] {
        assert_eq!(viewer.get(&format!("{WIDGETS}{path}")).await, 200, "{path}");
    }

    assert_eq!(viewer.delete(&format!("{WIDGETS}/a")).await, 403);
    assert!(!viewer.can("get", "example.com", "gadgets").await);
    assert_eq!(Actor::user(&server, "alice").get(WIDGETS).await, 403);

    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let review = viewer
        .post(reviews, &json!({"spec": {"namespace": "default"}}))
        .await
        .body;
    let mut resources = review["status"]["resourceRules"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|rule| rule["resources"].as_array().into_iter().flatten());
    assert!(resources.any(|resource| resource == "widgets/scale"), "{review}");
}
