//! Deployments and other objects that create pods, reduced to what explains missing pods.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_runtime::WholeObject;

type Labels = BTreeMap<String, String>;

/// The built-in kinds that create pods, with the short names that kubectl has for them.
pub(crate) const BUILT_IN_KINDS: [(&str, &str); 7] = [
    ("Deployment", "deploy"),
    ("StatefulSet", "sts"),
    ("DaemonSet", "ds"),
    ("ReplicaSet", "rs"),
    ("ReplicationController", "rc"),
    ("Job", "job"),
    ("CronJob", "cj"),
];
/// The API groups of these kinds.
pub(crate) const BUILT_IN_GROUPS: [&str; 3] = ["", "apps", "batch"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    /// The kind, such as `Deployment`. A custom kind includes its group, as in `Rollout.argoproj.io`.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    /// The controlling object, such as the Deployment of a ReplicaSet.
    pub controller: Option<Controller>,
    /// The labels by which the workload selects its pods.
    pub selector: Labels,
    /// The labels of its pod template.
    pub labels: Labels,
    /// Why the workload currently wants no pods.
    pub idle: Option<NoPodsReason>,
    /// Why its last pod could not be created.
    pub refusal: Option<String>,
}

/// The entry of `metadata.ownerReferences` that controls an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Controller {
    pub kind: String,
    pub name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoPodsReason {
    ScaledToZero,
    /// A suspended Job.
    Suspended,
    /// A Job that has finished.
    Finished,
    /// A DaemonSet whose pods may not run on any node.
    SelectsNoNode,
}

impl Controller {
    /// The controller, with its kind as the reference has it.
    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        let mut controller = Self::qualified(metadata)?;
        controller.kind = bare_kind(&controller.kind).to_string();
        Some(controller)
    }

    /// The controller, with its kind in the form of [`Workload::kind`].
    pub(crate) fn qualified(metadata: &ObjectMeta) -> Option<Self> {
        let mut owners = metadata.owner_references.iter().flatten();
        let owner = owners.find(|owner| owner.controller == Some(true))?;
        Some(Self {
            kind: qualified_kind(group_of(&owner.api_version), &owner.kind),
            name: owner.name.clone(),
        })
    }

    /// The object as kubectl takes it, such as `deployment/web`.
    pub(crate) fn resource(&self) -> String {
        format!("{}/{}", self.kind.to_lowercase(), self.name)
    }
}

pub(crate) fn is_built_in(kind: &str) -> bool {
    BUILT_IN_KINDS.iter().any(|(known, _)| *known == kind)
}

pub(crate) fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

/// Identifies a kind. A custom one includes its group, because several groups may have a kind of that name.
pub(crate) fn qualified_kind(group: &str, kind: &str) -> String {
    if BUILT_IN_GROUPS.contains(&group) {
        kind.to_string()
    } else {
        format!("{kind}.{group}")
    }
}

/// A qualified kind without its group.
pub(crate) fn bare_kind(qualified: &str) -> &str {
    qualified.split_once('.').map_or(qualified, |(kind, _)| kind)
}

/// A qualified kind for messages. It keeps its group only if it has the name of a built-in one, as in
/// `StatefulSet.apps.kruise.io`.
pub(crate) fn shown_kind(qualified: &str) -> &str {
    let bare = bare_kind(qualified);
    if is_built_in(bare) { qualified } else { bare }
}

impl Workload {
    pub fn of(kind: &'static str, object: &WholeObject) -> Self {
        const NONE: &Value = &Value::Null;
        let part = |name: &str| object.fields.get(name).unwrap_or(NONE);
        let (spec, status) = (part("spec"), part("status"));
        let condition = |type_: &str| {
            let mut conditions = status.list("conditions").iter();
            conditions.find(|condition| condition.text("type") == type_ && condition.text("status") == "True")
        };
        let idle = match kind {
            "DaemonSet" => {
                let is_counted =
                    status.has("observedGeneration") && status.number("desiredNumberScheduled") == 0;
                is_counted.then_some(NoPodsReason::SelectsNoNode)
            }
            "Job" if condition("Complete").or(condition("Failed")).is_some() => Some(NoPodsReason::Finished),
            "Job" => spec.flag("suspend").then_some(NoPodsReason::Suspended),
            _ => (spec["replicas"] == 0).then_some(NoPodsReason::ScaledToZero),
        };
        let labels = |object: &Value, field: &str| -> Labels {
            let labels = object.entries(field);
            labels
                .map(|(name, value)| (name.clone(), value.to_string()))
                .collect()
        };
        let metadata = &object.metadata;
        Self {
            kind,
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            controller: Controller::qualified(metadata),
            // The selector of a ReplicationController is a plain map.
            selector: if kind == "ReplicationController" {
                labels(spec, "selector")
            } else {
                labels(&spec["selector"], "matchLabels")
            },
            labels: labels(&spec["template"]["metadata"], "labels"),
            idle,
            refusal: condition("ReplicaFailure").map(|condition| condition.text("message").to_string()),
        }
    }

    /// The workload as kubectl takes it, such as `deployment/web`.
    pub(crate) fn resource(&self) -> String {
        format!("{}/{}", self.kind.to_lowercase(), self.name)
    }
}
