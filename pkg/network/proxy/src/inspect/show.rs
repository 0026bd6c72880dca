//! Frontends and endpoints by Service, for users.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::{Deserialize, Serialize};
use svcnet_model::read::endpoint_slice::{self, Target};
use svcnet_model::read::pod;
use svcnet_model::types::Pod;
use svcnet_netlink::nft::Family;

use super::Connections;
use crate::model::{Action, Frontend, FrontendKey};
use crate::scheduler::Scheduler;
use crate::view::Service;

/// One port of a Service, in one address family.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceSummary {
    /// `namespace/service`, with `:port` where ports have names.
    pub name: String,
    pub scheduler: Scheduler,
    /// Timeout of session affinity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_seconds: Option<u32>,
    pub frontends: Vec<FrontendSummary>,
    /// Sorted by pod name.
    pub endpoints: Vec<EndpointSummary>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FrontendSummary {
    /// For example `10.96.0.1:443/tcp`, or `*:30080/tcp` for a node port.
    pub address: String,
    pub kind: Kind,
    pub traffic: Traffic,
    /// The handling of clients outside the cluster, if different.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outside: Option<Traffic>,
    /// The only networks from which clients may connect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sources: Option<Vec<IpNet>>,
    /// Whether the frontend is up to date in the kernel, if that was checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_kernel: Option<bool>,
}

/// The kind of a Service address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub enum Kind {
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    NodePort,
    LoadBalancer,
    #[serde(rename = "ExternalIP")]
    ExternalIp,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ClusterIp => "cluster IP",
            Self::NodePort => "node port",
            Self::LoadBalancer => "load balancer",
            Self::ExternalIp => "external IP",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub enum Traffic {
    /// Forwarded to any endpoint.
    Balanced,
    /// Forwarded only to endpoints on this node.
    LocalOnly,
    /// No endpoint exists.
    Refused,
    /// The traffic policy is Local, and only other nodes have endpoints.
    Dropped,
}

impl Traffic {
    fn of(action: &Action, endpoint_count: usize) -> Self {
        match action {
            Action::Balance(endpoints) if endpoints.len() < endpoint_count => Self::LocalOnly,
            Action::Balance(_) => Self::Balanced,
            Action::Reject => Self::Refused,
            Action::Drop => Self::Dropped,
        }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Balanced => "to any endpoint",
            Self::LocalOnly => "to local endpoints only",
            Self::Refused => "refused: no endpoints",
            Self::Dropped => "dropped: endpoints on other nodes only",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointSummary {
    pub at: SocketAddr,
    /// Whether the endpoint is on this node.
    pub local: bool,
    pub weight: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Live connections through this node, if they could be counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<usize>,
}

/// Groups frontends by Service port. They must be sorted by name. `is_programmed` returns whether a frontend
/// is up to date in the kernel, if known.
pub fn show(
    frontends: &[Frontend],
    services: &[Arc<core::Service>],
    slices: &[Arc<EndpointSlice>],
    connections: Option<&Connections>,
    is_programmed: impl Fn(FrontendKey) -> Option<bool>,
) -> Vec<ServiceSummary> {
    let targets = endpoint_slice::targets(slices.iter().map(AsRef::as_ref));
    show_with(
        frontends,
        &Kinds::of(services),
        &|ip| targets.get(&ip).copied().unwrap_or_default(),
        connections,
        &is_programmed,
    )
}

/// `target` returns the pod and node at an address.
pub(super) fn show_with<'a>(
    frontends: &[Frontend],
    kinds: &Kinds,
    target: &dyn Fn(IpAddr) -> Target<'a>,
    connections: Option<&Connections>,
    is_programmed: &dyn Fn(FrontendKey) -> Option<bool>,
) -> Vec<ServiceSummary> {
    let mut ports: BTreeMap<(&str, Family), Vec<&Frontend>> = BTreeMap::new();
    for frontend in frontends {
        ports
            .entry((&frontend.name, frontend.key.family()))
            .or_default()
            .push(frontend);
    }

    let mut services = Vec::new();
    for ((name, _), frontends) in ports {
        let Some(first) = frontends.first() else { continue };
        let endpoints = show_endpoints(&frontends, target, connections);
        let endpoint_count = endpoints.len();

        services.push(ServiceSummary {
            name: name.to_string(),
            scheduler: first.scheduler,
            affinity_seconds: first.affinity_seconds,
            frontends: frontends
                .iter()
                .map(|frontend| FrontendSummary {
                    address: address(frontend.key),
                    kind: kinds.kind(frontend),
                    traffic: Traffic::of(&frontend.action, endpoint_count),
                    outside: frontend
                        .outside
                        .as_ref()
                        .map(|action| Traffic::of(action, endpoint_count)),
                    sources: frontend.sources.as_ref().map(|nets| nets.to_vec()),
                    in_kernel: is_programmed(frontend.key),
                })
                .collect(),
            endpoints,
        });
    }

    services
}

/// The endpoints behind the frontends of one port, sorted by pod name.
fn show_endpoints<'a>(
    frontends: &[&Frontend],
    target: &dyn Fn(IpAddr) -> Target<'a>,
    connections: Option<&Connections>,
) -> Vec<EndpointSummary> {
    let mut endpoints: BTreeMap<SocketAddr, EndpointSummary> = BTreeMap::new();
    for frontend in frontends {
        for endpoint in frontend.endpoints() {
            let target = target(endpoint.at.ip());
            let shown = endpoints.entry(endpoint.at).or_insert(EndpointSummary {
                at: endpoint.at,
                local: endpoint.local,
                weight: endpoint.weight,
                pod: target.pod.map(Into::into),
                node: target.node.map(Into::into),
                connections: connections.map(|_| 0),
            });
            shown.weight = shown.weight.max(endpoint.weight);
        }

        if let Some(counted) = connections {
            for shown in endpoints.values_mut() {
                if let Some(count) = &mut shown.connections {
                    *count += counted.to(frontend.key, shown.at);
                }
            }
        }
    }

    let mut endpoints: Vec<EndpointSummary> = endpoints.into_values().collect();
    endpoints.sort_by(|a, b| (&a.pod, a.at).cmp(&(&b.pod, b.at)));
    endpoints
}

fn address(key: FrontendKey) -> String {
    match key {
        FrontendKey::Address { ip, protocol, port } => format!("{}/{protocol}", SocketAddr::new(ip, port)),
        FrontendKey::NodePort { protocol, port, .. } => format!("*:{port}/{protocol}"),
    }
}

pub(super) struct Kinds {
    pub(super) load_balancers: HashSet<IpAddr>,
}

impl Kinds {
    fn of(services: &[Arc<core::Service>]) -> Self {
        Self {
            load_balancers: services
                .iter()
                .filter_map(|service| Service::new(service).ok())
                .flat_map(|service| service.load_balancer_ips)
                .collect(),
        }
    }

    fn kind(&self, frontend: &Frontend) -> Kind {
        match frontend.key {
            FrontendKey::NodePort { .. } => Kind::NodePort,
            FrontendKey::Address { .. } if frontend.inside => Kind::ClusterIp,
            FrontendKey::Address { ip, .. } if self.load_balancers.contains(&ip) => Kind::LoadBalancer,
            FrontendKey::Address { .. } => Kind::ExternalIp,
        }
    }
}

/// Adds the pod names that are missing in slices.
pub fn name_pods(shown: &mut [ServiceSummary], pods: &[Pod]) {
    let mut by_address: HashMap<IpAddr, &Pod> = HashMap::new();
    for pod in pods.iter().filter(|pod| !pod::is_on_host_network(pod)) {
        by_address.extend(pod::addresses(pod).into_iter().map(|address| (address, pod)));
    }

    for endpoint in shown.iter_mut().flat_map(|service| &mut service.endpoints) {
        if endpoint.pod.is_none()
            && let Some(pod) = by_address.get(&endpoint.at.ip())
        {
            endpoint.pod.clone_from(&pod.metadata.name);
            if endpoint.node.is_none() {
                endpoint.node = pod::node_name(pod).map(Into::into);
            }
        }
    }
}

impl fmt::Display for ServiceSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if self.scheduler != Scheduler::Random {
            write!(f, "   scheduler {}", self.scheduler)?;
        }
        if let Some(seconds) = self.affinity_seconds {
            write!(f, "   session affinity {seconds} s")?;
        }
        writeln!(f)?;

        let width = self.width();
        for frontend in &self.frontends {
            let mut line = format!("  {:width$}   {:13}", frontend.address, frontend.kind.to_string());

            // The default is not printed.
            if frontend.traffic != Traffic::Balanced {
                line += &format!("   {}", frontend.traffic);
            }
            if let Some(outside) = frontend.outside {
                line += &format!("   external clients: {outside}");
            }
            if let Some(sources) = &frontend.sources {
                let sources: Vec<String> = sources.iter().map(ToString::to_string).collect();
                line += &format!("   only clients in {}", sources.join(", "));
            }
            if frontend.in_kernel == Some(false) {
                line += "   NOT AS IT SHOULD BE IN THE KERNEL";
            }

            writeln!(f, "{}", line.trim_end())?;
        }

        let locations: Vec<String> = self.endpoints.iter().map(EndpointSummary::location).collect();
        let location_width = locations.iter().map(String::len).max().unwrap_or_default();
        for (endpoint, location) in self.endpoints.iter().zip(&locations) {
            endpoint.write(f, width, &format!("{location:location_width$}"))?;
        }

        Ok(())
    }
}

impl ServiceSummary {
    fn width(&self) -> usize {
        let frontends = self.frontends.iter().map(|frontend| frontend.address.len());
        let endpoints = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.at.to_string().len() + 3);
        frontends.chain(endpoints).max().unwrap_or_default()
    }
}

impl EndpointSummary {
    fn location(&self) -> String {
        let here = if self.local { " (here)" } else { "" };
        match (&self.pod, &self.node) {
            (Some(pod), Some(node)) => format!("{pod} on {node}{here}"),
            (Some(pod), None) => pod.clone(),
            (None, Some(node)) => format!("on {node}{here}"),
            (None, None) => "no pod".to_string(),
        }
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, width: usize, location: &str) -> fmt::Result {
        write!(f, "  -> {:w$}   {location}", self.at.to_string(), w = width - 3)?;
        if self.weight != 1 {
            write!(f, "   weight {}", self.weight)?;
        }

        match self.connections {
            Some(1) => writeln!(f, "   1 connection"),
            Some(count) => writeln!(f, "   {count} connections"),
            None => writeln!(f),
        }
    }
}

#[cfg(test)]
#[path = "show_tests.rs"]
mod tests;
