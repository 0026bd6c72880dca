//! Reads what a PersistentVolumeClaim waits for: an external provisioner, or the steps of an expansion.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::Deserialize;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::volume::{BUILT_IN_PROVISIONER, Claim, NO_PROVISIONER, Phase};
use svcnet_model::types::{ObjectKey, nano_quantity};
use svcnet_runtime::WholeObject;

/// The binder sets this annotation once a provisioner should create the volume.
const ANNOTATION_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

#[derive(Debug, Clone)]
pub(crate) struct WaitingClaim {
    pub(crate) key: ObjectKey,
    /// Empty until the claim is bound.
    pub(crate) volume: String,
    pub(crate) since: Timestamp,
    pub(crate) wait: Wait,
}

#[derive(Debug, Clone)]
pub(crate) enum Wait {
    Provisioner(String),
    Resize {
        /// The current and the requested size, as quantities.
        from: String,
        to: String,
        stage: ResizeStage,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ResizeStage {
    /// No resizer has reacted to the request.
    Requested,
    Volume,
    /// A kubelet expands the file system while a pod mounts the volume.
    FileSystem,
    Failed(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    capacity: Capacity,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Capacity {
    storage: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Condition {
    #[serde(rename = "type")]
    kind: ConditionKind,
    status: String,
    message: Option<String>,
    last_transition_time: Option<Time>,
}

/// In the order of their precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum ConditionKind {
    ControllerResizeError,
    NodeResizeError,
    FileSystemResizePending,
    Resizing,
    #[serde(other)]
    Other,
}

impl WaitingClaim {
    /// Returns `None` for a claim that waits for neither.
    pub(crate) fn of(object: &WholeObject) -> Option<Self> {
        let claim = Claim::of(&object.metadata, &object.fields);
        let (wait, since) = match claim.phase {
            _ if claim.is_terminating => return None,
            Phase::Pending if claim.volume_name.is_empty() => provisioning(&object.metadata)?,
            Phase::Bound => resize(object, &claim)?,
            _ => return None,
        };

        Some(Self {
            key: claim.key,
            volume: claim.volume_name,
            since,
            wait,
        })
    }
}

fn provisioning(metadata: &ObjectMeta) -> Option<(Wait, Timestamp)> {
    let provisioner = metadata.annotations.as_ref()?.get(ANNOTATION_PROVISIONER)?;
    if [BUILT_IN_PROVISIONER, NO_PROVISIONER].contains(&provisioner.as_str()) {
        return None;
    }

    let since = last_change(metadata)?;
    Some((Wait::Provisioner(provisioner.clone()), since))
}

fn resize(object: &WholeObject, claim: &Claim) -> Option<(Wait, Timestamp)> {
    let status = object.fields.get("status")?;
    let status = Status::deserialize(status).ok()?;
    let capacity_nano = nano_quantity(&status.capacity.storage).ok()?;
    if claim.storage.size_nano() <= capacity_nano {
        return None;
    }

    let condition = status
        .conditions
        .into_iter()
        .filter(|condition| condition.kind != ConditionKind::Other)
        .filter(|condition| ConditionStatus::True.matches(&condition.status))
        .min_by_key(|condition| condition.kind);
    let since = match condition
        .as_ref()
        .and_then(|condition| condition.last_transition_time.as_ref())
    {
        Some(time) => time.0,
        None => last_change(&object.metadata)?,
    };

    let wait = Wait::Resize {
        from: status.capacity.storage,
        to: claim.storage.size.clone(),
        stage: condition.map_or(ResizeStage::Requested, Condition::into_stage),
    };
    Some((wait, since))
}

impl Condition {
    fn into_stage(self) -> ResizeStage {
        match self.kind {
            ConditionKind::ControllerResizeError | ConditionKind::NodeResizeError => {
                ResizeStage::Failed(self.message.unwrap_or_default())
            }
            ConditionKind::FileSystemResizePending => ResizeStage::FileSystem,
            ConditionKind::Resizing => ResizeStage::Volume,
            ConditionKind::Other => ResizeStage::Requested,
        }
    }
}

/// The time of the last write. Only the managed fields record when a node was selected or a size requested.
fn last_change(metadata: &ObjectMeta) -> Option<Timestamp> {
    let writes = metadata.managed_fields.iter().flatten();
    writes
        .filter_map(|entry| entry.time.as_ref())
        .chain(&metadata.creation_timestamp)
        .map(|time| time.0)
        .max()
}
