//! Services with their endpoints, and nodes.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::Serialize;
use svcnet_model::read::service::TargetPort;
use svcnet_model::read::{endpoint_slice, node, pod, service};
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_model::wellknown::NAMESPACE_SYSTEM;
use svcnet_why::Cluster;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceRow {
    #[serde(rename = "type")]
    pub(crate) type_: &'static str,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) ports: Vec<Port>,
    pub(crate) endpoints: Vec<Endpoint>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) selector: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) external_name: Option<String>,
    /// A description of what serves the Service instead of endpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) served_by: Option<String>,
    /// The settings that affect endpoint selection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) settings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Port {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) protocol: &'static str,
    pub(crate) target: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Endpoint {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<String>,
    /// The addresses: one per family with dual stack.
    pub(crate) addresses: Vec<IpAddr>,
    /// The endpoint's first port, in the syntax of `svcnet why`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<String>,
    pub(crate) state: EndpointState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum EndpointState {
    Ready,
    #[serde(rename = "not ready")]
    NotReady,
    Terminating,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeRow {
    pub(crate) ready: bool,
    pub(crate) address: String,
    pub(crate) pod_cidrs: Vec<String>,
    /// The number of pods, excluding those on the host network.
    pub(crate) pods: usize,
    /// The address of one of these pods, to pass to `svcnet why`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<String>,
}

/// Formats a port as `80` or `53/udp`.
pub(crate) fn port_text(number: u16, protocol: Protocol) -> String {
    match protocol {
        Protocol::Tcp => number.to_string(),
        other => format!("{number}/{other}"),
    }
}

pub(crate) fn services(cluster: &Cluster) -> BTreeMap<String, ServiceRow> {
    let mut slices: HashMap<ObjectKey, Vec<&EndpointSlice>> = HashMap::new();
    for slice in &cluster.slices {
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        let owner = ObjectKey::new(namespace, endpoint_slice::service(slice).unwrap_or_default());
        slices.entry(owner).or_default().push(slice);
    }

    let mut node_by_address: HashMap<IpAddr, &str> = HashMap::new();
    for node in &cluster.nodes {
        if let Some(name) = node.metadata.name.as_deref() {
            node_by_address.extend(node::addresses(node).map(|address| (address, name)));
        }
    }

    let mut rows = BTreeMap::new();
    for service in &cluster.services {
        let key = ObjectKey::of(&service.metadata);
        let endpoints = endpoints(slices.get(&key).map_or(&[], Vec::as_slice), &node_by_address);
        rows.insert(key.to_string(), service_row(service, &key, endpoints));
    }
    rows
}

fn service_row(service: &Service, key: &ObjectKey, endpoints: Vec<Endpoint>) -> ServiceRow {
    let external_name = service::external_name(service).map(str::to_string);
    let is_dns = *key == ObjectKey::new(NAMESPACE_SYSTEM, "kube-dns") && endpoints.is_empty();
    let served_by = match &external_name {
        Some(name) => Some(name.clone()),
        None if is_dns => Some("each node itself".to_string()),
        None => None,
    };

    let ports = service::ports(service).map(|port| Port {
        name: port.name.to_string(),
        port: port.number,
        protocol: port.protocol.as_str(),
        target: match port.target {
            TargetPort::Number(number) => number.to_string(),
            TargetPort::Name(name) => name.to_string(),
        },
    });
    let selector = service::selector(service).map(|labels| {
        let pairs: Vec<String> = labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        pairs.join(", ")
    });

    ServiceRow {
        type_: type_of(service),
        addresses: service::cluster_ips(service).collect(),
        ports: ports.collect(),
        endpoints,
        selector,
        served_by,
        external_name,
        settings: settings(service),
    }
}

fn settings(service: &Service) -> Vec<String> {
    let mut settings = Vec::new();
    if let Some(seconds) = service::affinity_seconds(service) {
        settings.push(format!("sessionAffinity: ClientIP for {seconds} s"));
    }
    if service::is_internal_local(service) {
        settings.push("internalTrafficPolicy: Local".to_string());
    }
    if service::is_external_local(service) {
        settings.push("externalTrafficPolicy: Local".to_string());
    }
    if let Some(distribution) = service::traffic_distribution(service) {
        settings.push(format!("trafficDistribution: {distribution}"));
    }
    settings
}

fn type_of(service: &Service) -> &'static str {
    if service::external_name(service).is_some() {
        "ExternalName"
    } else if service::is_headless(service) {
        "Headless"
    } else if service::is_load_balancer(service) {
        "LoadBalancer"
    } else if service::ports(service).any(|port| port.node_port.is_some()) {
        "NodePort"
    } else {
        "ClusterIP"
    }
}

/// Lists the endpoints. A pod counts once, even if it is in several slices.
fn endpoints(slices: &[&EndpointSlice], node_by_address: &HashMap<IpAddr, &str>) -> Vec<Endpoint> {
    let mut by_name: BTreeMap<String, Endpoint> = BTreeMap::new();
    for slice in slices {
        let port = endpoint_slice::ports(slice).next();
        for endpoint in endpoint_slice::endpoints(slice) {
            let Some(address) = endpoint.address() else {
                continue;
            };

            let name = endpoint.pod.map_or_else(|| address.to_string(), str::to_string);
            let entry = by_name.entry(name).or_insert_with(|| Endpoint {
                pod: endpoint.pod.map(str::to_string),
                addresses: Vec::new(),
                port: port.map(|(_, protocol, number)| port_text(number, protocol)),
                node: endpoint
                    .node
                    .or(node_by_address.get(&address).copied())
                    .map(str::to_string),
                state: match (endpoint.terminating, endpoint.ready) {
                    (true, _) => EndpointState::Terminating,
                    (false, true) => EndpointState::Ready,
                    (false, false) => EndpointState::NotReady,
                },
            });

            if let Err(index) = entry.addresses.binary_search(&address) {
                entry.addresses.insert(index, address);
            }
        }
    }

    by_name.into_values().collect()
}

pub(crate) fn nodes(cluster: &Cluster) -> BTreeMap<String, NodeRow> {
    let mut rows = BTreeMap::new();
    for node in &cluster.nodes {
        let row = NodeRow {
            ready: node::is_ready(node),
            address: node::internal_ips(node)
                .next()
                .map(|ip| ip.to_string())
                .unwrap_or_default(),
            pod_cidrs: node::pod_cidrs(node).iter().map(ToString::to_string).collect(),
            pods: 0,
            pod: None,
        };
        rows.insert(node.metadata.name.clone().unwrap_or_default(), row);
    }

    for pod in cluster.pods.iter().filter(|pod| !pod::is_on_host_network(pod)) {
        let Some(row) = pod::node_name(pod).and_then(|name| rows.get_mut(name)) else {
            continue;
        };
        let Some(&address) = pod::addresses(pod).first() else {
            continue;
        };

        row.pods += 1;
        let port = pod::ports(pod).find(|port| port.protocol == Protocol::Tcp);
        let target = std::net::SocketAddr::new(address, port.map_or(80, |port| port.number));
        row.pod.get_or_insert_with(|| target.to_string());
    }

    rows
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};
    use svcnet_model::wellknown::LABEL_SERVICE_NAME;

    use super::*;

    fn slice(family: &str, endpoints: &[Value]) -> Arc<EndpointSlice> {
        let slice = json!({
            "metadata": {"namespace": "shop", "labels": {LABEL_SERVICE_NAME: "web"}},
            "addressType": family,
            "endpoints": endpoints,
            "ports": [{"port": 8080}],
        });
        Arc::new(from_value(slice).unwrap())
    }

    fn pod_endpoint(address: &str) -> Value {
        json!({"addresses": [address], "nodeName": "n2", "targetRef": {"kind": "Pod", "name": "web-1"}})
    }

    #[test]
    fn a_pod_with_two_families_is_one_endpoint() {
        let manual = json!({"addresses": ["192.0.2.11"], "conditions": {"ready": false}});
        let service =
            json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"clusterIP": "None"}});
        let node = json!({
            "metadata": {"name": "n1"},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.11"}]},
        });

        let cluster = Cluster {
            services: vec![Arc::new(from_value(service).unwrap())],
            slices: vec![
                slice("IPv6", &[pod_endpoint("fd00::2")]),
                slice("IPv4", &[pod_endpoint("10.244.1.2"), manual]),
            ],
            nodes: vec![from_value(node).unwrap()],
            ..Cluster::default()
        };

        let row = &services(&cluster)["shop/web"];
        assert_eq!(row.type_, "Headless");
        assert_eq!(
            json!(row.endpoints),
            json!([
                {"addresses": ["192.0.2.11"], "port": "8080", "node": "n1", "state": "not ready"},
                {
                    "pod": "web-1",
                    "addresses": ["10.244.1.2", "fd00::2"],
                    "port": "8080",
                    "node": "n2",
                    "state": "ready",
                },
            ])
        );
    }
}
