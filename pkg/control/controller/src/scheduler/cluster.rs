//! The part of the view that the choice of one pod's node depends on.

use svcnet_runtime::Index;

use super::constraints::{Labels, PodInfo};
use super::node::{Candidate, Usage};

#[derive(Debug, Clone)]
pub(super) struct Cluster<'a> {
    pub(super) nodes: Vec<NodeInfo<'a>>,
    /// The pods that may affect the choice, with their nodes.
    pub(super) pods: Vec<(&'a str, &'a PodInfo)>,
    /// The pods of other schedulers that the pod must leave room for, with their nominated nodes.
    pub(super) nominees: Vec<(&'a str, &'a PodInfo)>,
    /// The labels of the namespaces.
    pub(super) namespaces: &'a Index<Labels>,
}

/// A node with its resource usage.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeInfo<'a> {
    pub(super) name: &'a str,
    pub(super) node: &'a Candidate,
    pub(super) usage: &'a Usage,
}
