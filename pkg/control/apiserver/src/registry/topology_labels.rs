//! Copies the zone and region of a Node to the Pods that are assigned to it, where the downward API exposes
//! them (kube-apiserver's admission plugin `PodTopologyLabels`).

use std::sync::LazyLock;

use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::LABEL_ZONE;
use svcnet_api::{ApiError, Fields as _, Kind};

use super::Registry;
use crate::object;
use crate::object::projection::Projection;

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", LABEL_ZONE];

static NODE_LABELS: LazyLock<Projection> = LazyLock::new(|| Projection::of_paths(["metadata.labels"]));

pub(super) fn set(
    registry: &Registry,
    kind: &Kind,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    let name = new["spec"].text("nodeName");
    let was_assigned = old.is_some_and(|old| !old["spec"].text("nodeName").is_empty());
    if !kind.is_pod() || name.is_empty() || was_assigned {
        return Ok(());
    }

    let nodes = by_resource("", "v1", "nodes");
    let Some(entry) = nodes.and_then(|kind| registry.get(kind, "", name)) else {
        return Ok(());
    };
    let node = NODE_LABELS
        .decode(&entry.value)
        .map_err(object::corrupt_object_error)?;
    for label in LABELS {
        if let Some(value) = node["metadata"]["labels"].get(label) {
            new["metadata"]["labels"][label] = value.clone();
        }
    }
    Ok(())
}
