//! Decides whether a Namespace or CustomResourceDefinition may be deleted, which would delete its contents.
//!
//! A file's own objects are deleted first, so whatever remains is someone else's, or is about to be collected
//! as garbage. Either way, only an empty one is deleted.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use svcnet_model::meta;

use crate::cluster::{Cluster, Collection, Error, decode};
use crate::manifest::{ANNOTATION_CREATED, ANNOTATION_FILE, ObjectRef, Stage};

/// Why an object that was removed from its file is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    NotCreated,
    /// A file has this object, which may not exist yet.
    Declared(ObjectRef),
    Occupant(ObjectRef),
    /// A controller deletes this object if its owner is gone.
    Dependent(ObjectRef),
    Unknown(Error),
}

#[derive(Deserialize)]
struct Definition {
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    group: String,
    names: Names,
    versions: Vec<Version>,
}

#[derive(Deserialize)]
struct Names {
    kind: String,
    plural: String,
}

#[derive(Deserialize)]
struct Version {
    name: String,
    served: bool,
    storage: bool,
}

#[derive(Deserialize)]
struct Page {
    metadata: PageMetadata,
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(default, rename = "continue")]
    next: String,
}

#[derive(Deserialize)]
struct Item {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    name: String,
    namespace: Option<String>,
    annotations: BTreeMap<String, IgnoredAny>,
    owner_references: Vec<IgnoredAny>,
    deletion_timestamp: Option<String>,
}

/// `stored` is the object in the cluster, and `declared` are the objects of all files.
pub(crate) async fn obstacle(
    cluster: &Cluster,
    object: &ObjectRef,
    stored: &Value,
    declared: &[&ObjectRef],
) -> Option<Obstacle> {
    if object.stage() != Stage::Prerequisite || meta::is_terminating(stored) {
        return None;
    }

    let found = if object.is_namespace() {
        in_namespace(cluster, stored, declared).await
    } else {
        in_definition(cluster, stored, declared).await
    };
    found.unwrap_or_else(|error| Some(Obstacle::Unknown(error)))
}

async fn in_namespace(
    cluster: &Cluster,
    stored: &Value,
    declared: &[&ObjectRef],
) -> Result<Option<Obstacle>, Error> {
    let name = meta::name(stored);
    if let Some(&object) = declared
        .iter()
        .find(|object| object.namespace.as_deref() == Some(name))
    {
        return Ok(Some(Obstacle::Declared(object.clone())));
    }
    if meta::annotation(stored, ANNOTATION_CREATED) != Some(meta::uid(stored)) {
        return Ok(Some(Obstacle::NotCreated));
    }

    for collection in cluster.namespaced_collections().await? {
        let is_events =
            collection.kind == "Event" && matches!(&*collection.api_version, "v1" | "events.k8s.io/v1");
        if !is_events && let Some(obstacle) = in_collection(cluster, &collection, Some(name)).await? {
            return Ok(Some(obstacle));
        }
    }
    Ok(None)
}

async fn in_definition(
    cluster: &Cluster,
    stored: &Value,
    declared: &[&ObjectRef],
) -> Result<Option<Obstacle>, Error> {
    let Definition { spec } = decode(meta::name(stored), stored)?;
    let instance = declared
        .iter()
        .find(|object| object.group() == spec.group && object.kind == spec.names.kind);
    if let Some(&object) = instance {
        return Ok(Some(Obstacle::Declared(object.clone())));
    }

    // The stored version needs no conversion webhook, which may have been deleted with the same edit.
    let served = spec.versions.iter().filter(|version| version.served);
    let version = served
        .max_by_key(|version| version.storage)
        .ok_or_else(|| Error::NoSuchKind(spec.group.clone()))?;
    let collection = Collection {
        api_version: format!("{}/{}", spec.group, version.name),
        kind: spec.names.kind,
        plural: spec.names.plural,
    };
    in_collection(cluster, &collection, None).await
}

async fn in_collection(
    cluster: &Cluster,
    collection: &Collection,
    namespace: Option<&str>,
) -> Result<Option<Obstacle>, Error> {
    let mut next = String::new();
    loop {
        let page = cluster.page(collection, namespace, &next).await?;
        let page: Page = decode(&collection.plural, &page)?;
        let mut items = page.items.into_iter().flatten();
        let obstacle = items.find_map(|item| classify(collection, item.metadata));

        next = page.metadata.next;
        if obstacle.is_some() || next.is_empty() {
            return Ok(obstacle);
        }
    }
}

/// Returns `None` for an object that nobody would miss.
fn classify(collection: &Collection, metadata: Metadata) -> Option<Obstacle> {
    let is_in_every_namespace = matches!(
        (&*collection.api_version, &*collection.kind, &*metadata.name),
        ("v1", "ServiceAccount", "default") | ("v1", "ConfigMap", "kube-root-ca.crt")
    );
    let is_from_file = metadata.annotations.contains_key(ANNOTATION_FILE);
    if metadata.deletion_timestamp.is_some() || (is_in_every_namespace && !is_from_file) {
        return None;
    }

    let object = ObjectRef {
        api_version: collection.api_version.clone(),
        kind: collection.kind.clone(),
        namespace: metadata.namespace,
        name: metadata.name,
    };
    // Endpoints go with their Service, but have no reference to it.
    if metadata.owner_references.is_empty() && object.kind != "Endpoints" {
        return Some(Obstacle::Occupant(object));
    }
    Some(Obstacle::Dependent(object))
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotCreated => f.write_str("nothing shows that the manifests folder created it"),
            Self::Declared(object) => write!(f, "a file still has {object}"),
            Self::Occupant(object) | Self::Dependent(object) => write!(f, "it still holds {object}"),
            Self::Unknown(error) => write!(f, "its contents cannot be listed: {error}"),
        }
    }
}
