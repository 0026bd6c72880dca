//! Reads the settings of a cluster that a manifest depends on.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IngressClass, ServiceCIDR};
use kube::Api;
use kube::api::ListParams;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use svcnet_api::read::{endpoint_slice, node, service};
use svcnet_api::types::{CidrList, PodCidr};
use svcnet_api::wellknown::{
    DEFAULT_SERVICE_CIDR_NAME, LABEL_SERVICE_NAME, NAMESPACE_METALLB, NAMESPACE_SYSTEM,
};
use svcnet_runtime::lenient::Lenient as _;

use crate::crds;
use crate::distribution::Distribution;
use crate::gateway_api;
use crate::meta::{INGRESS_CLASS, NAMESPACE_NGINX};
use crate::replaced::{Workload, WorkloadList};

/// The settings that a cluster reports. Some may be missing.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    pub(crate) distribution: Option<Distribution>,
    pub(crate) nodes: Vec<NodeNetworks>,
    pub(crate) services: Option<CidrList>,
    pub(crate) kubeadm: Option<Kubeadm>,
    /// The addresses of the cluster DNS.
    pub(crate) dns: Vec<IpAddr>,
    pub(crate) servers: Vec<SocketAddr>,
    /// The names of the CustomResourceDefinitions of MetalLB and of the Gateway API that exist.
    pub(crate) crds: Vec<String>,
    pub(crate) has_metallb_namespace: bool,
    pub(crate) has_ingress_namespace: bool,
    pub(crate) has_ingress_class: bool,
    pub(crate) workloads: Vec<Workload>,
}

/// The pod networks of a node.
#[derive(Debug, Clone)]
pub(crate) struct NodeNetworks {
    pub(crate) name: String,
    pub(crate) pod_cidrs: Vec<PodCidr>,
}

/// kubeadm's `ClusterConfiguration`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Kubeadm {
    /// The `HOST:PORT` of the load balancer in front of the API servers.
    pub(crate) control_plane_endpoint: String,
    #[serde(deserialize_with = "networking_or_default")]
    pub(crate) networking: Networking,
}

/// A section without fields is null, which kubeadm reads as empty.
fn networking_or_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Networking, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Networking {
    pub(crate) dns_domain: String,
    pub(crate) pod_subnet: String,
    pub(crate) service_subnet: String,
}

impl Cluster {
    /// Reads the settings, with about twenty read-only requests.
    pub async fn read(client: &kube::Client) -> Result<Self, kube::Error> {
        let params = ListParams::default();
        let version = client.apiserver_version().await?.git_version;
        let nodes = Api::<Node>::all(client.clone())
            .list_leniently(&params)
            .await?
            .items;

        let cidr = Api::<ServiceCIDR>::all(client.clone());
        let services = ignore_not_found(cidr.get(DEFAULT_SERVICE_CIDR_NAME).await)?;

        let system: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE_SYSTEM);
        let kubeadm = ignore_not_found(system.get("kubeadm-config").await)?;

        let system: Api<Service> = Api::namespaced(client.clone(), NAMESPACE_SYSTEM);
        let dns = system
            .list_leniently(&params.clone().labels("k8s-app=kube-dns"))
            .await?
            .items;

        let default: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
        let server_selector = params.clone().labels(&format!("{LABEL_SERVICE_NAME}=kubernetes"));
        let servers = default.list_leniently(&server_selector).await?.items;

        let mut crds = Vec::new();
        for name in crds::names().chain(gateway_api::names()) {
            let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
            if ignore_not_found(get::<Value>(client, &path).await)?.is_some() {
                crds.push(name);
            }
        }

        let namespaces: Api<Namespace> = Api::all(client.clone());
        let classes: Api<IngressClass> = Api::all(client.clone());

        let mut workloads = Vec::new();
        for (kind, plural) in [("DaemonSet", "daemonsets"), ("Deployment", "deployments")] {
            let path = format!("/apis/apps/v1/{plural}");
            if let Some(list) = ignore_not_found(get::<WorkloadList>(client, &path).await)? {
                workloads.extend(Workload::from_list(kind, list));
            }
        }

        Ok(Self {
            distribution: distribution(&version, &nodes),
            nodes: nodes.iter().map(pod_networks).collect(),
            services: services.as_ref().and_then(service_networks),
            kubeadm: kubeadm.as_ref().and_then(cluster_configuration),
            dns: dns.iter().flat_map(service::cluster_ips).collect(),
            servers: servers.iter().flat_map(endpoints).collect(),
            crds,
            has_metallb_namespace: ignore_not_found(namespaces.get(NAMESPACE_METALLB).await)?.is_some(),
            has_ingress_namespace: ignore_not_found(namespaces.get(NAMESPACE_NGINX).await)?.is_some(),
            has_ingress_class: ignore_not_found(classes.get(INGRESS_CLASS).await)?.is_some(),
            workloads,
        })
    }
}

async fn get<T: DeserializeOwned>(client: &kube::Client, path: &str) -> Result<T, kube::Error> {
    let request = http::Request::get(path)
        .body(Vec::new())
        .map_err(kube::Error::HttpError)?;
    client.request(request).await
}

fn ignore_not_found<T>(result: Result<T, kube::Error>) -> Result<Option<T>, kube::Error> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

fn distribution(version: &str, nodes: &[Node]) -> Option<Distribution> {
    Distribution::from_version(version).or_else(|| nodes.iter().find_map(distribution_of_node))
}

fn distribution_of_node(node: &Node) -> Option<Distribution> {
    let info = node::system_info(node);
    let labels = node.metadata.labels.as_ref();
    if info.is_some_and(|info| info.os_image.starts_with("Talos")) {
        Some(Distribution::Talos)
    } else if labels.is_some_and(|labels| labels.contains_key("microk8s.io/cluster")) {
        Some(Distribution::Microk8s)
    } else {
        None
    }
}

fn pod_networks(node: &Node) -> NodeNetworks {
    NodeNetworks {
        name: node.metadata.name.clone().unwrap_or_default(),
        pod_cidrs: node::pod_cidrs(node),
    }
}

fn service_networks(cidr: &ServiceCIDR) -> Option<CidrList> {
    let cidrs = cidr.spec.as_ref()?.cidrs.as_ref()?;
    cidrs.join(",").parse().ok()
}

fn cluster_configuration(map: &ConfigMap) -> Option<Kubeadm> {
    let text = map.data.as_ref()?.get("ClusterConfiguration")?;
    // kubeadm ignores a tag on a key, and reads a null document as empty.
    let options = serde_saphyr::options! { reject_tagged_field_names: false };
    let kubeadm: Option<Kubeadm> = serde_saphyr::from_str_with_options(text, options).ok()?;
    Some(kubeadm.unwrap_or_default())
}

fn endpoints(slice: &EndpointSlice) -> Vec<SocketAddr> {
    let Some((_, _, port)) = endpoint_slice::ports(slice).next() else {
        return Vec::new();
    };

    endpoint_slice::endpoints(slice)
        .flat_map(|endpoint| endpoint.addresses())
        .map(|address| SocketAddr::new(address, port))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn kubeadm_reports_its_networks() {
        let text = "\
apiServer: {}
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
controlPlaneEndpoint: 10.0.0.9:6443
networking:
  dnsDomain: cluster.local
  podSubnet: 10.244.0.0/16
  serviceSubnet: 10.96.0.0/12
";
        let map = serde_json::from_value(json!({"data": {"ClusterConfiguration": text}})).unwrap();

        let kubeadm = cluster_configuration(&map).unwrap();
        assert_eq!(kubeadm.control_plane_endpoint, "10.0.0.9:6443");
        assert_eq!(kubeadm.networking.pod_subnet, "10.244.0.0/16");
        assert_eq!(cluster_configuration(&ConfigMap::default()), None);
    }

    fn single_node(value: Value) -> Vec<Node> {
        vec![serde_json::from_value(value).unwrap()]
    }

    #[test]
    fn distributions_are_recognised_by_their_nodes() {
        let talos = single_node(json!({
            "status": {
                "nodeInfo": {
                    "osImage": "Talos (v1.11.0)",
                    "architecture": "",
                    "bootID": "",
                    "containerRuntimeVersion": "",
                    "kernelVersion": "",
                    "kubeProxyVersion": "",
                    "kubeletVersion": "",
                    "machineID": "",
                    "operatingSystem": "",
                    "systemUUID": "",
                },
            },
        }));
        assert_eq!(distribution("v1.34.0", &talos), Some(Distribution::Talos));

        let microk8s = single_node(json!({"metadata": {"labels": {"microk8s.io/cluster": "true"}}}));
        assert_eq!(distribution("v1.34.0", &microk8s), Some(Distribution::Microk8s));

        assert_eq!(distribution("v1.34.0", &[]), None);
    }

    #[test]
    fn servers_are_the_endpoints_of_the_service_kubernetes() {
        let slice = serde_json::from_value(json!({
            "addressType": "IPv4",
            "ports": [{"name": "https", "port": 6443}],
            "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["10.0.0.2"]}],
        }));

        let expected = [
            SocketAddr::from(([10, 0, 0, 1], 6443)),
            SocketAddr::from(([10, 0, 0, 2], 6443)),
        ];
        assert_eq!(endpoints(&slice.unwrap()), expected);
    }

    #[test]
    fn null_in_the_configuration_of_kubeadm_counts_as_empty() {
        for text in ["---\n", "networking:\n", "!a networking: null\n"] {
            let map = serde_json::from_value(json!({"data": {"ClusterConfiguration": text}})).unwrap();
            assert_eq!(cluster_configuration(&map), Some(Kubeadm::default()), "{text:?}");
        }
    }
}
