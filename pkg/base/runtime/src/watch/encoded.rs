//! Watches objects as JSON text. kube's watch generates about 100 kB of code for each type of objects, so all
//! kinds share this type.

use std::borrow::Cow;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::core::{ApiResource, DynamicResourceScope};
use kube::runtime::watcher::{self, Event, watcher};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::client::lenient;
use crate::client::partial_metadata::PartialMetadata;
use crate::watch::object_text::ObjectText;
use crate::watch::undecodable::PLACEHOLDER_VERSION;
use crate::watch::whole_object::dynamic_resource;

/// An object in JSON, without its managed fields.
#[derive(Debug, Clone)]
pub(crate) struct Encoded {
    json: Box<str>,
    /// Only the resource version is set: the watch needs it to resume.
    metadata: ObjectMeta,
}

impl Encoded {
    pub(crate) fn decode<K: DeserializeOwned>(&self) -> Result<K, serde_json::Error> {
        lenient::from_str(&self.json)
    }

    /// Returns an object with only the identity of this one, as a placeholder if it cannot be decoded.
    pub(crate) fn placeholder<K: DeserializeOwned>(&self) -> Option<K> {
        serde_json::from_str(&self.identity()).ok()
    }

    fn identity(&self) -> String {
        let object: Value = serde_json::from_str(&self.json).unwrap_or_default();
        let metadata = PartialMetadata::of(&object);
        let identity = json!({
            "metadata": {
                "namespace": metadata.namespace,
                "name": metadata.name,
                "uid": metadata.uid,
                "resourceVersion": PLACEHOLDER_VERSION,
            },
        });
        identity.to_string()
    }
}

/// Retries failed requests forever, as soon as the next event is requested.
pub(crate) fn watch(
    api: Api<Encoded>,
    config: watcher::Config,
) -> BoxStream<'static, watcher::Result<Event<Encoded>>> {
    watcher(api, config).boxed()
}

/// Lists and watches a kind, in one namespace or in all, and yields its objects as JSON text, without
/// managed fields. Unlike [`Informers`](crate::Informers), it passes errors to the caller, who must delay
/// retries.
pub fn watch_text(
    client: kube::Client,
    resource: &ApiResource,
    namespace: Option<&str>,
) -> BoxStream<'static, watcher::Result<Event<Box<str>>>> {
    let api = match namespace {
        Some(namespace) => Api::namespaced_with(client, namespace, resource),
        None => Api::all_with(client, resource),
    };

    let events = watch(api, watcher::Config::default()).map_ok(|event| match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(object.json),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(object.json),
        Event::Delete(object) => Event::Delete(object.json),
    });
    events.boxed()
}

impl<'de> Deserialize<'de> for Encoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = ObjectText::read(deserializer)?;
        let metadata = ObjectMeta {
            resource_version: text.resource_version,
            ..ObjectMeta::default()
        };
        Ok(Self {
            json: text.json,
            metadata,
        })
    }
}

dynamic_resource!(Encoded);
