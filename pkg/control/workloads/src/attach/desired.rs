//! Collects where a CSI volume is needed, and where it is attached.

use std::collections::BTreeMap;

use svcnet_model::read::attachment::{NodeVolumes, VolumeId};
use svcnet_model::read::volume::Phase;
use svcnet_model::types::ObjectKey;

use crate::kind::{Key, Kind, volume_key};
use crate::object::attachment::Attachment;
use crate::object::pod::PodView;
use crate::object::volume::Volume;
use crate::view::View;
use crate::view::records::Record;
use crate::view::storage::UNLINKED;

#[derive(Debug)]
pub(super) struct CsiVolume<'a> {
    pub(super) id: &'a VolumeId,
    pub(super) requirement: Requirement,
    /// Whether the access modes of all its PersistentVolumes allow several nodes.
    pub(super) is_shareable: bool,
    /// Whether an object that does not decode may need the volume, on any node.
    pub(super) has_unknown_users: bool,
    /// An attachment that does not decode. It may be one of this volume, to any node.
    pub(super) undecodable_attachment: Option<&'a Key>,
    /// The nodes that need or hold the volume, by name.
    pub(super) sites: BTreeMap<String, Site<'a>>,
}

/// Whether a driver's volumes need attachments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requirement {
    Required,
    NotRequired,
    /// The CSIDriver does not decode.
    Unknown,
}

/// The state of a volume on one node.
#[derive(Debug, Default)]
pub(super) struct Site<'a> {
    pub(super) node: NodeState<'a>,
    pub(super) consumers: Vec<Consumer<'a>>,
    /// Whether a pod has a claim that is missing, unbound or undecodable in the view, and may be this
    /// volume's.
    has_possible_consumer: bool,
    /// The attachment with the usual name.
    pub(super) attachment: Option<&'a Attachment>,
    /// Whether there is an attachment with another name.
    pub(super) has_foreign_attachment: bool,
    pub(super) is_published: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) enum NodeState<'a> {
    #[default]
    Missing,
    Undecodable,
    Present(&'a NodeVolumes),
}

/// A pod that needs the volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct Consumer<'a> {
    pub(super) pod: &'a PodView,
    /// The name of the PersistentVolume through which it does.
    pub(super) volume: &'a str,
}

impl<'a> CsiVolume<'a> {
    pub(super) fn of(view: &'a View, id: &'a VolumeId, record: &Record) -> Self {
        let key = volume_key(id);
        let volumes = view.volumes_of_id(&key);
        let requirement = Requirement::of(view, &id.driver);
        let mut this = Self {
            id,
            requirement,
            is_shareable: !volumes.is_empty() && volumes.iter().copied().all(allows_several_nodes),
            has_unknown_users: requirement == Requirement::Unknown || has_unknown_users(view, &volumes),
            undecodable_attachment: view.storage.first_undecodable(Kind::VolumeAttachment),
            sites: BTreeMap::new(),
        };

        if requirement != Requirement::NotRequired {
            for volume in volumes {
                this.add_consumers(view, volume);
            }
        }
        this.add_attachments(view, &key);
        for node in view.storage.published_ids.sources(&key) {
            this.site(&node.name).is_published = true;
        }
        for node in record.nodes.keys() {
            this.site(node);
        }

        for (name, site) in &mut this.sites {
            site.node = NodeState::of(view, name);
            site.attachment = view
                .attachments
                .get(&ObjectKey::new("", id.attachment_name(name)));
        }
        this
    }

    fn site(&mut self, node: &str) -> &mut Site<'a> {
        self.sites.entry(node.to_string()).or_default()
    }

    fn add_consumers(&mut self, view: &'a View, volume: &'a Volume) {
        let Some(reference) = &volume.spec.claim else {
            return;
        };
        let claim = view
            .claims
            .get(&reference.key)
            .filter(|claim| claim.meta.undecodable.is_none());

        for pod in view.pods_of_claim(&reference.key) {
            if pod.node.is_empty() || pod.details().claims.is_terminated {
                continue;
            }
            let Some(claim) = claim else {
                self.site(&pod.node).has_possible_consumer = true;
                continue;
            };
            if claim.meta.uid != reference.uid || !pod.uses_claim(&reference.key.name, claim.owner_uid()) {
                continue;
            }

            let site = self.site(&pod.node);
            let volume = volume.spec.name.as_str();
            if claim.spec.phase == Phase::Bound && claim.spec.volume_name == volume {
                site.consumers.push(Consumer { pod, volume });
            } else {
                site.has_possible_consumer = true;
            }
        }
    }

    fn add_attachments(&mut self, view: &'a View, key: &ObjectKey) {
        for attachment in view.attachments_of_id(key) {
            let is_foreign = attachment.spec.name != self.id.attachment_name(&attachment.spec.node);
            self.site(&attachment.spec.node).has_foreign_attachment |= is_foreign;
        }

        // Their PersistentVolume was deleted or replaced, or does not decode, so its access modes are
        // unknown.
        for attachment in view.attachments_of_id(&UNLINKED) {
            if attachment.has_name_for(self.id) {
                self.site(&attachment.spec.node);
                self.is_shareable = false;
            }
        }
    }
}

impl Requirement {
    fn of(view: &View, driver: &str) -> Self {
        match view.drivers.get(&ObjectKey::new("", driver)) {
            Some(driver) if driver.meta.undecodable.is_some() => Self::Unknown,
            Some(driver) if !driver.requires_attachment => Self::NotRequired,
            _ => Self::Required,
        }
    }
}

impl Site<'_> {
    pub(super) fn may_be_needed(&self) -> bool {
        self.has_possible_consumer || !self.consumers.is_empty()
    }
}

impl<'a> NodeState<'a> {
    fn of(view: &'a View, name: &str) -> Self {
        let key = ObjectKey::new("", name);
        match view.node_volumes.get(&key) {
            Some(node) => Self::Present(node),
            None if view.node_volumes.is_unknown(&key) => Self::Undecodable,
            None => Self::Missing,
        }
    }
}

fn allows_several_nodes(volume: &Volume) -> bool {
    let modes = &volume.spec.storage.access_modes;
    modes
        .iter()
        .any(|mode| matches!(mode.as_str(), "ReadWriteMany" | "ReadOnlyMany"))
}

/// An undecodable PersistentVolume may be any volume, and an undecodable pod may use any claim of its
/// namespace.
fn has_unknown_users(view: &View, volumes: &[&Volume]) -> bool {
    let storage = &view.storage;
    storage.first_undecodable(Kind::PersistentVolume).is_some()
        || storage.undecodable_pods.iter().any(|pod| {
            let mut claims = volumes.iter().filter_map(|volume| volume.spec.claim.as_ref());
            volumes.is_empty() || claims.any(|claim| claim.key.namespace == pod.namespace)
        })
}
