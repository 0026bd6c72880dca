//! Compact copies of the objects that the controllers read.

pub(crate) mod autoscaler;
pub(crate) mod budget;
pub(crate) mod count;
pub(crate) mod cron_job;
pub(crate) mod daemon_set;
pub(crate) mod deployment;
pub(crate) mod job;
pub(crate) mod meta;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod replica_set;
pub(crate) mod resource_version;
pub(crate) mod revision;
pub(crate) mod selector;
pub(crate) mod stateful_set;
pub(crate) mod status;
pub(crate) mod template;
pub(crate) mod volume;

use serde::de::DeserializeOwned;
use serde_json::Value;
use svcnet_runtime::{WholeObject, lenient};

use self::meta::{Meta, controller_reference};
use self::selector::Selector;
use crate::kind::{Kind, api_version};

pub(crate) trait Entry: Clone + PartialEq {
    fn meta(&self) -> &Meta;
}

/// A kind that is read from whole objects.
pub(crate) trait FromObject: Entry {
    fn of(meta: Meta, object: &WholeObject) -> Self;
}

/// Decodes a field of an object. A failure is recorded in `meta`, and yields the default.
pub(crate) fn decode<T: DeserializeOwned + Default>(meta: &mut Meta, name: &str, value: Option<&Value>) -> T {
    let Some(value) = value.filter(|value| !value.is_null()) else {
        return T::default();
    };
    let decoded = T::deserialize(value).or_else(|_| T::deserialize(&lenient::normalized(value.clone())));
    decoded.unwrap_or_else(|error| {
        meta.undecodable
            .get_or_insert_with(|| format!("{name}: {error}").into());
        T::default()
    })
}

/// Decodes `spec` and `status`, as [`decode`] does.
pub(crate) fn spec_and_status<Spec, Status>(meta: &mut Meta, object: &WholeObject) -> (Spec, Status)
where
    Spec: DeserializeOwned + Default,
    Status: DeserializeOwned + Default,
{
    let spec = decode(meta, "spec", object.fields.get("spec"));
    (spec, decode(meta, "status", object.fields.get("status")))
}

/// An object that owns others, and its selector.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Controller<'a> {
    pub(crate) kind: Kind,
    pub(crate) meta: &'a Meta,
    pub(crate) selector: &'a Selector,
}

impl Controller<'_> {
    pub(crate) fn reference(&self) -> Value {
        let resource = self.kind.resource();
        controller_reference(&api_version(resource), resource.kind, self.meta)
    }
}
