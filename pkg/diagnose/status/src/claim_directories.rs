//! The directories of PersistentVolumeClaims that exist on a node, as a part of its report.

use std::path::{Path, PathBuf};

use serde::Deserialize as _;
use serde_json::json;
use svcnet_runtime::Status;

/// Where a node's report lists its directories.
const ROLE: &str = "cni";
const FACT: &str = "claimDirectories";

/// Runs in the agent: adds the directories of claims on this node to its report.
pub(crate) fn report(roles: &mut Status, data_dir: &Path) {
    let directories = svcnet_node::volumes::directories(data_dir);
    let paths: Vec<&str> = directories.iter().filter_map(|path| path.to_str()).collect();

    if let Some(role) = roles.get_mut(ROLE).filter(|_| !paths.is_empty()) {
        role.facts[FACT] = json!(paths);
    }
}

/// Whether a report without directories means that the node has none.
pub(crate) fn can_report(roles: &Status) -> bool {
    roles.contains_key(ROLE)
}

pub(crate) fn reported(roles: &Status) -> Vec<PathBuf> {
    let paths = roles
        .get(ROLE)
        .and_then(|role| Vec::deserialize(&role.facts[FACT]).ok());
    paths.unwrap_or_default()
}
