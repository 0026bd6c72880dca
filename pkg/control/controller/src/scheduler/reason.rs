//! Why a pod has no node. The messages are those of kube-scheduler, where it has the same case.

use std::collections::BTreeMap;
use std::fmt;

use svcnet_model::types::ObjectKey;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum UnschedulableReason {
    NoKubelet,
    /// The total number of nodes, and why a claim rules out all of them.
    Claim(usize, ClaimProblem),
    /// The total number of nodes, and the number that do not fit for each reason.
    NoFeasibleNode(usize, BTreeMap<UnfitReason, usize>),
    /// The provisioner of this claim has asked for another node.
    ProvisioningFailed(String),
}

/// Why a pod does not fit on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UnfitReason {
    Insufficient(String),
    Pods,
    Ports,
    Disk,
    Selector,
    Features,
    AntiAffinity,
    Affinity,
    MissingTopologyLabel,
    SpreadConstraint,
    ExistingAntiAffinity,
    Taint,
    Unschedulable,
    Volume(VolumeConflict),
}

/// Why a claim makes a pod unschedulable on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClaimProblem {
    Missing(String),
    /// The claim of a generic ephemeral volume does not exist yet.
    NotCreated(String),
    /// The claim of a generic ephemeral volume belongs to something else.
    NotOwned {
        claim: String,
        pod: ObjectKey,
    },
    Terminating(String),
    Lost {
        claim: String,
        volume: String,
    },
    /// The claim has immediate binding, and no volume yet.
    Unbound,
    /// The binder or a provisioner acts next.
    Binding(String),
    /// Another pod that uses the claim determines its node.
    Shared(String),
    /// The claim, or an object that it refers to, exists but has never been decoded.
    Undecodable {
        kind: &'static str,
        name: String,
    },
}

/// Why a node cannot provide the volumes of a pod's claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VolumeConflict {
    InExclusiveUse,
    Limit,
    UnknownLimit,
    Affinity,
    NoneAvailable,
    NoCapacity,
    Zone,
}

impl UnschedulableReason {
    /// The `reason` of the condition `PodScheduled`. Cluster autoscalers add nodes only for `Unschedulable`.
    pub(super) fn condition_reason(&self) -> &'static str {
        match self {
            Self::ProvisioningFailed(_) => "SchedulerError",
            Self::NoKubelet | Self::Claim(..) | Self::NoFeasibleNode(..) => "Unschedulable",
        }
    }
}

impl fmt::Display for UnschedulableReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoKubelet => f.write_str(
                "svcnet runs no containers, and no kubelet has registered a node: `install.sh server \
                 --with-kubelet` starts one. Run a process as a pod with `svcnet pod run NAME` (in a lab: \
                 `svcnet lab pod run NAME --node n2`), or a container with containerd, CRI-O or podman: its \
                 Pod appears by itself",
            ),
            Self::Claim(nodes, problem) => write!(f, "0/{nodes} nodes are available: {problem}."),
            Self::NoFeasibleNode(nodes, unfit_reasons) => {
                let mut reasons: Vec<String> = unfit_reasons
                    .iter()
                    .map(|(unfit_reason, count)| format!("{count} {unfit_reason}"))
                    .collect();
                reasons.sort();
                write!(f, "0/{nodes} nodes are available: {}.", reasons.join(", "))
            }
            Self::ProvisioningFailed(claim) => write!(
                f,
                "running PreBind plugin \"VolumeBinding\": binding volumes: provisioning failed for PVC \
                 {claim:?}"
            ),
        }
    }
}

impl fmt::Display for UnfitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Insufficient(resource) => return write!(f, "Insufficient {resource}"),
            Self::Pods => "Too many pods",
            Self::Ports => "node(s) didn't have free ports for the requested pod ports",
            Self::Disk => "node(s) had no available disk",
            Self::Selector => "node(s) didn't match Pod's node affinity/selector",
            Self::Features => "node(s) didn't match Pod's required features",
            Self::AntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::Affinity => "node(s) didn't match pod affinity rules",
            Self::MissingTopologyLabel => {
                "node(s) didn't match pod topology spread constraints (missing required label)"
            }
            Self::SpreadConstraint => "node(s) didn't match pod topology spread constraints",
            Self::ExistingAntiAffinity => "node(s) didn't satisfy existing pods anti-affinity rules",
            Self::Taint => "node(s) had untolerated taint(s)",
            Self::Unschedulable => "node(s) were unschedulable",
            Self::Volume(conflict) => return conflict.fmt(f),
        })
    }
}

impl fmt::Display for ClaimProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(claim) => write!(f, "persistentvolumeclaim {claim:?} not found"),
            Self::NotCreated(claim) => write!(
                f,
                "waiting for ephemeral volume controller to create the persistentvolumeclaim {claim:?}"
            ),
            Self::NotOwned { claim, pod } => write!(
                f,
                "PVC {}/{claim} was not created for pod {pod} (pod is not owner)",
                pod.namespace
            ),
            Self::Terminating(claim) => write!(f, "persistentvolumeclaim {claim:?} is being deleted"),
            Self::Lost { claim, volume } => write!(
                f,
                "persistentvolumeclaim {claim:?} bound to non-existent persistentvolume {volume:?}"
            ),
            Self::Unbound => f.write_str("pod has unbound immediate PersistentVolumeClaims"),
            Self::Binding(claim) | Self::Shared(claim) => write!(
                f,
                "persistentvolumeclaim {claim:?} is not bound yet, see its Events"
            ),
            Self::Undecodable { kind, name } => {
                write!(f, "{kind} {name:?} cannot be decoded, correct or recreate it")
            }
        }
    }
}

impl fmt::Display for VolumeConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InExclusiveUse => {
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode \
                 already in-use by another pod"
            }
            Self::Limit => "node(s) exceed max volume count",
            Self::UnknownLimit => "node(s) had a CSINode that cannot be decoded",
            Self::Affinity => "node(s) didn't match PersistentVolume's node affinity",
            Self::NoneAvailable => "node(s) didn't find available persistent volumes to bind",
            Self::NoCapacity => "node(s) did not have enough free storage",
            Self::Zone => "node(s) had no available volume zone",
        })
    }
}
