//! VolumeAttachments and CSIDrivers.

use svcnet_model::read::attachment::{self as read, NodeVolumes, VolumeId};
use svcnet_runtime::WholeObject;

use super::meta::Meta;
use super::{Entry, FromObject};

/// Label of the attachments that the controller creates, with the [`label_value`] of their CSI volume.
pub(crate) const LABEL_VOLUME: &str = "svcnet.io/csi-volume";
/// The maximum length of a label's value.
const LABEL_BYTES_MAX: usize = 63;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Attachment {
    pub(crate) meta: Meta,
    pub(crate) spec: read::Attachment,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Driver {
    pub(crate) meta: Meta,
    pub(crate) requires_attachment: bool,
}

/// A hash of driver and handle, because a handle may be too long for a label, and have any characters.
pub(crate) fn label_value(id: &VolumeId) -> String {
    let mut value = id.attachment_name("");
    value.truncate(LABEL_BYTES_MAX);
    value
}

/// Whether a volume that no pod needs may leave a node. While the kubelet reports it as in use, that takes
/// the out-of-service taint, or a node that is not ready once the time to unmount has passed.
pub(crate) fn allows_detach(node: &NodeVolumes, id: &VolumeId, is_overdue: bool) -> bool {
    !node.is_in_use(id) || node.is_out_of_service || (is_overdue && !node.is_ready)
}

impl Attachment {
    /// Whether this controller created it, on any server.
    pub(crate) fn is_own(&self) -> bool {
        self.meta.labels.contains_key(LABEL_VOLUME)
    }

    /// Whether it has the name under which the kubelet of its node looks for this volume.
    pub(crate) fn has_name_for(&self, id: &VolumeId) -> bool {
        self.spec.attacher == id.driver && self.spec.name == id.attachment_name(&self.spec.node)
    }
}

impl Entry for Attachment {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Attachment {
    fn of(meta: Meta, object: &WholeObject) -> Self {
        let spec = read::Attachment::of(&object.metadata, &object.fields);
        Self { meta, spec }
    }
}

impl Entry for Driver {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Driver {
    fn of(meta: Meta, object: &WholeObject) -> Self {
        Self {
            meta,
            requires_attachment: read::requires_attachment(&object.fields),
        }
    }
}
