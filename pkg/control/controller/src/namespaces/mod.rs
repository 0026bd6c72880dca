//! Deletes all objects in a namespace that is being deleted, of every kind that the server has, and then the
//! namespace.

mod apply;
mod conditions;
mod content;
mod discovery;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Index, Informers, Scope};
use tokio::time::Instant;

/// Blocks the removal of a namespace until its content is deleted.
const FINALIZER: &str = "kubernetes";
/// The delay before a namespace is emptied. `kubectl delete -f` deletes a manifest's namespace first, and
/// fails for each further object that is already gone. Kubernetes waits 5 s.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    namespace: String,
    uid: String,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "empty and finalize namespace {}", self.namespace)
    }
}

#[derive(Default)]
pub(crate) struct NamespaceController {
    /// The uids of namespaces that are being deleted.
    terminating: Index<String>,
    /// The deadlines of the grace periods of these namespaces.
    grace_deadlines: BTreeMap<ObjectKey, Instant>,
}

fn terminating_uid(namespace: &Namespace) -> Option<String> {
    let is_terminating = namespace.metadata.deletion_timestamp.is_some();
    let finalizers = namespace.spec.as_ref()?.finalizers.as_ref()?;
    if !is_terminating || !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        return None;
    }
    namespace.metadata.uid.clone()
}

impl Controller for NamespaceController {
    type Key = ObjectKey;
    type Event = Change<Namespace>;
    type Plan = Plan;

    const NAME: &'static str = "namespaces";
    const PERIOD: Duration = Duration::from_secs(10);

    fn watch(informers: &Informers) -> Events<Change<Namespace>> {
        Events::from_iter([changes(informers, Scope::default(), |change| change)])
    }

    fn observe(&mut self, change: Change<Namespace>, mark: Mark<'_, ObjectKey>) {
        for update in self.terminating.take(change, terminating_uid) {
            if self.terminating.get(&update.key).is_some() {
                self.grace_deadlines
                    .insert(update.key, Instant::now() + GRACE_PERIOD);
            } else {
                // Planning the key once more clears its back-off.
                mark(update.key);
            }
        }
    }

    fn is_synced(&self) -> bool {
        self.terminating.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        Some(Plan {
            namespace: key.name.clone(),
            uid: self.terminating.get(key)?.clone(),
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Change<Namespace>>) -> Result<(), kube::Error> {
        apply::apply(&writer.client, &plan).await
    }

    /// Requeues the namespaces whose grace period has passed, because objects with finalizers may remain.
    fn tick(&mut self, now: Instant, mark: Mark<'_, ObjectKey>) {
        self.grace_deadlines.retain(|_, end| *end > now);

        for (key, _) in self.terminating.iter() {
            if !self.grace_deadlines.contains_key(key) {
                mark(key.clone());
            }
        }
    }

    fn next_tick(&self) -> Option<Instant> {
        self.grace_deadlines.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_namespace_is_emptied_after_the_grace_period() {
        let namespace = serde_json::json!({
            "metadata": {"name": "a", "uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"finalizers": [FINALIZER]},
        });
        let change = Change::Apply(Arc::new(serde_json::from_value(namespace).unwrap()));
        let mut controller = NamespaceController::default();
        let mut marked = Vec::new();
        let before = Instant::now();

        controller.observe(change, &mut |key| marked.push(key.name));
        controller.tick(before, &mut |key| marked.push(key.name));
        assert!(marked.is_empty());

        controller.tick(controller.next_tick().unwrap(), &mut |key| marked.push(key.name));
        assert_eq!(marked, ["a"]);
        assert_eq!(controller.next_tick(), None);
    }
}
