//! The fields of ReplicaSets and ReplicationControllers that the controllers read.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_runtime::WholeObject;

use super::meta::Labels;
use super::selector::Selector;
use super::status::{Condition, is_zero};
use super::template::Template;
use super::{Controller, Object, ObjectSpec, decode, decode_selector};
use crate::kind::Kind;

pub(crate) type ReplicaSet = Object<Spec>;

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    /// ReplicaSet or ReplicationController, as the form of the selector shows.
    #[serde(skip)]
    pub(crate) kind: Kind,
    pub(crate) replicas: i32,
    pub(crate) min_ready_seconds: i32,
    #[serde(skip)]
    pub(crate) selector: Selector,
    pub(crate) template: Template,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            kind: Kind::ReplicaSet,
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

impl ObjectSpec for Spec {
    type Status = Status;

    fn finish(set: &mut ReplicaSet, source: &WholeObject) {
        let selector: Value = decode_selector(&mut set.meta, source);

        // A ReplicationController's selector is a plain map of labels.
        if let Ok(labels) = Labels::deserialize(&selector)
            && !labels.is_empty()
        {
            set.spec.kind = Kind::ReplicationController;
            set.spec.selector = Selector::of_labels(&labels);
        } else {
            set.spec.kind = Kind::ReplicaSet;
            set.spec.selector = decode(&mut set.meta, "spec.selector", Some(&selector));
        }
    }
}

impl ReplicaSet {
    pub(crate) fn controller(&self) -> Controller<'_> {
        Controller {
            kind: self.spec.kind,
            meta: &self.meta,
            selector: &self.spec.selector,
        }
    }
}
