//! The kinds that the controllers watch and write.

use std::fmt;

use svcnet_model::read::attachment::VolumeId;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::ResourceName;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Kind {
    ControllerRevision,
    CronJob,
    CsiDriver,
    DaemonSet,
    Deployment,
    HorizontalPodAutoscaler,
    Job,
    PersistentVolume,
    PersistentVolumeClaim,
    PodDisruptionBudget,
    ReplicaSet,
    ReplicationController,
    StatefulSet,
    StorageClass,
    VolumeAttachment,
    VolumeAttributesClass,
}

pub(crate) const NODE: ResourceName = resource("", "v1", "Node", "nodes");
pub(crate) const POD: ResourceName = resource("", "v1", "Pod", "pods");

impl Kind {
    pub(crate) const ALL: [Self; 16] = [
        Self::ControllerRevision,
        Self::CronJob,
        Self::CsiDriver,
        Self::DaemonSet,
        Self::Deployment,
        Self::HorizontalPodAutoscaler,
        Self::Job,
        Self::PersistentVolume,
        Self::PersistentVolumeClaim,
        Self::PodDisruptionBudget,
        Self::ReplicaSet,
        Self::ReplicationController,
        Self::StatefulSet,
        Self::StorageClass,
        Self::VolumeAttachment,
        Self::VolumeAttributesClass,
    ];

    pub(crate) const fn resource(self) -> ResourceName {
        match self {
            Self::ControllerRevision => resource("apps", "v1", "ControllerRevision", "controllerrevisions"),
            Self::CronJob => resource("batch", "v1", "CronJob", "cronjobs"),
            Self::CsiDriver => resource("storage.k8s.io", "v1", "CSIDriver", "csidrivers"),
            Self::DaemonSet => resource("apps", "v1", "DaemonSet", "daemonsets"),
            Self::Deployment => resource("apps", "v1", "Deployment", "deployments"),
            Self::HorizontalPodAutoscaler => resource(
                "autoscaling",
                "v2",
                "HorizontalPodAutoscaler",
                "horizontalpodautoscalers",
            ),
            Self::Job => resource("batch", "v1", "Job", "jobs"),
            Self::PersistentVolume => resource("", "v1", "PersistentVolume", "persistentvolumes"),
            Self::PersistentVolumeClaim => {
                resource("", "v1", "PersistentVolumeClaim", "persistentvolumeclaims")
            }
            Self::PodDisruptionBudget => {
                resource("policy", "v1", "PodDisruptionBudget", "poddisruptionbudgets")
            }
            Self::ReplicaSet => resource("apps", "v1", "ReplicaSet", "replicasets"),
            Self::ReplicationController => {
                resource("", "v1", "ReplicationController", "replicationcontrollers")
            }
            Self::StatefulSet => resource("apps", "v1", "StatefulSet", "statefulsets"),
            Self::StorageClass => resource("storage.k8s.io", "v1", "StorageClass", "storageclasses"),
            Self::VolumeAttachment => {
                resource("storage.k8s.io", "v1", "VolumeAttachment", "volumeattachments")
            }
            Self::VolumeAttributesClass => resource(
                "storage.k8s.io",
                "v1",
                "VolumeAttributesClass",
                "volumeattributesclasses",
            ),
        }
    }

    /// The kind of an object reference. `None` for a custom kind, which may have the name of a built-in one.
    pub(crate) fn from_reference(api_version: &str, name: &str) -> Option<Self> {
        let kind = Self::from_name(name)?;
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        // Older charts use the workloads' former group, `extensions`.
        if ["", "extensions", kind.resource().group].contains(&group) {
            Some(kind)
        } else {
            None
        }
    }

    /// Whether the kind has the `scale` subresource.
    pub(crate) fn is_scalable(self) -> bool {
        matches!(
            self,
            Self::Deployment | Self::ReplicaSet | Self::ReplicationController | Self::StatefulSet
        )
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.resource().kind == name)
    }
}

const fn resource(
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    plural: &'static str,
) -> ResourceName {
    ResourceName {
        group,
        version,
        kind,
        plural,
    }
}

/// The resource's `apiVersion`.
pub(crate) fn api_version(resource: ResourceName) -> String {
    match resource.group {
        "" => resource.version.to_string(),
        group => format!("{group}/{}", resource.version),
    }
}

/// Identifies an object to reconcile.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) kind: Kind,
    pub(crate) object: ObjectKey,
}

impl Key {
    pub(crate) fn new(kind: Kind, object: &ObjectKey) -> Self {
        Self {
            kind,
            object: object.clone(),
        }
    }

    /// The CSI volume whose attachments this key stands for, if it is a [`volume_key`].
    pub(crate) fn volume_id(&self) -> Option<VolumeId> {
        if self.kind == Kind::VolumeAttachment && !self.object.namespace.is_empty() {
            Some(volume_id(&self.object))
        } else {
            None
        }
    }
}

/// All attachments of a CSI volume are planned together, under this key of the kind VolumeAttachment. It has
/// the driver as its namespace, so it is never the key of an object.
pub(crate) fn volume_key(id: &VolumeId) -> ObjectKey {
    ObjectKey::new(&id.driver, &id.handle)
}

/// The inverse of [`volume_key`].
pub(crate) fn volume_id(key: &ObjectKey) -> VolumeId {
    VolumeId::new(&key.namespace, &key.name)
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.resource().kind, self.object)
    }
}
