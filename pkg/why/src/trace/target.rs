//! Resolves the target that the user entered, and determines the address and port of the connection.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Node, Service};
use serde_json::json;
use svcnet_api::metallb::refusal;
use svcnet_api::read::service::{self, ServicePort};
use svcnet_api::read::{endpoint_slice, node, pod};
use svcnet_api::types::Pod;
use svcnet_api::wellknown::LABEL_SERVICE_PROXY_NAME;
use svcnet_proxy::{FrontendKey, Protocol};

use super::{ConnectionPath, DnsExpected, Origin, Stopped, TraceResult, Tracer};
use crate::args::{Host, PortArg, TargetArg};
use crate::cluster::{key, name, namespace as namespace_of};
use crate::explain::{Endpoint, StepKind};
use crate::names;
use crate::pod_problem::pod_problem;
use crate::reason::{Reason, list, reason, suggest};

/// Limit of ExternalNames that point to each other.
const HOPS_MAX: usize = 8;
/// Kubernetes' default range. Other ports of a node that no Service has belong to the host's programs and to host ports.
const USUAL_NODE_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// How the client addresses a Service.
#[derive(Debug, Clone)]
pub(super) enum AddressedBy<'a> {
    Address(IpAddr),
    Node(&'a Node),
    /// By name, with an address of the client's family.
    Name,
}

impl Tracer<'_> {
    pub(super) fn target(&mut self, origin: &Origin, ask: &TargetArg) -> Result<TraceResult, Stopped> {
        match &ask.host {
            Host::Address(address) => self.by_address(origin, ask, *address),
            Host::Named { namespace, name } => self.by_name(origin, ask, namespace.as_deref(), name),
        }
    }

    fn by_address(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        address: IpAddr,
    ) -> Result<TraceResult, Stopped> {
        let cluster = self.cluster;
        if cluster.proxy.node_local.contains(&address) {
            self.ok(
                StepKind::Name,
                format!("{address} is the cluster DNS, which runs on every node"),
            );
            return Ok(TraceResult::Leads(
                "the DNS server of the client's own node".to_string(),
            ));
        }
        let services = cluster.services.iter();
        if let Some(service) = services
            .map(AsRef::as_ref)
            .find(|service| has_address(service, address))
        {
            self.ok(
                StepKind::Name,
                format!("{address} is the Service {}", key(&service.metadata)),
            );
            return self.service(origin, ask, service, &AddressedBy::Address(address), 0);
        }
        if let Some(node) = cluster.node_at(address) {
            self.ok(
                StepKind::Name,
                format!("{address} is the node {}", name(&node.metadata)),
            );
            return self.node_port(origin, ask, node);
        }
        if let Some(pod) = cluster.pod_at(address) {
            self.ok(
                StepKind::Name,
                format!("{address} is the pod {}", key(&pod.metadata)),
            );
            return self.pod(origin, ask, pod, Some(address));
        }
        let (of_services, of_pods) = (cluster.is_of_services(address), cluster.is_of_pods(address));
        if of_services || of_pods {
            return Err((
                StepKind::Name,
                Reason::unknown_address(address, of_services, of_pods),
            ));
        }
        self.ok(
            StepKind::Name,
            format!("no Pod, Service or Node has the address {address}"),
        );
        Ok(TraceResult::Leads(format!("{address}, outside the cluster")))
    }

    fn by_name(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        namespace: Option<&str>,
        called: &str,
    ) -> Result<TraceResult, Stopped> {
        let cluster = self.cluster;
        let own = namespace.unwrap_or_else(|| Self::namespace_of(origin));
        if let Some(service) = cluster.service(own, called) {
            return self.service(origin, ask, service, &AddressedBy::Name, 0);
        }
        if namespace.is_none() {
            if let Some(node) = cluster.node(called) {
                self.ok(StepKind::Name, format!("{called} is a node"));
                return self.node_port(origin, ask, node);
            }
            if let Some(pod) = cluster.pod(own, called) {
                self.ok(
                    StepKind::Name,
                    format!("{called} is the pod {}", key(&pod.metadata)),
                );
                return self.pod(origin, ask, pod, pod::addresses(pod).first().copied());
            }
            if self.is_foreign(called) {
                self.ok(StepKind::Name, format!("{called} is not a name in this cluster"));
                return Ok(outside(called));
            }
            if let Some(named) =
                names::of_dns(called, &cluster.domain).map_err(|why| (StepKind::Name, why))?
            {
                return self.by_dns(origin, ask, called, &named, 0);
            }
        }
        Err((StepKind::Name, self.unknown(own, called)))
    }

    /// Whether a name like `example.com` neither belongs to the cluster nor resembles one of its names.
    fn is_foreign(&self, called: &str) -> bool {
        let labels: Vec<&str> = called.trim_end_matches('.').split('.').collect();
        let (service, namespace) = match labels[..] {
            [service, namespace] | [_, service, namespace] => (service, namespace),
            // A longer name of the cluster ends in `svc` or like the cluster's domain.
            [.., last] if labels.len() > 3 => {
                return last != "svc" && self.cluster.domain.rsplit('.').next() != Some(last);
            }
            _ => return false,
        };
        let cluster = self.cluster;
        let namespaces = cluster.namespaces.iter().map(|found| name(&found.metadata));
        let of_services = cluster
            .services
            .iter()
            .map(|service| namespace_of(&service.metadata));
        let of_pods = cluster.pods.iter().map(|pod| namespace_of(&pod.metadata));
        namespace != "svc"
            && !namespaces
                .chain(of_services)
                .chain(of_pods)
                .any(|known| known == namespace)
            && names::services_like(cluster, namespace, service).is_empty()
    }

    fn unknown(&self, namespace: &str, called: &str) -> Reason {
        let near = names::services_like(self.cluster, namespace, called);
        reason!(
            "UnknownName",
            {name: called, namespace, near},
            "there is no Service {called:?} in the namespace {namespace}, and no node or pod of that name"
        )
        .hint(suggest(
            &near,
            "kubectl get svc -A; write NAMESPACE/NAME for a Service in another namespace",
        ))
    }

    fn by_dns(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        asked: &str,
        named: &names::ServiceName,
        hops: usize,
    ) -> Result<TraceResult, Stopped> {
        let cluster = self.cluster;
        let Some(service) = cluster.service(&named.namespace, &named.service) else {
            return Err((StepKind::Name, self.unknown(&named.namespace, &named.service)));
        };
        let Some(host) = &named.endpoint else {
            return self.service(origin, ask, service, &AddressedBy::Name, hops);
        };
        let mut endpoints = cluster.slices_of(service).flat_map(endpoint_slice::endpoints);
        let address = endpoints.find_map(|endpoint| {
            let address = endpoint.address()?;
            let dashed = || address.to_string().replace(['.', ':'], "-");
            let called = endpoint.hostname.map_or_else(dashed, str::to_string);
            (called == *host).then_some(address)
        });
        let Some(address) = address else {
            return Err((StepKind::Name, self.unknown(&named.namespace, asked)));
        };
        self.ok(
            StepKind::Name,
            format!("{asked} is one endpoint of {}: {address}", key(&service.metadata)),
        );
        match cluster.pod_at(address) {
            Some(pod) => self.pod(origin, ask, pod, Some(address)),
            None => Ok(TraceResult::Leads(format!("{address}, which is not a pod"))),
        }
    }

    fn service(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        service: &Service,
        by: &AddressedBy<'_>,
        hops: usize,
    ) -> Result<TraceResult, Stopped> {
        let shown = key(&service.metadata);
        if let Some(leads_to) = service::external_name(service) {
            return self.external_name(origin, ask, &shown, leads_to, hops);
        }
        if service::is_headless(service) {
            return self.headless(origin, ask, service);
        }
        let addresses: Vec<IpAddr> = service::cluster_ips(service).collect();
        if matches!(by, AddressedBy::Name) {
            self.named(service, &addresses);
        }
        if let Some(proxy) = label(service, LABEL_SERVICE_PROXY_NAME) {
            let reason = reason!(
                "OtherProxy",
                {service: shown, proxy},
                "the Service {shown} is assigned to another proxy, {proxy:?}"
            )
            .hint("remove the label service.kubernetes.io/service-proxy-name to let svcnet serve it");
            return Err((StepKind::Frontend, reason));
        }
        if addresses.is_empty() {
            let reason = Reason::no_service_address(&shown, "cluster IP yet", "ClusterIp");
            return Err((
                StepKind::Frontend,
                reason.hint("kubectl describe svc shows the allocator's Events"),
            ));
        }
        let port = port_of(service, ask).map_err(|reason| (StepKind::Frontend, reason))?;
        let (at, node) = self.place(origin, service, port, by)?;
        self.frontend(origin, service, port, at, node)
    }

    /// Adds the step of the name, and the expected answer of DNS.
    fn named(&mut self, service: &Service, addresses: &[IpAddr]) {
        let (namespace, called) = (
            crate::cluster::namespace(&service.metadata),
            name(&service.metadata),
        );
        let dns = format!("{called}.{namespace}.svc.{}", self.cluster.domain);
        let listed: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let text = if listed.is_empty() {
            format!("the Service {namespace}/{called}")
        } else {
            format!("the Service {namespace}/{called}: {dns} is {}", listed.join(", "))
        };
        self.ok(StepKind::Name, text);
        if !addresses.is_empty() {
            self.dns = Some(DnsExpected {
                name: dns,
                addresses: addresses.to_vec(),
            });
        }
    }

    fn external_name(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        shown: &str,
        leads_to: &str,
        hops: usize,
    ) -> Result<TraceResult, Stopped> {
        self.ok(
            StepKind::Name,
            format!("the Service {shown} is an ExternalName: DNS answers with the name {leads_to}"),
        );
        let inside = leads_to
            .trim_end_matches('.')
            .ends_with(&format!(".{}", self.cluster.domain));
        if inside && hops < HOPS_MAX {
            let named = names::of_dns(leads_to, &self.cluster.domain).map_err(|why| (StepKind::Name, why))?;
            if let Some(named) = named {
                return self.by_dns(origin, ask, leads_to, &named, hops + 1);
            }
        }
        Ok(outside(leads_to))
    }

    /// The address of the connection, and the node that translates it.
    fn place(
        &mut self,
        origin: &Origin,
        service: &Service,
        port: ServicePort<'_>,
        by: &AddressedBy<'_>,
    ) -> Result<(TargetAddress, Option<String>), Stopped> {
        let own_node = origin.node().map(str::to_string);
        let outside = own_node.is_none();
        let shown = key(&service.metadata);
        let balanced: Vec<IpAddr> = service::load_balancer_ips(service).collect();
        match by {
            AddressedBy::Node(node) => Ok((
                TargetAddress::of_node(node, port).ok_or_else(|| no_node_port(&shown))?,
                Some(name(&node.metadata).to_string()),
            )),
            AddressedBy::Address(address)
                if outside && service::cluster_ips(service).any(|ip| ip == *address) =>
            {
                Err((
                    StepKind::Frontend,
                    Reason::only_inside(&format!("the Service {shown}"), &address.to_string()),
                ))
            }
            AddressedBy::Address(address) if outside && balanced.contains(address) => {
                let node = self.announced(&shown, *address)?;
                Ok((TargetAddress::Address(*address), node))
            }
            AddressedBy::Address(address) => Ok((
                TargetAddress::Address(*address),
                own_node.or_else(|| self.announcer(&shown)),
            )),
            AddressedBy::Name if !outside => {
                let all: Vec<IpAddr> = service::cluster_ips(service).collect();
                let fits = |ip: &&IpAddr| origin.address(ip.is_ipv6()).is_some();
                let address = all.iter().find(fits).or(all.first()).copied();
                Ok((
                    TargetAddress::Address(address.unwrap_or_else(|| IpAddr::from([0, 0, 0, 0]))),
                    own_node,
                ))
            }
            AddressedBy::Name => match (balanced.first(), port.node_port) {
                (Some(address), _) => {
                    let node = self.announced(&shown, *address)?;
                    Ok((TargetAddress::Address(*address), node))
                }
                (None, Some(_)) => {
                    let unassigned = self.cluster.unassigned.get(&shown);
                    if let Some(why) = unassigned.map(|(cause, _)| cause.as_str()).or(refusal(service)) {
                        let text =
                            format!("no LoadBalancer address yet: {why}; nodes answer on its node port");
                        self.ok(StepKind::Frontend, text);
                    }
                    self.any_node(&shown, port)
                }
                (None, None) => Err((StepKind::Frontend, self.outside_reason(service))),
            },
        }
    }

    /// The node that announces the address, if known.
    fn announced(&self, service: &str, address: IpAddr) -> Result<Option<String>, Stopped> {
        let omitted = self.cluster.unannounced.get(service);
        let Some((_, why)) = omitted.filter(|(omitted, _)| *omitted == address) else {
            let node = self.announcer(service);
            return match node.as_ref().and_then(|node| self.cluster.node_down(node)) {
                Some(why) => Err((StepKind::Frontend, announcer_down(service, address, node, &why))),
                None => Ok(node),
            };
        };
        let reason = reason!(
            "NotAnnounced",
            {service, address, why},
            "no node announces {address} of the Service {service}: {why}"
        )
        .hint("kubectl -n metallb-system get l2advertisements -o yaml shows what is announced");
        Err((StepKind::Frontend, reason))
    }

    /// Why a Service has no address for clients outside the cluster.
    fn outside_reason(&self, service: &Service) -> Reason {
        let shown = key(&service.metadata);
        if !service::is_load_balancer(service) {
            let listed: Vec<String> = service::cluster_ips(service).map(|ip| ip.to_string()).collect();
            return Reason::only_inside(&format!("the Service {shown}"), &listed.join(", "));
        }
        let mut reason = Reason::no_service_address(&shown, "LoadBalancer address yet", "LoadBalancer");
        let told = refusal(service);
        if let Some(told) = told {
            reason.details["told"] = json!(told);
        }
        match (self.cluster.unassigned.get(&shown), told) {
            (Some((cause, remedy)), _) => {
                reason.text = format!("the Service {shown} has no LoadBalancer address: {cause}");
                reason.hint(remedy)
            }
            (None, Some(told)) => {
                reason.text += &format!(": {told}");
                reason.hint("kubectl describe svc shows the allocator's Events")
            }
            (None, None) => reason.hint(
                "check that svcnet server (or svcnet controller) is running: it assigns the \
                    addresses",
            ),
        }
    }

    fn announcer(&self, service: &str) -> Option<String> {
        self.cluster.announcers.get(service).cloned()
    }

    /// A node port on the first node that is up, for a client that only knows the name of the Service.
    fn any_node(
        &self,
        shown: &str,
        port: ServicePort<'_>,
    ) -> Result<(TargetAddress, Option<String>), Stopped> {
        let mut nodes = self.cluster.nodes.iter();
        let node = nodes
            .find(|node| self.cluster.node_down(name(&node.metadata)).is_none())
            .and_then(|node| {
                Some((
                    TargetAddress::of_node(node, port)?,
                    name(&node.metadata).to_string(),
                ))
            });
        node.map(|(place, node)| (place, Some(node)))
            .ok_or_else(|| no_node_port(shown))
    }

    fn node_port(&mut self, origin: &Origin, ask: &TargetArg, node: &Node) -> Result<TraceResult, Stopped> {
        let services = self.cluster.services.iter().map(AsRef::as_ref);
        let mut taken: Vec<String> = Vec::new();
        for service in services {
            for port in service::ports(service) {
                let Some(number) = port.node_port else {
                    continue;
                };
                let fits = ask.protocol.is_none_or(|protocol| protocol == port.protocol);
                if ask.port == Some(PortArg::Number(number)) && fits {
                    let (at, by) = self.place(origin, service, port, &AddressedBy::Node(node))?;
                    return self.frontend(origin, service, port, at, by);
                }
                let shown = key(&service.metadata);
                taken.push(format!("{number} ({shown})"));
            }
        }
        if let Some(PortArg::Number(port)) = ask.port
            && !USUAL_NODE_PORTS.contains(&port)
        {
            let node = name(&node.metadata);
            return Ok(TraceResult::Leads(format!(
                "port {port} of the host {node}, which is not a node port"
            )));
        }

        let port = asked(ask);
        let reason = reason!("NoSuchNodePort", {port, ports: taken}, "no Service has the node port {port}");
        Err((
            StepKind::Frontend,
            reason.hint(format!("node ports in use: {}", list(&taken))),
        ))
    }

    fn pod(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        pod: &Pod,
        address: Option<IpAddr>,
    ) -> Result<TraceResult, Stopped> {
        let shown = key(&pod.metadata);
        let problem = pod_problem(self.cluster, pod, &format!("the pod {shown}"));
        let Some(address) = address.filter(|_| problem.is_none()) else {
            let (why, hint) = problem.map_or((None, None), |problem| (Some(problem.text), problem.hint));
            let why = why.unwrap_or_else(|| format!("the pod {shown} has no address"));
            let mut reason = reason!("PodNotReady", {pod: shown, why}, "{why}");
            reason.hint = hint;
            return Err((StepKind::Endpoint, reason));
        };
        if origin.node().is_none() {
            let reason = Reason::only_inside(&format!("the pod {shown}"), &address.to_string());
            return Err((StepKind::Endpoint, reason));
        }
        let Some(PortArg::Number(port)) = ask.port else {
            let ports = ["only numeric ports, because it is a pod".to_string()];
            let reason = Reason::no_such_port(&shown, &asked(ask), &ports);
            return Err((StepKind::Frontend, reason));
        };
        let endpoint = Endpoint {
            at: SocketAddr::new(address, port),
            pod: Some(shown),
            node: pod::node_name(pod).map(str::to_string),
        };
        self.ok(StepKind::Endpoint, format!("{endpoint}, ready"));
        self.straight(origin, endpoint.at, ask.protocol, vec![endpoint])
    }

    /// A path without a frontend.
    pub(super) fn straight(
        &mut self,
        origin: &Origin,
        to: SocketAddr,
        protocol: Option<Protocol>,
        endpoints: Vec<Endpoint>,
    ) -> Result<TraceResult, Stopped> {
        let connection = ConnectionPath {
            node: origin.node().map(str::to_string),
            arrives: false,
            frontend: None,
            to,
            protocol: protocol.unwrap_or(Protocol::Tcp),
            endpoints,
            dead: Vec::new(),
        };
        let connection = self.living(connection)?;
        self.permitted(origin, connection)
            .map(|connection| TraceResult::Path(Box::new(connection)))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum TargetAddress {
    Address(IpAddr),
    NodePort { node: IpAddr, port: u16 },
}

impl TargetAddress {
    fn of_node(node: &Node, port: ServicePort<'_>) -> Option<Self> {
        Some(Self::NodePort {
            node: node::addresses(node).next()?,
            port: port.node_port?,
        })
    }

    pub(super) fn key(self, protocol: Protocol, port: u16) -> FrontendKey {
        match self {
            Self::Address(ip) => FrontendKey::Address { ip, protocol, port },
            Self::NodePort { node, port } => FrontendKey::NodePort {
                family: svcnet_netlink::nft::Family::of(node),
                protocol,
                port,
            },
        }
    }

    pub(super) fn socket(self, port: u16) -> SocketAddr {
        match self {
            Self::Address(ip) => SocketAddr::new(ip, port),
            Self::NodePort { node, port } => SocketAddr::new(node, port),
        }
    }
}

fn no_node_port(service: &str) -> Stopped {
    let reason = Reason::no_service_address(service, "node port", "NodePort");
    (
        StepKind::Frontend,
        reason.hint("set its type to NodePort or LoadBalancer"),
    )
}

/// The port in the question, for messages.
pub(super) fn asked(ask: &TargetArg) -> String {
    ask.port
        .as_ref()
        .map_or_else(|| "(none was given)".to_string(), ToString::to_string)
}

fn announcer_down(service: &str, address: IpAddr, node: Option<String>, why: &str) -> Reason {
    let node = node.unwrap_or_default();
    reason!(
        "AnnouncerDown",
        {service, address, node, why},
        "{address} of the Service {service} is announced by the node {node}, which is down: {why}"
    )
    .hint("another node takes the address over within seconds; if none does, svcnet status shows which are not ready")
}

fn label<'a>(service: &'a Service, of: &str) -> Option<&'a str> {
    let labels = service.metadata.labels.as_ref()?;
    labels.get(of).map(String::as_str)
}

fn has_address(service: &Service, address: IpAddr) -> bool {
    let assigned = service::cluster_ips(service).chain(service::load_balancer_ips(service));
    assigned
        .chain(service::external_ips(service))
        .any(|ip| ip == address)
}

/// The port in the question.
pub(super) fn port_of<'a>(service: &'a Service, ask: &TargetArg) -> Result<ServicePort<'a>, Reason> {
    let ports: Vec<ServicePort<'_>> = service::ports(service).collect();
    let fits = |port: &&ServicePort<'_>| {
        let is_asked = match &ask.port {
            Some(PortArg::Number(number)) => port.number == *number,
            Some(PortArg::Name(called)) => port.name == called,
            None => ports.len() == 1,
        };
        is_asked && ask.protocol.is_none_or(|protocol| protocol == port.protocol)
    };
    let fitting = ports.iter().filter(fits).min_by_key(|port| port.protocol);
    fitting.copied().ok_or_else(|| {
        let asked = match (&ask.port, ask.protocol) {
            (Some(port), Some(protocol)) => format!("{port}/{protocol}"),
            _ => asked(ask),
        };
        let ports: Vec<String> = ports.iter().map(port_text).collect();
        Reason::no_such_port(&key(&service.metadata), &asked, &ports)
    })
}

fn port_text(port: &ServicePort<'_>) -> String {
    let text = format!("{}/{}", port.number, port.protocol);
    match port.name {
        "" => text,
        called => format!("{text} ({called})"),
    }
}

fn outside(name: &str) -> TraceResult {
    TraceResult::Leads(format!(
        "{name}, outside the cluster: svcnet does not handle this connection"
    ))
}
