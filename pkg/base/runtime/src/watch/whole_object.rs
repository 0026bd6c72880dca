//! Objects of any kind with all their fields, for controllers that copy labels, annotations and templates to
//! other objects.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::core::{ApiResource, DynamicResourceScope};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// An object of any kind. Unlike `DynamicObject`, it keeps all annotations. Subscribe with
/// [`Scope::resource`](crate::Scope::resource).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WholeObject {
    pub metadata: ObjectMeta,
    /// `spec`, `status` and others.
    #[serde(flatten)]
    pub fields: Map<String, Value>,
}

/// Implements `Resource` for a type with metadata whose kind is known at run time.
macro_rules! dynamic_resource {
    ($type:ty) => {
        impl kube::Resource for $type {
            type DynamicType = ApiResource;
            type Scope = DynamicResourceScope;

            fn kind(resource: &ApiResource) -> Cow<'_, str> {
                resource.kind.as_str().into()
            }

            fn group(resource: &ApiResource) -> Cow<'_, str> {
                resource.group.as_str().into()
            }

            fn version(resource: &ApiResource) -> Cow<'_, str> {
                resource.version.as_str().into()
            }

            fn plural(resource: &ApiResource) -> Cow<'_, str> {
                resource.plural.as_str().into()
            }

            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}
pub(crate) use dynamic_resource;

dynamic_resource!(WholeObject);
