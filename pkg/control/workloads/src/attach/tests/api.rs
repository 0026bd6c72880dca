//! An in-memory API with one watch for each kind. All namespaced objects are in `default`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use http::Method;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_model::{Fields as _, meta};
use svcnet_runtime::{Change, ResourceName};

use crate::kind::{Kind, NODE, POD};
use crate::simulation::merge;
use crate::view::Event;

pub(super) const ATTACHMENTS: ResourceName = Kind::VolumeAttachment.resource();
pub(super) const CLAIMS: ResourceName = Kind::PersistentVolumeClaim.resource();
pub(super) const DRIVERS: ResourceName = Kind::CsiDriver.resource();
pub(super) const VOLUMES: ResourceName = Kind::PersistentVolume.resource();
/// The kinds that have objects.
pub(super) const RESOURCES: [ResourceName; 6] = [ATTACHMENTS, CLAIMS, DRIVERS, NODE, POD, VOLUMES];

#[derive(Debug)]
pub(super) struct Api {
    objects: BTreeMap<(&'static str, String), Value>,
    /// The changes that the controller has not received yet, by plural.
    watches: BTreeMap<&'static str, VecDeque<Change<Value>>>,
    revision: u64,
    pub(super) now: Timestamp,
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) resource: ResourceName,
    /// Empty for a collection.
    pub(super) name: String,
    pub(super) body: Value,
}

pub(super) struct Reply {
    pub(super) code: u16,
    pub(super) body: Value,
}

impl Request {
    pub(super) fn new(method: Method, path: &str, body: Value) -> Self {
        let resource = RESOURCES
            .into_iter()
            .find(|resource| path.split('/').any(|segment| segment == resource.plural))
            .unwrap();
        let name = path
            .split('/')
            .skip_while(|segment| *segment != resource.plural)
            .nth(1);

        Self {
            method,
            resource,
            name: name.unwrap_or_default().to_string(),
            body,
        }
    }
}

impl Reply {
    fn ok(body: Value) -> Self {
        Self { code: 200, body }
    }

    pub(super) fn failure(code: u16, reason: &str) -> Self {
        let body = json!({
            "kind": "Status",
            "status": "Failure",
            "code": code,
            "reason": reason,
            "message": reason,
        });
        Self { code, body }
    }
}

impl Api {
    pub(super) fn new() -> Self {
        Self {
            objects: BTreeMap::new(),
            watches: BTreeMap::new(),
            revision: 0,
            now: Timestamp::from_second(1_767_225_600).unwrap(),
        }
    }

    pub(super) fn get(&self, resource: ResourceName, name: &str) -> Option<&Value> {
        self.objects.get(&(resource.plural, name.to_string()))
    }

    pub(super) fn list(&self, resource: ResourceName) -> Vec<&Value> {
        self.objects
            .iter()
            .filter(|((plural, _), _)| *plural == resource.plural)
            .map(|(_, object)| object)
            .collect()
    }

    pub(super) fn names(&self, resource: ResourceName) -> Vec<String> {
        self.list(resource)
            .into_iter()
            .map(|object| meta::name(object).to_string())
            .collect()
    }

    pub(super) fn create(&mut self, resource: ResourceName, mut object: Value) -> Value {
        let metadata = &mut object["metadata"];
        metadata["uid"] = json!(format!("uid-{}", self.revision));
        metadata["creationTimestamp"] = json!(self.now.to_string());
        if resource == POD || resource == CLAIMS {
            metadata["namespace"] = json!("default");
        }
        self.store(resource, object)
    }

    /// Applies a merge patch. `None` if the object does not exist.
    pub(super) fn patch(&mut self, resource: ResourceName, name: &str, patch: &Value) -> Option<Value> {
        let stored = self.get(resource, name)?;
        let mut object = stored.clone();
        merge(&mut object, patch);
        if object == *stored {
            return Some(object);
        }
        Some(self.store(resource, object))
    }

    pub(super) fn delete(&mut self, resource: ResourceName, name: &str) -> Option<Value> {
        let patch = json!({"metadata": {"deletionTimestamp": self.now.to_string()}});
        self.patch(resource, name, &patch)
    }

    /// Makes an object undecodable, or corrects it.
    pub(super) fn set_undecodable(&mut self, resource: ResourceName, name: &str, is_undecodable: bool) {
        let generation = if is_undecodable {
            json!("no number")
        } else {
            Value::Null
        };
        self.patch(resource, name, &json!({"metadata": {"generation": generation}}));
    }

    fn store(&mut self, resource: ResourceName, mut object: Value) -> Value {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());

        let key = (resource.plural, meta::name(&object).to_string());
        let change = if meta::is_terminating(&object) && object["metadata"].list("finalizers").is_empty() {
            self.objects.remove(&key);
            Change::Delete(Arc::new(object.clone()))
        } else {
            self.objects.insert(key, object.clone());
            Change::Apply(Arc::new(object.clone()))
        };

        self.watches.entry(resource.plural).or_default().push_back(change);
        object
    }

    pub(super) fn handle(&mut self, request: &Request) -> Reply {
        let Request {
            method,
            resource,
            name,
            body,
        } = request;
        if *method == Method::POST {
            return match self.get(*resource, meta::name(body)) {
                Some(_) => Reply::failure(409, "AlreadyExists"),
                None => Reply::ok(self.create(*resource, body.clone())),
            };
        }

        if name.is_empty() {
            return Reply::ok(json!({"items": self.list(*resource)}));
        }

        let Some(stored) = self.get(*resource, name).cloned() else {
            return Reply::failure(404, "NotFound");
        };
        match *method {
            Method::PATCH if meta::resource_version(body) != meta::resource_version(&stored) => {
                Reply::failure(409, "Conflict")
            }
            Method::PATCH => Reply::ok(self.patch(*resource, name, body).unwrap()),
            Method::DELETE if body["preconditions"].text("uid") != meta::uid(&stored) => {
                Reply::failure(409, "Conflict")
            }
            Method::DELETE => {
                self.delete(*resource, name);
                let remaining = self.get(*resource, name).cloned();
                Reply::ok(remaining.unwrap_or(json!({"kind": "Status", "status": "Success"})))
            }
            _ => Reply::ok(stored),
        }
    }

    /// Replaces the pending changes of a kind by a list, which may be stale when it is delivered.
    pub(super) fn relist(&mut self, resource: ResourceName) {
        let objects = self.list(resource).into_iter().cloned().map(Arc::new).collect();
        self.watches
            .insert(resource.plural, VecDeque::from([Change::Reset(objects)]));
    }

    /// Takes the next change of a kind that the controller can decode.
    pub(super) fn next_event(&mut self, resource: ResourceName) -> Option<Event> {
        loop {
            let change = self.watches.get_mut(resource.plural)?.pop_front()?;
            let event = match Kind::from_name(resource.kind) {
                Some(kind) => decode(change).map(|change| Event::Watched(kind, change)),
                None if resource == POD => decode(change).map(Event::WatchedPod),
                None => decode(change).map(Event::WatchedNode),
            };
            if event.is_some() {
                return event;
            }
        }
    }
}

/// As the informers do, skips a change that does not decode, and lists such an object as a placeholder.
fn decode<K: DeserializeOwned>(change: Change<Value>) -> Option<Change<K>> {
    match change {
        Change::Apply(object) => K::deserialize(&*object).ok().map(Arc::new).map(Change::Apply),
        Change::Delete(object) => Some(Change::Delete(decode_or_placeholder(&object))),
        Change::Reset(objects) => {
            let listed = objects.iter().map(|object| decode_or_placeholder(object));
            Some(Change::Reset(listed.collect()))
        }
    }
}

fn decode_or_placeholder<K: DeserializeOwned>(object: &Value) -> Arc<K> {
    let metadata = &object["metadata"];
    let placeholder = json!({
        "metadata": {
            "namespace": metadata["namespace"],
            "name": metadata["name"],
            "uid": metadata["uid"],
            "resourceVersion": "undecodable",
        },
    });
    Arc::new(
        K::deserialize(object)
            .or_else(|_| K::deserialize(&placeholder))
            .unwrap(),
    )
}
