//! Fields of VolumeAttachments, the volumes in the status of Nodes, and the names by which kubelets,
//! attachers and the attach/detach controller refer to a CSI volume.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{AttachedVolume, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::condition::ConditionStatus;
use super::{annotation, node};
use crate::fields::Fields as _;

/// Starts the unique name of a CSI volume (kubernetes, pkg/volume/csi/csi_plugin.go).
const UNIQUE_NAME_PREFIX: &str = "kubernetes.io/csi/";
/// Separates driver and handle in a unique name. The name of a driver cannot contain it.
const UNIQUE_NAME_SEPARATOR: char = '^';
/// Set by a kubelet that leaves attaching to the controller, which is the default.
const ANNOTATION_MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// With this taint, an administrator asserts that a node is powered off.
const TAINT_OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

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

/// The fields of a Node that decide about attaching and detaching.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeVolumes {
    /// Whether the node's kubelet waits for the controller to attach volumes.
    pub is_managed: bool,
    pub is_ready: bool,
    pub is_out_of_service: bool,
    /// `status.volumesAttached`, which the controller writes.
    attached: Vec<AttachedVolume>,
    /// `status.volumesInUse`, which the kubelet writes.
    in_use: Vec<String>,
}

/// Whether the volumes of a CSIDriver need VolumeAttachments. `driver` are its top-level fields.
pub fn requires_attachment(driver: &Map<String, Value>) -> bool {
    driver
        .get("spec")
        .is_none_or(|spec| spec["attachRequired"] != false)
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

impl NodeVolumes {
    pub fn of(node: &Node) -> Self {
        let status = node.status.as_ref();
        Self {
            is_managed: annotation(&node.metadata, ANNOTATION_MANAGED).is_some(),
            is_ready: node::is_ready(node),
            is_out_of_service: node::taints(node)
                .iter()
                .any(|taint| taint.key == TAINT_OUT_OF_SERVICE),
            attached: status
                .and_then(|status| status.volumes_attached.clone())
                .unwrap_or_default(),
            in_use: status
                .and_then(|status| status.volumes_in_use.clone())
                .unwrap_or_default(),
        }
    }

    /// Like [`Self::of`], without the decoder of [`Node`], which is large and fails for any invalid field.
    pub fn from_json(node: &Value) -> Self {
        let status = &node["status"];
        let is_ready = status.list("conditions").iter().any(|condition| {
            condition.text("type") == "Ready" && ConditionStatus::True.matches(condition.text("status"))
        });
        let taints = node["spec"].list("taints");
        let attached = status
            .list("volumesAttached")
            .iter()
            .map(|volume| AttachedVolume {
                name: volume.text("name").to_string(),
                device_path: volume.text("devicePath").to_string(),
            });
        let in_use = status.list("volumesInUse").iter().filter_map(Value::as_str);

        Self {
            is_managed: crate::meta::annotation(node, ANNOTATION_MANAGED).is_some(),
            is_ready,
            is_out_of_service: taints
                .iter()
                .any(|taint| taint.text("key") == TAINT_OUT_OF_SERVICE),
            attached: attached.collect(),
            in_use: in_use.map(str::to_string).collect(),
        }
    }

    /// The CSI volumes that the kubelet may mount.
    pub fn published(&self) -> impl Iterator<Item = VolumeId> {
        self.attached
            .iter()
            .filter_map(|volume| VolumeId::from_unique_name(&volume.name))
    }

    pub fn is_published(&self, id: &VolumeId) -> bool {
        let name = id.unique_name();
        self.attached.iter().any(|volume| volume.name == name)
    }

    /// Whether the kubelet has mounted the volume, or is about to.
    pub fn is_in_use(&self, id: &VolumeId) -> bool {
        self.in_use.contains(&id.unique_name())
    }

    /// The status with a volume added to or removed from `volumesAttached`. A patch replaces that whole list.
    pub fn status_patch(&self, id: &VolumeId, is_published: bool) -> Value {
        let name = id.unique_name();
        let mut attached: Vec<Value> = self
            .attached
            .iter()
            .filter(|volume| volume.name != name)
            .map(|volume| json!({"name": volume.name, "devicePath": volume.device_path}))
            .collect();
        if is_published {
            attached.push(json!({"name": name, "devicePath": ""}));
        }

        if attached.is_empty() {
            json!({"volumesAttached": null})
        } else {
            json!({"volumesAttached": attached})
        }
    }
}

impl VolumeId {
    pub fn new(driver: &str, handle: &str) -> Self {
        Self {
            driver: driver.to_string(),
            handle: handle.to_string(),
        }
    }

    /// Reads `spec.csi` from the top-level fields of a PersistentVolume. `None` for other types of volumes.
    pub fn of_volume(fields: &Map<String, Value>) -> Option<Self> {
        let csi = fields.get("spec")?.get("csi")?;
        let driver = csi["driver"].as_str()?;
        let handle = csi["volumeHandle"].as_str()?;
        Some(Self::new(driver, handle))
    }

    /// Parses an entry of a Node's `volumesAttached` or `volumesInUse`. `None` for other types of volumes.
    fn from_unique_name(name: &str) -> Option<Self> {
        let (driver, handle) = name
            .strip_prefix(UNIQUE_NAME_PREFIX)?
            .split_once(UNIQUE_NAME_SEPARATOR)?;
        Some(Self::new(driver, handle))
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
            "spec": {
                "attacher": "disk.example.com",
                "nodeName": "n1",
                "source": {"persistentVolumeName": "pv"},
            },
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
        let attachment = read(&json!({
            "metadata": {"name": "a"},
            "spec": {"source": {"inlineVolumeSpec": {}}},
        }));

        assert!(!attachment.is_attached);
        assert_eq!(attachment.volume, None);
    }

    #[test]
    fn both_readers_of_a_node_agree_and_a_patch_keeps_other_volumes() {
        let id = VolumeId::new("d", "a");
        let other = json!({"name": "kubernetes.io/iscsi/target", "devicePath": "/dev/sdb"});
        let own = json!({"name": "kubernetes.io/csi/d^a", "devicePath": ""});
        let object = json!({
            "metadata": {"name": "n1", "annotations": {ANNOTATION_MANAGED: "true"}},
            "spec": {"taints": [{"key": TAINT_OUT_OF_SERVICE, "effect": "NoExecute"}]},
            "status": {
                "conditions": [{"type": "Ready", "status": "True"}],
                "volumesAttached": [own, other],
                "volumesInUse": [own["name"]],
            },
        });

        let volumes = NodeVolumes::from_json(&object);
        assert_eq!(volumes, NodeVolumes::of(&serde_json::from_value(object).unwrap()));

        assert!(volumes.is_managed);
        assert!(volumes.is_ready);
        assert!(volumes.is_out_of_service);
        assert!(volumes.is_published(&id));
        assert!(volumes.is_in_use(&id));
        assert_eq!(volumes.published().count(), 1);

        assert_eq!(
            volumes.status_patch(&id, false),
            json!({"volumesAttached": [other]})
        );
        assert_eq!(
            volumes.status_patch(&id, true),
            json!({"volumesAttached": [other, own]})
        );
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
