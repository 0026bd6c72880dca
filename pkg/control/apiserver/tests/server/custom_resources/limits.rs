//! The limits of schemas and defaults.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use super::{DEFINITION, DEFINITIONS, WIDGETS, define, definition, merge, widget};
use crate::actor::create;
use crate::harness::TestServer;

fn widgets(spec: &Value) -> Value {
    let schema = json!({"type": "object", "properties": {"spec": spec}});
    let mut widgets = definition("Widget");
    widgets["spec"]["versions"] =
        json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]);
    widgets
}

fn nested_definition(levels: usize, leaf: Value) -> Value {
    let mut schema = leaf;
    for _ in 2..levels {
        schema = json!({"type": "object", "properties": {"a": schema}});
    }
    widgets(&schema)
}

#[tokio::test]
async fn a_schema_may_have_56_levels() {
    let server = TestServer::start().await;

    let too_deep = nested_definition(57, json!({"type": "string"}));
    let reply = server.post(DEFINITIONS, &too_deep).await;
    reply.assert_refused(422, "56 levels");

    let leaf = json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self > 0"}]});
    let mut deepest = nested_definition(56, leaf);
    define(&server, deepest.clone()).await;

    deepest["apiVersion"] = json!("apiextensions.k8s.io/v1");
    deepest["kind"] = json!("CustomResourceDefinition");
    let path = format!("{DEFINITION}?fieldManager=test&force=true");
    let media = "application/apply-patch+yaml";
    server
        .http(Method::PATCH, &path, media, deepest.to_string())
        .await
        .assert_code(200);

    for (value, expected) in [(0, 422), (1, 201)] {
        let spec = (2..56).fold(json!(value), |inner, _| json!({"a": inner}));
        server
            .post(WIDGETS, &widget("a", &spec))
            .await
            .assert_code(expected);
    }
}

fn array_definition(text: Value) -> Value {
    widgets(&json!({"type": "array", "items": {"type": "object", "properties": {"text": text}}}))
}

#[tokio::test]
async fn large_defaults_are_refused_but_stored_objects_stay_usable() {
    let server = TestServer::start().await;
    define(&server, array_definition(json!({"type": "string"}))).await;
    let spec = json!(vec![json!({}); 50]);
    create(&server, WIDGETS, widget("old", &spec)).await;

    let with_default = array_definition(json!({"type": "string", "default": "x".repeat(100_000)}));
    assert_eq!(merge(&server, DEFINITION, &with_default).await.code, 200);

    let path = format!("{WIDGETS}/old");
    wait_until("the stored object is read with defaults", async || {
        server.get(&path).await.body["spec"][0]["text"].is_string()
    })
    .await;

    let reply = server.post(WIDGETS, &widget("new", &spec)).await;
    reply.assert_refused(413, "more than 4 MiB");
    assert_eq!(merge(&server, &path, &json!({"spec": [{}]})).await.code, 200);
}
