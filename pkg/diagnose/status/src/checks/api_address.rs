//! Servers that lack the `--api-address` of the others. Servers without an agent send no report.

use svcnet_model::wellknown::{ROLE_SERVER, component};

use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::Finding;
use crate::node_roles::has_role;

pub(super) fn check(view: &ClusterView) -> Vec<Finding> {
    let cluster = &view.objects.cluster;
    let example = view
        .received_reports()
        .find(|(_, report)| report.roles.contains_key(component::API_ADDRESS));
    let Some((example, _)) = example else {
        return Vec::new();
    };

    let mut found = Vec::new();
    for (name, report) in view.received_reports() {
        let is_server = cluster.node(name).is_some_and(|node| has_role(node, ROLE_SERVER));
        // A server that is still starting may not have reported the address yet.
        let is_ready = report.roles.values().all(|role| role.ready);
        if is_server && is_ready && !report.roles.contains_key(component::API_ADDRESS) {
            let cause = format!("runs without the --api-address of {example}, so it cannot take that over");
            let finding = Finding::of_node(Id::ApiAddressMissing, name, cause);
            found.push(finding.remedy("give all servers the same --api-address"));
        }
    }
    found
}
