//! The simulated API, which stores objects of any kind as raw JSON.

use std::sync::Arc;

use futures::StreamExt as _;
use http::{Method, Response};
use kube::client::Body;
use serde_json::{Value, json};
use svcnet_model::meta;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Change, ResourceName};

use super::{Simulation, key_of, kubelet, storage_key};
use crate::kind::{Kind, POD};
use crate::view::Event;

const OWNER_ORDER: &str = "$setElementOrder/ownerReferences";

struct Reply {
    code: u16,
    body: Value,
}

impl Reply {
    fn ok(body: Value) -> Self {
        Self { code: 200, body }
    }
}

/// The target of a request.
struct Route {
    resource: ResourceName,
    /// The name is empty for a collection.
    key: ObjectKey,
    has_subresource: bool,
}

fn failure(code: u16, reason: &str, message: &str) -> Reply {
    let status = json!({
        "kind": "Status",
        "status": "Failure",
        "code": code,
        "reason": reason,
        "message": message,
    });
    Reply { code, body: status }
}

fn route(url_path: &str) -> Option<Route> {
    let segments: Vec<&str> = url_path.split('/').collect();
    let (["", "api", _, rest @ ..] | ["", "apis", _, _, rest @ ..]) = segments.as_slice() else {
        return None;
    };
    let (namespace, rest) = match rest {
        ["namespaces", namespace, rest @ ..] => (*namespace, rest),
        _ => ("", rest),
    };

    let plural = *rest.first()?;
    let resource = Kind::ALL
        .into_iter()
        .map(Kind::resource)
        .chain([POD])
        .find(|resource| resource.plural == plural)?;
    let name = rest.get(1).copied().unwrap_or_default();
    Some(Route {
        resource,
        key: ObjectKey::new(namespace, name),
        has_subresource: rest.len() > 2,
    })
}

impl Simulation {
    fn assign_revision(&mut self, object: &mut Value) {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
    }

    fn watch_event(resource: ResourceName, object: &Value, is_deleted: bool) -> Event {
        fn change<K: serde::de::DeserializeOwned>(object: &Value, is_deleted: bool) -> Change<K> {
            let object = Arc::new(serde_json::from_value(object.clone()).unwrap());
            if is_deleted {
                Change::Delete(object)
            } else {
                Change::Apply(object)
            }
        }

        match Kind::from_name(resource.kind) {
            Some(kind) => Event::Watched(kind, change(object, is_deleted)),
            None => Event::WatchedPod(change(object, is_deleted)),
        }
    }

    pub(super) fn store(&mut self, resource: ResourceName, mut object: Value) -> Value {
        self.assign_revision(&mut object);
        let key = ObjectKey::new(meta::namespace(&object), meta::name(&object));

        let finalizers = object["metadata"]["finalizers"].as_array().map_or(0, Vec::len);
        let is_finalized = meta::is_terminating(&object) && finalizers == 0;
        let is_removed = is_finalized && (resource != POD || !kubelet::must_confirm_deletion(&object));

        self.watch
            .push_back(Self::watch_event(resource, &object, is_removed));
        if is_removed {
            self.objects.remove(&storage_key(resource, &key));
        } else {
            self.objects.insert(storage_key(resource, &key), object.clone());
        }

        object
    }

    /// Creates an object as a user.
    pub(crate) fn create(&mut self, kind: Kind, object: Value) {
        self.insert(kind.resource(), object);
    }

    pub(crate) fn insert(&mut self, resource: ResourceName, mut object: Value) -> Value {
        let metadata = &mut object["metadata"];
        if let Some(prefix) = metadata["generateName"].as_str()
            && metadata["name"].is_null()
        {
            metadata["name"] = json!(format!("{prefix}{:05}", self.revision));
        }

        metadata["uid"] = json!(format!("uid-{:05}", self.revision));
        metadata["creationTimestamp"] = json!(self.now.to_string());
        metadata["generation"] = json!(1);

        if metadata["namespace"].is_null() && !key_of(resource, "").namespace.is_empty() {
            metadata["namespace"] = json!("default");
        }
        if resource == POD {
            object["status"] = json!({"phase": "Pending"});
        }
        self.store(resource, object)
    }

    /// Changes an object as a user.
    pub(crate) fn edit(&mut self, resource: ResourceName, name: &str, change: impl FnOnce(&mut Value)) {
        let key = key_of(resource, name);
        let mut object = self.objects[&storage_key(resource, &key)].clone();
        let spec = object["spec"].clone();
        change(&mut object);

        if object["spec"] != spec {
            object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_i64().unwrap() + 1);
        }
        self.store(resource, object);
    }

    pub(crate) fn delete(&mut self, resource: ResourceName, name: &str) {
        let now = self.now.to_string();
        self.edit(resource, name, |object| {
            object["metadata"]["deletionTimestamp"] = json!(now)
        });
    }

    pub(super) async fn serve(&mut self) {
        while let Some((request, reply)) = self.requests.next().await {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await.unwrap();
            let body = serde_json::from_slice(&body).unwrap_or_default();

            let Reply { code, body } = self.handle(&head.method, head.uri.path(), body);
            let body = Body::from(body.to_string().into_bytes());
            _ = reply.send(Response::builder().status(code).body(body).unwrap());
        }
    }

    fn handle(&mut self, method: &Method, url_path: &str, body: Value) -> Reply {
        let Some(Route {
            resource,
            key,
            has_subresource,
        }) = route(url_path)
        else {
            return failure(404, "NotFound", "no such resource");
        };

        if method == Method::POST {
            return self.handle_create(resource, body);
        }
        if key.name.is_empty() {
            return Reply::ok(json!({"items": self.list(resource)}));
        }

        let Some(stored) = self.objects.get(&storage_key(resource, &key)).cloned() else {
            return failure(404, "NotFound", "no such object");
        };

        match *method {
            Method::PATCH if has_subresource && self.frozen_status.as_ref() == Some(&key.name) => {
                failure(403, "Forbidden", "the status is protected")
            }
            Method::PATCH => self.handle_patch(resource, stored, &body, has_subresource),
            Method::DELETE => self.handle_delete(resource, &key, stored, &body),
            _ => Reply::ok(stored),
        }
    }

    fn handle_create(&mut self, resource: ResourceName, mut object: Value) -> Reply {
        if self.refused == Some(resource) {
            return failure(403, "Forbidden", &format!("no more {}", resource.plural));
        }
        if self.is_namespace_terminating {
            let mut reply = failure(403, "Forbidden", "unable to create new content");
            reply.body["details"] = json!({"causes": [{"reason": "NamespaceTerminating"}]});
            return reply;
        }

        let key = ObjectKey::new(meta::namespace(&object), meta::name(&object));
        if self.objects.contains_key(&storage_key(resource, &key)) {
            return failure(409, "AlreadyExists", "the name is taken");
        }

        // The objects that tests create and compare have neither field.
        let fields = object.as_object_mut().unwrap();
        fields.remove("apiVersion");
        fields.remove("kind");
        Reply {
            code: 201,
            body: self.insert(resource, object),
        }
    }

    fn handle_patch(
        &mut self,
        resource: ResourceName,
        stored: Value,
        patch: &Value,
        has_subresource: bool,
    ) -> Reply {
        let revision = &patch["metadata"]["resourceVersion"];
        if !revision.is_null() && *revision != stored["metadata"]["resourceVersion"] {
            return failure(409, "Conflict", "the object has been modified");
        }

        let mut object = stored.clone();
        merge(&mut object, patch);
        if object == stored {
            return Reply::ok(stored);
        }

        if !has_subresource && object["spec"] != stored["spec"] {
            let generation = stored["metadata"]["generation"].as_i64().unwrap();
            object["metadata"]["generation"] = json!(generation + 1);
        }

        Reply::ok(self.store(resource, object))
    }

    fn handle_delete(
        &mut self,
        resource: ResourceName,
        key: &ObjectKey,
        mut object: Value,
        options: &Value,
    ) -> Reply {
        if self.undeletable == Some(resource) {
            return failure(403, "Forbidden", &format!("{} are protected", resource.plural));
        }
        if options["preconditions"]["uid"] != object["metadata"]["uid"] {
            return failure(409, "Conflict", "the object has another uid");
        }
        let revision = &options["preconditions"]["resourceVersion"];
        if !revision.is_null() && *revision != object["metadata"]["resourceVersion"] {
            return failure(409, "Conflict", "the object has been modified");
        }

        object["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
        let object = self.store(resource, object);
        if self.objects.contains_key(&storage_key(resource, key)) {
            Reply::ok(object)
        } else {
            Reply::ok(json!({"kind": "Status", "status": "Success"}))
        }
    }
}

/// Applies a strategic merge patch, as far as the controllers need one.
pub(crate) fn merge(object: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *object = patch.clone();
        return;
    };
    if !object.is_object() {
        *object = json!({});
    }

    for (name, value) in patch {
        if let Some(list) = name.strip_prefix("$deleteFromPrimitiveList/") {
            let removed = value.as_array().unwrap();
            if let Some(list) = object[list].as_array_mut() {
                list.retain(|entry| !removed.contains(entry));
            }
        } else if name == OWNER_ORDER {
            // The order is applied with the list itself.
        } else if name == "ownerReferences" && value.is_array() {
            let mut owners = object[name].as_array().cloned().unwrap_or_default();
            for change in value.as_array().unwrap() {
                owners.retain(|owner| owner["uid"] != change["uid"]);
                if change["$patch"] != "delete" {
                    owners.insert(0, change.clone());
                }
            }

            if let Some(order) = patch.get(OWNER_ORDER).and_then(Value::as_array) {
                owners.sort_by_key(|owner| order.iter().position(|item| item["uid"] == owner["uid"]));
            }

            object[name] = if owners.is_empty() {
                Value::Null
            } else {
                json!(owners)
            };
        } else if value.is_null() {
            object.as_object_mut().unwrap().remove(name);
        } else {
            merge(&mut object[name], value);
        }
    }
}
