//! The objects that the pods of each node refer to.
//!
//! The pods of a namespace mostly refer to the same objects, so each key is stored once for all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use svcnet_api::Fields as _;

use super::references;
use crate::index::Table;

#[derive(Debug, Default)]
pub(super) struct UsedObjects {
    /// The keys that any pod refers to.
    keys: BTreeSet<Arc<str>>,
    /// The number of references to each key, by node.
    nodes: BTreeMap<Arc<str>, BTreeMap<Arc<str>, usize>>,
    /// The references of each pod, by the pod's path.
    pods: BTreeMap<Arc<str>, PodReferences>,
}

#[derive(Debug)]
struct PodReferences {
    node: Arc<str>,
    keys: Box<[Arc<str>]>,
}

impl UsedObjects {
    /// Whether a pod of the node refers to the object with this [key](references::key).
    pub(super) fn contains(&self, node: &str, key: &str) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|counts| counts.contains_key(key))
    }
}

impl Table for UsedObjects {
    fn insert(&mut self, path: Arc<str>, pod: &Value) {
        let node = pod["spec"].text("nodeName");
        if node.is_empty() {
            return;
        }
        let keys = references::of_pod(pod);
        if keys.is_empty() {
            return;
        }

        let entry = self.nodes.entry(node.into());
        let node = entry.key().clone();

        let counts = entry.or_default();
        let mut interned = Vec::with_capacity(keys.len());
        for key in keys {
            let key = intern(&mut self.keys, &key);
            *counts.entry(key.clone()).or_default() += 1;
            interned.push(key);
        }

        let keys = interned.into_boxed_slice();
        self.pods.insert(path, PodReferences { node, keys });
    }

    fn remove(&mut self, path: &str) {
        let Some(PodReferences { node, keys }) = self.pods.remove(path) else {
            return;
        };
        let Some(counts) = self.nodes.get_mut(&node) else {
            return;
        };

        for key in keys {
            match counts.get_mut(&key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    counts.remove(&key);
                }
            }
            // No pod uses the key any more if the only other reference is in `self.keys`.
            if Arc::strong_count(&key) == 2 {
                self.keys.remove(&key);
            }
        }

        if counts.is_empty() {
            self.nodes.remove(&node);
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

fn intern(keys: &mut BTreeSet<Arc<str>>, key: &str) -> Arc<str> {
    if let Some(shared) = keys.get(key) {
        return shared.clone();
    }

    let shared = Arc::<str>::from(key);
    keys.insert(shared.clone());
    shared
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_uses_an_object_until_its_last_pod_that_refers_to_it_is_removed() {
        let key = references::key("secrets", "shop", "x");
        let mut used = UsedObjects::default();
        for (path, node) in [("a", "n1"), ("b", "n1"), ("c", "n2"), ("d", "")] {
            let spec = json!({"nodeName": node, "imagePullSecrets": [{"name": "x"}, {"name": "x"}]});
            used.insert(
                path.into(),
                &json!({"metadata": {"namespace": "shop"}, "spec": spec}),
            );
        }

        assert!(!used.contains("n3", &key));
        assert!(!used.contains("", &key));

        used.remove("a");
        used.remove("a");
        assert!(used.contains("n1", &key));

        used.remove("b");
        assert!(!used.contains("n1", &key));
        assert!(used.contains("n2", &key));

        used.remove("c");
        assert!(used.keys.is_empty());
        assert!(used.nodes.is_empty());
        assert!(used.pods.is_empty());
    }
}
