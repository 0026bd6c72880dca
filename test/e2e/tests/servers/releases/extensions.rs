//! The extensions of a release: custom resources, admission, and the definitions of built-in kinds.

use std::fs;
use std::path::Path;

use kube::core::Status;
use serde_json::{Value, json};
use svcnet_api::Fields as _;

use super::compare;

const SHELVES: &str = "/apis/shop.example.org/v1/namespaces/shop/shelves";
const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";

/// Checks that the objects of `extensions.json` are served, and that their rules are in effect. The first
/// releases had no extensions.
pub(super) async fn assert_kept(client: &kube::Client, release: &Path) {
    let file = release.join("extensions.json");
    if !file.exists() {
        return;
    }

    let list: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
    let mut objects = list.list("items").to_vec();
    for object in &mut objects {
        if is_built_in_definition(object) {
            remove_schemas(object);
        }
    }
    compare(client, &objects).await;

    let accepted = try_create(client, SHELVES, &shelf(1)).await.unwrap();
    assert_eq!(accepted["spec"]["colour"], "grey");

    let refused = try_create(client, SHELVES, &shelf(101)).await.unwrap_err();
    assert!(refused.message.contains("at most 100 slots"), "{refused}");

    let draft = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "draft-1"},
    });
    let refused = try_create(client, CONFIG_MAPS, &draft).await.unwrap_err();
    assert!(refused.message.contains("drafts are not stored"), "{refused}");
}

fn is_built_in_definition(object: &Value) -> bool {
    let conditions = object["status"].list("conditions");
    conditions
        .iter()
        .any(|condition| condition["reason"] == "BuiltIn")
}

/// The schema of a built-in kind describes the running version, so the server updates it.
fn remove_schemas(definition: &mut Value) {
    let metadata = definition["metadata"].as_object_mut().unwrap();
    metadata.remove("resourceVersion");
    metadata.remove("generation");

    for version in definition["spec"]["versions"].as_array_mut().unwrap() {
        version.as_object_mut().unwrap().remove("schema");
    }
}

fn shelf(slots: u32) -> Value {
    json!({
        "apiVersion": "shop.example.org/v1",
        "kind": "Shelf",
        "metadata": {"name": "new"},
        "spec": {"slots": slots},
    })
}

/// A dry run, which leaves the release's data unchanged.
async fn try_create(client: &kube::Client, collection: &str, object: &Value) -> Result<Value, Box<Status>> {
    let request = http::Request::post(format!("{collection}?dryRun=All"))
        .header("content-type", "application/json")
        .body(object.to_string().into_bytes())
        .unwrap();

    match client.request(request).await {
        Ok(created) => Ok(created),
        Err(kube::Error::Api(status)) => Err(status),
        Err(error) => panic!("{error}"),
    }
}
