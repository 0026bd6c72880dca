//! The directories of PersistentVolumeClaims that exist on a node, as a part of its report.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize as _;
use serde_json::json;
use svcnet_api::wellknown::CLAIMS_DIR;
use svcnet_runtime::Status;

/// Where a node's report lists its directories. The CNI daemon maintains them.
const ROLE: &str = "cni";
const FACT: &str = "claimDirectories";
/// The root of a lab node's file system, below its data directory.
const LAB_ROOT: &str = "node-files";

/// Runs in the agent: adds the directories of claims on this node to its report.
pub(crate) fn report(roles: &mut Status, data_dir: &Path) {
    let lab_root = data_dir.join(LAB_ROOT);
    let root = if lab_root.is_dir() {
        &lab_root
    } else {
        Path::new("/")
    };
    let entries = fs::read_dir(root.join(CLAIMS_DIR.trim_start_matches('/')));
    let entries = entries.into_iter().flatten().flatten();
    let paths: Vec<String> = entries
        .filter_map(|entry| Some(entry.path().to_str()?.to_string()))
        .collect();

    if let Some(role) = roles.get_mut(ROLE).filter(|_| !paths.is_empty()) {
        role.facts[FACT] = json!(paths);
    }
}

pub(crate) fn reported(roles: &Status) -> Vec<PathBuf> {
    let paths = roles
        .get(ROLE)
        .and_then(|role| Vec::deserialize(&role.facts[FACT]).ok());
    paths.unwrap_or_default()
}
