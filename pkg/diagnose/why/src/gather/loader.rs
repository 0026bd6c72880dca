//! Lists and decodes [`kinds`](super::kinds). Commands list them once and the dashboard watches them, and
//! both build their input from [`Listings`].
//!
//! An undecodable object is left out of a list. The types of objects are erased, so that the binary contains
//! the requests only once.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use futures::future::join_all;
use kube::Resource as _;
use kube::api::{DynamicObject, ListParams};
use serde::de::DeserializeOwned;
use svcnet_runtime::{ResourceName, lenient};

use super::requests::request_reason;

pub type AnyObject = Arc<dyn Any + Send + Sync>;

/// How much a result depends on a kind, in case it cannot be listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Need {
    /// Without the kind, there is no result.
    Essential,
    /// Without the kind, a part of the result is missing.
    Expected,
    /// Many clusters lack the kind, or many users may not read it.
    Optional,
}

/// Why a kind cannot be listed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Failure {
    /// The API server rejected the credentials.
    Unauthorized(String),
    /// The user may not read the kind.
    Refused(String),
    NotServed,
    Unreachable(String),
}

/// How to request and decode the objects of a kind.
#[derive(Debug, Clone, Copy)]
pub struct Resource {
    pub name: ResourceName,
    /// `None` for all namespaces.
    pub namespace: Option<&'static str>,
    pub need: Need,
    field_selector: Option<&'static str>,
    // Both decoders read JSON text, as the roles do. Another input type would put a second decoder of each
    // kind into the binary.
    decode: fn(&str) -> serde_json::Result<AnyObject>,
    decode_list: fn(&str) -> serde_json::Result<Vec<AnyObject>>,
}

/// A [`Resource`] whose objects have the type `K`.
pub struct Kind<K> {
    resource: Resource,
    object: PhantomData<fn() -> K>,
}

/// The objects of several kinds, or why they are unknown.
#[derive(Default)]
pub struct Listings(Vec<Listing>);

struct Listing {
    resource: Resource,
    objects: Result<Vec<AnyObject>, kube::Error>,
}

impl Failure {
    pub fn of(error: &kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 404 => Self::NotServed,
            kube::Error::Api(status) if status.code == 401 => Self::Unauthorized(status.message.clone()),
            kube::Error::Api(status) if status.code == 403 => Self::Refused(status.message.clone()),
            error => Self::Unreachable(request_reason(error)),
        }
    }
}

impl Resource {
    /// Decodes a watched object.
    pub fn decode(&self, json: &str) -> serde_json::Result<AnyObject> {
        lenient::decode(json, self.decode)
    }

    async fn list(
        &self,
        client: &kube::Client,
        namespace: Option<&str>,
    ) -> Result<Vec<AnyObject>, kube::Error> {
        let path = DynamicObject::url_path(&self.name.into(), namespace);
        let params = ListParams {
            field_selector: self.field_selector.map(str::to_string),
            ..ListParams::default()
        };

        let json = lenient::list_text(client, &path, &params).await?;
        (self.decode_list)(&json).map_err(kube::Error::SerdeError)
    }
}

impl<K: Clone + DeserializeOwned + Send + Sync + 'static> Kind<K> {
    pub(super) const fn typed(need: Need) -> Self
    where
        K: k8s_openapi::Resource,
    {
        let mut kind = Self::optional(ResourceName {
            group: K::GROUP,
            version: K::VERSION,
            kind: K::KIND,
            plural: K::URL_PATH_SEGMENT,
        });
        kind.resource.need = need;
        kind
    }

    /// An optional kind that has no Rust type of its own.
    pub const fn optional(name: ResourceName) -> Self {
        let resource = Resource {
            name,
            namespace: None,
            need: Need::Optional,
            field_selector: None,
            decode: decode::<K>,
            decode_list: decode_list::<K>,
        };
        Self {
            resource,
            object: PhantomData,
        }
    }

    pub const fn in_namespace(mut self, namespace: &'static str) -> Self {
        self.resource.namespace = Some(namespace);
        self
    }

    pub(super) const fn with_fields(mut self, selector: &'static str) -> Self {
        self.resource.field_selector = Some(selector);
        self
    }

    pub const fn resource(&self) -> Resource {
        self.resource
    }

    pub(super) async fn list(self, client: &kube::Client) -> Result<Vec<K>, kube::Error> {
        let namespace = self.resource.namespace;
        self.list_in(client, namespace).await
    }

    /// Lists the objects of one namespace, or of all.
    pub(super) async fn list_in(
        self,
        client: &kube::Client,
        namespace: Option<&str>,
    ) -> Result<Vec<K>, kube::Error> {
        let objects = self.resource.list(client, namespace).await?;
        Ok(downcast(objects).map(Arc::unwrap_or_clone).collect())
    }
}

impl Listings {
    /// Lists the kinds concurrently.
    pub async fn read(client: &kube::Client, resources: &[Resource]) -> Self {
        let requests = resources.iter().map(|resource| async move {
            Listing {
                resource: *resource,
                objects: resource.list(client, resource.namespace).await,
            }
        });
        Self(join_all(requests).await)
    }

    pub fn insert(&mut self, resource: Resource, objects: Result<Vec<AnyObject>, kube::Error>) {
        self.0.push(Listing { resource, objects });
    }

    /// Removes and returns the objects of a kind. A kind that was not requested has none.
    pub fn take_shared<K: Send + Sync + 'static>(
        &mut self,
        kind: &Kind<K>,
    ) -> Result<Vec<Arc<K>>, kube::Error> {
        let objects = self.remove(kind.resource.name)?;
        Ok(downcast(objects).collect())
    }

    /// Like [`Self::take_shared`], but copies the objects that a watch still holds.
    pub fn take<K: Clone + Send + Sync + 'static>(&mut self, kind: &Kind<K>) -> Result<Vec<K>, kube::Error> {
        let objects = self.remove(kind.resource.name)?;
        Ok(downcast(objects).map(Arc::unwrap_or_clone).collect())
    }

    fn remove(&mut self, name: ResourceName) -> Result<Vec<AnyObject>, kube::Error> {
        match self.0.iter().position(|listing| listing.resource.name == name) {
            Some(index) => self.0.swap_remove(index).objects,
            None => Ok(Vec::new()),
        }
    }
}

fn downcast<K: Send + Sync + 'static>(objects: Vec<AnyObject>) -> impl Iterator<Item = Arc<K>> {
    objects.into_iter().filter_map(|object| object.downcast().ok())
}

fn decode<K: DeserializeOwned + Send + Sync + 'static>(json: &str) -> serde_json::Result<AnyObject> {
    let object: K = serde_json::from_str(json)?;
    Ok(Arc::new(object))
}

fn decode_list<K: Clone + DeserializeOwned + Send + Sync + 'static>(
    json: &str,
) -> serde_json::Result<Vec<AnyObject>> {
    let items = lenient::list_from_str::<K>(json)?.items;
    Ok(items
        .into_iter()
        .map(|item| Arc::new(item) as AnyObject)
        .collect())
}
