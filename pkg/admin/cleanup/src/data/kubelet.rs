//! Plans the removal of the kubelet's state and the logs of pods. All data directories of a host share these
//! paths, and users keep files there too, such as seccomp profiles.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use svcnet_host_kubelet::ROOT_DIR;
use svcnet_model::wellknown::CLAIMS_DIR;

use super::operation::{Evidence, Operation};
use super::{Data, DataPlan, entries, name_of};
use crate::kubelet::{Kubelet, is_replaced};
use crate::kubelet_record::FILE as RECORD_FILE;

const LOG_DIRS: [&str; 2] = ["/var/log/pods", "/var/log/containers"];
/// A kubelet with `shutdownGracePeriod` writes this file.
const LOGIND_SETTINGS: &str = "/etc/systemd/logind.conf.d/99-kubelet.conf";
/// containerd creates this directory for the network namespaces of pods.
const NETNS_DIR: &str = "/run/netns";
/// The directories that a kubelet creates in its root (pkg/kubelet/kubelet_getters.go).
const FOLDERS: [&str; 8] = [
    "checkpoints",
    "device-plugins",
    "image_manager",
    "pki",
    "plugins",
    "plugins_registry",
    "pod-resources",
    "pods",
];

pub(super) fn plan(data: &Data, plan: &mut DataPlan) -> anyhow::Result<()> {
    let Some(kubelet) = Kubelet::all(&[data.dir.clone()].into()).pop() else {
        return Ok(());
    };
    let root = Path::new(ROOT_DIR);
    if !Kubelet::all(&data.others).is_empty() || is_replaced(&kubelet.files) {
        plan.keep(root, "another installation uses it too");
        return Ok(());
    }

    if kubelet.delays_shutdown() && Path::new(LOGIND_SETTINGS).try_exists()? {
        plan.push(Operation::File(LOGIND_SETTINGS.into()));
    }
    for dir in LOG_DIRS.map(Path::new) {
        let (logs, others): (BTreeSet<_>, _) = entries(dir)?.into_iter().partition(|path| is_log(path));
        for path in others {
            plan.keep(&path, "not the log of a pod");
        }
        if !logs.is_empty() {
            plan.push(Operation::Logs(dir.into(), logs));
        }
    }
    for dir in LOG_DIRS.into_iter().chain([NETNS_DIR, CLAIMS_DIR]) {
        plan.push(Operation::EmptyDirectory(dir.into()));
    }

    let state: BTreeSet<PathBuf> = entries(root)?.into_iter().filter(|path| is_state(path)).collect();
    let record = root.join(RECORD_FILE);
    let has_record = record.try_exists()?;
    // Earlier releases recorded their kubelet only in the data directory.
    let evidence = if has_record {
        Evidence::File(root.into(), RECORD_FILE)
    } else {
        Evidence::Paths(state.clone())
    };
    for path in state {
        plan.delete(path, &evidence);
    }
    if has_record {
        plan.push(Operation::File(record));
    }

    // With `--data-dir /var/lib`, svcnet's own files are there too.
    if data.dir.join("kubelet") == root {
        return Ok(());
    }
    plan.finish_directory(root)
}

/// Matches the directory `NAMESPACE_POD_UID`, and the link `POD_NAMESPACE_CONTAINER-ID.log`.
fn is_log(path: &Path) -> bool {
    let parts: Vec<&str> = name_of(path).split('_').collect();
    matches!(parts[..], [_, _, id] if id.len() >= 32) && (path.is_symlink() || path.is_dir())
}

fn is_state(path: &Path) -> bool {
    let name = name_of(path);
    // A checkpoint such as `cpu_manager_state` is first written under a random number.
    let is_draft = name
        .strip_prefix('.')
        .is_some_and(|number| number.parse::<u64>().is_ok());
    let is_checkpoint = (name.ends_with("_state") || is_draft) && path.is_file();
    FOLDERS.contains(&name)
        || is_checkpoint
        || *path == svcnet_files::temporary_path(&path.with_file_name(RECORD_FILE))
}
