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
use crate::claim_directories::{self, Facts};
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef};

pub(super) fn check(view: &ClusterView) -> Vec<Finding> {
    let volumes = &view.inventory.volumes;
    let mut found = Vec::new();
    for (node, report) in view.received_reports() {
        let facts = claim_directories::facts(&report.roles);
        found.extend(missing_disks(node, &facts));
        if !view.inventory.has_volumes {
            continue;
        }

        found.extend(orphaned_directories(
            &view.objects.cluster,
            volumes,
            node,
            &facts.claim_directories,
        ));
        // Earlier releases report some directories, or none.
        if Build::reported(&report.roles).is_some() && claim_directories::can_report(&report.roles) {
            found.extend(missing_directories(volumes, node, &facts));
        }
    }

    found.extend(volumes.iter().filter_map(|volume| gone_node(view, volume)));
    found
}

fn missing_disks(node: &str, facts: &Facts) -> Vec<Finding> {
    let parents = facts
        .missing_directories
        .iter()
        .filter(|(path, _)| Path::new(path).file_name().and_then(claim_of).is_none());

    let mut found = Vec::new();
    for message in parents.map(|(_, message)| message).chain(&facts.volumes_error) {
        found.push(Finding {
            node: Some(node.to_string()),
            ..Finding::new(
                Id::VolumeDiskMissing,
                ObjectRef::new("Node", node),
                format!("{node}: {message}"),
            )
        });
    }
    found
}

fn gone_node(view: &ClusterView, volume: &Volume) -> Option<Finding> {
    let node = volume.provisioned_on.as_ref()?;
    let claim = &volume.claim.as_ref()?.key;
    if volume.phase != Phase::Bound || !view.is_node_gone(node) {
        return None;
    }

    let holder = view.received_reports().find(|(_, report)| {
        let directories = claim_directories::reported(&report.roles);
        directories
            .iter()
            .any(|path| path.file_name() == directory_name(volume))
    });
    let remedy = match holder {
        Some((holder, _)) => format!(
            "its data is on {holder}: run `svcnet volume adopt {}`",
            volume.name
        ),
        None => format!(
            "mount its disk on a node and run `svcnet volume adopt --dir {}`, or delete the claim",
            Path::new(volume.path.as_ref()?).parent()?.display()
        ),
    };
    let cause = format!("the volume of the claim {claim} is tied to {node}, which was deleted or renamed");
    let object = ObjectRef::new("PersistentVolumeClaim", claim);
    Some(Finding::new(Id::VolumeNodeGone, object, cause).remedy(remedy.as_str()))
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
        let name = name.to_string_lossy();
        let id = name.split('_').next().unwrap_or_default();
        let remedy = format!(
            "svcnet never deletes it: run `svcnet volume adopt {id}` (with --replace if the claim has a new \
             volume), or `svcnet volume purge --force {id}`"
        );
        found.push(finding(Id::ClaimDirectoryOrphaned, &claim, node, cause).remedy(remedy.as_str()));
    }
    found
}

fn missing_directories(volumes: &[Volume], node: &str, facts: &Facts) -> Vec<Finding> {
    let directories = &facts.claim_directories;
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
        let mut missing = facts.missing_directories.iter();
        let remedy = match missing.find(|(dir, _)| Path::new(path).starts_with(dir)) {
            Some((_, message)) => message.as_str(),
            None => "if the claim has been used, mount its disk, or find it with `svcnet volume list`",
        };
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
