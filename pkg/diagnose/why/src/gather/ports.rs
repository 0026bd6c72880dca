//! Queries the port arbiter, which assigns host ports to their claimants, on the node that a client connects
//! to.

use svcnet_ports::Port;

use super::collector::{Collector, not_queried};
use crate::check::{Check, Stage};
use crate::cluster::{Cluster, name_of};
use crate::confirm::ports::NodePort;
use crate::node_ports::{PORTS, PortConflicts, PortsQuery};
use crate::report::Report;
use crate::trace::{Origin, Plan, TraceResult};

impl Collector<'_> {
    /// Checks that the object that should receive a connection to a node holds the port.
    pub(super) async fn confirm_port(&self, cluster: &Cluster, plan: &Plan, report: &mut Report) {
        if !matches!(plan.trace.end, TraceResult::Path(_)) {
            return;
        }
        let Some(target) = self.node_port(cluster, plan) else {
            return;
        };

        match self.query_arbiter(&target).await {
            Ok(withheld) => target.confirm(cluster, plan, &withheld, report),
            // Without a fault, the kernel has confirmed the path.
            Err(Some(unchecked)) if report.has_fault() => report.checks.push(unchecked),
            Err(_) => {}
        }
    }

    /// Fails the report, and returns true, if the client connects to a port of a node that the ingress lacks.
    pub(super) async fn ingress_lacks_port(
        &self,
        cluster: &Cluster,
        plan: &Plan,
        report: &mut Report,
    ) -> bool {
        let Some(target) = self.node_port(cluster, plan) else {
            return false;
        };

        match self.query_arbiter(&target).await {
            Ok(withheld) => target.confirm_ingress(&withheld, report),
            Err(Some(unchecked)) if !report.checks.contains(&unchecked) => {
                report.checks.push(unchecked);
                false
            }
            Err(_) => false,
        }
    }

    fn node_port<'a>(&'a self, cluster: &'a Cluster, plan: &Plan) -> Option<NodePort<'a>> {
        let attempt = plan.facts.attempt.as_ref()?;
        let address = attempt.to.ip();
        let node = match cluster.node_at(address) {
            Some(node) => name_of(&node.metadata),
            None => self.holder(address, plan.trace.origin.as_ref().and_then(Origin::node))?,
        };

        Some(NodePort {
            node,
            address,
            port: Port(attempt.to.port(), attempt.protocol),
        })
    }

    /// Queries the node's arbiter. On failure, returns the unchecked step, or `None` if the agent does not
    /// respond at all, which other steps report.
    #[expect(
        clippy::result_large_err,
        reason = "the size does not matter beside a request to an agent"
    )]
    async fn query_arbiter(&self, target: &NodePort<'_>) -> Result<PortConflicts, Option<Check>> {
        let NodePort { node, port, .. } = *target;
        if self.status(node).await.is_err() {
            return Err(None);
        }

        let query = PortsQuery { port: Some(port) };
        self.post(node, PORTS, &query).await.map_err(|error| {
            let mut reason = not_queried(node, &error);
            reason.text = format!("the holder of port {port} on {node} was not checked: {error}");
            Some(Check::unchecked(Stage::Kernel, reason))
        })
    }
}
