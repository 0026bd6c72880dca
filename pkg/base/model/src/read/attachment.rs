//! Fields of VolumeAttachments, and the names by which kubelets, attachers and the attach/detach controller
//! refer to a CSI volume.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::fields::Fields as _;

/// Starts the unique name of a CSI volume (kubernetes, pkg/volume/csi/csi_plugin.go).
const UNIQUE_NAME_PREFIX: &str = "kubernetes.io/csi/";
/// Separates driver and handle in a unique name. The name of a driver cannot contain it.
const UNIQUE_NAME_SEPARATOR: char = '^';

/// A request to attach a volume to a node, and the attacher's result.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attachment {
    pub name: String,
    /// The name of the CSI driver.
    pub attacher: String,
    pub node: String,
    /// The name of the PersistentVolume. `None` if the attachment has an inline volume instead.
    pub volume: Option<String>,
    pub is_attached: bool,
    pub attach_error: Option<AttachmentError>,
    pub detach_error: Option<AttachmentError>,
    pub created: Option<Timestamp>,
    /// When detaching was requested. The attacher's finalizer keeps the object until it has finished.
    pub deleted: Option<Timestamp>,
}

/// The attacher's last error.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttachmentError {
    pub message: String,
    /// The time of the last attempt, by the attacher's clock.
    pub time: Option<Timestamp>,
}

/// Identifies a volume in its storage system. Several PersistentVolumes may refer to the same one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct VolumeId {
    pub driver: String,
    pub handle: String,
}

impl Attachment {
    /// `fields` are the object's top-level fields other than `metadata`.
    pub fn of(meta: &ObjectMeta, fields: &Map<String, Value>) -> Self {
        let spec = fields.get("spec").unwrap_or(&Value::Null);
        let status = fields.get("status").unwrap_or(&Value::Null);

        Self {
            name: meta.name.clone().unwrap_or_default(),
            attacher: spec.text("attacher").to_string(),
            node: spec.text("nodeName").to_string(),
            volume: spec["source"]["persistentVolumeName"]
                .as_str()
                .map(str::to_string),
            is_attached: status.flag("attached"),
            attach_error: AttachmentError::of(&status["attachError"]),
            detach_error: AttachmentError::of(&status["detachError"]),
            created: meta.creation_timestamp.as_ref().map(|time| time.0),
            deleted: meta.deletion_timestamp.as_ref().map(|time| time.0),
        }
    }
}

impl AttachmentError {
    fn of(error: &Value) -> Option<Self> {
        if !error.is_object() {
            return None;
        }

        Some(Self {
            message: error.text("message").to_string(),
            time: error.text("time").parse().ok(),
        })
    }
}

impl VolumeId {
    /// Reads `spec.csi` from the top-level fields of a PersistentVolume. `None` for other types of volumes.
    pub fn of_volume(fields: &Map<String, Value>) -> Option<Self> {
        let csi = fields.get("spec")?.get("csi")?;
        Some(Self {
            driver: csi["driver"].as_str()?.to_string(),
            handle: csi["volumeHandle"].as_str()?.to_string(),
        })
    }

    /// Parses an entry of a Node's `volumesAttached` or `volumesInUse`. `None` for other types of volumes.
    pub fn from_unique_name(name: &str) -> Option<Self> {
        let (driver, handle) = name
            .strip_prefix(UNIQUE_NAME_PREFIX)?
            .split_once(UNIQUE_NAME_SEPARATOR)?;
        Some(Self {
            driver: driver.to_string(),
            handle: handle.to_string(),
        })
    }

    /// The name of the volume in a Node's status.
    pub fn unique_name(&self) -> String {
        format!(
            "{UNIQUE_NAME_PREFIX}{}{UNIQUE_NAME_SEPARATOR}{}",
            self.driver, self.handle
        )
    }

    /// The name of the VolumeAttachment that a node's kubelet reads before it mounts the volume
    /// (kubernetes, pkg/volume/csi/csi_attacher.go).
    pub fn attachment_name(&self, node: &str) -> String {
        let digest = Sha256::digest(format!("{}{}{node}", self.handle, self.driver));
        let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("csi-{hex}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(object: &Value) -> Attachment {
        let meta = serde_json::from_value(object["metadata"].clone()).unwrap();
        Attachment::of(&meta, object.as_object().unwrap())
    }

    #[test]
    fn an_attachment_has_its_errors_and_their_times() {
        let time = "2026-01-01T00:00:00Z";
        let attachment = read(&json!({
            "metadata": {"name": "a", "deletionTimestamp": time},
            "spec": {"attacher": "disk.example.com", "nodeName": "n1", "source": {"persistentVolumeName": "pv"}},
            "status": {"attached": true, "detachError": {"message": "busy", "time": time}},
        }));

        assert_eq!(attachment.attacher, "disk.example.com");
        assert_eq!(attachment.node, "n1");
        assert_eq!(attachment.volume.as_deref(), Some("pv"));
        assert!(attachment.is_attached);
        assert_eq!(attachment.deleted, Some(time.parse().unwrap()));
        assert_eq!(attachment.attach_error, None);

        let error = attachment.detach_error.unwrap();
        assert_eq!(error.message, "busy");
        assert_eq!(error.time, attachment.deleted);
    }

    #[test]
    fn an_attachment_without_a_status_is_not_attached() {
        let attachment =
            read(&json!({"metadata": {"name": "a"}, "spec": {"source": {"inlineVolumeSpec": {}}}}));
        assert!(!attachment.is_attached);
        assert_eq!(attachment.volume, None);
    }

    #[test]
    fn the_names_of_a_volume_are_those_of_kubernetes() {
        let volume = json!({"spec": {"csi": {"driver": "disk.example.com", "volumeHandle": "pool/a^1"}}});
        let id = VolumeId::of_volume(volume.as_object().unwrap()).unwrap();

        assert_eq!(id.unique_name(), "kubernetes.io/csi/disk.example.com^pool/a^1");
        assert_eq!(VolumeId::from_unique_name(&id.unique_name()).as_ref(), Some(&id));
        assert_eq!(VolumeId::from_unique_name("kubernetes.io/iscsi/a^b"), None);
        assert_eq!(
            id.attachment_name("n1"),
            "csi-3fa48af570ab7af863ebf88e7eea918852b39798ad3e75f7d7f38eb5e3e754a1"
        );
    }
}
