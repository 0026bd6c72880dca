//! The fields of Deployments that the controllers read.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use svcnet_runtime::WholeObject;

use super::count::IntOrPercent;
use super::selector::Selector;
use super::status::{Condition, is_zero};
use super::template::Template;
use super::{Controller, Object, ObjectSpec, UpdateStrategyType, decode};
use crate::kind::Kind;

/// The label that distinguishes the pods of different templates.
pub(crate) const LABEL_HASH: &str = "pod-template-hash";

pub(crate) type Deployment = Object<Spec>;

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) replicas: i32,
    /// The selector as the user wrote it, in JSON: a `Value` takes 20 times the memory.
    #[serde(rename = "selector", deserialize_with = "json_text")]
    raw_selector: Box<str>,
    #[serde(skip)]
    pub(crate) selector: Selector,
    pub(crate) template: Template,
    pub(crate) strategy: Strategy,
    pub(crate) min_ready_seconds: i32,
    pub(crate) revision_history_limit: Option<i32>,
    pub(crate) progress_deadline_seconds: Option<i32>,
    pub(crate) paused: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Strategy {
    #[serde(rename = "type")]
    pub(crate) type_: UpdateStrategyType,
    pub(crate) rolling_update: RollingUpdate,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RollingUpdate {
    pub(crate) max_surge: IntOrPercent,
    pub(crate) max_unavailable: IntOrPercent,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) observed_generation: i64,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) updated_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) ready_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) available_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) unavailable_replicas: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) terminating_replicas: Option<i32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Condition>,
    /// The number of ReplicaSet name collisions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) collision_count: Option<i32>,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            replicas: 1,
            raw_selector: "null".into(),
            selector: Selector::default(),
            template: Template::default(),
            strategy: Strategy::default(),
            min_ready_seconds: 0,
            revision_history_limit: None,
            progress_deadline_seconds: None,
            paused: false,
        }
    }
}

impl Default for RollingUpdate {
    fn default() -> Self {
        Self {
            max_surge: IntOrPercent::Percent("25%".to_string()),
            max_unavailable: IntOrPercent::Percent("25%".to_string()),
        }
    }
}

impl Spec {
    pub(crate) fn raw_selector(&self) -> Value {
        serde_json::from_str(&self.raw_selector).unwrap_or_default()
    }

    pub(crate) fn recreates(&self) -> bool {
        self.strategy.type_ == UpdateStrategyType::Recreate
    }

    /// The progress deadline. As in Kubernetes, the maximum value means none.
    pub(crate) fn progress_deadline_seconds(&self) -> Option<i32> {
        self.progress_deadline_seconds
            .filter(|seconds| *seconds != i32::MAX)
    }

    pub(crate) fn revision_history_limit(&self) -> Option<usize> {
        let limit = self.revision_history_limit.filter(|limit| *limit != i32::MAX)?;
        usize::try_from(limit).ok()
    }
}

fn json_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<str>, D::Error> {
    Value::deserialize(deserializer).map(|value| value.to_string().into())
}

impl ObjectSpec for Spec {
    type Status = Status;

    fn finish(deployment: &mut Deployment, _: &WholeObject) {
        let selector = deployment.spec.raw_selector();
        deployment.spec.selector = decode(&mut deployment.meta, "spec.selector", Some(&selector));

        // Decoding may leave room for more conditions than there are.
        deployment.status.conditions.shrink_to_fit();
    }
}

impl Deployment {
    pub(crate) fn controller(&self) -> Controller<'_> {
        Controller {
            kind: Kind::Deployment,
            meta: &self.meta,
            selector: &self.spec.selector,
        }
    }
}
