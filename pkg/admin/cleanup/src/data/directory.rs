//! Plans the removal of svcnet's files from the data directory itself. Their names are common, so they count
//! only where svcnet has run: a mistyped `--data-dir /var` must not delete /var/cache.

use std::path::{Path, PathBuf};

use svcnet_check::data_dir::REGISTRY_FILE;
use svcnet_files::identity::{MARKER_FILE, Marker, Presence, Registry};
use svcnet_model::wellknown::DEFAULT_DATA_DIR;

use super::operation::{Evidence, Operation};
use super::{Data, DataPlan, entries, name_of};
use crate::host_record::{self, RECORD_FILE};
use crate::mounts;
use crate::names::{is_managed, state_file};

/// Folders that only users fill.
const USER_FOLDERS: [&str; 3] = ["images", "manifests", "releases"];
const CONTAINERD: &str = "containerd";
const CONTAINERD_DATABASE: &str = "io.containerd.metadata.v1.bolt";
const CONTAINERD_FILES: [&str; 3] = ["config.toml", "registries.yaml", "working-settings.json"];
const ETCD: &str = "etcd";

pub(super) fn plan(data: &Data, plan: &mut DataPlan) -> anyhow::Result<()> {
    let dir = &data.dir;
    let evidence = evidence(dir)?;
    plan_containerd(data, evidence.is_some(), plan)?;
    if let Some(evidence) = &evidence {
        plan_state(dir, evidence, plan)?;
        for marker in entries(dir)?
            .into_iter()
            .filter(|path| name_of(path).starts_with(MARKER_FILE))
        {
            plan.push(Operation::File(marker));
        }
    }

    plan.push(Operation::Forget {
        data_dir: dir.clone(),
        index_dir: data.index_dir.clone(),
    });
    let index_dir = data.index_dir.as_ref();
    let is_index = index_dir.is_some_and(|index| host_record::is_same_path(index, dir));
    if is_index && !data.others.is_empty() && dir.join(RECORD_FILE).try_exists()? {
        plan.keep(&dir.join(RECORD_FILE), "lists the other data directories");
    } else {
        plan_file(dir.join(RECORD_FILE), plan)?;
    }

    if evidence.is_some() {
        plan.finish_directory(dir)?;
    } else if entries(dir)?.iter().any(|path| !plan.covers(path)) {
        plan.keep(dir, "its files are not known to be svcnet's");
    }
    if let Some(index) = index_dir.filter(|_| !is_index && data.others.is_empty()) {
        plan_file(index.join(RECORD_FILE), plan)?;
        plan.push(Operation::EmptyDirectory(index.clone()));
    }
    Ok(())
}

fn plan_file(file: PathBuf, plan: &mut DataPlan) -> anyhow::Result<()> {
    for path in [svcnet_files::temporary_path(&file), file] {
        if path.try_exists()? {
            plan.push(Operation::File(path));
        }
    }
    Ok(())
}

/// Returns what shows that this is a data directory.
pub(super) fn evidence(dir: &Path) -> anyhow::Result<Option<Evidence>> {
    let file = if dir.join(RECORD_FILE).try_exists()? {
        Some(RECORD_FILE)
    } else if matches!(Registry::new(REGISTRY_FILE).check(dir)?, Presence::Present(_)) {
        // A marker alone would not do: directories of volumes and snapshots have one too.
        Some(MARKER_FILE)
    } else {
        state_file(dir)
    };

    Ok(match file {
        Some(file) => Some(Evidence::File(dir.into(), file)),
        None if dir == Path::new(DEFAULT_DATA_DIR) => Some(Evidence::Paths(entries(dir)?)),
        None => None,
    })
}

pub(super) fn is_copy(first: &Path, second: &Path) -> bool {
    matches!((Marker::read(first), Marker::read(second)), (Ok(Some(a)), Ok(Some(b))) if a.id == b.id)
}

fn plan_state(dir: &Path, evidence: &Evidence, plan: &mut DataPlan) -> anyhow::Result<()> {
    let kubelet = dir.join("kubelet");
    let own_files = svcnet_host_kubelet::Files::below(dir).paths();
    if kubelet.is_dir() {
        for file in own_files.into_iter().filter(|file| file.is_file()) {
            plan.push(Operation::File(file));
        }
        plan.finish_directory(&kubelet)?;
    }
    for folder in USER_FOLDERS.map(|name| dir.join(name)) {
        if folder.is_dir() && entries(&folder)?.is_empty() {
            plan.push(Operation::EmptyDirectory(folder));
        }
    }

    let mut own = entries(dir)?;
    own.retain(|path| match name_of(path) {
        ETCD => svcnet_etcd::Directory::new(dir).is_own(),
        name => is_managed(name),
    });
    let (last, first): (Vec<_>, Vec<_>) = own
        .into_iter()
        .partition(|path| matches!(evidence, Evidence::File(_, file) if dir.join(file).starts_with(path)));

    let shared = host_record::shared_folders(dir);
    for path in first.into_iter().chain(last) {
        if !path.is_symlink() && mounts::is_mount_point(&path) {
            plan.keep(&path, "a mount point");
        } else if shared.contains(name_of(&path)) {
            plan.keep(&path, "had files before svcnet used it");
        } else {
            // After an interruption, only the files beside etcd's data show whose it is.
            if name_of(&path) == ETCD && !path.is_symlink() && matches!(evidence, Evidence::File(..)) {
                for folder in entries(&path)?.into_iter().filter(|entry| entry.is_dir()) {
                    plan.delete(folder, evidence);
                }
            }
            plan.delete(path, evidence);
        }
    }
    Ok(())
}

/// containerd's directory may be a link or a disk of its own.
fn plan_containerd(data: &Data, is_data_dir: bool, plan: &mut DataPlan) -> anyhow::Result<()> {
    let dir = data.dir.join(CONTAINERD);
    let root = dir.join("root");
    // The host's own containerd may have the directory as its root.
    if !dir.is_dir() || dir.join(CONTAINERD_DATABASE).try_exists()? {
        return Ok(());
    }
    if !is_data_dir && !root.join(CONTAINERD_DATABASE).try_exists()? {
        return Ok(());
    }
    if !data.has_images {
        plan.keep(&dir, "container images, which `svcnet uninstall` deletes");
        return Ok(());
    }

    for file in CONTAINERD_FILES {
        plan_file(dir.join(file), plan)?;
    }
    if root.try_exists()? {
        plan.delete(root.clone(), &Evidence::Paths([root].into()));
    }
    plan.finish_directory(&dir)
}
