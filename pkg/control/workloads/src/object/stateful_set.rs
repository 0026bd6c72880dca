//! The fields of StatefulSets that the controllers read.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_runtime::WholeObject;

use crate::kind::Kind;
use crate::object::Controller;
use crate::object::Entry;
use crate::object::count::IntOrPercent;
use crate::object::meta::{Labels, Meta};
use crate::object::selector::Selector;
use crate::object::status::{Condition, is_zero};
use crate::object::template::Template;
use crate::object::{FromObject, decode, spec_and_status};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct StatefulSet {
    pub(crate) meta: Meta,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) replicas: i32,
    pub(crate) selector: Selector,
    pub(crate) template: Template,
    pub(crate) service_name: String,
    pub(crate) pod_management_policy: String,
    pub(crate) update_strategy: UpdateStrategy,
    pub(crate) revision_history_limit: Option<i32>,
    pub(crate) min_ready_seconds: i32,
    pub(crate) ordinals: Ordinals,
    pub(crate) volume_claim_templates: Vec<Value>,
    pub(crate) persistent_volume_claim_retention_policy: RetentionPolicy,
    #[serde(skip)]
    pub(crate) match_labels: Labels,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct UpdateStrategy {
    #[serde(rename = "type")]
    pub(crate) type_: String,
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
    pub(crate) when_deleted: String,
    pub(crate) when_scaled: String,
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
            pod_management_policy: String::new(),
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
        self.pod_management_policy == "Parallel"
    }

    pub(crate) fn updates_on_delete(&self) -> bool {
        self.update_strategy.type_ == "OnDelete"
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

impl Entry for StatefulSet {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for StatefulSet {
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let (mut spec, status): (Spec, _) = spec_and_status(&mut meta, object);
        let labels = object
            .fields
            .get("spec")
            .and_then(|spec| spec.pointer("/selector/matchLabels"));
        spec.match_labels = decode(&mut meta, "spec.selector.matchLabels", labels);
        Self { meta, spec, status }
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
        let is_number = !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
        is_number.then(|| digits.parse().ok()).flatten()
    }
}
