//! `kubectl apply` of an object of every kind that the server stores, and of its next version.

use serde_json::{Value, json};
use svcnet_api::{Kind, registry};

use crate::harness::{TestServer, kubectls};

const OBJECTS: &str = include_str!("apply_every_kind.yaml");

fn object_of(kind: &Kind, objects: &[Value]) -> Value {
    let version = kind.api_version();
    let candidates: Vec<&Value> = objects
        .iter()
        .filter(|object| object["kind"] == kind.kind)
        .collect();
    assert!(!candidates.is_empty(), "no object of {version} {}", kind.kind);

    if let Some(&object) = candidates.iter().find(|object| object["apiVersion"] == version) {
        return object.clone();
    }

    // An older version has the same fields.
    let mut object = candidates[0].clone();
    object["apiVersion"] = json!(version);
    object["metadata"]["name"] = json!(kind.version);
    object
}

/// A document for each kind and version.
fn manifest(label: &str) -> String {
    let objects: Vec<Value> = serde_saphyr::from_str(OBJECTS).unwrap();

    let mut manifest = String::new();
    for kind in registry::kinds() {
        let mut object = object_of(kind, &objects);
        object["metadata"]["labels"] = json!({"v": label});

        // The first document has a separator too: kubectl parses input that begins with a brace as JSON.
        manifest.push_str(&format!("---\n{object}\n"));
    }
    manifest
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_every_kind_is_applied_and_changed() {
    for program in kubectls() {
        let mut server = TestServer::start().await;
        server.program = program;

        // The server may have it already.
        _ = server
            .kubectl_output(&["create", "namespace", "metallb-system"], "")
            .await;
        for (label, change) in [("first", "created"), ("second", "configured")] {
            let applied = server
                .kubectl_with_stdin(&["apply", "-f", "-"], &manifest(label))
                .await;
            assert!(applied.lines().all(|line| line.ends_with(change)), "{applied}");
        }

        server.stop().await;
    }
}
