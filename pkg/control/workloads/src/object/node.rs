//! The fields of Nodes that the controllers read.

use k8s_openapi::api::core::v1::{Node, Taint};
use kube::ResourceExt as _;
use svcnet_model::read;
use svcnet_model::wellknown::{ANNOTATION_ROLES, ROLE_VOLUMES};

use super::meta::Labels;

/// A node with a kubelet. Other nodes run no containers, so the workload controllers ignore them.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NodeView {
    pub(crate) labels: Labels,
    pub(crate) taints: Vec<Taint>,
    /// Whether its agent creates the directories of volumes. Older agents leave that to the kubelet.
    pub(crate) creates_volumes: bool,
}

impl NodeView {
    pub(crate) fn of(node: &Node) -> Option<Self> {
        if !read::node::has_kubelet(node) {
            return None;
        }

        let roles = node.annotations().get(ANNOTATION_ROLES);
        Some(Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: read::node::taints(node).to_vec(),
            creates_volumes: roles.is_some_and(|roles| roles.split(',').any(|role| role == ROLE_VOLUMES)),
        })
    }
}
