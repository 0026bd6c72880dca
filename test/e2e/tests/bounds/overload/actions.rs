//! Requests whose cost is not in their own body: reads and small changes of large objects, and clients that
//! stall.

use std::fmt;

use http::Method;
use serde_json::json;

use super::shapes::Target;
use crate::bounds::client::Request;

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const WATCH: &str = "watch=1&timeoutSeconds=2";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Get,
    GetTable,
    GetMetadata,
    List,
    ListPage,
    ListGzip,
    ListYaml,
    ListTable,
    ListMetadata,
    ListByLabel,
    ListByField,
    Watch,
    WatchTable,
    WatchMetadata,
    WatchByLabel,
    SmallMergePatch,
    SmallJsonPatch,
    SmallApply,
    Delete,
    DeleteCollection,
    StalledGet,
    StalledList,
    StalledWatch,
    /// The last byte of a body with a declared length arrives late.
    StalledUpload,
    StalledChunkedUpload,
    /// Stores a large object, changes it, and deletes it.
    Churn,
    /// Makes the server list the objects of the APIService.
    DeleteNamespace,
}

/// A large object that exists until the end of the test.
#[derive(Debug, Clone)]
pub(super) struct StoredObject {
    pub(super) target: Target,
    pub(super) name: String,
}

/// The name in the report, and in `SVCNET_OVERLOAD_ONLY`.
impl fmt::Display for Action {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, out)
    }
}

impl Action {
    pub(super) const ALL: [Self; 27] = [
        Self::Get,
        Self::GetTable,
        Self::GetMetadata,
        Self::List,
        Self::ListPage,
        Self::ListGzip,
        Self::ListYaml,
        Self::ListTable,
        Self::ListMetadata,
        Self::ListByLabel,
        Self::ListByField,
        Self::Watch,
        Self::WatchTable,
        Self::WatchMetadata,
        Self::WatchByLabel,
        Self::SmallMergePatch,
        Self::SmallJsonPatch,
        Self::SmallApply,
        Self::Delete,
        Self::DeleteCollection,
        Self::StalledGet,
        Self::StalledList,
        Self::StalledWatch,
        Self::StalledUpload,
        Self::StalledChunkedUpload,
        Self::Churn,
        Self::DeleteNamespace,
    ];

    /// The request for a stored object or its collection, if the action is one. Changes are dry runs.
    pub(super) fn request(self, stored: &StoredObject) -> Option<Request> {
        let collection = stored.target.collection();
        let object = format!("{collection}/{}", stored.name);
        let dry_run = format!("{object}?dryRun=All&fieldManager=small");

        let request = match self {
            Self::Get | Self::StalledGet => Request::get(object),
            Self::GetTable => get_as(TABLE, format!("{object}?includeObject=Object")),
            Self::GetMetadata => get_as(METADATA, object),
            Self::List | Self::StalledList => Request::get(collection),
            Self::ListPage => Request::get(format!("{collection}?limit=5")),
            Self::ListGzip => Request::get(collection).with_header("accept-encoding", "gzip"),
            Self::ListYaml => get_as("application/yaml, application/json", collection.to_string()),
            Self::ListTable => get_as(TABLE, format!("{collection}?includeObject=Object")),
            Self::ListMetadata => get_as(METADATA_LIST, collection.to_string()),
            Self::ListByLabel => Request::get(format!("{collection}?labelSelector=app%21%3Dother")),
            Self::ListByField => Request::get(format!("{collection}?fieldSelector=metadata.name%21%3Dother")),
            Self::Watch => Request::get(format!("{collection}?{WATCH}")),
            Self::WatchTable => get_as(TABLE, format!("{collection}?{WATCH}")),
            Self::WatchMetadata => get_as(METADATA, format!("{collection}?{WATCH}")),
            Self::WatchByLabel => Request::get(format!("{collection}?{WATCH}&labelSelector=app%21%3Dother")),
            Self::StalledWatch => Request::get(format!("{collection}?watch=1")),
            Self::SmallMergePatch => Request::json(
                Method::PATCH,
                dry_run,
                &json!({"metadata": {"annotations": {"a": "b"}}}),
            ),
            Self::SmallJsonPatch => {
                let patch = json!([{"op": "add", "path": "/metadata/labels/a", "value": "b"}]);
                Request::new(Method::PATCH, dry_run)
                    .with_body("application/json-patch+json", patch.to_string())
            }
            Self::SmallApply => {
                let base = stored.target.base(&stored.name);
                let applied = json!({
                    "apiVersion": base["apiVersion"],
                    "kind": base["kind"],
                    "metadata": {"name": stored.name, "annotations": {"a": "b"}},
                });
                Request::new(Method::PATCH, dry_run)
                    .with_body("application/apply-patch+yaml", applied.to_string())
            }
            Self::Delete => Request::new(Method::DELETE, format!("{object}?dryRun=All")),
            Self::DeleteCollection => Request::new(Method::DELETE, format!("{collection}?dryRun=All")),
            Self::StalledUpload | Self::StalledChunkedUpload | Self::Churn | Self::DeleteNamespace => {
                return None;
            }
        };
        Some(request)
    }

    pub(super) fn stalls_reading(self) -> bool {
        matches!(self, Self::StalledGet | Self::StalledList | Self::StalledWatch)
    }
}

fn get_as(media_type: &str, path: String) -> Request {
    Request::get(path).with_header("accept", media_type)
}
