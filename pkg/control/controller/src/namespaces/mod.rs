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

use self::apply::Progress;

/// Blocks the removal of a namespace until its content is deleted.
const FINALIZER: &str = "kubernetes";
/// The delay before a namespace is emptied. `kubectl delete -f` deletes a manifest's namespace first, and
/// fails for each further object that is already gone. Kubernetes waits 5 s.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The delay between the checks for remaining objects doubles, up to Kubernetes' interval for finalizers.
const RECHECK_FIRST: Duration = Duration::from_millis(100);
const RECHECK_MAX: Duration = Duration::from_secs(8);

pub(crate) enum Event {
    Namespace(Change<Namespace>),
    /// An attempt has left objects that are being deleted.
    ContentRemains(ObjectKey),
}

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
    /// The next attempts for these namespaces. The queue retries failed ones.
    deadlines: BTreeMap<ObjectKey, Instant>,
    recheck_delays: BTreeMap<ObjectKey, Duration>,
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
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "namespaces";
    const PERIOD: Duration = Duration::from_secs(10);

    fn watch(informers: &Informers) -> Events<Event> {
        Events::from_iter([changes(informers, Scope::default(), Event::Namespace)])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Namespace(change) => {
                for update in self.terminating.take(change, terminating_uid) {
                    self.recheck_delays.remove(&update.key);
                    if self.terminating.get(&update.key).is_some() {
                        self.deadlines.insert(update.key, Instant::now() + GRACE_PERIOD);
                    } else {
                        // Planning the key once more clears its back-off.
                        mark(update.key);
                    }
                }
            }
            Event::ContentRemains(key) if self.terminating.get(&key).is_some() => {
                let delay = self.recheck_delays.entry(key.clone()).or_insert(RECHECK_FIRST);
                self.deadlines.insert(key, Instant::now() + *delay);
                *delay = RECHECK_MAX.min(*delay * 2);
            }
            Event::ContentRemains(_) => {}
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

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        if apply::apply(&writer.client, &plan).await? == Progress::Waiting {
            let key = ObjectKey::new("", plan.namespace);
            writer.stored.push(Event::ContentRemains(key));
        }
        Ok(())
    }

    fn tick(&mut self, now: Instant, mark: Mark<'_, ObjectKey>) {
        for (key, _) in self.deadlines.extract_if(.., |_, deadline| *deadline <= now) {
            mark(key);
        }
    }

    fn next_tick(&self) -> Option<Instant> {
        self.deadlines.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_namespace_is_emptied_after_the_grace_period_and_checked_while_content_remains() {
        let namespace = serde_json::json!({
            "metadata": {"name": "a", "uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"finalizers": [FINALIZER]},
        });
        let change = Change::Apply(Arc::new(serde_json::from_value(namespace).unwrap()));
        let mut controller = NamespaceController::default();
        let mut marked = Vec::new();
        let before = Instant::now();

        controller.observe(Event::Namespace(change), &mut |key| marked.push(key.name));
        controller.tick(before, &mut |key| marked.push(key.name));
        assert!(marked.is_empty());

        controller.tick(controller.next_tick().unwrap(), &mut |key| marked.push(key.name));
        assert_eq!(marked, ["a"]);
        assert_eq!(controller.next_tick(), None);

        for attempts in 2..100 {
            controller.observe(Event::ContentRemains(ObjectKey::new("", "a")), &mut |key| {
                marked.push(key.name)
            });
            controller.tick(Instant::now() + RECHECK_MAX, &mut |key| marked.push(key.name));
            assert_eq!(marked.len(), attempts);
        }
    }
}
