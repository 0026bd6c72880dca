//! Compact copies of the objects that the controllers read.

pub(crate) mod attachment;
pub(crate) mod autoscaler;
pub(crate) mod budget;
pub(crate) mod count;
pub(crate) mod cron_job;
pub(crate) mod daemon_set;
pub(crate) mod deployment;
pub(crate) mod job;
pub(crate) mod manifest;
pub(crate) mod meta;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod pod_spec;
pub(crate) mod replica_set;
pub(crate) mod resource_version;
pub(crate) mod revision;
pub(crate) mod selector;
pub(crate) mod stateful_set;
pub(crate) mod status;
pub(crate) mod template;
pub(crate) mod volume;

use std::fmt::Debug;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use svcnet_runtime::{WholeObject, lenient};

use self::meta::{Meta, controller_reference};
use self::selector::Selector;
use crate::clock::Step;
use crate::kind::{Kind, api_version};

pub(crate) trait Entry: Clone + PartialEq {
    fn meta(&self) -> &Meta;

    /// Bounds the [dates of other hosts](crate::clock::RemoteDate) in a new state of the object.
    fn observe_dates(&mut self, _previous: Option<&Self>, _now: Timestamp) {}

    /// Moves those dates with a step of this host's clock.
    fn shift_dates(&mut self, _step: Step) {}
}

/// A kind that is read from whole objects.
pub(crate) trait FromObject: Entry {
    fn of(meta: Meta, object: &WholeObject) -> Self;
}

/// An object of a kind whose `spec` and `status` are decoded with serde.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Object<S: ObjectSpec> {
    pub(crate) meta: Meta,
    pub(crate) spec: S,
    pub(crate) status: S::Status,
}

/// The `spec` of an [`Object`], which determines its kind.
pub(crate) trait ObjectSpec: Clone + Default + PartialEq + DeserializeOwned {
    type Status: Debug + Clone + Default + PartialEq + DeserializeOwned;

    /// Fills in the fields that serde skips.
    fn finish(_object: &mut Object<Self>, _source: &WholeObject) {}
}

impl<S: ObjectSpec> Entry for Object<S> {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl<S: ObjectSpec> FromObject for Object<S> {
    fn of(mut meta: Meta, source: &WholeObject) -> Self {
        let spec = decode(&mut meta, "spec", source.fields.get("spec"));
        let status = decode(&mut meta, "status", source.fields.get("status"));

        let mut object = Self { meta, spec, status };
        S::finish(&mut object, source);
        object
    }
}

/// The `type` of a workload's update strategy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) enum UpdateStrategyType {
    /// Only for Deployments.
    Recreate,
    /// Only for DaemonSets and StatefulSets.
    OnDelete,
    #[default]
    #[serde(other)]
    RollingUpdate,
}

/// Decodes a field of an object. A failure is recorded in `meta`, and yields the default.
pub(crate) fn decode<T: DeserializeOwned + Default>(meta: &mut Meta, name: &str, value: Option<&Value>) -> T {
    let value = match value {
        None | Some(Value::Null) => return T::default(),
        Some(value) => value,
    };

    let decoded = T::deserialize(value).or_else(|_| T::deserialize(&lenient::normalized(value.clone())));
    decoded.unwrap_or_else(|error| {
        meta.undecodable
            .get_or_insert_with(|| format!("{name}: {error}").into());
        T::default()
    })
}

/// Decodes `spec.selector` on its own, for a kind whose [`ObjectSpec::finish`] needs it in another form.
pub(crate) fn decode_selector<T: DeserializeOwned + Default>(meta: &mut Meta, source: &WholeObject) -> T {
    #[derive(Default, Deserialize)]
    struct Spec<S> {
        selector: Option<S>,
    }

    let spec: Spec<T> = decode(meta, "spec", source.fields.get("spec"));
    spec.selector.unwrap_or_default()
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
