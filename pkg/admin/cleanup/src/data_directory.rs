//! Removes svcnet's files from a data directory. Only names that svcnet uses are removed: a mistyped
//! `--data-dir /var/lib` must not destroy other data.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use svcnet_api::wellknown::DEFAULT_DATA_DIR;

use crate::host_record;

const NAMES: [&str; 14] = [
    "store",
    "store.restoring",
    "founding",
    "encryption.key",
    "pki",
    "token",
    "token.next",
    "agent",
    "controller",
    "cache",
    "cni",
    svcnet_ports::DIRECTORY,
    "wireguard",
    svcnet_node::volumes::RECORD_FILE,
];
/// Names that other programs use too. They are removed only from a directory that svcnet has run in.
const COMMON_NAMES: [&str; 8] = [
    ".svcnet-restore",
    "images",
    "kubelet",
    "manifests",
    "releases",
    "restored",
    "restored.snapshot",
    "snapshots",
];
/// The backups that `svcnet store restore`, `new-ca` and `svcnet upgrade` make.
const PREFIXES: [&str; 3] = ["store.before-", "pki.before-", "before-upgrade-"];
/// The suffix of files that `svcnet restore` has replaced.
const ASIDE_SUFFIX: &str = ".before-restore";
/// The root of svcnet's containerd, which must run during the cleanup. `svcnet uninstall` removes it afterwards.
const CONTAINERD: &str = "containerd";

/// Whether [`remove`] has anything to do.
pub(crate) fn has_state(dir: &Path) -> bool {
    dir.exists() && !names_in(dir).is_ok_and(|names| names == [CONTAINERD])
}

pub(crate) fn remove(dir: &Path) -> anyhow::Result<()> {
    let record = dir.join(host_record::FILE);
    let is_svcnets = record.exists() || dir == Path::new(DEFAULT_DATA_DIR);
    for name in names_in(dir)? {
        if is_ours(&name, is_svcnets) {
            remove_entry(&dir.join(name))?;
        }
    }
    // Last, because a cleanup that is repeated after an interruption needs it.
    svcnet_files::remove(&record)?;

    let left = names_in(dir)?;
    if left == [CONTAINERD] {
        return Ok(());
    }
    ensure!(
        left.is_empty(),
        "the remaining files are not svcnet's: {}",
        left.join(", ")
    );
    Ok(fs::remove_dir(dir)?)
}

fn is_ours(name: &str, is_svcnets: bool) -> bool {
    // A process that is killed while it replaces a file leaves a draft.
    let files = NAMES.into_iter().chain([host_record::FILE]);
    let mut drafts = files.map(|file| svcnet_files::draft(Path::new(file)));

    NAMES.contains(&name)
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || (is_svcnets && (COMMON_NAMES.contains(&name) || name.ends_with(ASIDE_SUFFIX)))
        || drafts.any(|draft| draft.ends_with(name))
}

fn names_in(dir: &Path) -> std::io::Result<Vec<String>> {
    let entries = fs::read_dir(dir)?;
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn remove_entry(path: &Path) -> anyhow::Result<()> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    removed.with_context(|| format!("delete {}", path.display()))
}
