//! Plans the removal of `local-path` volumes. Their parent may be a whole disk, with the user's files and the
//! volumes of other clusters.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use svcnet_files::identity::Marker;
use svcnet_model::wellknown::CLAIMS_DIR;
use svcnet_node::volumes::{Inventory, Origin, RECORD_FILE, Record, Stored, is_metadata, location};

use super::cluster::Policy;
use super::operation::Operation;
use super::{Data, DataPlan, directory};
use crate::{names, readable_entries};

/// The directories in which the node has recorded volumes.
pub(super) fn parents_in_use(data_dir: &Path) -> BTreeSet<PathBuf> {
    let volumes = recorded(data_dir);
    volumes
        .iter()
        .filter_map(|path| Some(path.parent()?.into()))
        .collect()
}

fn recorded(data_dir: &Path) -> BTreeSet<PathBuf> {
    // `plan` reports an unreadable record.
    let record = Record::read(data_dir).unwrap_or_default();
    record
        .volumes
        .iter()
        .map(|path| location(data_dir, path))
        .collect()
}

pub(super) fn plan(data: &Data, plan: &mut DataPlan) {
    let (inventory, record) = match (Inventory::read(&data.dir), Record::read(&data.dir)) {
        (Ok(inventory), Ok(record)) => (inventory, record),
        (Err(error), _) | (_, Err(error)) => {
            for file in [RECORD_FILE, names::REGISTRY] {
                plan.keep(&data.dir.join(file), format!("its volumes are kept too: {error}"));
            }
            return;
        }
    };

    // A copy of a data directory lists the volumes of the original.
    let shared: BTreeSet<PathBuf> = data.others.iter().flat_map(|other| recorded(other)).collect();
    let is_other_unreadable = data
        .others
        .iter()
        .any(|other| Record::read(other).is_err() || Marker::read(other).is_err());
    let has_twin = is_other_unreadable
        || data
            .others
            .iter()
            .any(|other| directory::is_copy(other, &data.dir));
    for volume in &inventory.volumes {
        let path = &volume.path;
        match data.cluster.policies.get(path) {
            _ if !volume.is_own || shared.contains(path) => {
                plan.keep(path, "a volume of another installation")
            }
            Some(Policy::Delete) if is_other_unreadable => {
                plan.keep(path, "may belong to another data directory, which cannot be read")
            }
            Some(Policy::Delete) => plan.push(removal(data, volume)),
            Some(Policy::Retain) => {
                plan.keep(path, "a volume with the policy Retain");
                if volume.is_disposable {
                    plan.push(Operation::Retain {
                        data_dir: data.dir.clone(),
                        path: path.clone(),
                    });
                }
            }
            None => plan.keep(path, "a volume whose reclaim policy could not be confirmed"),
        }
    }
    for entry in &inventory.trash {
        if entry.is_disposable && !has_twin {
            plan.push(removal(data, entry));
        } else {
            plan.keep(&entry.path, "a deleted volume of another installation");
        }
    }
    for absent in &inventory.missing {
        plan.keep(&absent.path, "not found; it may be on a disk that is not mounted");
    }

    for parent in inventory.parents.iter().filter(|_| !has_twin) {
        plan_parent(data, parent, record.parents.get(parent), plan);
    }
}

fn removal(data: &Data, volume: &Stored) -> Operation {
    Operation::Volume {
        data_dir: data.dir.clone(),
        path: volume.path.clone(),
    }
}

fn plan_parent(data: &Data, parent: &Path, origin: Option<&Origin>, plan: &mut DataPlan) {
    let has_volumes = plan.kept.keys().any(|kept| kept.starts_with(parent));
    for entry in readable_entries(parent).filter(|_| parent != data.dir) {
        let path = entry.path();
        if !is_metadata(&entry.file_name()) && !plan.covers(&path) && !data.dir.starts_with(&path) {
            plan.keep(&path, "not known to be svcnet's");
        }
    }

    plan.push(Operation::VolumeParent {
        data_dir: data.dir.clone(),
        path: parent.into(),
    });
    match origin {
        // Earlier releases left the default directory to the kubelet.
        _ if parent == Path::new(CLAIMS_DIR) => plan.push(Operation::EmptyDirectory(parent.into())),
        Some(Origin::Created) => plan.push(Operation::EmptyDirectory(parent.into())),
        // Only the parent's mode protects the volumes.
        Some(Origin::Existed { mode }) if !has_volumes => {
            plan.push(Operation::RestoreMode(parent.into(), *mode))
        }
        _ => {}
    }
}
