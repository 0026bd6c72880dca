//! The requests to the API server, for objects of any kind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::{Method, Request, StatusCode, header};
use kube::client::Body;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use svcnet_model::meta;
use svcnet_model::read::config_map;
use svcnet_runtime::reason;

use crate::manifest::{ANNOTATION_CREATED, ANNOTATION_FILE, Checksum, Document, ObjectRef};
use crate::record::Record;

const FIELD_MANAGER: &str = "svcnet-manifests";
/// The records are ConfigMaps in this collection.
const RECORDS: &str = "/api/v1/namespaces/kube-system/configmaps";
const FILE_KEY: &str = "file";
const RECORD_KEY: &str = "record.json";
const GENERATION_KEY: &str = "generation";
/// The first few objects nearly always show whether a collection is in use, and each may have a megabyte.
const PAGE_SIZE: usize = 10;
/// Longer than the maximum timeout of a webhook, whose error is more useful.
const TIMEOUT: Duration = Duration::from_secs(35);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("the cluster has no such kind in {0}")]
    NoSuchKind(String),
    #[error("{message}")]
    Status { code: StatusCode, message: String },
    #[error("the request to the API server failed: {0}")]
    Transport(String),
    #[error("the ConfigMap kube-system/{0} is not a valid record")]
    InvalidRecord(String),
}

pub(crate) struct ApplyResult {
    pub(crate) uid: String,
    /// The server's warnings, such as those about unknown fields.
    pub(crate) warnings: Vec<String>,
}

pub(crate) struct StoredRecord {
    pub(crate) record: Record,
    /// `None` if the file has no record yet.
    resource_version: Option<String>,
}

/// The objects of one kind.
pub(crate) struct Collection {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) plural: String,
}

/// A client for one pass over the folder. Kinds may change between passes.
pub(crate) struct Cluster {
    client: kube::Client,
    /// By `apiVersion`.
    discovered: BTreeMap<String, Result<Vec<Resource>, Error>>,
}

/// The discovery document of an `apiVersion`.
#[derive(Deserialize)]
struct ResourceList {
    resources: Vec<Resource>,
}

#[derive(Debug, Deserialize)]
struct Resource {
    name: String,
    kind: String,
    namespaced: bool,
    verbs: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct GroupList {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    versions: Vec<GroupVersion>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupVersion {
    group_version: String,
}

/// The body of an error response.
#[derive(Deserialize)]
struct Status {
    message: String,
}

/// The body of a request.
struct Payload<'a> {
    media_type: &'static str,
    value: &'a Value,
}

impl<'a> Payload<'a> {
    fn json(value: &'a Value) -> Self {
        Self {
            media_type: "application/json",
            value,
        }
    }
}

struct Response {
    code: StatusCode,
    body: Value,
    warnings: Vec<String>,
}

impl Cluster {
    pub(crate) fn new(client: kube::Client) -> Self {
        Self {
            client,
            discovered: BTreeMap::new(),
        }
    }

    /// Creates or updates an object by server-side apply. The file wins conflicts with other managers.
    pub(crate) async fn apply(&mut self, document: &Document) -> Result<ApplyResult, Error> {
        let path = self.path(&document.object).await?;
        let response = self.apply_at(&path, &document.value).await?;
        let uid = meta::uid(&response.body).to_string();

        // The annotation is not part of the applied fields, so later applies keep it.
        if response.code == StatusCode::CREATED && document.object.is_namespace() {
            let payload = Payload {
                media_type: "application/merge-patch+json",
                value: &json!({"metadata": {"annotations": {ANNOTATION_CREATED: uid}}}),
            };
            let path = format!("{path}?fieldManager={FIELD_MANAGER}-creation");
            self.send(Method::PATCH, &path, Some(payload)).await?;
        }

        Ok(ApplyResult {
            uid,
            warnings: response.warnings,
        })
    }

    async fn apply_at(&self, path: &str, value: &Value) -> Result<Response, Error> {
        let path = format!("{path}?fieldManager={FIELD_MANAGER}&force=true");
        let payload = Payload {
            media_type: "application/apply-patch+yaml",
            value,
        };
        self.send(Method::PATCH, &path, Some(payload)).await
    }

    /// Returns an object, if it exists and was last applied from `file`.
    pub(crate) async fn get_if_applied_from(
        &mut self,
        object: &ObjectRef,
        file: &str,
    ) -> Result<Option<Value>, Error> {
        let path = match self.path(object).await {
            Err(Error::NoSuchKind(_)) => return Ok(None),
            path => path?,
        };

        let found = self.get(&path).await?;
        Ok(found.filter(|found| meta::annotation(found, ANNOTATION_FILE) == Some(file)))
    }

    /// The kinds that are deleted with a Namespace, each in one version. Fails if a group is unavailable.
    pub(crate) async fn namespaced_collections(&self) -> Result<Vec<Collection>, Error> {
        let list: GroupList = decode("/apis", &self.send(Method::GET, "/apis", None).await?.body)?;
        let core = Group {
            versions: vec![GroupVersion {
                group_version: "v1".to_string(),
            }],
        };

        let mut collections = Vec::new();
        for group in [core].into_iter().chain(list.groups) {
            let mut seen = BTreeSet::new();
            for GroupVersion { group_version } in group.versions {
                for resource in self.discover(&base_path(&group_version)).await? {
                    let is_deleted = resource.verbs.iter().flatten().any(|verb| verb == "delete");
                    let is_content = resource.namespaced && is_deleted && !resource.name.contains('/');
                    if is_content && seen.insert(resource.name.clone()) {
                        collections.push(Collection {
                            api_version: group_version.clone(),
                            kind: resource.kind,
                            plural: resource.name,
                        });
                    }
                }
            }
        }
        Ok(collections)
    }

    /// One page of a list. `next` is the previous page's token, or empty.
    pub(crate) async fn page(
        &self,
        collection: &Collection,
        namespace: Option<&str>,
        next: &str,
    ) -> Result<Value, Error> {
        let mut base = base_path(&collection.api_version);
        if let Some(namespace) = namespace {
            base = format!("{base}/namespaces/{}", escape(namespace));
        }

        let plural = escape(&collection.plural);
        let path = format!("{base}/{plural}?limit={PAGE_SIZE}&continue={}", escape(next));
        Ok(self.send(Method::GET, &path, None).await?.body)
    }

    /// The generation of a server's folder. It is apart from the records, because earlier releases drop
    /// unknown fields from those.
    pub(crate) async fn generation(&self, server: &str) -> Result<Option<u64>, Error> {
        let name = generation_name(server);
        let found = self.get(&format!("{RECORDS}/{name}")).await?;
        found
            .map(|found| config_map::entry(&found, GENERATION_KEY).parse())
            .transpose()
            .map_err(|_| Error::InvalidRecord(name))
    }

    pub(crate) async fn save_generation(&self, server: &str, generation: u64) -> Result<(), Error> {
        let name = generation_name(server);
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name},
            "data": {"server": server, GENERATION_KEY: generation.to_string()},
        });
        self.apply_at(&format!("{RECORDS}/{name}"), &object)
            .await
            .map(drop)
    }

    pub(crate) async fn delete(&mut self, object: &ObjectRef, uid: &str) -> Result<(), Error> {
        let path = self.path(object).await?;
        let options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "propagationPolicy": "Background",
            "preconditions": {"uid": uid},
        });

        let response = self
            .send(Method::DELETE, &path, Some(Payload::json(&options)))
            .await;
        not_found_as_none(response).map(drop)
    }

    pub(crate) async fn record(&self, file: &str) -> Result<StoredRecord, Error> {
        let name = record_name(file);
        let Some(found) = self.get(&format!("{RECORDS}/{name}")).await? else {
            return Ok(StoredRecord {
                record: Record::default(),
                resource_version: None,
            });
        };

        let record = serde_json::from_str(config_map::entry(&found, RECORD_KEY))
            .map_err(|_| Error::InvalidRecord(name))?;
        Ok(StoredRecord {
            record,
            resource_version: Some(meta::resource_version(&found).to_string()),
        })
    }

    /// Fails if another server has changed the record since it was read.
    pub(crate) async fn save(
        &self,
        file: &str,
        stored: &mut StoredRecord,
        record: Record,
    ) -> Result<(), Error> {
        if stored.record == record {
            return Ok(());
        }

        let name = record_name(file);
        let mut object_meta = Map::new();
        object_meta.insert("name".into(), json!(name));
        object_meta.insert(
            "labels".into(),
            json!({"app.kubernetes.io/managed-by": FIELD_MANAGER}),
        );
        if let Some(version) = &stored.resource_version {
            object_meta.insert("resourceVersion".into(), json!(version));
        }

        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": object_meta,
            "data": {FILE_KEY: file, RECORD_KEY: json!(record).to_string()},
        });

        let response = if stored.resource_version.is_some() {
            let path = format!("{RECORDS}/{name}");
            self.send(Method::PUT, &path, Some(Payload::json(&object)))
                .await?
        } else {
            self.send(Method::POST, RECORDS, Some(Payload::json(&object)))
                .await?
        };

        stored.record = record;
        stored.resource_version = Some(meta::resource_version(&response.body).to_string());
        Ok(())
    }

    /// Removes a server from the record of a file, and deletes the record with its last server.
    pub(crate) async fn retire(&self, file: &str, server: &str) -> Result<(), Error> {
        let mut stored = self.record(file).await?;
        if !stored.record.has_server(server) {
            return Ok(());
        }
        if let Some(record) = stored.record.without_server(server) {
            return self.save(file, &mut stored, record).await;
        }

        let path = format!("{RECORDS}/{}", record_name(file));
        let options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"resourceVersion": stored.resource_version},
        });

        let response = self
            .send(Method::DELETE, &path, Some(Payload::json(&options)))
            .await;
        not_found_as_none(response).map(drop)
    }

    /// The files whose records list a server.
    pub(crate) async fn files_of(&self, server: &str) -> Result<Vec<String>, Error> {
        let selector = escape(&format!("app.kubernetes.io/managed-by={FIELD_MANAGER}"));
        let path = format!("{RECORDS}?labelSelector={selector}");
        let list = self.get(&path).await?.unwrap_or_default();

        let mut files = Vec::new();
        for item in config_map::items(&list) {
            let record: Record =
                serde_json::from_str(config_map::entry(item, RECORD_KEY)).unwrap_or_default();
            if record.has_server(server) {
                files.push(config_map::entry(item, FILE_KEY).to_string());
            }
        }

        Ok(files)
    }

    async fn path(&mut self, object: &ObjectRef) -> Result<String, Error> {
        let base = base_path(&object.api_version);
        if !self.discovered.contains_key(&object.api_version) {
            let resources = self.discover(&base).await;
            self.discovered.insert(object.api_version.clone(), resources);
        }

        let resources = self.discovered[&object.api_version]
            .as_ref()
            .map_err(Error::clone)?;
        let resource = resources
            .iter()
            .find(|resource| resource.kind == object.kind && !resource.name.contains('/'))
            .ok_or_else(|| Error::NoSuchKind(object.api_version.clone()))?;

        let tail = format!("{}/{}", escape(&resource.name), escape(&object.name));
        if resource.namespaced {
            let namespace = escape(object.namespace_or_default());
            return Ok(format!("{base}/namespaces/{namespace}/{tail}"));
        }

        Ok(format!("{base}/{tail}"))
    }

    async fn discover(&self, base: &str) -> Result<Vec<Resource>, Error> {
        let Some(list) = self.get(base).await? else {
            return Ok(Vec::new());
        };

        decode(base, &list).map(|list: ResourceList| list.resources)
    }

    async fn get(&self, path: &str) -> Result<Option<Value>, Error> {
        not_found_as_none(self.send(Method::GET, path, None).await)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        payload: Option<Payload<'_>>,
    ) -> Result<Response, Error> {
        let request = Request::builder().method(method).uri(path);
        let request = match payload {
            Some(Payload { media_type, value }) => request
                .header(header::CONTENT_TYPE, media_type)
                .body(Body::from(value.to_string().into_bytes())),
            None => request.body(Body::empty()),
        };
        let request = request.map_err(|error| Error::Transport(error.to_string()))?;

        let exchange = async {
            let (head, body) = self.client.send(request).await?.into_parts();
            Ok::<_, kube::Error>((head, body.collect_bytes().await?))
        };
        let (head, bytes) = tokio::time::timeout(TIMEOUT, exchange)
            .await
            .map_err(|_| Error::Transport(format!("no response within {TIMEOUT:?}")))?
            .map_err(|error| Error::Transport(reason(&error)))?;

        let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if !head.status.is_success() {
            let message = match Status::deserialize(&body) {
                Ok(status) => status.message,
                Err(_) => head.status.as_str().to_string(),
            };
            return Err(Error::Status {
                code: head.status,
                message,
            });
        }

        let warnings = head
            .headers
            .get_all(header::WARNING)
            .iter()
            .map(|value| warning_text(&String::from_utf8_lossy(value.as_bytes())))
            .collect();
        Ok(Response {
            code: head.status,
            body,
            warnings,
        })
    }
}

/// `subject` names the response in an error.
pub(crate) fn decode<T: DeserializeOwned>(subject: &str, response: &Value) -> Result<T, Error> {
    T::deserialize(response).map_err(|error| Error::Transport(format!("cannot decode {subject}: {error}")))
}

fn base_path(api_version: &str) -> String {
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", escape(group), escape(version)),
        None => format!("/api/{}", escape(api_version)),
    }
}

fn not_found_as_none(response: Result<Response, Error>) -> Result<Option<Value>, Error> {
    match response {
        Ok(response) => Ok(Some(response.body)),
        Err(Error::Status {
            code: StatusCode::NOT_FOUND,
            ..
        }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Paths are not valid names of objects.
fn record_name(file: &str) -> String {
    format!("svcnet-manifest-{:.20}", Checksum::of(file.as_bytes()).as_str())
}

fn generation_name(server: &str) -> String {
    format!(
        "svcnet-manifests-{:.20}",
        Checksum::of(server.as_bytes()).as_str()
    )
}

/// The text of a header such as `299 - "unknown field \"a\""`.
fn warning_text(header: &str) -> String {
    let quoted = header.strip_prefix("299 - ").unwrap_or(header);
    serde_json::from_str(quoted).unwrap_or_else(|_| quoted.to_string())
}

fn escape(segment: &str) -> String {
    utf8_percent_encode(segment, ESCAPED).to_string()
}
