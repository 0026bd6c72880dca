//! A stored definition, with its kinds and schemas.

use std::sync::{Arc, OnceLock};

use serde_json::Value;
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_crd::definition::{self, Definition, Version};
use svcnet_crd::schema::{DefaultsTooLarge, Schema};
use svcnet_store::Entry;

use super::interner::Interner;
use crate::object::managed::Versions;

/// One revision of a CustomResourceDefinition.
#[derive(Debug)]
pub(crate) struct Installed {
    pub(crate) definition: Definition,
    pub(crate) entry: Entry,
    serving: Arc<Serving>,
}

/// The state that revisions with the same spec and accepted names share.
#[derive(Debug)]
struct Serving {
    /// Objects that were written after this revision are pruned and defaulted by these schemas.
    since: u64,
    /// In the order of the versions. Empty until the definition is established.
    kinds: Vec<&'static Kind>,
    schemas: Vec<OnceLock<anyhow::Result<Schema>>>,
}

/// One version of an installed definition.
#[derive(Debug, Clone)]
pub(crate) struct CustomKind {
    pub(crate) installed: Arc<Installed>,
    index: usize,
}

impl Installed {
    pub(super) fn new(
        definition: Definition,
        entry: Entry,
        before: Option<&Self>,
        interner: &mut Interner,
    ) -> Self {
        let serving = match before {
            Some(before) if has_same_serving_state(&before.definition, &definition) => before.serving.clone(),
            _ => {
                let kinds = if definition.is_established {
                    definition
                        .versions
                        .iter()
                        .map(|version| interner.kind(&definition, version))
                        .collect()
                } else {
                    Vec::new()
                };
                Arc::new(Serving {
                    since: entry.revision,
                    kinds,
                    schemas: definition.versions.iter().map(|_| OnceLock::new()).collect(),
                })
            }
        };

        Self {
            definition,
            entry,
            serving,
        }
    }

    /// The kinds of the versions that are served.
    pub(super) fn served(&self) -> impl Iterator<Item = &'static Kind> {
        self.definition
            .versions
            .iter()
            .zip(&self.serving.kinds)
            .filter(|(version, _)| version.served)
            .map(|(_, kind)| *kind)
    }

    /// A version, whether it is served or not.
    pub(crate) fn version(self: &Arc<Self>, name: &str) -> Option<CustomKind> {
        self.find(|version| version.name == name)
    }

    /// The version in which objects are written.
    pub(crate) fn storage(self: &Arc<Self>) -> Option<CustomKind> {
        self.find(|version| version.storage)
    }

    /// The version that an object has.
    pub(crate) fn version_of(self: &Arc<Self>, object: &Value) -> Option<CustomKind> {
        let (_, version) = object["apiVersion"].as_str()?.split_once('/')?;
        self.version(version)
    }

    fn find(self: &Arc<Self>, matches: impl Fn(&Version) -> bool) -> Option<CustomKind> {
        let index = self.definition.versions.iter().position(matches)?;
        if index >= self.serving.kinds.len() {
            return None;
        }

        Some(CustomKind {
            installed: self.clone(),
            index,
        })
    }

    fn schema(&self, index: usize) -> &anyhow::Result<Schema> {
        let name = &self.definition.versions[index].name;
        self.serving.schemas[index].get_or_init(|| {
            let source = definition::read_schema(&self.entry.value, name)?;
            Schema::new(&source)
        })
    }

    /// Whether both revisions serve objects in the same way.
    pub(crate) fn serves_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.serving, &other.serving)
    }

    /// Applies the current schema of its own version to a stored object.
    pub(crate) fn refresh(self: &Arc<Self>, object: &mut Value) -> Result<(), ApiError> {
        if let Some(version) = self.version_of(object) {
            // A stored object stays readable even if its defaults are too large.
            _ = version.prune_and_default(object)?;
        }
        Ok(())
    }
}

fn has_same_serving_state(before: &Definition, after: &Definition) -> bool {
    // A deletion increments the generation without changing the spec.
    let was_just_deleted = after.is_terminating && !before.is_terminating;
    let expected_generation = if was_just_deleted {
        before.generation + 1
    } else {
        before.generation
    };
    before.uid == after.uid
        && expected_generation == after.generation
        && before.accepted == after.accepted
        && before.is_established == after.is_established
}

impl CustomKind {
    pub(crate) fn kind(&self) -> &'static Kind {
        self.installed.serving.kinds[self.index]
    }

    pub(crate) fn version(&self) -> &Version {
        &self.installed.definition.versions[self.index]
    }

    /// The schema, which is compiled on first use.
    pub(crate) fn schema(&self) -> Result<&Schema, ApiError> {
        self.installed.schema(self.index).as_ref().map_err(|why| {
            let name = &self.installed.definition.name;
            ApiError::internal(format!(
                "the schema of the CustomResourceDefinition {name} is unusable: {why}"
            ))
        })
    }

    pub(super) fn schema_source(&self) -> Option<Value> {
        definition::read_schema(&self.installed.entry.value, &self.version().name).ok()
    }

    /// Prunes and defaults an object of this version, for a write.
    pub(crate) fn complete(&self, object: &mut Value) -> Result<(), ApiError> {
        self.prune_and_default(object)?.map_err(defaults_error)
    }

    /// Defaults an object of this version without pruning it.
    pub(crate) fn default(&self, object: &mut Value) -> Result<(), ApiError> {
        self.schema()?.try_default(object).map_err(defaults_error)
    }

    fn prune_and_default(&self, object: &mut Value) -> Result<Result<(), DefaultsTooLarge>, ApiError> {
        let schema = self.schema()?;
        schema.prune(object);
        if let Some(kind) = object.get_mut("kind") {
            *kind = self.kind().kind.into();
        }
        Ok(schema.try_default(object))
    }

    /// Whether a stored object can be served in this version as it is.
    pub(crate) fn is_current(&self, entry: &Entry) -> bool {
        let kind = self.kind();
        // Stored objects start with their `apiVersion`.
        let parts = ["{\"apiVersion\":\"", kind.group, "/", kind.version, "\""];
        let rest = parts
            .iter()
            .try_fold(&entry.value[..], |rest, part| rest.strip_prefix(part.as_bytes()));
        rest.is_some() && entry.revision > self.installed.serving.since
    }
}

fn defaults_error(error: DefaultsTooLarge) -> ApiError {
    ApiError::new(Reason::RequestEntityTooLarge, error.to_string())
}

impl Versions for CustomKind {
    fn schema_in(&self, api_version: &str) -> Option<&Schema> {
        let definition = &self.installed.definition;
        if definition.conversion.is_some() {
            return None;
        }

        let (_, name) = api_version.split_once('/')?;
        let index = definition
            .versions
            .iter()
            .position(|version| version.name == name)?;
        self.installed.schema(index).as_ref().ok()
    }
}
