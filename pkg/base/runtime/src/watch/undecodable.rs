//! Watched objects that even the [lenient](crate::client::lenient) decoder rejects.
//!
//! Such an object is unknown, not deleted. Its changes are skipped, so subscribers keep its last good state.
//! A list contains that state if there is a journal, and otherwise a [placeholder](is_placeholder).

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use svcnet_sync::Mutex;

use crate::Health;

/// The component in `/status`.
pub const COMPONENT: &str = "decoding";
/// The `resourceVersion` of placeholders. Clients cannot forge it, because the API server sets that field.
pub(crate) const PLACEHOLDER_VERSION: &str = "undecodable";
/// The maximum number of objects in `/status`.
const REPORTED_MAX: usize = 20;

/// The decoding error of each object, by a name such as `services default/web`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undecodable(pub BTreeMap<String, String>);

impl Undecodable {
    /// One message for each object.
    pub fn messages(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(object, error)| {
            format!(
                "cannot decode {object}: {error}. Its changes have no effect until it is corrected or deleted"
            )
        })
    }
}

/// Whether an item of [`Change::Reset`](crate::Change::Reset) is a placeholder, which only records that the
/// object exists.
pub fn is_placeholder(meta: &ObjectMeta) -> bool {
    meta.resource_version.as_deref() == Some(PLACEHOLDER_VERSION)
}

/// The undecodable objects of all watches of a process.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    health: Option<Health>,
    objects: Mutex<BTreeMap<String, Entry>>,
}

#[derive(Debug)]
struct Entry {
    error: String,
    /// The number of watches that report the object.
    watches: usize,
}

impl Registry {
    pub(crate) fn new(health: Health) -> Self {
        Self {
            health: Some(health),
            objects: Mutex::default(),
        }
    }

    fn add(&self, object: String, error: &str) {
        let mut objects = self.objects.lock();
        let entry = objects.entry(object).or_insert_with_key(|object| {
            tracing::warn!(
                object,
                reason = error,
                "cannot decode an object, keeping its last good state"
            );
            Entry {
                error: error.to_string(),
                watches: 0,
            }
        });
        entry.watches += 1;
        self.publish(&objects);
    }

    fn remove(&self, object: &str) {
        let mut objects = self.objects.lock();
        match objects.get_mut(object) {
            Some(entry) if entry.watches > 1 => entry.watches -= 1,
            _ => {
                objects.remove(object);
            }
        }
        self.publish(&objects);
    }

    fn publish(&self, objects: &BTreeMap<String, Entry>) {
        let Some(health) = &self.health else { return };
        let reported = objects
            .iter()
            .take(REPORTED_MAX)
            .map(|(object, entry)| (object.clone(), entry.error.clone()))
            .collect();

        let component = health.component(COMPONENT);
        component.set_facts(Undecodable(reported));
        component.ready();
    }
}

/// The undecodable objects of one watch. They are no longer reported when this is dropped.
#[derive(Debug)]
pub(crate) struct SkippedObjects {
    plural: String,
    /// Errors by the key of the object.
    errors: BTreeMap<String, String>,
    registry: Arc<Registry>,
}

impl SkippedObjects {
    pub(crate) fn new(plural: String, registry: Arc<Registry>) -> Self {
        Self {
            plural,
            errors: BTreeMap::new(),
            registry,
        }
    }

    pub(crate) fn insert(&mut self, key: String, error: String) {
        if !self.errors.contains_key(&key) {
            self.registry.add(format!("{} {key}", self.plural), &error);
            self.errors.insert(key, error);
        }
    }

    /// Call when an object was decoded or deleted.
    pub(crate) fn remove(&mut self, key: &str) {
        if self.errors.remove(key).is_some() {
            let object = format!("{} {key}", self.plural);
            tracing::info!(object, "the undecodable object was corrected or deleted");
            self.registry.remove(&object);
        }
    }

    /// Call with the errors of a complete list.
    pub(crate) fn replace(&mut self, errors: BTreeMap<String, String>) {
        let resolved: Vec<String> = self
            .errors
            .keys()
            .filter(|key| !errors.contains_key(*key))
            .cloned()
            .collect();
        for key in resolved {
            self.remove(&key);
        }
        for (key, error) in errors {
            self.insert(key, error);
        }
    }
}

impl Drop for SkippedObjects {
    fn drop(&mut self) {
        for key in self.errors.keys() {
            self.registry.remove(&format!("{} {key}", self.plural));
        }
    }
}
