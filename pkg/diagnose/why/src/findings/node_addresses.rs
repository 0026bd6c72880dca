//! LoadBalancer Services that get no node's address.

use k8s_openapi::api::core::v1::Service;
use svcnet_model::node_addresses::{self, NodeTraits, Placement};
use svcnet_model::read::service;

use crate::cluster::{Cluster, key_of};

/// The remedy for a Service that uses the nodes' addresses, and has none.
pub fn node_address_remedy(cluster: &Cluster, service: &Service) -> &'static str {
    let placement = Placement::of(service);
    if placement.needs_labels
        && !cluster
            .nodes
            .iter()
            .any(|node| placement.admits(&NodeTraits::of(node)))
    {
        return "correct the nodes' labels";
    }

    let name = key_of(&service.metadata);
    let ports = node_addresses::ports(service);
    let has_ports = cluster.nodes.iter().any(|node| {
        let grants = node_addresses::grants(node);
        grants.get(&name).is_some_and(|grant| grant.ports == ports)
    });

    if has_ports && service::is_external_local(service) {
        "run a ready pod of the Service on a node where its ports are free, or set externalTrafficPolicy \
         to Cluster"
    } else {
        "free the port on a node, change spec.ports, or recreate the Service with an address from a pool"
    }
}
