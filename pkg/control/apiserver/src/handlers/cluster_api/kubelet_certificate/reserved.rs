//! The names and addresses that a kubelet's certificate must not cover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize as _;
use serde_json::Value;
use svcnet_api::metallb::{AddressRange, IPAddressPool};
use svcnet_api::registry::by_resource;
use svcnet_api::reserved_addresses::{ANNOTATION_HOST_ADDRESSES, NODE_ADDRESSES_MAX};
use svcnet_api::{ApiError, Fields as _};
use svcnet_netlink::Rtnl;

use crate::object::meta_text;
use crate::registry::{Registry, address_pools};
use crate::server::Server;

/// The node that requests a certificate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) node: &'a str,
    /// Whether it runs on this server's host. It shares the server's name and addresses, and can read the
    /// CA's key anyway.
    pub(super) is_this_host: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("does not identify one host")]
    NotUnique,
    #[error("identifies the API server")]
    ApiServer,
    #[error("can identify a Service")]
    Service,
    #[error("is in the pod network")]
    Pod,
    #[error("is also claimed by node {0}")]
    Node(String),
}

#[derive(Debug, Default)]
pub(super) struct Reserved {
    addresses: BTreeMap<IpAddr, Conflict>,
    networks: Vec<(IpNet, Conflict)>,
    /// DNS names in lower case. The names of API servers may be wildcards.
    names: BTreeMap<String, Conflict>,
    namespaces: BTreeSet<String>,
    cluster_domain: String,
}

impl Reserved {
    pub(super) async fn read(server: &Server, requester: Requester<'_>) -> Result<Self, ApiError> {
        let host = host_addresses().await.map_err(ApiError::internal)?;
        let registry = &server.registry;
        let cluster = address_pools::reserved_in_cluster(registry)?;
        let namespaces = registry.objects(by_resource("", "v1", "namespaces"), None);
        let mut reserved = Self {
            namespaces: namespaces
                .map(|namespace| meta_text(&namespace, "name").to_string())
                .collect(),
            cluster_domain: server.config.cluster_domain.trim_matches('.').to_lowercase(),
            ..Self::default()
        };

        for node in registry.objects(by_resource("", "v1", "nodes"), None) {
            if meta_text(&node, "name") != requester.node {
                reserved.add_node(&node);
            }
        }

        if requester.is_this_host {
            // A server's host keeps its own addresses even if another node claims them.
            reserved.addresses.retain(|address, _| !host.contains(address));
        } else {
            let announced = registry.servers.announced().into_iter().map(|server| server.ip());
            for address in host.into_iter().chain(announced).chain(cluster.servers) {
                reserved
                    .addresses
                    .insert(address.to_canonical(), Conflict::ApiServer);
            }
            let others = registry.servers.announced_names();
            for name in server.serving.covered().into_iter().chain(others) {
                reserved.add(&name, Conflict::ApiServer);
            }
        }

        reserved.add_services(registry);
        if requester.is_this_host {
            reserved.names.remove(requester.node);
        }

        for address in cluster.api {
            reserved.addresses.insert(address, Conflict::ApiServer);
        }
        for address in &server.config.cluster_dns {
            reserved.addresses.insert(*address, Conflict::Service);
        }

        let services = cluster.services.into_iter().map(|net| (net, Conflict::Service));
        let pods = cluster.pods.into_iter().map(|net| (net, Conflict::Pod));
        reserved.networks.extend(services.chain(pods));
        Ok(reserved)
    }

    /// Reserves a name or an address.
    fn add(&mut self, text: &str, conflict: Conflict) {
        match text.parse::<IpAddr>() {
            Ok(address) => self.addresses.insert(address.to_canonical(), conflict),
            Err(_) => self
                .names
                .insert(text.trim_end_matches('.').to_lowercase(), conflict),
        };
    }

    /// Reserves the addresses of another node. The older claim does not win, because an old node can claim
    /// the address of a new one.
    fn add_node(&mut self, node: &Value) {
        let conflict = Conflict::Node(meta_text(node, "name").to_string());
        let listed = node["status"]
            .list("addresses")
            .iter()
            .map(|entry| entry.text("address"))
            .take(NODE_ADDRESSES_MAX);
        let annotated = node["metadata"]["annotations"]
            .text(ANNOTATION_HOST_ADDRESSES)
            .split(',')
            .take(NODE_ADDRESSES_MAX);

        for text in listed.chain(annotated) {
            self.add(text, conflict.clone());
        }
    }

    /// Reserves the short names of Services, and the addresses that they have from pools. Other load balancer
    /// addresses and external IPs are usually those of nodes.
    fn add_services(&mut self, registry: &Registry) {
        let pools = registry.objects(by_resource("metallb.io", "v1beta1", "ipaddresspools"), None);
        let ranges: Vec<AddressRange> = pools
            .filter_map(|pool| IPAddressPool::deserialize(&pool).ok()?.ranges().ok())
            .flatten()
            .collect();

        for service in registry.objects(by_resource("", "v1", "services"), None) {
            let name = meta_text(&service, "name").to_string();
            self.names.entry(name).or_insert(Conflict::Service);

            for ingress in service["status"]["loadBalancer"].list("ingress") {
                if let Ok(address) = ingress.text("ip").parse()
                    && ranges.iter().any(|range| range.contains(address))
                {
                    self.addresses.insert(address, Conflict::Service);
                }
            }
        }
    }

    pub(super) fn address_conflict(&self, address: IpAddr) -> Option<Conflict> {
        let is_special = match address {
            IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        if is_special || address.is_loopback() || address.is_unspecified() || address.is_multicast() {
            return Some(Conflict::NotUnique);
        }

        match self.networks.iter().find(|(net, _)| net.contains(&address)) {
            Some((_, conflict)) => Some(conflict.clone()),
            None => self.addresses.get(&address).cloned(),
        }
    }

    pub(super) fn name_conflict(&self, name: &str) -> Option<Conflict> {
        let labels: Vec<&str> = name.split('.').collect();
        // Some clients compare an address with the DNS names of a certificate.
        if labels.last() == Some(&"localhost") || name.parse::<IpAddr>().is_ok() {
            return Some(Conflict::NotUnique);
        }

        if let Some(conflict) = self.names.get(name) {
            return Some(conflict.clone());
        }
        if let Some((_, parent)) = name.split_once('.')
            && let Some(conflict) = self.names.get(&format!("*.{parent}"))
        {
            return Some(conflict.clone());
        }

        // Pods complete these names with their search domains.
        let is_service = match labels[..] {
            [_, namespace] | [_, _, namespace] if self.namespaces.contains(namespace) => true,
            [.., "svc"] => true,
            _ => name.ends_with(&format!(".svc.{}", self.cluster_domain)),
        };
        is_service.then_some(Conflict::Service)
    }
}

/// All addresses of this host. Clients may reach the server at any of them.
async fn host_addresses() -> anyhow::Result<BTreeSet<IpAddr>> {
    let addresses = Rtnl::shared()?.addresses(None).await?;
    Ok(addresses.iter().map(|address| address.net.addr()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_servers_and_services_are_reserved() {
        let mut reserved = Reserved {
            namespaces: ["shop".to_string()].into(),
            cluster_domain: "cluster.local".to_string(),
            ..Reserved::default()
        };
        for name in ["API.example.", "*.servers.example"] {
            reserved.add(name, Conflict::ApiServer);
        }

        for (name, conflict) in [
            ("n2", None),
            ("n2.example", None),
            ("a.b.servers.example", None),
            ("n2.cluster.local", None),
            ("shop", None),
            ("api.example", Some(Conflict::ApiServer)),
            ("a.servers.example", Some(Conflict::ApiServer)),
            ("web.shop", Some(Conflict::Service)),
            ("db-0.db.shop", Some(Conflict::Service)),
            ("web.new.svc", Some(Conflict::Service)),
            ("web.new.svc.cluster.local", Some(Conflict::Service)),
            ("localhost", Some(Conflict::NotUnique)),
            ("a.localhost", Some(Conflict::NotUnique)),
            ("192.0.2.1", Some(Conflict::NotUnique)),
        ] {
            assert_eq!(reserved.name_conflict(name), conflict, "{name}");
        }
    }
}
