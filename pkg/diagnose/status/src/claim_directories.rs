//! The directories of PersistentVolumeClaims that exist on a node, as a part of its report.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use svcnet_model::wellknown::component;
use svcnet_node::volumes::{Inventory, Record};
use svcnet_runtime::Status;

/// Where a node's report lists its directories.
const ROLE: &str = component::CNI;

/// The part of the role's facts that [`report`] adds.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Facts {
    pub(crate) claim_directories: Vec<PathBuf>,
    /// The cause and the remedy for each missing volume or parent directory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) missing_directories: BTreeMap<String, String>,
    /// Why the volumes cannot be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) volumes_error: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_node_names: Vec<String>,
}

/// The role's own facts, followed by those of [`Facts`].
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ExtendedFacts {
    /// An object, or null if the role reports nothing.
    #[serde(flatten)]
    role: Value,
    #[serde(flatten)]
    own: Facts,
}

/// Runs in the agent: adds the directories of claims on this node to its report.
pub(crate) fn report(roles: &mut Status, data_dir: &Path) {
    let mut own = Facts {
        claim_directories: svcnet_node::volumes::directories(data_dir),
        ..Facts::default()
    };
    own.claim_directories.retain(|path| path.to_str().is_some());
    if let Some((_, former)) = Record::read(data_dir)
        .unwrap_or_default()
        .node_names()
        .split_last()
    {
        own.former_node_names = former.to_vec();
    }
    match Inventory::read(data_dir) {
        Ok(inventory) => {
            for absent in inventory.missing {
                own.missing_directories
                    .insert(absent.path.display().to_string(), absent.message);
            }
        }
        Err(error) => own.volumes_error = Some(error.to_string()),
    }

    if own != Facts::default()
        && let Some(role) = roles.get_mut(ROLE)
    {
        let facts = ExtendedFacts {
            role: role.facts.take(),
            own,
        };
        role.facts = json!(facts);
    }
}

/// Whether a report without directories means that the node has none.
pub(crate) fn can_report(roles: &Status) -> bool {
    roles.contains_key(ROLE)
}

pub(crate) fn reported(roles: &Status) -> Vec<PathBuf> {
    facts(roles).claim_directories
}

pub(crate) fn facts(roles: &Status) -> Facts {
    svcnet_runtime::reported(roles, ROLE).unwrap_or_default()
}

/// Returns the namespace and name of a directory's claim. Directories are named `VOLUME_NAMESPACE_CLAIM`.
pub(crate) fn parse_name(directory: &str) -> Option<(&str, &str)> {
    let (_, claim) = directory.strip_prefix("pvc-")?.split_once('_')?;
    claim.split_once('_')
}
