//! Pods, reduced to the fields that the workload controllers read.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PodCondition;
use serde::Deserialize;
use svcnet_model::read;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::types::Pod;
use svcnet_model::types::pod::{ContainerStatus, PodSpec};

use super::meta::Meta;
use super::{Entry, count};
use crate::clock::{RemoteDate, Step};

pub(crate) const ANNOTATION_DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";

/// A pod's phase. The variants are ordered by deletion priority.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PodView {
    pub(crate) meta: Meta,
    /// Empty until the pod has a node.
    pub(crate) node: String,
    pub(crate) phase: Phase,
    ready_since: Option<RemoteDate>,
    /// The highest restart count of any container.
    pub(crate) restarts: i32,
    /// The total restart count of all containers.
    pub(crate) restarts_total: i32,
    /// `None` if all details are empty, as for most pods. The box keeps those pods small.
    details: Option<Box<Details>>,
}

/// The fields that few pods have.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Details {
    /// The node that an unscheduled DaemonSet pod targets.
    target_node: String,
    pub(crate) claims: PodClaims,
    /// Only set if the pod has finished or is being deleted.
    finished: Option<RemoteDate>,
    /// Only set for active pods.
    disrupted_since: Option<RemoteDate>,
    /// Exit codes of terminated containers, by name. Only set for failed pods.
    pub(crate) exit_codes: BTreeMap<String, i32>,
    /// The status of each condition, by type. Only set for failed pods.
    pub(crate) conditions: BTreeMap<String, String>,
}

/// The PersistentVolumeClaims of a pod. The flags are only set if it has any.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PodClaims {
    named: Vec<String>,
    /// The claims of generic ephemeral volumes.
    pub(crate) ephemeral: Vec<String>,
    /// Whether the pod no longer needs its volumes.
    pub(crate) is_terminated: bool,
    /// Whether only finalizers keep the pod.
    is_shut_down: bool,
}

/// The part of `spec.affinity` that binds a DaemonSet's pod to its node.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Affinity {
    node_affinity: NodeAffinity,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: RequiredNodes,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RequiredNodes {
    node_selector_terms: Vec<NodeTerm>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeTerm {
    match_fields: Vec<FieldRequirement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct FieldRequirement {
    key: String,
    values: Vec<String>,
}

static NO_DETAILS: Details = Details {
    target_node: String::new(),
    claims: PodClaims {
        named: Vec::new(),
        ephemeral: Vec::new(),
        is_terminated: false,
        is_shut_down: false,
    },
    finished: None,
    disrupted_since: None,
    exit_codes: BTreeMap::new(),
    conditions: BTreeMap::new(),
};

impl PodClaims {
    fn of(pod: &Pod) -> Self {
        let named: Vec<String> = read::pod::claims(pod).map(str::to_string).collect();
        let ephemeral: Vec<String> = read::pod::ephemeral_claims(pod).collect();
        let has_claims = !named.is_empty() || !ephemeral.is_empty();

        Self {
            named,
            ephemeral,
            is_terminated: has_claims && read::pod::is_terminated(pod),
            is_shut_down: has_claims && read::pod::is_shut_down(pod),
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.named.iter().chain(&self.ephemeral)
    }
}

impl Entry for PodView {
    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn observe_dates(&mut self, previous: Option<&Self>, now: Timestamp) {
        if let Some(date) = &mut self.ready_since {
            date.observe(previous.and_then(|pod| pod.ready_since), now);
        }

        let Some(details) = &mut self.details else { return };
        let previous = previous.map_or(&NO_DETAILS, Self::details);
        if let Some(date) = &mut details.finished {
            date.observe(previous.finished, now);
        }
        if let Some(date) = &mut details.disrupted_since {
            date.observe(previous.disrupted_since, now);
        }
    }

    fn shift_dates(&mut self, step: Step) {
        let others = self
            .details
            .iter_mut()
            .flat_map(|details| [&mut details.finished, &mut details.disrupted_since]);
        for date in others.chain([&mut self.ready_since]).flatten() {
            date.follow(step);
        }
    }
}

impl PodView {
    pub(crate) fn of(pod: &Pod) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let phase = match read::pod::phase(pod) {
            "Running" => Phase::Running,
            "Succeeded" => Phase::Succeeded,
            "Failed" => Phase::Failed,
            "Unknown" => Phase::Unknown,
            _ => Phase::Pending,
        };
        let ready =
            read::pod::ready(pod).filter(|condition| ConditionStatus::True.matches(&condition.status));

        let containers: Vec<ContainerStatus> = status
            .init_container_statuses
            .into_iter()
            .chain(status.container_statuses)
            .flatten()
            .collect();
        let restarts = containers.iter().map(|container| container.restart_count).max();
        let restarts_total = count::sum(containers.iter().map(|container| container.restart_count));

        let meta = Meta::of(&pod.metadata);
        let (finished, disrupted_since) = if read::pod::has_finished(pod) || meta.is_terminating {
            (Some(finish_time(pod, &containers).unwrap_or(meta.created)), None)
        } else {
            (None, disruption_time(pod))
        };

        let mut exit_codes = BTreeMap::new();
        let mut conditions = BTreeMap::new();
        if phase == Phase::Failed {
            for container in containers {
                if let Some(terminated) = container.state.and_then(|state| state.terminated) {
                    exit_codes.insert(container.name, terminated.exit_code);
                }
            }
            for condition in status.conditions.into_iter().flatten() {
                conditions.insert(condition.type_, condition.status);
            }
        }

        let spec = pod.spec.as_ref();
        let details = Details {
            target_node: spec.and_then(target_node).unwrap_or_default(),
            claims: PodClaims::of(pod),
            finished: finished.map(RemoteDate::new),
            disrupted_since: disrupted_since.map(RemoteDate::new),
            exit_codes,
            conditions,
        };

        Self {
            meta,
            node: read::pod::node_name(pod).unwrap_or_default().to_string(),
            phase,
            ready_since: ready.map(|ready| RemoteDate::new(transition_time(ready).unwrap_or_default())),
            restarts: restarts.unwrap_or_default(),
            restarts_total,
            details: if details == NO_DETAILS {
                None
            } else {
                Some(Box::new(details))
            },
        }
    }

    pub(crate) fn details(&self) -> &Details {
        self.details.as_deref().unwrap_or(&NO_DETAILS)
    }

    /// Whether the pod may mount a claim of its namespace. `owner_uid` is that of the claim's controller.
    pub(crate) fn uses_claim(&self, name: &str, owner_uid: Option<&str>) -> bool {
        let claims = &self.details().claims;
        let is_owner = owner_uid == Some(self.meta.uid.as_str());
        claims.named.iter().any(|claim| claim == name)
            || (is_owner && claims.ephemeral.iter().any(|claim| claim == name))
    }

    /// Whether the pod delays the deletion of a claim (pkg/controller/volume/pvcprotection).
    ///
    /// A pod without a node does not, because a kubelet refuses a claim that is being deleted. A pod that is
    /// deleted in the foreground waits for its ephemeral claims, so these must not wait for the pod.
    pub(crate) fn protects_claim(&self, name: &str, owner_uid: Option<&str>) -> bool {
        let owner_uid = if self.details().claims.is_shut_down {
            None
        } else {
            owner_uid
        };
        !self.node.is_empty() && self.uses_claim(name, owner_uid)
    }

    /// Where the pod runs, or where the scheduler has to put it.
    pub(crate) fn node_or_target(&self) -> &str {
        if self.node.is_empty() {
            &self.details().target_node
        } else {
            &self.node
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }

    /// Whether the pod is neither finished nor being deleted.
    pub(crate) fn is_active(&self) -> bool {
        !self.is_finished() && !self.meta.is_terminating
    }

    /// Whether the pod is being deleted, but has not finished yet.
    pub(crate) fn is_stopping(&self) -> bool {
        self.meta.is_terminating && !self.is_finished()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready_since.is_some()
    }

    pub(crate) fn ready_since(&self) -> Option<Timestamp> {
        self.ready_since.map(RemoteDate::local)
    }

    /// When a pod that is no longer active has stopped.
    pub(crate) fn finished_at(&self) -> Timestamp {
        self.details()
            .finished
            .map_or(self.meta.created, RemoteDate::local)
    }

    /// Since when the condition `DisruptionTarget` has announced a deletion that has not happened.
    pub(crate) fn disrupted_since(&self) -> Option<Timestamp> {
        self.details().disrupted_since.map(RemoteDate::local)
    }

    /// When the pod becomes available (`minReadySeconds`). `None` if it is not ready.
    pub(crate) fn available_at(&self, min_ready_seconds: i32) -> Option<Timestamp> {
        let since = self.ready_since()?;
        if min_ready_seconds <= 0 {
            return Some(Timestamp::MIN);
        }

        let seconds = SignedDuration::from_secs(i64::from(min_ready_seconds));
        Some(since.saturating_add(seconds).unwrap_or(Timestamp::MAX))
    }

    pub(crate) fn is_available(&self, min_ready_seconds: i32, now: Timestamp) -> bool {
        self.available_at(min_ready_seconds).is_some_and(|at| at <= now)
    }

    pub(crate) fn deletion_cost(&self) -> i64 {
        self.meta
            .numeric_annotation(ANNOTATION_DELETION_COST)
            .unwrap_or_default()
    }
}

fn transition_time(condition: &PodCondition) -> Option<Timestamp> {
    condition.last_transition_time.as_ref().map(|time| time.0)
}

/// A kubelet that sets the condition stops the pod itself, however long that takes.
fn disruption_time(pod: &Pod) -> Option<Timestamp> {
    let condition = read::pod::condition(pod, DISRUPTION_TARGET)?;
    let awaits_deletion = ConditionStatus::True.matches(&condition.status)
        && condition.reason.as_deref() != Some("TerminationByKubelet");
    awaits_deletion.then(|| transition_time(condition).unwrap_or_default())
}

/// When the last container exited, or else the pod became unready, or else its deletion was requested
/// (`getFinishedTime`). The pod of a lost node fails without a report about its containers.
fn finish_time(pod: &Pod, containers: &[ContainerStatus]) -> Option<Timestamp> {
    let exits: Option<Vec<Timestamp>> = containers.iter().map(exit_time).collect();
    let exited = exits.into_iter().flatten().max();
    let unready = read::pod::ready(pod)
        .filter(|ready| ConditionStatus::False.matches(&ready.status))
        .and_then(transition_time);

    exited.or(unready).or_else(|| {
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or_default();
        let deadline = pod.metadata.deletion_timestamp.as_ref()?.0;
        deadline.checked_sub(SignedDuration::from_secs(grace)).ok()
    })
}

fn exit_time(container: &ContainerStatus) -> Option<Timestamp> {
    let terminated = container.state.as_ref()?.terminated.as_ref()?;
    terminated.finished_at.as_ref().map(|time| time.0)
}

/// The single node that a pod's required node affinity selects by name.
pub(crate) fn target_node(spec: &PodSpec) -> Option<String> {
    let raw = spec.affinity.as_ref()?;
    let affinity = Affinity::deserialize(raw).ok()?;
    let term = affinity.node_affinity.required.node_selector_terms.first()?;
    let field = term.match_fields.first()?;
    if field.key != "metadata.name" {
        return None;
    }

    field.values.first().cloned()
}
