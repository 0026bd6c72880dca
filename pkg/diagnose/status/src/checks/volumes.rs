//! Compares the PersistentVolumes with the directories on the nodes. They differ after the restore of an
//! older snapshot, or of a backup without volumes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use svcnet_model::read::pod;
use svcnet_model::read::volume::{Phase, Volume};
use svcnet_model::types::ObjectKey;
use svcnet_why::Cluster;

use crate::build::Build;
use crate::catalogue::FindingId as Id;
use crate::claim_directories;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef};

pub(super) fn check(view: &ClusterView) -> Vec<Finding> {
    if !view.inventory.has_volumes {
        return Vec::new();
    }

    let volumes = &view.inventory.volumes;
    let mut found = Vec::new();
    for (node, report) in view.received_reports() {
        let directories = claim_directories::reported(&report.roles);
        found.extend(orphaned_directories(
            &view.objects.cluster,
            volumes,
            node,
            &directories,
        ));
        // Earlier releases report some directories, or none.
        if Build::reported(&report.roles).is_some() && claim_directories::can_report(&report.roles) {
            found.extend(missing_directories(volumes, node, &directories));
        }
    }
    found
}

fn orphaned_directories(
    cluster: &Cluster,
    volumes: &[Volume],
    node: &str,
    directories: &[PathBuf],
) -> Vec<Finding> {
    let known: BTreeSet<&OsStr> = volumes.iter().filter_map(directory_name).collect();
    let mut found = Vec::new();

    for path in directories {
        let name = path.file_name().unwrap_or_default();
        let Some(claim) = claim_of(name) else { continue };
        if known.contains(name) || is_being_provisioned(cluster, volumes, &claim) {
            continue;
        }

        let cause = format!(
            "{node}: {} has the data of the claim {claim}, but no PersistentVolume refers to it",
            path.display()
        );
        let remedy = "svcnet never deletes it: copy its files to a new claim, or remove it";
        found.push(finding(Id::ClaimDirectoryOrphaned, &claim, node, cause).remedy(remedy));
    }
    found
}

fn missing_directories(volumes: &[Volume], node: &str, directories: &[PathBuf]) -> Vec<Finding> {
    let present: BTreeSet<&OsStr> = directories.iter().filter_map(|path| path.file_name()).collect();
    let mut found = Vec::new();

    for volume in volumes {
        let Some(claim) = &volume.claim else { continue };
        let Some(path) = &volume.path else { continue };
        let Some(name) = directory_name(volume) else {
            continue;
        };
        let is_on_node = volume.phase == Phase::Bound && volume.provisioned_on.as_deref() == Some(node);
        if !is_on_node || present.contains(name) {
            continue;
        }

        let cause = format!(
            "{node}: the directory {path} of the claim {} does not exist",
            claim.key
        );
        let remedy = "if the claim has been used, mount its disk or restore the directory; otherwise a \
                      new pod gets an empty one";
        found.push(finding(Id::ClaimDirectoryMissing, &claim.key, node, cause).remedy(remedy));
    }
    found
}

/// Whether the claim's volume may be newer than the list of volumes, which the live views read only
/// periodically.
fn is_being_provisioned(cluster: &Cluster, volumes: &[Volume], claim: &ObjectKey) -> bool {
    let has_volume = volumes
        .iter()
        .flat_map(|volume| &volume.claim)
        .any(|known| known.key == *claim);
    !has_volume
        && cluster.pods.iter().any(|found| {
            found.metadata.namespace.as_deref() == Some(claim.namespace.as_str())
                && pod::claims(found).any(|name| name == claim.name)
        })
}

fn finding(id: Id, claim: &ObjectKey, node: &str, cause: String) -> Finding {
    Finding {
        node: Some(node.to_string()),
        ..Finding::new(id, ObjectRef::new("PersistentVolumeClaim", claim), cause)
    }
}

/// The last component of a volume's path. Full paths are not compared, because a lab's node has its own root
/// directory.
fn directory_name(volume: &Volume) -> Option<&OsStr> {
    let path = volume.path.as_ref()?;
    Path::new(path).file_name()
}

fn claim_of(directory: &OsStr) -> Option<ObjectKey> {
    let directory = directory.to_str()?;
    let (namespace, name) = claim_directories::parse_name(directory)?;
    Some(ObjectKey::new(namespace, name))
}
