//! The fields of ReplicaSets and ReplicationControllers that the controllers read.

use serde::{Deserialize, Serialize};
use svcnet_runtime::WholeObject;

use crate::kind::Kind;
use crate::object::Controller;
use crate::object::Entry;
use crate::object::meta::{Labels, Meta};
use crate::object::selector::Selector;
use crate::object::status::{Condition, is_zero};
use crate::object::template::Template;
use crate::object::{FromObject, decode, spec_and_status};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReplicaSet {
    pub(crate) kind: Kind,
    pub(crate) meta: Meta,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) replicas: i32,
    pub(crate) min_ready_seconds: i32,
    #[serde(skip)]
    pub(crate) selector: Selector,
    pub(crate) template: Template,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            replicas: 1,
            min_ready_seconds: 0,
            selector: Selector::default(),
            template: Template::default(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    pub(crate) replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) fully_labeled_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) ready_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) available_replicas: i32,
    /// ReplicationControllers lack this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) terminating_replicas: Option<i32>,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) observed_generation: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Condition>,
}

impl Entry for ReplicaSet {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for ReplicaSet {
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let (mut spec, status): (Spec, _) = spec_and_status(&mut meta, object);
        let selector = object.fields.get("spec").and_then(|spec| spec.get("selector"));

        // A ReplicationController's selector is a plain map of labels.
        let labels = selector.and_then(|selector| Labels::deserialize(selector).ok());
        let kind = if let Some(labels) = labels.filter(|labels| !labels.is_empty()) {
            spec.selector = Selector::of_labels(&labels);
            Kind::ReplicationController
        } else {
            spec.selector = decode(&mut meta, "spec.selector", selector);
            Kind::ReplicaSet
        };
        Self {
            kind,
            meta,
            spec,
            status,
        }
    }
}

impl ReplicaSet {
    pub(crate) fn controller(&self) -> Controller<'_> {
        Controller {
            kind: self.kind,
            meta: &self.meta,
            selector: &self.spec.selector,
        }
    }
}
