//! The order of list items after a strategic merge patch. The reference is `kubectl patch --local`, which
//! runs kube-apiserver's code.

use http::Method;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::harness::Running;

const TEMPLATES: &str = "/api/v1/namespaces/default/podtemplates";
/// Each container's `env` is one case, so that one run of kubectl covers many.
const CASES: usize = 60;

/// Distinct names in random order.
fn names(random: &mut StdRng) -> Vec<&'static str> {
    let mut names = vec!["a", "b", "c", "d", "e", "f", "g"];
    names.shuffle(random);
    names.truncate(random.random_range(1..=5));
    names
}

fn finalizers(random: &mut StdRng) -> Vec<String> {
    names(random)
        .iter()
        .map(|name| format!("example.com/{name}"))
        .collect()
}

fn container(at: usize, random: &mut StdRng) -> Value {
    let mut env: Vec<Value> = names(random)
        .iter()
        .map(|name| json!({"name": name, "value": "old"}))
        .collect();
    if random.random_bool(0.2) {
        // Merge keys need not be unique.
        env.push(json!({"name": env[0]["name"], "value": "duplicate"}));
    }
    json!({"name": format!("c{at}"), "image": "i", "env": env})
}

fn container_patch(at: usize, existing: &Value, random: &mut StdRng) -> Value {
    let has_order = random.random_bool(0.5);
    let (mut changed, mut deleted, mut order) = (Vec::new(), Vec::new(), Vec::new());
    for name in names(random) {
        if random.random_bool(0.25) {
            deleted.push(json!({"name": name, "$patch": "delete"}));
            continue;
        }
        let exists = existing["env"]
            .as_array()
            .unwrap()
            .iter()
            .any(|item| item["name"] == name);
        if !exists || random.random_bool(0.6) {
            changed.push(json!({"name": name, "value": "new"}));
        }
        order.push(json!({"name": name}));
    }

    changed.extend(deleted);
    let mut patch = json!({"name": format!("c{at}"), "env": changed});
    if has_order && !order.is_empty() {
        patch["$setElementOrder/env"] = order.into();
    }
    patch
}

fn lists(object: &Value) -> Vec<Value> {
    let containers = object["template"]["spec"]["containers"]
        .as_array()
        .unwrap()
        .iter();
    let lists = containers.map(|c| json!([c["name"], c["env"].as_array().cloned().unwrap_or_default()]));
    lists.chain([object["metadata"]["finalizers"].clone()]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn strategic_merge_patches_order_lists_as_kubectl_does() {
    let server = Running::start().await;
    for seed in 0..8 {
        let mut random = StdRng::seed_from_u64(seed);
        let containers: Vec<Value> = (0..CASES).map(|at| container(at, &mut random)).collect();
        // Some containers stay unnamed, and some are new.
        let mut patches: Vec<Value> = (5..CASES)
            .map(|at| container_patch(at, &containers[at], &mut random))
            .collect();
        patches.extend((CASES..CASES + 3).map(|at| container(at, &mut random)));
        patches.shuffle(&mut random);
        let object = json!({
            "apiVersion": "v1", "kind": "PodTemplate",
            "metadata": {"name": format!("t{seed}"), "finalizers": finalizers(&mut random)},
            "template": {"spec": {"containers": containers}},
        });
        let patch = json!({
            "metadata": {"finalizers": finalizers(&mut random)}, "template": {"spec": {"containers": patches}},
        })
        .to_string();

        let local = ["patch", "--local", "-f", "-", "-o", "json", "-p", &patch];
        let expected: Value =
            serde_json::from_str(&server.kubectl_in(&local, &object.to_string()).await).unwrap();
        let (code, created) = server.post(TEMPLATES, &object).await;
        assert_eq!(code, 201, "{created}");
        let (path, strategic) = (
            format!("{TEMPLATES}/t{seed}"),
            "application/strategic-merge-patch+json",
        );
        let (code, patched) = server.http(Method::PATCH, &path, strategic, patch).await;
        assert_eq!(code, 200, "{patched}");

        for (got, expected) in lists(&patched).iter().zip(lists(&expected)) {
            assert_eq!(*got, expected, "seed {seed}");
        }
    }
    server.stop().await;
}
