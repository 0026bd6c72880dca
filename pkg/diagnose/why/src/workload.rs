//! Deployments and other objects that create pods, reduced to what explains missing pods.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use svcnet_model::Fields as _;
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
        let owner = metadata
            .owner_references
            .iter()
            .flatten()
            .find(|owner| owner.controller == Some(true))?;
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
pub(crate) fn display_kind(qualified: &str) -> &str {
    let bare = bare_kind(qualified);
    if is_built_in(bare) { qualified } else { bare }
}

impl Workload {
    pub fn of(kind: &'static str, object: &WholeObject) -> Self {
        let spec = object.fields.get("spec").unwrap_or(&Value::Null);
        let status = object.fields.get("status").unwrap_or(&Value::Null);
        let metadata = &object.metadata;

        // The selector of a ReplicationController is a plain map.
        let selector = match kind {
            "ReplicationController" => labels_at(spec, "/selector"),
            _ => labels_at(spec, "/selector/matchLabels"),
        };
        let failure = true_condition(status, "ReplicaFailure");

        Self {
            kind,
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            controller: Controller::qualified(metadata),
            selector,
            labels: labels_at(spec, "/template/metadata/labels"),
            idle: no_pods_reason(kind, spec, status),
            refusal: failure.map(|condition| condition.text("message").to_string()),
        }
    }

    /// The workload as kubectl takes it, such as `deployment/web`.
    pub(crate) fn resource(&self) -> String {
        format!("{}/{}", self.kind.to_lowercase(), self.name)
    }
}

fn no_pods_reason(kind: &str, spec: &Value, status: &Value) -> Option<NoPodsReason> {
    match kind {
        "DaemonSet" if status.has("observedGeneration") && status.number("desiredNumberScheduled") == 0 => {
            Some(NoPodsReason::SelectsNoNode)
        }
        "Job"
            if true_condition(status, "Complete").is_some() || true_condition(status, "Failed").is_some() =>
        {
            Some(NoPodsReason::Finished)
        }
        "Job" if spec.flag("suspend") => Some(NoPodsReason::Suspended),
        "DaemonSet" | "Job" => None,
        _ if spec.get("replicas").and_then(Value::as_i64) == Some(0) => Some(NoPodsReason::ScaledToZero),
        _ => None,
    }
}

fn true_condition<'a>(status: &'a Value, type_: &str) -> Option<&'a Value> {
    status
        .list("conditions")
        .iter()
        .find(|condition| condition.text("type") == type_ && condition.text("status") == "True")
}

/// The labels at a JSON pointer. Custom kinds have no common type.
fn labels_at(spec: &Value, pointer: &str) -> Labels {
    let Some(Value::Object(labels)) = spec.pointer(pointer) else {
        return Labels::new();
    };
    labels
        .iter()
        .map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_string()))
        .collect()
}
