//! The fields of HorizontalPodAutoscalers that the controllers read.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::status::Condition;
use super::{Object, ObjectSpec};

pub(crate) type Autoscaler = Object<Spec>;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) scale_target_ref: Target,
    pub(crate) min_replicas: i32,
    pub(crate) max_replicas: i32,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Target {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    pub(crate) current_replicas: i32,
    pub(crate) desired_replicas: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_scale_time: Option<Time>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Condition>,
}

impl ObjectSpec for Spec {
    type Status = Status;
}
