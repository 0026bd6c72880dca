//! A watch of objects as JSON text, with their managed fields.

use std::borrow::Cow;

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::core::{ApiResource, DynamicResourceScope};
use kube::runtime::watcher::{self, Event, watcher};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::watch::whole_object::dynamic_resource;

#[derive(Debug, Clone)]
struct Object {
    json: Box<str>,
    /// Only the resource version is set: the watch needs it to resume.
    metadata: ObjectMeta,
}

dynamic_resource!(Object);

#[deprecated = "replaced by `watch_text`, which omits managed fields"]
pub fn watch_json(
    client: kube::Client,
    resource: &ApiResource,
    namespace: Option<&str>,
) -> BoxStream<'static, watcher::Result<Event<Box<str>>>> {
    let api: Api<Object> = match namespace {
        Some(namespace) => Api::namespaced_with(client, namespace, resource),
        None => Api::all_with(client, resource),
    };
    let events = watcher(api, watcher::Config::default()).map_ok(|event| match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(object.json),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(object.json),
        Event::Delete(object) => Event::Delete(object.json),
    });
    events.boxed()
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = Value::deserialize(deserializer)?;
        let version = object["metadata"]["resourceVersion"].as_str();
        let metadata = ObjectMeta {
            resource_version: version.map(str::to_string),
            ..ObjectMeta::default()
        };
        Ok(Self {
            json: object.to_string().into(),
            metadata,
        })
    }
}
