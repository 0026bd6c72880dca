//! The part of `svcnet why` that runs on a node: in its agent, or in the command if that node has none.

use ipnet::IpNet;
use svcnet_firewall::Obstacle;
use svcnet_proxy::inspect::Inspector;

use super::question::Question;
use super::{LocalNode, dns, kernel, pod_namespace, pods, probe};
use crate::observations::{DnsAnswer, Observations};
use crate::trace::Origin;

/// The path of the agent's handler for [`Observer::observe`].
pub const OBSERVE: &str = "/inspect/why/observe";
/// The path of the agent's handler for [`Observer::watch`].
pub const WATCH: &str = "/inspect/why/watch";

/// A node that observes its own state.
#[derive(Debug, Clone, Copy)]
pub struct Observer<'a> {
    pub here: &'a LocalNode,
    /// The running proxy, which knows the desired kernel state.
    pub proxy: Option<&'a Inspector>,
    pub cluster_cidrs: &'a [IpNet],
}

impl Observer<'_> {
    /// This node's part of the path. Blocks for up to several seconds.
    pub fn observe(&self, question: &Question) -> Observations {
        let here = self.here;
        let mut seen = Observations::on(&here.node, here.agent());
        seen.faults = here.faults();
        seen.path_mtus = here.path_mtus();
        let is_first = question.first_node() == here.node;
        if is_first {
            seen.dns = self.resolve(question);
        }
        if question.node == here.node {
            kernel::inspect(here, self.proxy, question, &mut seen);
        }
        pods::inspect(here, question, &mut seen);
        if question.probe {
            let (tried, obstacle) = probe::connect(self.cluster_cidrs, here, question);
            (seen.probe, seen.obstacle) = (Some(tried), obstacle);
        }
        seen
    }

    /// Queries the DNS server as the client would, from its own network namespace.
    fn resolve(&self, question: &Question) -> Option<DnsAnswer> {
        let (expected, origin) = (question.dns.as_ref()?, question.origin.as_ref()?);
        let servers = self.here.dns.iter();
        let server = *servers.min_by_key(|server| origin.address(server.is_ipv6()).is_none())?;
        let ask = || dns::ask(server, expected);
        match origin {
            Origin::Pod { key, .. } => match pod_namespace(&self.here.data_dir, key) {
                Ok(netns) => netns.run(ask).ok(),
                Err(_) => Some(ask()),
            },
            Origin::Node { .. } => Some(ask()),
            Origin::Outside { .. } => None,
        }
    }

    /// Traces what drops the connection's packets on this node for the next few seconds, while another node
    /// probes it.
    pub fn watch(&self, question: &Question) -> anyhow::Result<Option<Obstacle>> {
        probe::watch(self.cluster_cidrs, self.here, question)
    }
}
