//! Determines the settings of a manifest: those of the user, or else of the cluster, or else the
//! distribution's defaults.

use std::fmt;
use std::net::IpAddr;

use svcnet_api::types::{CidrList, nth_host};
use svcnet_api::wellknown::DEFAULT_CLUSTER_DOMAIN;

use crate::cluster::{Cluster, Kubeadm, Networking};
use crate::crds;
use crate::distribution::{CniDirs, Distribution};
use crate::gateway_api;
use crate::request::{ImageRef, Request, ServerUrl};
use crate::role::{Role, Roles};

/// The cluster DNS has the tenth address of the Service range, by convention.
const DNS_HOST: u32 = 10;

#[derive(Debug, Clone)]
pub struct Settings {
    pub(crate) roles: Roles,
    pub(crate) image: ImageRef,
    pub(crate) servers: Vec<ServerUrl>,
    pub(crate) cni: CniDirs,
    pub(crate) pods: CidrList,
    pub(crate) services: CidrList,
    pub(crate) dns: Vec<IpAddr>,
    pub(crate) domain: String,
    /// The names of the CustomResourceDefinitions to create.
    pub(crate) crds: Vec<String>,
    pub(crate) creates_metallb_namespace: bool,
    pub(crate) creates_ingress_namespace: bool,
    pub(crate) creates_ingress_class: bool,
}

/// An invalid or missing flag, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub flag: &'static str,
    pub why: String,
}

#[derive(Default)]
struct Problems {
    found: Vec<Problem>,
}

impl Problems {
    fn add(&mut self, flag: &'static str, why: impl fmt::Display) {
        let why = why.to_string();
        self.found.push(Problem { flag, why });
    }
}

impl Settings {
    /// Reports all problems together. Without a cluster, only the request itself is checked.
    pub fn new(request: Request, cluster: Option<&Cluster>) -> Result<Self, Vec<Problem>> {
        let mut problems = Problems::default();
        let unknown = Cluster::default();
        let observed = cluster.unwrap_or(&unknown);
        let kubeadm = observed.kubeadm.clone().unwrap_or_default();
        let distribution = request
            .distribution
            .or(observed.distribution)
            .unwrap_or(Distribution::Kubeadm);

        let servers = servers(&request, distribution, observed, &kubeadm);
        if servers.is_empty() {
            problems.add(
                "api-server",
                "nodes need an API server address that works without Services: set it here, as in \
                    https://10.0.0.1:6443, or read it from the cluster with --kubeconfig",
            );
        }

        let defaults = distribution.networks();
        let Networking {
            pod_subnet,
            service_subnet,
            dns_domain,
        } = &kubeadm.networking;
        let pods = request.pods.or_else(|| first_valid([pod_subnet, defaults.pods]));
        let services = services(request.services, observed, &mut problems)
            .or_else(|| first_valid([service_subnet, defaults.services]));
        let Some((pods, services)) = pods.zip(services) else {
            problems.add("cluster-cidr", "the cluster's own ranges are invalid");
            return Err(problems.found);
        };

        check_pods(&pods, &services, observed, &mut problems);
        let dns = dns(request.dns, observed, &services, &mut problems);
        if !problems.found.is_empty() {
            return Err(problems.found);
        }

        let has_load_balancer = request.roles.has_any(&[Role::Announcer, Role::Controller]);
        let has_ingress = request.roles.has(Role::Ingress);
        let mut definitions = Vec::new();
        if has_load_balancer {
            definitions.extend(crds::names().filter(|name| !observed.crds.contains(name)));
        }

        // Releases of the Gateway API define these kinds together; do not mix them.
        let has_gateways = gateway_api::names().any(|name| observed.crds.contains(&name));
        if has_ingress && !has_gateways {
            definitions.extend(gateway_api::names());
        }

        let domain = match request.domain {
            Some(domain) => domain,
            None if dns_domain.is_empty() => DEFAULT_CLUSTER_DOMAIN.to_string(),
            None => dns_domain.clone(),
        };

        Ok(Self {
            crds: definitions,
            creates_metallb_namespace: has_load_balancer && !observed.has_metallb_namespace,
            creates_ingress_namespace: has_ingress && !observed.has_ingress_namespace,
            creates_ingress_class: has_ingress && !observed.has_ingress_class,
            roles: request.roles,
            image: request.image,
            servers,
            cni: distribution.cni_dirs(),
            pods,
            services,
            dns,
            domain,
        })
    }

    /// The steps that the user should take in the cluster before or after installing svcnet.
    pub fn advice(&self, cluster: &Cluster) -> Vec<String> {
        let mut advice = Vec::new();
        let nodes_without_cidr: Vec<&str> = cluster
            .nodes
            .iter()
            .filter(|node| node.pod_cidrs.is_empty())
            .map(|node| node.name.as_str())
            .collect();
        if !nodes_without_cidr.is_empty() && self.roles.has_any(&[Role::Cni, Role::Overlay]) {
            advice.push(format!(
                "nodes without a pod network (spec.podCIDR): {}. Start kube-controller-manager with \
                 --allocate-node-cidrs --cluster-cidr {}",
                nodes_without_cidr.join(", "),
                self.pods
            ));
        }

        for workload in &cluster.workloads {
            let roles = workload.roles(&self.roles);
            if !roles.is_empty() {
                advice.push(format!(
                    "{workload} already does the work of {} in this cluster: disable it, or leave the role \
                        out (--roles)",
                    roles.join(", ")
                ));
            }
        }

        advice
    }
}

fn servers(
    request: &Request,
    distribution: Distribution,
    cluster: &Cluster,
    kubeadm: &Kubeadm,
) -> Vec<ServerUrl> {
    if !request.servers.is_empty() {
        return request.servers.clone();
    }
    if let Some(local) = distribution.local_server() {
        return local.parse().into_iter().collect();
    }
    if let Some(shared) = control_plane_url(&kubeadm.control_plane_endpoint) {
        return vec![shared];
    }

    cluster
        .servers
        .iter()
        .filter_map(|server| format!("https://{server}").parse().ok())
        .collect()
}

fn control_plane_url(endpoint: &str) -> Option<ServerUrl> {
    if endpoint.is_empty() {
        return None;
    }

    // kubeadm's default port.
    let port = if endpoint.contains(':') { "" } else { ":6443" };
    format!("https://{endpoint}{port}").parse().ok()
}

/// The first valid list of networks.
fn first_valid(texts: [&str; 2]) -> Option<CidrList> {
    texts.into_iter().find_map(|text| text.parse().ok())
}

/// The range of Services, from the user or the cluster.
fn services(requested: Option<CidrList>, cluster: &Cluster, problems: &mut Problems) -> Option<CidrList> {
    if let Some(requested) = &requested
        && let Some(range) = &cluster.services
        && requested != range
    {
        problems.add(
            "service-cluster-ip-range",
            format_args!("the Service range of this cluster is {range}, not {requested}; omit this flag"),
        );
    }
    requested.or_else(|| cluster.services.clone())
}

fn dns(
    requested: Vec<IpAddr>,
    cluster: &Cluster,
    services: &CidrList,
    problems: &mut Problems,
) -> Vec<IpAddr> {
    let dns = if !requested.is_empty() {
        requested
    } else if !cluster.dns.is_empty() {
        cluster.dns.clone()
    } else {
        services
            .iter()
            .filter_map(|net| nth_host(net, DNS_HOST))
            .collect()
    };

    for address in dns.iter().filter(|address| !services.contains(**address)) {
        problems.add(
            "cluster-dns",
            format_args!("{address} is not in {services}, the address range of Services"),
        );
    }
    dns
}

fn check_pods(pods: &CidrList, services: &CidrList, cluster: &Cluster, problems: &mut Problems) {
    if let Some((a, b)) = pods.overlap(services) {
        problems.add(
            "cluster-cidr",
            format_args!("{a} overlaps with {b}, the address range of Services"),
        );
    }

    for node in &cluster.nodes {
        if let Some(network) = node.pod_cidrs.iter().find(|network| !pods.covers(**network)) {
            problems.add(
                "cluster-cidr",
                format_args!(
                    "the node {} has the pod network {network}, which is not in {pods}: use the \
                     --cluster-cidr of kube-controller-manager",
                    node.name
                ),
            );
            // The remedy is the same for all nodes.
            break;
        }
    }
}

#[cfg(test)]
mod tests;
