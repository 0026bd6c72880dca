//! The order of list items after a strategic merge patch. The reference is `kubectl patch --local`, which
//! runs kube-apiserver's code.

use http::Method;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::harness::TestServer;

const TEMPLATES: &str = "/api/v1/namespaces/default/podtemplates";
/// Each container's `env` is one case, so that one run of kubectl covers many.
const CASES: usize = 60;

/// Distinct names in random order.
fn names(rng: &mut StdRng) -> Vec<&'static str> {
    let mut names = vec!["a", "b", "c", "d", "e", "f", "g"];
    names.shuffle(rng);
    names.truncate(rng.random_range(1..=5));
    names
}

fn finalizers(rng: &mut StdRng) -> Vec<String> {
    names(rng)
        .iter()
        .map(|name| format!("example.com/{name}"))
        .collect()
}

fn container(index: usize, rng: &mut StdRng) -> Value {
    let mut env: Vec<Value> = names(rng)
        .iter()
        .map(|name| json!({"name": name, "value": "old"}))
        .collect();
    if rng.random_bool(0.2) {
        // Merge keys need not be unique.
        env.push(json!({"name": env[0]["name"], "value": "duplicate"}));
    }
    json!({"name": format!("c{index}"), "image": "i", "env": env})
}

fn container_patch(index: usize, existing: &Value, rng: &mut StdRng) -> Value {
    let has_order = rng.random_bool(0.5);
    let mut changed = Vec::new();
    let mut deleted = Vec::new();
    let mut order = Vec::new();
    for name in names(rng) {
        if rng.random_bool(0.25) {
            deleted.push(json!({"name": name, "$patch": "delete"}));
            continue;
        }

        let exists = existing["env"]
            .as_array()
            .unwrap()
            .iter()
            .any(|item| item["name"] == name);

        if !exists || rng.random_bool(0.6) {
            changed.push(json!({"name": name, "value": "new"}));
        }

        order.push(json!({"name": name}));
    }

    changed.extend(deleted);
    let mut patch = json!({"name": format!("c{index}"), "env": changed});
    if has_order && !order.is_empty() {
        patch["$setElementOrder/env"] = order.into();
    }

    patch
}

fn containers_of(object: &Value) -> &[Value] {
    object["template"]["spec"]["containers"].as_array().unwrap()
}

/// An empty list may be omitted.
fn env_of(container: &Value) -> Vec<Value> {
    container["env"].as_array().cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn strategic_merge_patches_order_lists_as_kubectl_does() {
    let server = TestServer::start().await;
    for seed in 0..8 {
        let mut rng = StdRng::seed_from_u64(seed);
        let containers: Vec<Value> = (0..CASES).map(|index| container(index, &mut rng)).collect();

        // Some containers stay unnamed, and some are new.
        let mut patches: Vec<Value> = (5..CASES)
            .map(|index| container_patch(index, &containers[index], &mut rng))
            .collect();
        patches.extend((CASES..CASES + 3).map(|index| container(index, &mut rng)));
        patches.shuffle(&mut rng);

        let object = json!({
            "apiVersion": "v1",
            "kind": "PodTemplate",
            "metadata": {"name": format!("t{seed}"), "finalizers": finalizers(&mut rng)},
            "template": {"spec": {"containers": containers}},
        });
        let patch = json!({
            "metadata": {"finalizers": finalizers(&mut rng)},
            "template": {"spec": {"containers": patches}},
        })
        .to_string();

        let local = ["patch", "--local", "-f", "-", "-o", "json", "-p", &patch];
        let expected: Value =
            serde_json::from_str(&server.kubectl_with_stdin(&local, &object.to_string()).await).unwrap();
        server.post(TEMPLATES, &object).await.assert_code(201);

        let path = format!("{TEMPLATES}/t{seed}");
        let strategic = "application/strategic-merge-patch+json";
        let patched = server
            .http(Method::PATCH, &path, strategic, patch)
            .await
            .assert_code(200);

        assert_eq!(
            patched["metadata"]["finalizers"], expected["metadata"]["finalizers"],
            "seed {seed}"
        );
        assert_eq!(
            containers_of(&patched).len(),
            containers_of(&expected).len(),
            "seed {seed}"
        );
        for (actual, expected) in containers_of(&patched).iter().zip(containers_of(&expected)) {
            assert_eq!(actual["name"], expected["name"], "seed {seed}");
            assert_eq!(env_of(actual), env_of(expected), "seed {seed}");
        }
    }

    server.stop().await;
}
