//! Reconciles the Services and EndpointSlices of Gateways and entrances.
//!
//! This loop is separate from the one that writes statuses, so that many, slow or failing writes do not delay
//! status updates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ObjectMeta};
use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GetParams, Patch, PatchParams};
use kube::core::Request;
use serde::Deserialize;
use serde_json::Value;
use svcnet_model::read::endpoint_slice::service;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::LABEL_MANAGED_BY;
use svcnet_runtime::{Change, Index, Reconciler, SyncError, Trigger, lenient};
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch;

use super::services::{Kind, MANAGER, Objects};

#[derive(Debug, Default, PartialEq)]
pub(crate) struct DesiredObjects {
    pub(crate) objects: Objects,
    /// The desired Services that do not exist yet.
    pub(crate) missing: BTreeSet<ObjectKey>,
    /// Services of Gateways that no longer need one.
    pub(crate) obsolete: Vec<ObjectKey>,
}

/// Why the API server rejected each Service.
pub(crate) type Rejections = BTreeMap<ObjectKey, String>;

/// Controls an [`ObjectWriter`].
pub(crate) struct WriterHandle {
    desired: watch::Sender<Option<Arc<DesiredObjects>>>,
    pub(crate) rejections: watch::Receiver<Rejections>,
}

pub(crate) struct ObjectWriter {
    client: kube::Client,
    desired: watch::Receiver<Option<Arc<DesiredObjects>>>,
    rejections: watch::Sender<Rejections>,
    changes: Receiver<Change<EndpointSlice>>,
    /// The slices that svcnet manages for Gateways.
    slices: Index<EndpointSlice>,
    /// The objects as last written, with `null` for one that has changed since. The field is `None` until
    /// this process becomes the leader.
    written: Option<Objects>,
}

impl WriterHandle {
    /// Sets the desired objects; `None` while another process is the leader.
    pub(crate) fn set(&self, desired: Option<DesiredObjects>) {
        self.desired.send_if_modified(|current| {
            let is_changed = current.as_deref() != desired.as_ref();
            *current = desired.map(Arc::new);
            is_changed
        });
    }
}

impl ObjectWriter {
    pub(crate) fn new(
        client: kube::Client,
        changes: Receiver<Change<EndpointSlice>>,
    ) -> (Self, WriterHandle) {
        let (desired_sender, desired) = watch::channel(None);
        let (rejections, rejections_receiver) = watch::channel(Rejections::new());

        let writer = Self {
            client,
            desired,
            rejections,
            changes,
            slices: Index::default(),
            written: None,
        };

        let handle = WriterHandle {
            desired: desired_sender,
            rejections: rejections_receiver,
        };
        (writer, handle)
    }

    /// Applies a change to an EndpointSlice, and returns whether a slice must be rewritten.
    fn observe(&mut self, change: Change<EndpointSlice>) -> bool {
        let was_synced = self.slices.is_synced();
        let updates = self.slices.take(change, |slice| {
            let manager = slice.metadata.labels.as_ref()?.get(LABEL_MANAGED_BY)?;
            if manager == MANAGER {
                Some(slice.clone())
            } else {
                None
            }
        });

        let mut needs_sync = !was_synced;
        for update in updates {
            let observed = self.slices.get(&update.key);
            let key = (Kind::EndpointSlice, update.key);
            if let Some(written) = self.written.as_mut().and_then(|all| all.get_mut(&key))
                && !observed.is_some_and(|observed| has_content(observed, written))
            {
                *written = Value::Null;
                needs_sync = true;
            }
        }

        needs_sync
    }
}

impl Reconciler for ObjectWriter {
    const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

    async fn next(&mut self) -> Option<Trigger> {
        let changed = tokio::select! {
            changed = self.desired.changed() => {
                changed.ok()?;
                true
            }
            change = self.changes.recv() => {
                let change = change?;
                self.observe(change)
            }
        };
        Some(if changed { Trigger::Sync } else { Trigger::Nothing })
    }

    fn is_listed(&self) -> bool {
        self.slices.is_synced()
    }

    async fn sync(&mut self) -> Result<(), SyncError> {
        let Some(desired) = self.desired.borrow_and_update().clone() else {
            self.written = None;
            return Ok(());
        };

        // The previous leader may have left slices that are outdated or no longer needed.
        let written = self.written.get_or_insert_with(|| {
            let mut written = Objects::new();
            for (key, slice) in self.slices.iter() {
                let id = (Kind::EndpointSlice, key.clone());
                let current = desired
                    .objects
                    .get(&id)
                    .filter(|object| has_content(slice, object));
                written.insert(id, current.cloned().unwrap_or_default());
            }
            written
        });

        // Read existing Services instead of rewriting them: admission webhooks may reject even a no-op write.
        for (id, object) in &desired.objects {
            let (kind, key) = id;
            let is_existing_service = *kind == Kind::Service && !desired.missing.contains(key);
            if is_existing_service && !written.contains_key(id) {
                let is_current = is_applied(&self.client, key, object).await;
                written.insert(id.clone(), if is_current { object.clone() } else { Value::Null });
            }
        }

        // An API error concerns one object, and must not block the others.
        let mut result = Ok(());
        let mut rejections = Rejections::new();
        for Operation { id, object } in plan(&desired, written) {
            let (kind, key) = &id;
            tracing::debug!(
                object.name = %key,
                deletes = object.is_none(),
                "writing a resource for a Gateway"
            );

            match (write(&self.client, *kind, key, object).await, object) {
                (Ok(()), Some(object)) => {
                    written.insert(id, object.clone());
                }
                (Ok(()), None) => {
                    written.remove(&id);
                }

                // The cause may be an invalid label or a terminating namespace. The next sync retries.
                (Err(kube::Error::Api(status)), Some(_)) if matches!(status.code, 400 | 403 | 404 | 422) => {
                    tracing::debug!(
                        object.name = %key,
                        reason = status.message,
                        "the API server rejected a resource for a Gateway"
                    );
                    if *kind == Kind::Service {
                        rejections.insert(key.clone(), status.message);
                    }
                }

                (Err(error @ kube::Error::Api(_)), _) => result = result.and(Err(error)),
                (Err(error), _) => return Err(error.into()),
            }
        }

        self.rejections.send_if_modified(|current| {
            let is_changed = *current != rejections;
            *current = rejections;
            is_changed
        });
        Ok(result?)
    }

    fn check(&mut self) -> Trigger {
        Trigger::Nothing
    }
}

/// A write to one object.
struct Operation<'d> {
    id: (Kind, ObjectKey),
    /// The object to apply; `None` deletes it.
    object: Option<&'d Value>,
}

/// Plans the writes in order. Services are deleted first to free their addresses, and obsolete slices keep
/// serving until their replacements exist.
fn plan<'d>(desired: &'d DesiredObjects, written: &Objects) -> Vec<Operation<'d>> {
    let unneeded = written.keys().filter(|id| !desired.objects.contains_key(id));
    let obsolete = desired.obsolete.iter().map(|key| (Kind::Service, key.clone()));
    let (services, slices): (BTreeSet<_>, BTreeSet<_>) = unneeded
        .cloned()
        .chain(obsolete)
        .partition(|(kind, _)| *kind == Kind::Service);

    let mut operations: Vec<_> = services
        .into_iter()
        .map(|id| Operation { id, object: None })
        .collect();

    for (id, object) in &desired.objects {
        let (kind, key) = id;
        let is_missing = *kind == Kind::Service && desired.missing.contains(key);
        if is_missing || written.get(id) != Some(object) {
            operations.push(Operation {
                id: id.clone(),
                object: Some(object),
            });
        }
    }

    operations.extend(slices.into_iter().map(|id| Operation { id, object: None }));
    operations
}

/// Applies or deletes an object.
async fn write(
    client: &kube::Client,
    kind: Kind,
    key: &ObjectKey,
    object: Option<&Value>,
) -> Result<(), kube::Error> {
    let resource = match kind {
        Kind::Service => ApiResource::erase::<Service>(&()),
        Kind::EndpointSlice => ApiResource::erase::<EndpointSlice>(&()),
    };
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), &key.namespace, &resource);

    if let Some(object) = object {
        let parameters = PatchParams::apply(MANAGER).force();
        return api
            .patch(&key.name, &parameters, &Patch::Apply(object))
            .await
            .map(|_| ());
    }

    match api.delete(&key.name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(|_| ()),
    }
}

/// Whether applying the Service would change nothing. Returns false if it cannot be read.
async fn is_applied(client: &kube::Client, key: &ObjectKey, desired: &Value) -> bool {
    let services = Api::<Service>::namespaced(client.clone(), &key.namespace);
    let request = Request::new(services.resource_url()).get(&key.name, &GetParams::default());
    let stored = lenient::request::<Value>(client, request).await;
    stored.is_ok_and(|stored| contains(&stored, desired) && !has_stale_metadata(&stored, desired))
}

#[derive(Deserialize)]
struct PartialObject {
    metadata: ObjectMeta,
}

/// The part of `fieldsV1` that lists a manager's labels and annotations.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OwnedFields {
    #[serde(rename = "f:metadata")]
    metadata: OwnedMetadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OwnedMetadata {
    #[serde(rename = "f:labels")]
    labels: BTreeMap<String, Value>,
    #[serde(rename = "f:annotations")]
    annotations: BTreeMap<String, Value>,
}

/// Whether an object has labels or annotations that svcnet applied earlier, and no longer desires.
fn has_stale_metadata(stored: &Value, desired: &Value) -> bool {
    let Ok(PartialObject { metadata: stored }) = PartialObject::deserialize(stored) else {
        return true;
    };
    let Ok(PartialObject { metadata: desired }) = PartialObject::deserialize(desired) else {
        return true;
    };

    let managers = stored.managed_fields.unwrap_or_default();
    let Some(entry) = managers
        .iter()
        .find(|entry| entry.manager.as_deref() == Some(MANAGER))
    else {
        return true;
    };
    let Some(FieldsV1(fields)) = &entry.fields_v1 else {
        return false;
    };

    let owned = OwnedFields::deserialize(fields).unwrap_or_default().metadata;
    has_stale_key(&owned.labels, &desired.labels.unwrap_or_default())
        || has_stale_key(&owned.annotations, &desired.annotations.unwrap_or_default())
}

fn has_stale_key(owned: &BTreeMap<String, Value>, desired: &BTreeMap<String, String>) -> bool {
    owned
        .keys()
        .filter_map(|key| key.strip_prefix("f:"))
        .any(|key| !desired.contains_key(key))
}

/// Whether a stored value has everything that is desired. Maps may have more keys, such as defaults.
pub(crate) fn contains(stored: &Value, desired: &Value) -> bool {
    match (stored, desired) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, value)| contains(&stored[name], value)),
        (Value::Array(stored), Value::Array(desired)) => {
            stored.len() == desired.len()
                && desired
                    .iter()
                    .all(|item| stored.iter().any(|other| contains(other, item)))
        }
        _ => stored == desired,
    }
}

/// Whether a slice still has the Service, ports and endpoints with which it was written.
fn has_content(observed: &EndpointSlice, written: &Value) -> bool {
    EndpointSlice::deserialize(written).is_ok_and(|written| {
        service(&written) == service(observed)
            && written.ports == observed.ports
            && written.endpoints == observed.endpoints
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Mutex;

    use http::Method;
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    fn slice(name: &str, address: &str) -> Value {
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "addressType": "IPv4",
            "metadata": {"name": name, "namespace": "d", "labels": {LABEL_MANAGED_BY: MANAGER}},
            "endpoints": [{"addresses": [address]}],
        })
    }

    fn observed_slice(name: &str, address: &str) -> Arc<EndpointSlice> {
        Arc::new(serde_json::from_value(slice(name, address)).unwrap())
    }

    /// A request for the object with this name.
    #[derive(Debug, PartialEq)]
    struct Call {
        method: Method,
        name: String,
    }

    fn call(method: Method, name: &str) -> Call {
        Call {
            method,
            name: name.to_string(),
        }
    }

    fn take_requests(requests: &Mutex<Vec<Call>>) -> Vec<Call> {
        std::mem::take(&mut *requests.lock().unwrap())
    }

    #[test]
    fn a_service_is_current_unless_an_applied_field_differs_or_remains() {
        let owned = json!({"f:metadata": {"f:labels": {"f:own": {}}}});
        let stored = json!({
            "metadata": {
                "labels": {"own": "1", "other": "1"},
                "managedFields": [{"manager": MANAGER, "fieldsV1": owned}],
            },
            "spec": {"ports": [{"port": 80, "nodePort": 30080}]},
        });

        for (labels, ports, is_current) in [
            (json!({"own": "1"}), json!([{"port": 80}]), true),
            (json!({"own": "2"}), json!([{"port": 80}]), false),
            (json!({}), json!([{"port": 80}]), false),
            (json!({"own": "1"}), json!([]), false),
        ] {
            let desired = json!({
                "metadata": {"labels": labels, "annotations": {}},
                "spec": {"ports": ports},
            });
            assert_eq!(
                contains(&stored, &desired) && !has_stale_metadata(&stored, &desired),
                is_current,
                "{desired}"
            );
        }
    }

    #[tokio::test]
    async fn slices_are_restored_although_a_service_cannot_be_written() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let name = request.uri().path().rsplit('/').next().unwrap().to_string();
            recorded
                .lock()
                .unwrap()
                .push(call(request.method().clone(), &name));

            let response = http::Response::builder().status(if name == "failing" { 500 } else { 200 });
            let body = Body::from(slice(&name, "10.0.0.1").to_string().into_bytes());
            async { Ok::<_, Infallible>(response.body(body).unwrap()) }
        });

        let (_sender, changes) = tokio::sync::mpsc::channel(1);
        let (mut writer, handle) = ObjectWriter::new(kube::Client::new(server, "d"), changes);

        writer.observe(Change::Reset(vec![observed_slice("orphan", "10.0.0.9")]));
        handle.set(Some(DesiredObjects {
            objects: Objects::from([
                ((Kind::Service, ObjectKey::new("d", "failing")), json!({})),
                (
                    (Kind::EndpointSlice, ObjectKey::new("d", "s")),
                    slice("s", "10.0.0.1"),
                ),
            ]),
            ..DesiredObjects::default()
        }));

        assert!(writer.sync().await.is_err());
        assert_eq!(
            take_requests(&requests),
            [
                call(Method::GET, "failing"),
                call(Method::PATCH, "failing"),
                call(Method::PATCH, "s"),
                call(Method::DELETE, "orphan")
            ]
        );

        for drift in [Change::Delete, Change::Apply] {
            assert!(
                !writer.observe(Change::Apply(observed_slice("s", "10.0.0.1"))),
                "its own write"
            );
            _ = writer.sync().await;
            assert_eq!(take_requests(&requests), [call(Method::PATCH, "failing")]);

            assert!(writer.observe(drift(observed_slice("s", "10.0.0.2"))));
            _ = writer.sync().await;
            assert_eq!(
                take_requests(&requests),
                [call(Method::PATCH, "failing"), call(Method::PATCH, "s")]
            );
        }
    }
}
