//! The operations that a controller plans, and that `apply` executes.

use std::collections::HashSet;
use std::fmt;

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_model::read::attachment::VolumeId;
use svcnet_model::read::metadata::name_or_prefix;
use svcnet_model::read::patch::{
    remove_preconditions, replaces_conditions, set_preconditions, status_changes,
};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::ResourceName;

use crate::kind::{Key, Kind, POD};
use crate::object::meta::Meta;
use crate::object::pod::PodView;
use crate::scale::{Scale, Target};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Operation {
    /// Creates an object. If it already exists, the controller plans again once it has observed it.
    Create {
        resource: ResourceName,
        /// The object, without `apiVersion` and `kind`.
        object: Value,
        /// The prefix of the Event's message, to which the object's name is appended. `None` for no Event.
        event: Option<&'static str>,
    },
    /// A strategic merge patch, or a merge patch of the status, whose lists are replaced. That of a pod's
    /// status is strategic too, because the view lacks its conditions.
    Patch {
        resource: ResourceName,
        key: ObjectKey,
        is_status: bool,
        patch: Value,
    },
    Delete {
        resource: ResourceName,
        key: ObjectKey,
        uid: String,
        event: Option<&'static str>,
    },
    /// Deletes a Job after its pods, unless it has changed: a user may have extended its TTL.
    DeleteExpiredJob {
        key: ObjectKey,
        uid: String,
        revision: String,
    },
    /// Writes the `scale` subresource of a kind that is not watched.
    Scale(Target, Scale),
    /// Verifies that the owner is not being deleted, and otherwise aborts the plan. Deleting an object with
    /// the orphan policy leaves orphans, and their watch may be ahead of the owner's.
    VerifyOwner,
    /// An Event for the owner.
    Event {
        is_warning: bool,
        reason: &'static str,
        message: String,
    },
    /// A warning for a pod, about one of its volumes.
    PodWarning {
        pod: PodRef,
        reason: &'static str,
        message: String,
    },
    /// Changes the attachment of a CSI volume to a node.
    Attachment {
        id: VolumeId,
        node: String,
        step: AttachmentStep,
    },
    /// Creates the claim of a generic ephemeral volume. It reads the template from the pod, because watched
    /// pods lack it.
    CreateEphemeralClaim {
        pod: PodRef,
        volume: String,
        /// The owner reference to the pod.
        owner: Value,
    },
    /// Lists the pods of a namespace, because their watch may be behind, and removes the protection of each
    /// claim that none of them uses.
    UnprotectClaims {
        namespace: String,
        claims: Vec<DeletedClaim>,
    },
    /// Verifies that the claim with this uid no longer exists, and otherwise aborts the plan. A provisioner
    /// deletes the data of a released volume, and the watch of claims may be behind that of volumes.
    VerifyClaimDeleted { key: ObjectKey, uid: String },
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AttachmentStep {
    /// Creates the VolumeAttachment for this PersistentVolume. The pods get an Event if that fails.
    Create {
        volume: String,
        pods: Vec<PodRef>,
        /// Whether to create nothing if the server has an attachment to another node.
        is_exclusive: bool,
    },
    /// Adds the volume to the Node's `volumesAttached`, so that the kubelet mounts it. The pods get an Event.
    Publish { volume: String, pods: Vec<PodRef> },
    /// Removes the volume from `volumesAttached`.
    Unpublish,
    /// Unpublishes the volume, and then deletes the VolumeAttachment with this uid. It does neither unless
    /// the Node, as stored, [allows it](crate::object::attachment::allows_detach).
    Detach {
        uid: String,
        /// Whether the kubelet's time to unmount has passed.
        is_overdue: bool,
        /// Whether to detach if the Node does not exist.
        allows_missing_node: bool,
    },
    /// Reads the VolumeAttachment. If there is none, unpublishes the volume and reports it as detached.
    ConfirmDetached,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PodRef {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
}

/// A claim that only waits for its pods.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DeletedClaim {
    pub(crate) name: String,
    /// The uid of its controller.
    pub(crate) owner_uid: Option<String>,
    /// The patch that removes its finalizer.
    pub(crate) unprotect: Operation,
}

impl PodRef {
    pub(crate) fn of(pod: &PodView) -> Self {
        Self {
            key: pod.meta.key.to_value(),
            uid: pod.meta.uid.clone(),
        }
    }
}

impl Operation {
    pub(crate) fn is_event(&self) -> bool {
        matches!(self, Self::Event { .. } | Self::PodWarning { .. })
    }

    pub(crate) fn pod_warning(pod: &PodView, reason: &'static str, message: String) -> Self {
        Self::PodWarning {
            pod: PodRef::of(pod),
            reason,
            message,
        }
    }

    pub(crate) fn create_pod(object: Value) -> Self {
        Self::Create {
            resource: POD,
            object,
            event: Some("Created pod: "),
        }
    }

    pub(crate) fn delete_pod(pod: &Meta) -> Self {
        Self::Delete {
            resource: POD,
            key: pod.key.to_value(),
            uid: pod.uid.clone(),
            event: Some("Deleted pod: "),
        }
    }

    pub(crate) fn create(kind: Kind, object: Value) -> Self {
        Self::Create {
            resource: kind.resource(),
            object,
            event: None,
        }
    }

    pub(crate) fn delete(kind: Kind, meta: &Meta) -> Self {
        Self::Delete {
            resource: kind.resource(),
            key: meta.key.to_value(),
            uid: meta.uid.clone(),
            event: None,
        }
    }

    /// A patch that is conditional on the observed state: the server rejects it if the object has changed.
    pub(crate) fn patch(resource: ResourceName, meta: &Meta, patch: Value) -> Self {
        Self::Patch {
            resource,
            key: meta.key.to_value(),
            is_status: false,
            patch: with_preconditions(meta, patch),
        }
    }

    /// A conditional patch of annotations through `status`, which does not increment the generation.
    pub(crate) fn annotate_through_status(kind: Kind, meta: &Meta, annotations: Value) -> Self {
        Self::Patch {
            resource: kind.resource(),
            key: meta.key.to_value(),
            is_status: true,
            patch: with_preconditions(meta, json!({"metadata": {"annotations": annotations}})),
        }
    }

    /// A write of the status fields that only one controller writes. It is conditional only if it replaces
    /// the conditions, to which any controller may have added one.
    pub(crate) fn status(kind: Kind, meta: &Meta, status: Value) -> Self {
        if replaces_conditions(&status) {
            return Self::conditional_status(kind, meta, status);
        }

        Self::Patch {
            resource: kind.resource(),
            key: meta.key.to_value(),
            is_status: true,
            patch: json!({"metadata": {"uid": meta.uid}, "status": status}),
        }
    }

    /// A conditional status write, for a status that others also write.
    pub(crate) fn conditional_status(kind: Kind, meta: &Meta, status: Value) -> Self {
        Self::Patch {
            resource: kind.resource(),
            key: meta.key.to_value(),
            is_status: true,
            patch: with_preconditions(meta, json!({"status": status})),
        }
    }

    /// A conditional patch of one condition of a pod.
    pub(crate) fn pod_condition(pod: &Meta, condition: Value) -> Self {
        Self::Patch {
            resource: POD,
            key: pod.key.to_value(),
            is_status: true,
            patch: with_preconditions(pod, json!({"status": {"conditions": [condition]}})),
        }
    }

    pub(crate) fn normal(reason: &'static str, message: String) -> Self {
        Self::Event {
            is_warning: false,
            reason,
            message,
        }
    }

    pub(crate) fn warning(reason: &'static str, message: String) -> Self {
        Self::Event {
            is_warning: true,
            reason,
            message,
        }
    }
}

/// Adds preconditions to a patch, so that the server rejects it if the object has changed.
fn with_preconditions(meta: &Meta, mut patch: Value) -> Value {
    set_preconditions(&mut patch, &meta.uid, &meta.revision.to_string());
    patch
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { resource, object, .. } => {
                let name = name_or_prefix(object);
                write!(f, "create {} {}", resource.kind, name.unwrap_or_default())
            }
            Self::Patch {
                resource,
                key,
                is_status: true,
                patch,
            } => {
                let status = status_changes(patch);
                write!(f, "patch {} {} status {status}", resource.kind, key.name)
            }
            Self::Patch {
                resource, key, patch, ..
            } => {
                let mut patch = patch.clone();
                remove_preconditions(&mut patch);
                write!(f, "patch {} {} {patch}", resource.kind, key.name)
            }
            Self::Delete { resource, key, .. } => write!(f, "delete {} {}", resource.kind, key.name),
            Self::DeleteExpiredJob { key, .. } => write!(f, "delete Job {}", key.name),
            Self::Scale(target, scale) => {
                write!(f, "scale {} {} to {}", target.kind, target.name, scale.replicas)
            }
            Self::VerifyOwner => write!(f, "confirm"),
            Self::Event { reason, message, .. } => write!(f, "event {reason}: {message}"),
            Self::PodWarning { pod, reason, message } => {
                write!(f, "event {reason} for {}: {message}", pod.key.name)
            }
            Self::Attachment { id, node, step } => {
                let verb = match step {
                    AttachmentStep::Create { .. } => "attach",
                    AttachmentStep::Publish { .. } => "publish",
                    AttachmentStep::Unpublish => "unpublish",
                    AttachmentStep::Detach { .. } => "detach",
                    AttachmentStep::ConfirmDetached => "confirm detached",
                };
                write!(f, "{verb} {} on {node}", id.handle)
            }
            Self::CreateEphemeralClaim { pod, volume, .. } => {
                write!(f, "create the claim of volume {volume} of Pod {}", pod.key.name)
            }
            Self::UnprotectClaims { claims, .. } => {
                let names: Vec<&str> = claims.iter().map(|claim| claim.name.as_str()).collect();
                write!(f, "unprotect claims {}", names.join(","))
            }
            Self::VerifyClaimDeleted { key, .. } => write!(f, "confirm deleted claim {}", key.name),
        }
    }
}

/// The operations that bring one object closer to its desired state.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) operations: Vec<Operation>,
    /// When to requeue the object even if nothing changes.
    pub(crate) requeue_at: Option<Timestamp>,
    /// The scales that the plan depends on, which no watch reports.
    pub(crate) scales: HashSet<Target>,
}

impl Outcome {
    pub(crate) fn add(&mut self, operation: Operation) {
        self.operations.push(operation);
    }

    pub(crate) fn requeue_at(&mut self, at: Timestamp) {
        self.requeue_at = Some(self.requeue_at.map_or(at, |current| current.min(at)));
    }

    /// Requeues the object for when the next of these pods has been ready for `minReadySeconds`.
    pub(crate) fn requeue_when_available(
        &mut self,
        pods: &[&PodView],
        min_ready_seconds: i32,
        now: Timestamp,
    ) {
        for pod in pods {
            if let Some(at) = pod.available_at(min_ready_seconds)
                && at > now
            {
                self.requeue_at(at);
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    pub(crate) key: Key,
    pub(crate) uid: String,
    pub(crate) operations: Vec<Operation>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, operation) in self.operations.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{operation}")?;
        }
        Ok(())
    }
}
