//! The fields of DaemonSets that the controllers read.

use serde::{Deserialize, Serialize};

use super::count::IntOrPercent;
use super::selector::Selector;
use super::status::{Condition, is_zero};
use super::template::Template;
use super::{Controller, Object, ObjectSpec, UpdateStrategyType};
use crate::kind::Kind;

pub(crate) type DaemonSet = Object<Spec>;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) selector: Selector,
    pub(crate) template: Template,
    pub(crate) update_strategy: UpdateStrategy,
    pub(crate) min_ready_seconds: i32,
    pub(crate) revision_history_limit: Option<i32>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct UpdateStrategy {
    #[serde(rename = "type")]
    pub(crate) type_: UpdateStrategyType,
    pub(crate) rolling_update: RollingUpdate,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RollingUpdate {
    pub(crate) max_unavailable: IntOrPercent,
    pub(crate) max_surge: IntOrPercent,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    pub(crate) current_number_scheduled: i32,
    pub(crate) number_misscheduled: i32,
    pub(crate) desired_number_scheduled: i32,
    pub(crate) number_ready: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) observed_generation: i64,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) updated_number_scheduled: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) number_available: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) number_unavailable: i32,
    /// The number of ControllerRevision name collisions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) collision_count: Option<i32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Condition>,
}

impl Default for RollingUpdate {
    fn default() -> Self {
        Self {
            max_unavailable: IntOrPercent::Int(1),
            max_surge: IntOrPercent::Int(0),
        }
    }
}

impl ObjectSpec for Spec {
    type Status = Status;
}

impl DaemonSet {
    pub(crate) fn controller(&self) -> Controller<'_> {
        Controller {
            kind: Kind::DaemonSet,
            meta: &self.meta,
            selector: &self.spec.selector,
        }
    }
}
