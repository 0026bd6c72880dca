//! Fields of PersistentVolumeClaims, PersistentVolumes and StorageClasses, and the rules by which they match.
//! The scheduler, the binder and the nodes share them, so that they agree on where the data of a claim is.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};

use super::annotation;
use super::attachment::VolumeId;
use crate::fields::Fields as _;
use crate::selector::{LabelSelector, NodeSelector};
use crate::types::{ObjectKey, nano_quantity};
use crate::wellknown::{ANNOTATION_SELECTED_NODE, LABEL_ZONE};

/// The StorageClass that svcnet creates.
pub const BUILT_IN_CLASS: &str = "local-path";
/// Provisions a directory on one node.
pub const BUILT_IN_PROVISIONER: &str = "svcnet.io/local-path";
/// The provisioner of classes that have only static volumes.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
pub const ANNOTATION_PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Whether a `local-path` volume has ever had a directory. Its node creates one only while it is pending.
pub const ANNOTATION_DIRECTORY: &str = "svcnet.io/directory";
pub const DIRECTORY_PENDING: &str = "pending";
pub const DIRECTORY_CREATED: &str = "created";
/// Marks a binding that a controller made, and may therefore undo.
pub const ANNOTATION_BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
pub const LABEL_HOSTNAME: &str = "kubernetes.io/hostname";

/// Deprecated, but Kubernetes still prefers it to `spec.storageClassName`.
const ANNOTATION_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const ANNOTATIONS_DEFAULT_CLASS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];
const LABEL_REGION: &str = "topology.kubernetes.io/region";
/// The labels that tie a volume to zones or regions, each with the label that replaces it on current nodes.
const ZONE_LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/region", LABEL_REGION),
    ("failure-domain.beta.kubernetes.io/zone", LABEL_ZONE),
    (LABEL_REGION, LABEL_REGION),
    (LABEL_ZONE, LABEL_ZONE),
];
/// Separates the zones in the label of a replicated volume.
const ZONE_SEPARATOR: &str = "__";

type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claim {
    pub key: ObjectKey,
    pub uid: String,
    /// `None` selects the default class, and an empty name a volume without a class.
    pub class: Option<String>,
    pub storage: Storage,
    pub selector: Option<LabelSelector>,
    pub has_data_source: bool,
    /// Empty until the claim is bound, unless its author chose a volume.
    pub volume_name: String,
    /// The node for which a volume is to be provisioned.
    pub selected_node: Option<String>,
    pub phase: Phase,
    pub is_terminating: bool,
    /// The uid of the owner that controls the claim, such as the pod of a generic ephemeral volume.
    pub controller_uid: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Volume {
    pub name: String,
    pub class: String,
    pub storage: Storage,
    pub claim: Option<ClaimRef>,
    /// The directory of a `hostPath` or `local` volume.
    pub path: Option<String>,
    /// The node that holds the directory, for a volume of the built-in provisioner.
    pub provisioned_on: Option<String>,
    /// Whether the reclaim policy is `Delete`.
    pub is_deleted_on_release: bool,
    pub phase: Phase,
    pub is_terminating: bool,
    pub csi: Option<VolumeId>,
    labels: Labels,
    affinity: NodeSelector,
}

/// The storage that a claim requests or a volume offers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Storage {
    /// A quantity, as written.
    pub size: String,
    pub access_modes: Vec<String>,
    pub is_block: bool,
    size_nano: i128,
    attributes_class: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClaimRef {
    pub key: ObjectKey,
    /// Empty while the volume is only reserved for a claim of this name.
    pub uid: String,
}

/// `status.phase` of a claim or a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Pending,
    Available,
    Bound,
    Released,
    Failed,
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Class {
    pub name: String,
    pub provisioner: String,
    /// Whether `volumeBindingMode` is `WaitForFirstConsumer`.
    pub waits_for_consumer: bool,
    pub reclaim_policy: String,
    pub is_default: bool,
    created: Option<Timestamp>,
    topologies: NodeSelector,
}

/// Why a volume cannot satisfy a claim, with the messages of kube-controller-manager's Events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Mismatch {
    #[error("the volume is marked for deletion")]
    Terminating,
    #[error("requested PV is too small")]
    Size,
    #[error("storageClassName does not match")]
    Class,
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    #[error("incompatible volumeMode")]
    VolumeMode,
    #[error("incompatible accessMode")]
    AccessMode,
    #[error("its labels do not match spec.selector")]
    Selector,
}

impl Claim {
    /// Reads a claim. `fields` are the object's top-level fields other than `metadata`.
    pub fn of(meta: &ObjectMeta, fields: &Map<String, Value>) -> Self {
        let spec = field(fields, "spec");
        let class = annotation(meta, ANNOTATION_CLASS).or(spec["storageClassName"].as_str());
        let selector = if spec["selector"].is_object() {
            LabelSelector::from_json(&spec["selector"]).ok()
        } else {
            None
        };

        let controller = meta
            .owner_references
            .iter()
            .flatten()
            .find(|owner| owner.controller == Some(true));

        Self {
            key: ObjectKey::of(meta),
            uid: meta.uid.clone().unwrap_or_default(),
            class: class.map(str::to_string),
            storage: Storage::of(spec, &spec["resources"]["requests"]),
            selector,
            has_data_source: spec["dataSource"].is_object() || spec["dataSourceRef"].is_object(),
            volume_name: spec.text("volumeName").to_string(),
            selected_node: selected_node(meta),
            phase: Phase::of(fields),
            is_terminating: meta.deletion_timestamp.is_some(),
            controller_uid: controller.map(|owner| owner.uid.clone()),
        }
    }

    /// The class that binds or provisions this claim. `None` if it requests no class, or one that does not
    /// exist.
    ///
    /// Stored claims may lack a class and rely on the built-in class, so it is the fallback even if its
    /// StorageClass object does not exist.
    pub fn class_among<'a>(&self, mut classes: impl Iterator<Item = &'a Class> + Clone) -> Option<Class> {
        let name = match &self.class {
            Some(name) => name.as_str(),
            None => Class::default_of(classes.clone()).map_or(BUILT_IN_CLASS, |class| class.name.as_str()),
        };

        match classes.find(|class| class.name == name) {
            Some(class) => Some(class.clone()),
            None if name == BUILT_IN_CLASS => Some(Class::built_in()),
            None => None,
        }
    }

    /// The matching unclaimed volume with the fewest access modes, and then the smallest size.
    pub fn best_match<'a>(&self, volumes: impl Iterator<Item = &'a Volume>) -> Option<&'a Volume> {
        volumes
            .filter(|volume| volume.claim.is_none() && self.mismatch(volume).is_none())
            .min_by_key(|volume| {
                let storage = &volume.storage;
                (storage.access_modes.len(), storage.size_nano, &volume.name)
            })
    }

    /// The first reason why a volume cannot satisfy this claim. The selector is ignored if `volumeName` is
    /// set.
    pub fn mismatch(&self, volume: &Volume) -> Option<Mismatch> {
        let requested = &self.storage;
        let offered = &volume.storage;

        if volume.is_terminating {
            return Some(Mismatch::Terminating);
        }
        if offered.size_nano < requested.size_nano {
            return Some(Mismatch::Size);
        }

        if volume.class != self.class.as_deref().unwrap_or_default() {
            return Some(Mismatch::Class);
        }
        if offered.attributes_class != requested.attributes_class {
            return Some(Mismatch::AttributesClass);
        }

        if offered.is_block != requested.is_block {
            return Some(Mismatch::VolumeMode);
        }
        if !requested
            .access_modes
            .iter()
            .all(|mode| offered.access_modes.contains(mode))
        {
            return Some(Mismatch::AccessMode);
        }

        if self.volume_name.is_empty()
            && let Some(selector) = &self.selector
            && !selector.matches_labels(Some(&volume.labels))
        {
            return Some(Mismatch::Selector);
        }

        None
    }

    /// Whether a volume is reserved for this claim and can serve it. A reservation overrides class and
    /// selector.
    pub fn accepts_reserved(&self, volume: &Volume) -> bool {
        volume.is_for(self)
            && !volume.is_terminating
            && volume.storage.size_nano >= self.storage.size_nano
            && volume.storage.is_block == self.storage.is_block
    }

    /// The patch that reserves a volume for this claim.
    pub fn reservation(&self, volume: &Volume) -> Value {
        let mut patch = json!({"metadata": {}, "spec": {"claimRef": self.reference()}});
        if volume.claim.is_none() {
            patch["metadata"]["annotations"] = json!({ANNOTATION_BOUND_BY_CONTROLLER: "yes"});
        }
        patch
    }

    /// Returns the `spec.claimRef` by which a volume refers to this claim.
    pub fn reference(&self) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": self.key.namespace,
            "name": self.key.name,
            "uid": self.uid,
        })
    }
}

impl Volume {
    /// Reads a volume. `fields` are the object's top-level fields other than `metadata`.
    pub fn of(meta: &ObjectMeta, fields: &Map<String, Value>) -> Self {
        let spec = field(fields, "spec");
        let claim = match &spec["claimRef"] {
            claim @ Value::Object(_) => Some(ClaimRef {
                key: ObjectKey::new(claim.text("namespace"), claim.text("name")),
                uid: claim.text("uid").to_string(),
            }),
            _ => None,
        };

        let path = spec["hostPath"]["path"]
            .as_str()
            .or(spec["local"]["path"].as_str());

        let provisioned_on = match annotation(meta, ANNOTATION_PROVISIONED_BY) {
            Some(BUILT_IN_PROVISIONER) => selected_node(meta),
            _ => None,
        };

        let class = annotation(meta, ANNOTATION_CLASS).unwrap_or(spec.text("storageClassName"));

        Self {
            name: meta.name.clone().unwrap_or_default(),
            class: class.to_string(),
            storage: Storage::of(spec, &spec["capacity"]),
            claim,
            path: path.map(str::to_string),
            provisioned_on,
            is_deleted_on_release: spec.text("persistentVolumeReclaimPolicy") == "Delete",
            phase: Phase::of(fields),
            is_terminating: meta.deletion_timestamp.is_some(),
            csi: VolumeId::of_volume(fields),
            labels: meta.labels.clone().unwrap_or_default(),
            affinity: node_selector(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]),
        }
    }

    /// Whether `spec.claimRef` refers to this claim.
    pub fn is_for(&self, claim: &Claim) -> bool {
        self.claim.as_ref().is_some_and(|reference| {
            reference.key == claim.key && (reference.uid.is_empty() || reference.uid == claim.uid)
        })
    }

    /// Whether a node satisfies `spec.nodeAffinity`.
    pub fn is_reachable_from(&self, node: &str, labels: &Labels) -> bool {
        if labels.contains_key(LABEL_HOSTNAME) {
            return self.affinity.matches(node, labels);
        }

        // The built-in provisioner uses the name of a node that lacks this label.
        let mut labels = labels.clone();
        labels.insert(LABEL_HOSTNAME.to_string(), node.to_string());
        self.affinity.matches(node, &labels)
    }

    /// Whether a node is in the zones and regions of the volume's labels (kube-scheduler's plugin
    /// `VolumeZone`). A node without any such label is in all of them.
    pub fn shares_zone_with(&self, labels: &Labels) -> bool {
        if !ZONE_LABELS.iter().any(|(key, _)| labels.contains_key(*key)) {
            return true;
        }

        for (key, current_key) in ZONE_LABELS {
            let Some(zones) = self.labels.get(key) else {
                continue;
            };

            // Kubernetes ignores a malformed list.
            if zones.split(ZONE_SEPARATOR).any(str::is_empty) {
                continue;
            }

            let node_zone = labels.get(key).or(labels.get(current_key)).map(String::as_str);
            if !zones.split(ZONE_SEPARATOR).any(|zone| Some(zone) == node_zone) {
                return false;
            }
        }
        true
    }
}

impl Class {
    /// Reads a class. `fields` are the object's top-level fields other than `metadata`.
    pub fn of(meta: &ObjectMeta, fields: &Map<String, Value>) -> Self {
        let terms = match field(fields, "allowedTopologies") {
            Value::Array(topologies) if !topologies.is_empty() => {
                topologies.iter().map(node_selector_term).collect()
            }
            _ => Value::Null,
        };

        Self {
            name: meta.name.clone().unwrap_or_default(),
            provisioner: field(fields, "provisioner")
                .as_str()
                .unwrap_or_default()
                .to_string(),
            waits_for_consumer: field(fields, "volumeBindingMode") == "WaitForFirstConsumer",
            reclaim_policy: field(fields, "reclaimPolicy")
                .as_str()
                .unwrap_or("Delete")
                .to_string(),
            is_default: ANNOTATIONS_DEFAULT_CLASS
                .iter()
                .any(|name| annotation(meta, name) == Some("true")),
            created: meta.creation_timestamp.as_ref().map(|time| time.0),
            topologies: node_selector(&terms),
        }
    }

    fn built_in() -> Self {
        Self {
            name: BUILT_IN_CLASS.to_string(),
            provisioner: BUILT_IN_PROVISIONER.to_string(),
            waits_for_consumer: true,
            reclaim_policy: "Delete".to_string(),
            is_default: false,
            created: None,
            topologies: NodeSelector::default(),
        }
    }

    /// The newest default class. Ties are broken by name.
    pub fn default_of<'a>(classes: impl Iterator<Item = &'a Self>) -> Option<&'a Self> {
        classes
            .filter(|class| class.is_default)
            .min_by_key(|class| (std::cmp::Reverse(class.created), &class.name))
    }

    /// Whether the class has a provisioner, and `allowedTopologies` admits the node.
    pub fn provisions_on(&self, node: &str, labels: &Labels) -> bool {
        self.provisioner != NO_PROVISIONER && self.topologies.matches(node, labels)
    }
}

impl Storage {
    /// The size in billionths of a byte, for comparisons.
    pub fn size_nano(&self) -> i128 {
        self.size_nano
    }

    /// Returns `spec.volumeAttributesClassName`, unless it is empty.
    pub fn attributes_class(&self) -> Option<&str> {
        if self.attributes_class.is_empty() {
            None
        } else {
            Some(&self.attributes_class)
        }
    }

    fn of(spec: &Value, amounts: &Value) -> Self {
        let size = match &amounts["storage"] {
            Value::Number(number) => number.to_string(),
            other => other.as_str().unwrap_or_default().to_string(),
        };
        let access_modes = spec
            .list("accessModes")
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_string)
            .collect();

        Self {
            size_nano: nano_quantity(&size).unwrap_or_default(),
            size,
            access_modes,
            is_block: spec.text("volumeMode") == "Block",
            attributes_class: spec.text("volumeAttributesClassName").to_string(),
        }
    }

    /// Whether the access mode is `ReadWriteOncePod`.
    pub fn is_exclusive(&self) -> bool {
        self.access_modes.iter().any(|mode| mode == "ReadWriteOncePod")
    }
}

impl Phase {
    fn of(fields: &Map<String, Value>) -> Self {
        match field(fields, "status").text("phase") {
            "Available" => Self::Available,
            "Bound" => Self::Bound,
            "Released" => Self::Released,
            "Failed" => Self::Failed,
            "Lost" => Self::Lost,
            _ => Self::Pending,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Available => "Available",
            Self::Bound => "Bound",
            Self::Released => "Released",
            Self::Failed => "Failed",
            Self::Lost => "Lost",
        }
    }
}

pub(super) fn field<'a>(fields: &'a Map<String, Value>, name: &str) -> &'a Value {
    fields.get(name).unwrap_or(&Value::Null)
}

fn selected_node(meta: &ObjectMeta) -> Option<String> {
    annotation(meta, ANNOTATION_SELECTED_NODE)
        .filter(|node| !node.is_empty())
        .map(str::to_string)
}

/// Builds a selector, which matches every node if `terms` is null.
fn node_selector(terms: &Value) -> NodeSelector {
    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
    NodeSelector::new(&Labels::new(), Some(&json!({"nodeAffinity": required})))
}

/// Converts an entry of `allowedTopologies`.
fn node_selector_term(topology: &Value) -> Value {
    let expressions: Value = topology
        .list("matchLabelExpressions")
        .iter()
        .map(|label| json!({"key": label["key"], "operator": "In", "values": label["values"]}))
        .collect();
    json!({"matchExpressions": expressions})
}

#[cfg(test)]
mod tests;
