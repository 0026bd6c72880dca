//! Determines the settings of a manifest: those of the user, or else of the cluster, or else the
//! distribution's defaults.

use std::fmt;
use std::net::IpAddr;

use svcnet_api::types::{CidrList, PodCidr, nth_host};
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
struct Problems(Vec<Problem>);

impl Problems {
    fn add(&mut self, flag: &'static str, why: impl fmt::Display) {
        let why = why.to_string();
        self.0.push(Problem { flag, why });
    }
}

impl Settings {
    /// Reports all problems together. Without a cluster, only the request itself is checked.
    pub fn new(request: Request, cluster: Option<&Cluster>) -> Result<Self, Vec<Problem>> {
        let mut problems = Problems::default();
        let nothing = Cluster::default();
        let observed = cluster.unwrap_or(&nothing);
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
        let (default_pods, default_services) = distribution.networks();
        let Networking {
            pod_subnet,
            service_subnet,
            dns_domain,
        } = &kubeadm.networking;
        let pods = request.pods.or_else(|| first([pod_subnet, default_pods]));
        let services = services(request.services, observed, &mut problems);
        let services = services.or_else(|| first([service_subnet, default_services]));
        let (Some(pods), Some(services)) = (pods, services) else {
            problems.add("cluster-cidr", "the cluster's own ranges are invalid");
            return Err(problems.0);
        };
        check_pods(&pods, &services, observed, &mut problems);
        let dns = dns(request.dns, observed, &services, &mut problems);
        if !problems.0.is_empty() {
            return Err(problems.0);
        }
        let assigns = request.roles.has_any(&[Role::Announcer, Role::Controller]);
        let routes = request.roles.has(Role::Ingress);
        let missing = crds::names().filter(|name| assigns && !observed.crds.contains(name));
        // Releases of the Gateway API define these kinds together; do not mix them.
        let has_gateways = gateway_api::names().any(|name| observed.crds.contains(&name));
        let gateways = gateway_api::names().filter(|_| routes && !has_gateways);
        let reported = Some(dns_domain.clone()).filter(|domain| !domain.is_empty());
        let domain = request.domain.or(reported);
        Ok(Self {
            crds: missing.chain(gateways).collect(),
            creates_metallb_namespace: assigns && !observed.has_metallb_namespace,
            creates_ingress_namespace: routes && !observed.has_ingress_namespace,
            creates_ingress_class: routes && !observed.has_ingress_class,
            roles: request.roles,
            image: request.image,
            servers,
            cni: distribution.cni_dirs(),
            pods,
            services,
            dns,
            domain: domain.unwrap_or_else(|| DEFAULT_CLUSTER_DOMAIN.to_string()),
        })
    }

    /// What the user should do in the cluster before or after installing svcnet.
    pub fn advice(&self, cluster: &Cluster) -> Vec<String> {
        let mut advice = Vec::new();
        let without = cluster.nodes.iter().filter(|(_, networks)| networks.is_empty());
        let without: Vec<&str> = without.map(|(name, _)| name.as_str()).collect();
        if !without.is_empty() && self.roles.has_any(&[Role::Cni, Role::Overlay]) {
            advice.push(format!(
                "nodes without a pod network (spec.podCIDR): {}. Start kube-controller-manager with --allocate-node-cidrs \
                 --cluster-cidr {}",
                without.join(", "),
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
    let url = |text: String| text.parse().ok();
    if let Some(local) = distribution.local_server() {
        return url(local.to_string()).into_iter().collect();
    }
    let shared = match kubeadm.control_plane_endpoint.as_str() {
        "" => None,
        // kubeadm's default port.
        host if !host.contains(':') => url(format!("https://{host}:6443")),
        endpoint => url(format!("https://{endpoint}")),
    };
    let each = || {
        cluster
            .servers
            .iter()
            .filter_map(|server| url(format!("https://{server}")))
    };
    shared.map_or_else(|| each().collect(), |shared| vec![shared])
}

/// The first valid list of networks.
fn first(texts: [&str; 2]) -> Option<CidrList> {
    texts.into_iter().find_map(|text| text.parse().ok())
}

/// The range of Services, from the user or the cluster.
fn services(given: Option<CidrList>, cluster: &Cluster, problems: &mut Problems) -> Option<CidrList> {
    if let (Some(given), Some(range)) = (&given, &cluster.services)
        && given != range
    {
        problems.add(
            "service-cluster-ip-range",
            format_args!("the Service range of this cluster is {range}, not {given}; omit this flag"),
        );
    }
    given.or_else(|| cluster.services.clone())
}

fn dns(given: Vec<IpAddr>, cluster: &Cluster, services: &CidrList, problems: &mut Problems) -> Vec<IpAddr> {
    let known = [given, cluster.dns.clone()]
        .into_iter()
        .find(|dns| !dns.is_empty());
    let default = || {
        services
            .iter()
            .filter_map(|net| nth_host(net, DNS_HOST))
            .collect()
    };
    let dns = known.unwrap_or_else(default);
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
    let outside = |network: &String| {
        network
            .parse::<PodCidr>()
            .is_ok_and(|network| !pods.covers(network))
    };
    let found = cluster
        .nodes
        .iter()
        .find_map(|(node, networks)| Some((node, networks.iter().find(|network| outside(network))?)));
    if let Some((node, network)) = found {
        problems.add(
            "cluster-cidr",
            format_args!(
                "the node {node} has the pod network {network}, which is not in {pods}: use the \
                    --cluster-cidr of kube-controller-manager"
            ),
        );
    }
}

#[cfg(test)]
mod tests;
