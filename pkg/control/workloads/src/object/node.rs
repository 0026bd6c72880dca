//! The fields of Nodes that the controllers read.

use k8s_openapi::api::core::v1::{Node, Taint};
use svcnet_api::read;

use super::meta::Labels;

/// A node with a kubelet: others run no containers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NodeView {
    pub(crate) labels: Labels,
    pub(crate) taints: Vec<Taint>,
}

impl NodeView {
    pub(crate) fn of(node: &Node) -> Option<Self> {
        read::node::has_kubelet(node).then(|| Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: read::node::taints(node).to_vec(),
        })
    }
}
