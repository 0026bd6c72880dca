//! Deployments and other objects that create pods, reduced to what explains missing pods.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_model::read::workload::WorkloadFields;
use svcnet_runtime::WholeObject;

type Labels = BTreeMap<String, String>;

/// The built-in kinds that create pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BuiltInKind {
    Deployment,
    StatefulSet,
    DaemonSet,
    ReplicaSet,
    ReplicationController,
    Job,
    CronJob,
}

/// The API groups of the built-in kinds.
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

impl BuiltInKind {
    const ALL: [Self; 7] = [
        Self::Deployment,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::ReplicaSet,
        Self::ReplicationController,
        Self::Job,
        Self::CronJob,
    ];

    /// Parses a kind in the form of [`Workload::kind`].
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    /// Parses a name that kubectl accepts: singular, plural or short.
    pub(crate) fn from_alias(alias: &str) -> Option<Self> {
        let singular = alias.strip_suffix('s').unwrap_or(alias);
        Self::ALL
            .into_iter()
            .find(|kind| kind.short_name() == alias || kind.as_str().eq_ignore_ascii_case(singular))
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Deployment => "Deployment",
            Self::StatefulSet => "StatefulSet",
            Self::DaemonSet => "DaemonSet",
            Self::ReplicaSet => "ReplicaSet",
            Self::ReplicationController => "ReplicationController",
            Self::Job => "Job",
            Self::CronJob => "CronJob",
        }
    }

    fn short_name(self) -> &'static str {
        match self {
            Self::Deployment => "deploy",
            Self::StatefulSet => "sts",
            Self::DaemonSet => "ds",
            Self::ReplicaSet => "rs",
            Self::ReplicationController => "rc",
            Self::Job => "job",
            Self::CronJob => "cj",
        }
    }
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
    BuiltInKind::from_name(kind).is_some()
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
        let built_in = BuiltInKind::from_name(kind);
        let fields = WorkloadFields::of(&object.fields);
        let metadata = &object.metadata;

        let selector = match built_in {
            Some(BuiltInKind::ReplicationController) => fields.plain_selector(),
            _ => fields.match_labels(),
        };

        Self {
            kind,
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            controller: Controller::qualified(metadata),
            selector,
            labels: fields.template_labels(),
            idle: no_pods_reason(built_in, fields),
            refusal: fields.replica_failure().map(str::to_string),
        }
    }

    /// The workload as kubectl takes it, such as `deployment/web`.
    pub(crate) fn resource(&self) -> String {
        format!("{}/{}", self.kind.to_lowercase(), self.name)
    }
}

/// `kind` is `None` for a custom kind.
fn no_pods_reason(kind: Option<BuiltInKind>, fields: WorkloadFields<'_>) -> Option<NoPodsReason> {
    match kind {
        Some(BuiltInKind::DaemonSet) if fields.selects_no_node() => Some(NoPodsReason::SelectsNoNode),
        Some(BuiltInKind::Job) if fields.has_finished() => Some(NoPodsReason::Finished),
        Some(BuiltInKind::Job) if fields.is_suspended() => Some(NoPodsReason::Suspended),
        Some(BuiltInKind::DaemonSet | BuiltInKind::Job) => None,
        _ if fields.is_scaled_to_zero() => Some(NoPodsReason::ScaledToZero),
        _ => None,
    }
}
