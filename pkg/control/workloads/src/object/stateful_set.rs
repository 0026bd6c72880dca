//! The fields of StatefulSets that the controllers read.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_runtime::WholeObject;

use super::count::IntOrPercent;
use super::meta::Labels;
use super::selector::Selector;
use super::status::{Condition, is_zero};
use super::template::Template;
use super::{Controller, Object, ObjectSpec, UpdateStrategyType, decode_selector};
use crate::kind::Kind;

pub(crate) type StatefulSet = Object<Spec>;

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) replicas: i32,
    pub(crate) selector: Selector,
    pub(crate) template: Template,
    pub(crate) service_name: String,
    pod_management_policy: PodManagementPolicy,
    pub(crate) update_strategy: UpdateStrategy,
    pub(crate) revision_history_limit: Option<i32>,
    pub(crate) min_ready_seconds: i32,
    pub(crate) ordinals: Ordinals,
    pub(crate) volume_claim_templates: Vec<Value>,
    pub(crate) persistent_volume_claim_retention_policy: RetentionPolicy,
    #[serde(skip)]
    pub(crate) match_labels: Labels,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SelectorLabels {
    match_labels: Labels,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
enum PodManagementPolicy {
    Parallel,
    #[serde(other)]
    OrderedReady,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct UpdateStrategy {
    #[serde(rename = "type")]
    pub(crate) type_: UpdateStrategyType,
    pub(crate) rolling_update: RollingUpdate,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RollingUpdate {
    /// Pods with lower ordinals keep the old template.
    pub(crate) partition: i32,
    pub(crate) max_unavailable: Option<IntOrPercent>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Ordinals {
    pub(crate) start: i32,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RetentionPolicy {
    pub(crate) when_deleted: Retention,
    pub(crate) when_scaled: Retention,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) enum Retention {
    Delete,
    #[default]
    #[serde(other)]
    Retain,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) observed_generation: i64,
    pub(crate) replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) ready_replicas: i32,
    pub(crate) available_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) current_replicas: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) updated_replicas: i32,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) current_revision: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) update_revision: String,
    /// The number of ControllerRevision name collisions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) collision_count: Option<i32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Condition>,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            replicas: 1,
            selector: Selector::default(),
            template: Template::default(),
            service_name: String::new(),
            pod_management_policy: PodManagementPolicy::OrderedReady,
            update_strategy: UpdateStrategy::default(),
            revision_history_limit: None,
            min_ready_seconds: 0,
            ordinals: Ordinals::default(),
            volume_claim_templates: Vec::new(),
            persistent_volume_claim_retention_policy: RetentionPolicy::default(),
            match_labels: Labels::new(),
        }
    }
}

impl Spec {
    pub(crate) fn is_parallel(&self) -> bool {
        self.pod_management_policy == PodManagementPolicy::Parallel
    }

    pub(crate) fn updates_on_delete(&self) -> bool {
        self.update_strategy.type_ == UpdateStrategyType::OnDelete
    }

    /// The ordinals of the pods.
    pub(crate) fn ordinals(&self) -> std::ops::Range<i32> {
        let start = self.ordinals.start;
        start..start.saturating_add(self.replicas.max(0))
    }

    /// The first ordinal that a rolling update replaces.
    pub(crate) fn partition(&self) -> i32 {
        self.ordinals
            .start
            .saturating_add(self.update_strategy.rolling_update.partition)
    }
}

impl ObjectSpec for Spec {
    type Status = Status;

    fn finish(set: &mut StatefulSet, source: &WholeObject) {
        let selector: SelectorLabels = decode_selector(&mut set.meta, source);
        set.spec.match_labels = selector.match_labels;
    }
}

impl StatefulSet {
    pub(crate) fn controller(&self) -> Controller<'_> {
        Controller {
            kind: Kind::StatefulSet,
            meta: &self.meta,
            selector: &self.spec.selector,
        }
    }

    /// The ordinal of a pod, if its name matches the set.
    pub(crate) fn ordinal(&self, pod: &str) -> Option<i32> {
        let digits = pod.strip_prefix(&self.meta.key.name)?.strip_prefix('-')?;
        if !digits.bytes().all(|digit| digit.is_ascii_digit()) {
            return None;
        }
        digits.parse().ok()
    }
}
