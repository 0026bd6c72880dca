//! The fields of PodDisruptionBudgets that the controllers read.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::count::IntOrPercent;
use super::selector::Selector;
use super::status::is_zero;
use super::{Object, ObjectSpec};

pub(crate) type Budget = Object<Spec>;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) selector: Selector,
    pub(crate) min_available: Option<IntOrPercent>,
    pub(crate) max_unavailable: Option<IntOrPercent>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    pub(crate) disruptions_allowed: i32,
    pub(crate) current_healthy: i32,
    pub(crate) desired_healthy: i32,
    pub(crate) expected_pods: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) observed_generation: i64,
    /// Evicted pods that still exist, by name, with the time of the eviction. The API server adds them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) disrupted_pods: BTreeMap<String, Time>,
    pub(crate) conditions: Vec<BudgetCondition>,
}

/// `metav1.Condition`, whose empty fields are serialized too.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BudgetCondition {
    #[serde(rename = "type", default)]
    pub(crate) type_: String,
    #[serde(default)]
    pub(crate) status: String,
    #[serde(default)]
    pub(crate) observed_generation: i64,
    pub(crate) last_transition_time: Time,
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    pub(crate) message: String,
}

impl ObjectSpec for Spec {
    type Status = Status;
}
