//! Deletes all objects in a namespace that is being deleted, of every kind that the server has, and then the
//! namespace.

mod apply;
mod conditions;
mod discovery;

use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use svcnet_api::types::ObjectKey;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Index, Informers, Scope};
use tokio::time::Instant;

/// Blocks the removal of a namespace until its content is deleted.
const FINALIZER: &str = "kubernetes";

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
    deleting: Index<String>,
}

fn deleting(namespace: &Namespace) -> Option<String> {
    namespace.metadata.deletion_timestamp.as_ref()?;
    let finalizers = namespace.spec.as_ref()?.finalizers.as_ref()?;
    let is_ours = finalizers.iter().any(|finalizer| finalizer == FINALIZER);
    namespace.metadata.uid.clone().filter(|_| is_ours)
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
        for update in self.deleting.take(change, deleting) {
            mark(update.key);
        }
    }

    fn is_synced(&self) -> bool {
        self.deleting.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        Some(Plan {
            namespace: key.name.clone(),
            uid: self.deleting.get(key)?.clone(),
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Change<Namespace>>) -> Result<(), kube::Error> {
        apply::apply(&writer.client, &plan).await
    }

    /// Objects with finalizers may take a while.
    fn tick(&mut self, _: Instant, mark: Mark<'_, ObjectKey>) {
        self.deleting.iter().for_each(|(key, _)| mark(key.clone()));
    }
}
