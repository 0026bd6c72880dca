//! The fields of a pod that the scheduler reads, and that [`Pod`](super::Pod) does not store.

use serde_json::Value;

use crate::fields::Fields as _;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchedulingFields {
    pub priority: i64,
    /// The node on which a scheduler has made room for the pod, or is about to bind it.
    pub nominated_node: Option<String>,
    pub disks: Vec<InlineDisk>,
}

/// A disk that a pod mounts without a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InlineDisk {
    type_: DiskType,
    id: String,
    /// The Ceph pool of an `rbd` image.
    pool: String,
    /// The monitors that identify the Ceph cluster of an `rbd` image.
    monitors: Vec<String>,
    is_read_only: bool,
}

/// The volume sources whose disks pods cannot share on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskType {
    AwsElasticBlockStore,
    GcePersistentDisk,
    Iscsi,
    Rbd,
}

impl SchedulingFields {
    pub(super) fn of(pod: &Value) -> Self {
        let spec = &pod["spec"];
        let nominated_node = match pod["status"].text("nominatedNodeName") {
            "" => None,
            node => Some(node.to_string()),
        };

        Self {
            priority: spec.number("priority"),
            nominated_node,
            disks: spec.list("volumes").iter().filter_map(InlineDisk::of).collect(),
        }
    }
}

impl InlineDisk {
    fn of(volume: &Value) -> Option<Self> {
        let type_ = DiskType::ALL
            .into_iter()
            .find(|type_| volume.has(type_.source_field()))?;
        let source = &volume[type_.source_field()];

        Some(Self {
            type_,
            id: source.text(type_.id_field()).to_string(),
            pool: source["pool"].as_str().unwrap_or("rbd").to_string(),
            monitors: source
                .list("monitors")
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_string)
                .collect(),
            is_read_only: source.flag("readOnly"),
        })
    }

    /// Whether two pods with these disks cannot share a node (kube-scheduler's plugin `VolumeRestrictions`).
    pub fn conflicts(&self, other: &Self) -> bool {
        let is_shareable =
            self.is_read_only && other.is_read_only && self.type_ != DiskType::AwsElasticBlockStore;
        self.is_same_disk(other) && !is_shareable
    }

    fn is_same_disk(&self, other: &Self) -> bool {
        if self.type_ != other.type_ || self.id != other.id {
            return false;
        }

        self.type_ != DiskType::Rbd
            || (self.pool == other.pool
                && self
                    .monitors
                    .iter()
                    .any(|monitor| other.monitors.contains(monitor)))
    }
}

impl DiskType {
    const ALL: [Self; 4] = [
        Self::AwsElasticBlockStore,
        Self::GcePersistentDisk,
        Self::Iscsi,
        Self::Rbd,
    ];

    /// The field of a volume that holds the source.
    fn source_field(self) -> &'static str {
        match self {
            Self::AwsElasticBlockStore => "awsElasticBlockStore",
            Self::GcePersistentDisk => "gcePersistentDisk",
            Self::Iscsi => "iscsi",
            Self::Rbd => "rbd",
        }
    }

    /// The field of the source that identifies a disk.
    fn id_field(self) -> &'static str {
        match self {
            Self::AwsElasticBlockStore => "volumeID",
            Self::GcePersistentDisk => "pdName",
            Self::Iscsi => "iqn",
            Self::Rbd => "image",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_fields_are_optional() {
        let volumes = json!([
            {"name": "disk", "iscsi": {"iqn": "a"}},
            {"name": "tmp", "emptyDir": {}},
        ]);
        let fields = SchedulingFields::of(&json!({
            "spec": {"priority": -5, "volumes": volumes},
            "status": {"nominatedNodeName": "n1"},
        }));

        assert_eq!(fields.disks, [iscsi("a", false)]);
        assert_eq!(fields.priority, -5);
        assert_eq!(fields.nominated_node.as_deref(), Some("n1"));
        assert_eq!(SchedulingFields::of(&json!({})), SchedulingFields::default());
    }

    fn iscsi(iqn: &str, is_read_only: bool) -> InlineDisk {
        InlineDisk::of(&json!({"iscsi": {"iqn": iqn, "readOnly": is_read_only}})).unwrap()
    }

    #[test]
    fn only_readers_share_a_disk() {
        assert!(iscsi("a", false).conflicts(&iscsi("a", true)));
        assert!(!iscsi("a", true).conflicts(&iscsi("a", true)));
        assert!(!iscsi("a", false).conflicts(&iscsi("b", false)));

        let source = json!({"awsElasticBlockStore": {"volumeID": "a", "readOnly": true}});
        let block_store = InlineDisk::of(&source).unwrap();
        assert!(block_store.conflicts(&block_store));
        assert!(!block_store.conflicts(&iscsi("a", false)));
    }
}
