//! Plans the removal of the scheduled snapshots in the data directory, and saves the keys if others stay.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};
use svcnet_files::identity::{MARKER_FILE, Marker, Presence, Registry};
use svcnet_files::if_found;
use svcnet_node::volumes::Inventory;

use super::operation::Operation;
use super::{Data, DataPlan, directory, entries, name_of, volumes};
use crate::{host_record, mounts, names};

const KEY_FILE: &str = "encryption.key";
/// A network share that does not respond within this time counts as absent.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const KEY_ID_DIGITS: usize = 12;

pub(super) fn plan(data: &Data, plan: &mut DataPlan) -> anyhow::Result<()> {
    if directory::evidence(&data.dir)?.is_none() {
        return Ok(());
    }

    let mut needs_keys = host_record::shared_folders(&data.dir).contains("store");
    for dir in directories(data)? {
        needs_keys |= plan_directory(data, &dir, plan)?;
    }
    for path in entries(&data.dir)? {
        let name = name_of(&path);
        let is_kept_store =
            ["store", "etcd"].contains(&name) && (path.is_symlink() || mounts::has_mounts(&path));
        needs_keys |= is_kept_store || (name.ends_with(".snapshot") && !names::is_managed(name));
    }

    if needs_keys {
        plan_keys(data, plan)?;
    }
    Ok(())
}

/// The directories that have been used for snapshots.
fn directories(data: &Data) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut parents = volumes::parents_in_use(&data.dir);
    parents.extend(
        Inventory::read(&data.dir)
            .map(|found| found.parents)
            .unwrap_or_default(),
    );

    let mut dirs: BTreeSet<PathBuf> = data.registry().entries()?.into_keys().collect();
    dirs.retain(|dir| !parents.contains(dir));
    dirs.insert(data.dir.join(names::SNAPSHOTS));
    dirs.extend(data.snapshot_dir.clone());
    dirs.remove(&data.dir);
    Ok(dirs)
}

/// Returns whether snapshots may remain in the directory.
fn plan_directory(data: &Data, dir: &Path, plan: &mut DataPlan) -> anyhow::Result<bool> {
    let is_inside =
        dir == data.dir.join(names::SNAPSHOTS) && !dir.is_symlink() && !mounts::is_mount_point(dir);
    let Some((presence, mut files)) = list(data.registry(), dir.into()) else {
        plan.keep(dir, "cannot be read, and may have snapshots");
        return Ok(true);
    };
    if let Presence::Missing(missing) = &presence
        && (!is_inside || missing.unmounted.is_some())
    {
        plan.keep(dir, format!("may have snapshots ({missing})"));
        return Ok(true);
    }

    if is_inside && !files.is_empty() {
        for path in own_snapshots(data, dir)? {
            files.remove(&path);
            plan.push(Operation::File(path));
        }
    }

    let (markers, files): (Vec<_>, Vec<_>) = files
        .into_iter()
        .partition(|path| name_of(path).starts_with(MARKER_FILE));
    // Other servers may share an outside directory, and would miss its marker.
    let is_unshared =
        files.is_empty() && matches!(presence, Presence::Present(marker) if marker.clusters.len() <= 1);
    if is_inside || (is_unshared && data.others.is_empty()) {
        markers
            .into_iter()
            .for_each(|marker| plan.push(Operation::File(marker)));
    }

    if !files.is_empty() {
        plan.keep(dir, "has snapshots or other files");
        return Ok(true);
    }
    if is_inside {
        plan.push(Operation::EmptyDirectory(dir.into()));
    }
    // An empty directory without a record may be the mount point of an earlier release's disk.
    Ok(!is_inside && !is_unshared)
}

fn list(registry: Registry, dir: PathBuf) -> Option<(Presence, BTreeSet<PathBuf>)> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || _ = sender.send(registry.check(&dir).ok().zip(entries(&dir).ok())));
    receiver.recv_timeout(LIST_TIMEOUT).ok()?
}

/// The folder may also have those of a lost cluster, under the same names.
fn own_snapshots(data: &Data, dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let marked = Marker::read(&data.dir)?.filter(|marker| marker.clusters.len() == 1);
    let cluster = data.cluster.id.clone().or_else(|| marked?.clusters.pop_first());
    let node = svcnet_runtime::node_of(&data.dir.join("agent/kubeconfig.yaml"));

    let Some((node, cluster)) = node.zip(cluster) else {
        return Ok(Vec::new());
    };
    svcnet_backup::scheduled_snapshots(dir, &node, &cluster)
        .with_context(|| format!("read {}", dir.display()))
}

fn plan_keys(data: &Data, plan: &mut DataPlan) -> anyhow::Result<()> {
    let Some(keys) = if_found(fs::read(data.dir.join(KEY_FILE))).context("read the encryption keys")? else {
        return Ok(());
    };
    // The name follows from the content, so the keys of another cluster are never replaced.
    let hash = hex::encode(Sha256::digest(keys));
    let to = data.keys_dir.join(&hash[..KEY_ID_DIGITS]);

    let mut paths = entries(&data.dir.join("pki"))?;
    paths.insert(data.dir.join(KEY_FILE));
    let mut files = Vec::new();
    for path in paths {
        let metadata = if_found(path.metadata()).with_context(|| format!("inspect {}", path.display()))?;
        if metadata.is_some_and(|metadata| metadata.is_file()) {
            files.push(path.strip_prefix(&data.dir)?.to_path_buf());
        }
    }

    // A copy would replace the keys of the new cluster.
    let append = format!(
        "cat {} >>{}",
        to.join(KEY_FILE).display(),
        data.dir.join(KEY_FILE).display()
    );
    plan.keep(
        &to,
        format!(
            "the keys and the CA of the kept snapshots; on a new server, run `{append}` before \
             `svcnet store restore`"
        ),
    );
    plan.push(Operation::SaveKeys {
        data_dir: data.dir.clone(),
        files,
        to,
    });
    Ok(())
}
