//! Computes the path that a connection should take, from the API. Pure: no kernel, no clock.

mod endpoints;
mod host;
pub(crate) mod policy;
mod service;
mod source;
mod target;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use svcnet_policy::tiers::Tiers;
use svcnet_proxy::{Frontend, Masquerade, Protocol};

use crate::args::{SourceArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::Cluster;
pub use crate::compat::trace::*;
use crate::explain::{Endpoint, Step};
use crate::reason::{Reason, ReasonKind};
pub(crate) use policy::{denial, domain_allowance};
pub(crate) use service::announcer_down;

const NAMESPACE_DEFAULT: &str = "default";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    Pod {
        /// `namespace/name`
        key: String,
        /// The pod's addresses. The list is never empty.
        addresses: Vec<IpAddr>,
        node: String,
    },
    Node {
        name: String,
        addresses: Vec<IpAddr>,
    },
    Outside {
        address: Option<IpAddr>,
    },
}

impl Origin {
    /// The node where the client's packets start or first arrive.
    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Pod { node, .. } | Self::Node { name: node, .. } => Some(node),
            Self::Outside { .. } => None,
        }
    }

    /// The client's address of a family, if known.
    pub fn address(&self, v6: bool) -> Option<IpAddr> {
        let addresses = match self {
            Self::Pod { addresses, .. } | Self::Node { addresses, .. } => addresses.as_slice(),
            Self::Outside { address } => address.as_slice(),
        };
        addresses.iter().find(|ip| ip.is_ipv6() == v6).copied()
    }

    fn text(&self) -> String {
        match self {
            Self::Pod { key, addresses, node } => {
                let address = addresses.first().map(|ip| format!(" ({ip})")).unwrap_or_default();
                format!("the pod {key}{address} on {node}")
            }
            Self::Node { name, .. } => format!("the node {name}"),
            Self::Outside { address: Some(ip) } => format!("{ip}, outside the cluster"),
            Self::Outside { address: None } => "outside the cluster".to_string(),
        }
    }
}

/// The expected answer of DNS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsExpected {
    /// The full name.
    pub name: String,
    /// The addresses of both families, sorted.
    pub addresses: Vec<IpAddr>,
}

/// The client address that an endpoint sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAddress {
    /// The client's own address.
    Itself,
    /// An address of the node that translates, so that replies return through it.
    Node,
}

/// The path of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionPath {
    /// The node that translates or routes the connection, if known.
    pub node: Option<String>,
    /// Whether the connection arrives at that node from another host.
    pub arrives: bool,
    /// `None` if it goes directly to a pod.
    pub frontend: Option<Frontend>,
    /// The address that the client connects to.
    pub to: SocketAddr,
    pub protocol: Protocol,
    /// The possible endpoints; at least one.
    pub endpoints: Vec<Endpoint>,
    /// Endpoints that cannot be reached because of a node or a policy.
    pub dead: Vec<(Endpoint, Reason)>,
}

impl ConnectionPath {
    /// A copy for a client that is pinned to one endpoint.
    pub(crate) fn with_single_endpoint(&self, index: usize) -> Self {
        Self {
            endpoints: self.endpoints.get(index).cloned().into_iter().collect(),
            dead: Vec::new(),
            ..self.clone()
        }
    }

    /// Whether open connections may go to an endpoint. Terminating endpoints keep their connections.
    pub(crate) fn may_route_to(&self, at: SocketAddr) -> bool {
        let Some(frontend) = &self.frontend else {
            return true;
        };
        frontend
            .endpoints()
            .chain(frontend.draining.iter().copied())
            .any(|endpoint| endpoint.at == at)
    }

    pub fn seen_as(
        &self,
        origin: &Origin,
        endpoint: &Endpoint,
        of_pods: impl Fn(IpAddr) -> bool,
    ) -> ClientAddress {
        let source = origin.address(self.to.is_ipv6());
        // The overlay masquerades pods when their packets leave the pod network.
        let leaves = !of_pods(endpoint.at.ip());
        if matches!(origin, Origin::Pod { .. }) && source.is_some_and(&of_pods) && leaves {
            return ClientAddress::Node;
        }
        let Some(frontend) = &self.frontend else {
            return ClientAddress::Itself;
        };

        let is_hairpin = source == Some(endpoint.at.ip());
        match origin {
            Origin::Pod { .. } if is_hairpin => ClientAddress::Node,
            Origin::Pod { .. } if !self.arrives && source.is_some_and(of_pods) => ClientAddress::Itself,
            Origin::Node { .. } if !self.arrives => ClientAddress::Node,
            _ if frontend.masquerade == Masquerade::OwnOnly => ClientAddress::Itself,
            _ => ClientAddress::Node,
        }
    }
}

/// The result according to the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TraceResult {
    Stop(Reason),
    /// The connection goes to something that is not a cluster object.
    Leads(String),
    Path(Box<ConnectionPath>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    pub from: String,
    /// The target as entered.
    pub to: String,
    /// The client, if it exists.
    pub origin: Option<Origin>,
    pub steps: Vec<Step>,
    /// The expected DNS response for the target's name.
    pub dns: Option<DnsExpected>,
    pub end: TraceResult,
}

/// The path according to the API alone.
pub fn trace(cluster: &Cluster, source: &SourceArg, target: &TargetArg) -> Trace {
    Tracer::new(cluster, FaultHandling::Remove)
        .plan(source, target)
        .trace
}

/// Plans the path for a comparison with the nodes. A fault in the API is then only suspected: a node
/// without an agent still forwards, and a pod that is not ready may still accept connections.
pub(crate) fn plan(cluster: &Cluster, source: &SourceArg, target: &TargetArg) -> Plan {
    Tracer::new(cluster, FaultHandling::Suspect).plan(source, target)
}

/// Like [`plan`], with ClusterNetworkPolicies. `holder` is the node that has the target address although its
/// Node does not list it.
pub(crate) fn plan_with_tiers(
    cluster: &Cluster,
    tiers: Arc<Tiers>,
    source: &SourceArg,
    target: &TargetArg,
    holder: Option<&str>,
) -> Plan {
    let tracer = Tracer {
        holder: holder.and_then(|holder| cluster.node(holder)),
        facts: PlanFacts {
            tiers,
            ..PlanFacts::default()
        },
        ..Tracer::new(cluster, FaultHandling::Suspect)
    };
    tracer.plan(source, target)
}

/// Whether no object of the cluster matches the source.
pub(crate) fn is_unknown_source(cluster: &Cluster, source: &SourceArg) -> bool {
    let origin = Tracer::new(cluster, FaultHandling::Suspect).origin(source);
    origin.is_err_and(|reason| reason.is(ReasonKind::UnknownSource))
}

/// A [`Trace`], and what is needed to verify it.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) trace: Trace,
    pub(crate) checks: Vec<Check>,
    pub(crate) facts: PlanFacts,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct PlanFacts {
    /// Why endpoints are expected to fail.
    pub(crate) suspected_faults: Vec<(SocketAddr, Reason)>,
    /// The client's packet, as far as the trace has determined it.
    pub(crate) attempt: Option<ConnectionAttempt>,
    /// `namespace/name` of the client, if it is a pod, even on the host's network.
    pub(crate) client_pod: Option<String>,
    /// `namespace/name` of the Service.
    pub(crate) service: Option<String>,
    /// Whether the target is an address of a node, which serves the Service as its LoadBalancer.
    pub(crate) is_node_load_balancer: bool,
    /// The Service's port, if it is a Gateway's listener that the ingress proxies.
    pub(crate) gateway_listener: Option<u16>,
    /// The LoadBalancer address that a client outside the cluster connects to.
    pub(crate) announced: Option<IpAddr>,
    /// Whether the client is a VPN client. It is treated as a pod on its relay, which routes and filters it
    /// like one.
    pub(crate) is_vpn: bool,
    /// The source port that makes the client's kernel select one of several next hops.
    pub(crate) client_port: Option<u16>,
    /// Whether a router may send the connection to another node than the one of this plan.
    pub(crate) has_other_next_hops: bool,
    pub(crate) tiers: Arc<Tiers>,
    /// The name from which the client has the target address.
    pub(crate) domain: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct ConnectionAttempt {
    pub(crate) to: SocketAddr,
    pub(crate) protocol: Protocol,
    /// The node on which it arrives from outside.
    pub(crate) node: Option<String>,
}

impl Plan {
    pub(crate) fn of(mut trace: Trace) -> Self {
        Self {
            checks: std::mem::take(&mut trace.steps)
                .into_iter()
                .map(Check::of)
                .collect(),
            trace,
            facts: PlanFacts::default(),
        }
    }
}

/// The step at which the path ends, and why.
type TraceError = (Stage, Reason);

/// How a fault of an endpoint in the API affects the path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultHandling {
    /// The endpoint is removed from the path.
    Remove,
    /// The endpoint stays on the path, and the fault is recorded as suspected.
    Suspect,
}

struct Tracer<'a> {
    cluster: &'a Cluster,
    faults: FaultHandling,
    /// See [`plan_with_tiers`].
    holder: Option<&'a Node>,
    checks: Vec<Check>,
    dns: Option<DnsExpected>,
    facts: PlanFacts,
}

impl<'a> Tracer<'a> {
    fn new(cluster: &'a Cluster, faults: FaultHandling) -> Self {
        Self {
            cluster,
            faults,
            holder: None,
            checks: Vec::new(),
            dns: None,
            facts: PlanFacts::default(),
        }
    }

    fn plan(mut self, source: &SourceArg, target: &TargetArg) -> Plan {
        let (origin, from) = match self.origin(source) {
            Ok((origin, from)) => (Ok(origin), from),
            Err(reason) => (Err(reason), source.to_string()),
        };
        let end = match &origin {
            Ok(origin) => self.trace_target(origin, target),
            Err(reason) => Err((Stage::Source, reason.clone())),
        };

        let end = end.unwrap_or_else(|(stage, reason)| {
            self.checks.push(Check::failed(stage, &reason).inferred());
            TraceResult::Stop(reason)
        });

        let trace = Trace {
            from,
            to: target.to_string(),
            origin: origin.ok(),
            steps: self.checks.iter().map(Check::step).collect(),
            dns: self.dns,
            end,
        };

        Plan {
            trace,
            checks: self.checks,
            facts: self.facts,
        }
    }

    fn is_lenient(&self) -> bool {
        self.faults == FaultHandling::Suspect
    }

    fn ok(&mut self, stage: Stage, text: impl Into<String>) {
        self.checks.push(Check::ok(stage, text).inferred());
    }

    fn record_attempt(&mut self, to: SocketAddr, protocol: Option<Protocol>, node: Option<&str>) {
        self.facts.attempt = Some(ConnectionAttempt {
            to,
            protocol: protocol.unwrap_or(Protocol::Tcp),
            node: node.map(str::to_string),
        });
    }

    /// Records a fault of an endpoint, and returns it if it removes the endpoint from the path.
    fn record_fault(&mut self, at: SocketAddr, reason: Reason) -> Option<Reason> {
        if !self.is_lenient() {
            return Some(reason);
        }
        self.facts.suspected_faults.push((at, reason));
        None
    }

    /// The namespace for names without one: that of the client's pod, also on the host network.
    fn default_namespace(&self) -> String {
        let pod = self
            .facts
            .client_pod
            .as_deref()
            .and_then(|key| key.split_once('/'));
        pod.map_or(NAMESPACE_DEFAULT, |(namespace, _)| namespace)
            .to_string()
    }
}
