//! Derives all findings from a [`ClusterView`]. Pure: every output of findings goes through [`all`].

pub(crate) mod addresses;
mod api_address;
mod attachments;
#[cfg(feature = "ingress")]
mod certificates;
mod claims;
mod clocks;
pub(crate) mod conntrack;
mod csi_drivers;
mod deletions;
#[cfg(feature = "ingress")]
mod entrances;
mod extensions;
#[cfg(feature = "ingress")]
mod failing_routes;
mod features;
#[cfg(feature = "ingress")]
mod gateways;
pub(crate) mod hosts;
mod image_pulls;
mod nodes;
pub(crate) mod paths;
mod pod_ports;
mod pod_starts;
pub(crate) mod policies;
mod ports;
mod resources;
#[cfg_attr(not(feature = "ingress"), path = "../without_ingress/routes.rs")]
pub(crate) mod routes;
mod services;
mod silent_nodes;
#[cfg(test)]
#[cfg(feature = "ingress")]
mod tests;
mod versions;
mod volumes;

use std::collections::HashMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::read::endpoint_slice;
use svcnet_model::read::service::ServicePort;
use svcnet_model::types::ObjectKey;
use svcnet_why::Cluster;

pub(crate) use self::nodes::{has_external_api_server, node_state};
use crate::causes;
use crate::cluster_view::ClusterView;
use crate::finding::Finding;
use crate::split_claims::SplitClaim;

pub(crate) fn all(view: &ClusterView, split_claims: &[SplitClaim]) -> Vec<Finding> {
    let cluster = &view.objects.cluster;
    let index = ServiceIndex::of(cluster);
    let policies = policies::Policies::of(cluster, &view.inventory.tiers);
    let claim_users = claims::ClaimUsers::of(&cluster.pods);

    let mut found = nodes::check(view);
    silent_nodes::explain(view, &mut found);
    found.extend(paths::check(view, &found));
    found.extend(paths::overlaps(view, &found));
    found.extend(services::check(view, &index, &policies));
    found.extend(addresses::check(view, &index));
    found.extend(ports::check(view));
    found.extend(pod_ports::check(view));
    features::add(view, &mut found);
    found.extend(routes::check(view, &index, &policies));
    found.extend(split_claims.iter().flat_map(SplitClaim::findings));
    found.extend(volumes::check(view));
    found.extend(attachments::check(view, &claim_users));
    found.extend(csi_drivers::check(view, &claim_users));
    found.extend(claims::check(view, &claim_users));
    found.extend(versions::check(view));
    found.extend(extensions::check(&view.inventory.extensions, &index));
    found.extend(deletions::check(cluster, &view.inventory.extensions));
    found.extend(api_address::check(view));
    found.extend_from_slice(&view.datastore);
    #[cfg(feature = "ingress")]
    certificates::explain(view, &mut found);

    hosts::add(&mut found, &view.hosts(), cluster, &view.inventory.pod_warnings);
    causes::group(&mut found, cluster, None);
    found
}

/// Services with their EndpointSlices.
pub(crate) struct ServiceIndex<'a>(HashMap<ObjectKey, IndexEntry<'a>>);

struct IndexEntry<'a> {
    service: &'a Service,
    slices: Vec<&'a EndpointSlice>,
}

/// An endpoint that accepts new connections.
pub(crate) struct Endpoint<'a> {
    pub(crate) address: SocketAddr,
    pub(crate) pod: Option<&'a str>,
    pub(crate) node: Option<&'a str>,
}

impl<'a> ServiceIndex<'a> {
    pub(crate) fn of(cluster: &'a Cluster) -> Self {
        let mut index = HashMap::with_capacity(cluster.services.len());
        for service in &cluster.services {
            let entry = IndexEntry {
                service,
                slices: Vec::new(),
            };
            index.insert(ObjectKey::of(&service.metadata), entry);
        }

        for slice in &cluster.slices {
            let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
            let key = ObjectKey::new(namespace, endpoint_slice::service(slice).unwrap_or_default());
            if let Some(entry) = index.get_mut(&key) {
                entry.slices.push(slice);
            }
        }
        Self(index)
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&'a Service> {
        self.0.get(key).map(|entry| entry.service)
    }

    pub(crate) fn slices(&self, key: &ObjectKey) -> &[&'a EndpointSlice] {
        self.0.get(key).map_or(&[], |entry| &entry.slices)
    }

    /// Whether any port of the Service has an endpoint.
    pub(crate) fn has_endpoints(&self, key: &ObjectKey) -> bool {
        self.slices(key)
            .iter()
            .any(|slice| endpoint_slice::endpoints(slice).any(|endpoint| endpoint.is_usable()))
    }

    pub(crate) fn endpoints(&self, key: &ObjectKey, port: ServicePort<'_>) -> Vec<Endpoint<'a>> {
        let mut found = Vec::new();
        for slice in self.slices(key) {
            let Some((.., number)) = endpoint_slice::ports(slice)
                .find(|(name, protocol, _)| *name == port.name && *protocol == port.protocol)
            else {
                continue;
            };

            for endpoint in endpoint_slice::endpoints(slice) {
                if endpoint.is_usable()
                    && let Some(address) = endpoint.address()
                {
                    found.push(Endpoint {
                        address: SocketAddr::new(address, number),
                        pod: endpoint.pod,
                        node: endpoint.node,
                    });
                }
            }
        }
        found
    }
}
