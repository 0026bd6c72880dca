//! Follows a connection through a frontend to its endpoints.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use svcnet_model::forwarded_port::APP_PROTOCOL;
use svcnet_model::ingress_names::LABEL_GATEWAY;
use svcnet_model::read::endpoint_slice::{self, Target};
use svcnet_model::read::service::{self, ServicePort};
use svcnet_model::read::{node, pod};
use svcnet_netlink::nft::Family;
use svcnet_proxy::{Action, Frontend, FrontendKey, Scheduler, inspect};

use super::service::{NamedPort, TargetAddress, port_of, requested_port};
use super::{ConnectionPath, DnsExpected, Origin, TraceError, TraceResult, Tracer};
use crate::args::{PortArg, TargetArg};
use crate::check::Stage;
use crate::cluster::{Cluster, key_of, name_of, namespace_of};
use crate::diagnose;
use crate::explain::Endpoint;
use crate::reason::{Reason, count, list, reason};

/// The maximum number of endpoints and pods to list individually.
const LISTED_MAX: usize = 4;

impl Tracer<'_> {
    pub(super) fn trace_frontend(
        &mut self,
        origin: &Origin,
        service: &Service,
        port: ServicePort<'_>,
        address: TargetAddress,
        node: Option<String>,
    ) -> Result<TraceResult, TraceError> {
        let cluster = self.cluster;
        let service_key = key_of(&service.metadata);
        let protocol = port.protocol;
        let requested_key = address.key(protocol, port.number);
        let to = address.socket(port.number);

        self.record_attempt(to, Some(protocol), node.as_deref());
        let is_listener = is_gateway_service(service) && port.app_protocol != Some(APP_PROTOCOL);
        self.facts.gateway_listener = is_listener.then_some(port.number);

        if let TargetAddress::Address(ip) = address
            && cluster.proxy.node_local.contains(&ip)
        {
            self.ok(
                Stage::Frontend,
                format!("{ip} is the cluster DNS, which runs on every node"),
            );
            return Ok(TraceResult::Leads(
                "the DNS server of the client's own node".to_string(),
            ));
        }

        let frontends = inspect::frontends(
            cluster.proxy_on(node.as_deref()),
            cluster.services.clone(),
            cluster.slices.clone(),
        );
        let frontend = match self.find_frontend(frontends, requested_key) {
            Some(frontend) if belongs_to(&frontend, &service_key) => frontend,
            Some(other) => {
                let other = other.name.to_string();
                let reason = reason!(
                    TakenBy,
                    {service: service_key, frontend: requested_key.to_string(), other},
                    "{service_key} requests {requested_key}, which {other} already has"
                );
                return Err((Stage::Frontend, reason));
            }
            None => {
                let reason = reason!(
                    NotAccepted,
                    {service: service_key, frontend: requested_key.to_string()},
                    "the proxy ignores {requested_key} of the Service {service_key}, because its settings \
                     do not allow it"
                )
                .hint(
                    "--external-ip-range sets the allowed external addresses, and --nodeport-addresses \
                     the addresses for node ports",
                );
                return Err((Stage::Frontend, reason));
            }
        };

        self.describe_frontend(service, port, &frontend, to, node.as_deref());

        // Connections to a node port arrive from other hosts unless the client is on that node.
        let arrives = match (&address, origin.node()) {
            (_, None) => true,
            (TargetAddress::NodePort { .. }, Some(own)) => node.as_deref() != Some(own),
            (TargetAddress::Address(_), Some(_)) => false,
        };

        self.check_traffic_policy(origin, service, &frontend, arrives)?;
        let endpoints = self.select_endpoints(service, port, &frontend, arrives, node.as_deref())?;

        let connection = ConnectionPath {
            node,
            arrives,
            to,
            protocol,
            endpoints,
            dead: Vec::new(),
            frontend: Some(frontend),
        };
        self.finish_path(origin, connection)
    }

    /// Finds the frontend with this key. A node address that the Node does not list has the same frontends as
    /// the listed ones.
    fn find_frontend(&self, mut frontends: Vec<Frontend>, requested_key: FrontendKey) -> Option<Frontend> {
        if let Some(index) = frontends
            .iter()
            .position(|frontend| frontend.key == requested_key)
        {
            return Some(frontends.swap_remove(index));
        }

        let FrontendKey::Address { protocol, port, .. } = requested_key else {
            return None;
        };

        let holder = self.holder?;
        let listed: Vec<FrontendKey> = node::addresses(holder)
            .map(|ip| FrontendKey::Address { ip, protocol, port })
            .filter(|key| key.family() == requested_key.family())
            .collect();
        let frontend = frontends
            .into_iter()
            .find(|frontend| listed.contains(&frontend.key))?;

        Some(Frontend {
            key: requested_key,
            ..frontend
        })
    }

    /// Applies the state of nodes and NetworkPolicies to the endpoints.
    pub(super) fn finish_path(
        &mut self,
        origin: &Origin,
        connection: ConnectionPath,
    ) -> Result<TraceResult, TraceError> {
        self.record_attempt(
            connection.to,
            Some(connection.protocol),
            connection.node.as_deref(),
        );
        let connection = self.retain_reachable(connection)?;
        let connection = self.apply_network_policies(origin, connection)?;
        Ok(TraceResult::Path(Box::new(connection)))
    }

    fn describe_frontend(
        &mut self,
        service: &Service,
        port: ServicePort<'_>,
        frontend: &Frontend,
        to: SocketAddr,
        node: Option<&str>,
    ) {
        let protocol = frontend.key.protocol();
        let mut text = format!("{to}/{protocol}");
        match frontend.key {
            FrontendKey::NodePort { port: number, .. } if port.node_port != Some(number) => {
                text += &format!(", forwarded by the node to {}", key_of(&service.metadata));
            }
            FrontendKey::NodePort { .. } => {
                text += &format!(", node port of {}", key_of(&service.metadata));
            }
            FrontendKey::Address { .. } if frontend.inside => text += ", cluster IP",
            FrontendKey::Address { ip, .. }
                if service::load_balancer_ips(service).any(|other| other == ip) =>
            {
                text += ", LoadBalancer address";
                if let Some(node) = self.cluster.announcers.get(&key_of(&service.metadata)) {
                    text += &format!(", announced by {node}");
                }
            }
            FrontendKey::Address { ip, .. } if !service::external_ips(service).any(|other| other == ip) => {
                text += &format!(
                    ", the node's address as LoadBalancer address of {}",
                    key_of(&service.metadata)
                );
            }
            FrontendKey::Address { .. } => text += ", external address",
        }

        if !port.name.is_empty() {
            text += &format!(", port {}", port.name);
        }
        if let Some(node) = node {
            text += &format!("; translated on {node}");
        }

        self.ok(Stage::Frontend, text);
    }

    fn check_traffic_policy(
        &mut self,
        origin: &Origin,
        service: &Service,
        frontend: &Frontend,
        arrives: bool,
    ) -> Result<(), TraceError> {
        let mut text = if arrives && frontend.outside.is_some() {
            "externalTrafficPolicy Local: only endpoints on that node".to_string()
        } else if is_internal_local(service, frontend) {
            "internalTrafficPolicy Local: only endpoints on that node".to_string()
        } else {
            "any endpoint".to_string()
        };

        text += &match frontend.scheduler {
            Scheduler::Random => ", at random".to_string(),
            other => format!(", scheduler {other}"),
        };
        if let Some(seconds) = frontend.affinity_seconds {
            text += &format!("; session affinity {seconds} s");
        }

        if let Some(sources) = &frontend.sources {
            let source = origin.address(frontend.key.family() == Family::Ip6);
            let ranges: Vec<String> = sources.iter().map(ToString::to_string).collect();
            match source {
                Some(source) if !sources.iter().any(|net| net.contains(&source)) => {
                    let hint = diagnose::source_range_hint(service, source);
                    let service = key_of(&service.metadata);
                    let allowed = ranges.join(", ");
                    let reason = reason!(
                        SourceRange,
                        {service, source, ranges},
                        "the Service {service} allows only clients in {allowed}, not {source}"
                    )
                    .hint(hint);
                    return Err((Stage::Balance, reason));
                }
                Some(_) => text += &format!("; allowed by loadBalancerSourceRanges {}", ranges.join(", ")),
                None => text += &format!("; only clients in {} are allowed", ranges.join(", ")),
            }
        }

        self.ok(Stage::Balance, text);
        Ok(())
    }

    fn select_endpoints(
        &mut self,
        service: &Service,
        port: ServicePort<'_>,
        frontend: &Frontend,
        arrives: bool,
        node: Option<&str>,
    ) -> Result<Vec<Endpoint>, TraceError> {
        let action = match &frontend.outside {
            Some(outside) if arrives => outside,
            _ => &frontend.action,
        };
        let targets = endpoint_slice::targets(self.cluster.slices_of(service));

        match action {
            Action::Balance(endpoints) => {
                let usable = endpoints
                    .iter()
                    .filter(|endpoint| endpoint.weight > 0)
                    .map(|endpoint| endpoint.at);
                let endpoints = resolve_endpoints(self.cluster, service, usable, &targets);
                self.describe_endpoints(service, &endpoints);
                Ok(endpoints)
            }

            Action::Reject if is_gateway_service(service) && port.app_protocol == Some(APP_PROTOCOL) => {
                let service = key_of(&service.metadata);
                let listener = format!("{}/{}", port.number, port.protocol);

                let reason = reason!(
                    ListenerWithoutBackend,
                    {service, listener},
                    "the Gateway behind the Service {service} has no route with a ready endpoint for its \
                     listener {listener}"
                );
                Err((
                    Stage::Endpoint,
                    reason.hint("kubectl describe tcproutes,udproutes -A shows the routes' conditions"),
                ))
            }

            Action::Reject => {
                let v6 = frontend.key.family() == Family::Ip6;
                let reason = diagnose::no_endpoints(self.cluster, service, Some(port), v6).reason;
                let subject = format!("the Service {}", key_of(&service.metadata));
                Err((Stage::Endpoint, reason.with_subject(&subject)))
            }

            Action::Drop => {
                let mut nodes: Vec<String> = targets
                    .values()
                    .filter_map(|target| target.node)
                    .map(str::to_string)
                    .collect();
                nodes.sort();
                nodes.dedup();

                let policy = if frontend.inside {
                    "internalTrafficPolicy"
                } else {
                    "externalTrafficPolicy"
                };

                let service = key_of(&service.metadata);
                let node = node.unwrap_or("that node");
                let elsewhere = list(&nodes);

                let reason = reason!(
                    OnlyElsewhere,
                    {service, policy, node, nodes},
                    "dropped on {node}: {policy} of the Service {service} is Local, and its endpoints are on \
                     {elsewhere}"
                )
                .hint(format!(
                    "connect to {elsewhere}, run a pod on {node}, or set {policy} to Cluster"
                ));
                Err((Stage::Endpoint, reason))
            }
        }
    }

    fn describe_endpoints(&mut self, service: &Service, endpoints: &[Endpoint]) {
        let named: Vec<String> = endpoints
            .iter()
            .take(LISTED_MAX)
            .map(|endpoint| match &endpoint.pod {
                Some(_) => format!("{endpoint} ({})", endpoint.at),
                None => endpoint.to_string(),
            })
            .collect();

        let mut text = format!("{}: {}", endpoints.len(), named.join(", "));
        if endpoints.len() > LISTED_MAX {
            text += &format!(" and {} more", endpoints.len() - LISTED_MAX);
        }

        let problems = diagnose::pod_problems(self.cluster, service);
        // A terminating pod may still be an endpoint.
        let unused: Vec<String> = problems
            .iter()
            .filter(|problem| {
                !endpoints
                    .iter()
                    .any(|endpoint| endpoint.pod.as_ref() == Some(&problem.pod))
            })
            .take(LISTED_MAX)
            .map(ToString::to_string)
            .collect();
        if !unused.is_empty() {
            text += &format!("; not used: {}", unused.join(", "));
        }

        self.ok(Stage::Endpoint, text);
    }

    /// Moves endpoints on nodes that are down or cut off to `dead`.
    fn retain_reachable(&mut self, mut connection: ConnectionPath) -> Result<ConnectionPath, TraceError> {
        for endpoint in std::mem::take(&mut connection.endpoints) {
            let fault = endpoint
                .node
                .as_ref()
                .and_then(|node| self.node_fault(node, &connection));
            let Some(fault) = fault else {
                connection.endpoints.push(endpoint);
                continue;
            };

            match self.record_fault(endpoint.at, fault) {
                Some(reason) => connection.dead.push((endpoint, reason)),
                None => connection.endpoints.push(endpoint),
            }
        }

        match connection.dead.first() {
            Some((_, reason)) if connection.endpoints.is_empty() => Err((Stage::Endpoint, reason.clone())),
            _ => Ok(connection),
        }
    }

    /// Returns why endpoints on a node cannot be reached, according to the API.
    fn node_fault(&self, node: &str, connection: &ConnectionPath) -> Option<Reason> {
        if let Some(why) = self.cluster.node_down(node) {
            return Some(
                reason!(NodeDown, {node, why}, "the node {node} is not ready: {why}").hint(format!(
                    "check the svcnet agent and the network connection of {node}; Services stop using its \
                     pods once they are marked not ready"
                )),
            );
        }

        let from = connection.node.as_deref();
        if from == Some(node) {
            return None;
        }

        // Either node may be isolated.
        let (node, why) = match self.cluster.pod_network_fault(node) {
            Some(why) => (node, why),
            None => {
                let from = from?;
                let why = self.cluster.cut_off_from(from, node)?;
                (from, why)
            }
        };
        let reason = reason!(NodeCutOff, {node, why}, "the node {node} is not ready: {why}");
        Some(reason.hint(format!("svcnet status --node {node}")))
    }

    /// Traces a headless Service. DNS returns its endpoints, and ports are not translated.
    pub(super) fn trace_headless(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        service: &Service,
    ) -> Result<TraceResult, TraceError> {
        let service_key = key_of(&service.metadata);
        let dns = format!(
            "{}.{}.svc.{}",
            name_of(&service.metadata),
            namespace_of(&service.metadata),
            self.cluster.domain
        );

        let found = headless_endpoints(self.cluster, service);
        let mut addresses: Vec<IpAddr> = found.iter().map(|endpoint| endpoint.ip).collect();
        addresses.sort();
        addresses.dedup();

        let resolves_to = match addresses.len() {
            0 => "without an address".to_string(),
            number => format!("its {}", count(number, "endpoint")),
        };
        self.ok(
            Stage::Name,
            format!("the Service {service_key} is headless: {dns} is {resolves_to}"),
        );

        self.dns = Some(DnsExpected {
            name: dns,
            addresses: addresses.clone(),
        });

        if origin.node().is_none() {
            let reason = Reason::only_inside(&format!("the Service {service_key}"), "each pod's address");
            return Err((Stage::Endpoint, reason));
        }

        let Some(first) = addresses.first() else {
            let port = port_of(service, target).ok();
            let reason = diagnose::no_endpoints(self.cluster, service, port, false).reason;
            return Err((
                Stage::Endpoint,
                reason.with_subject(&format!("the Service {service_key}")),
            ));
        };

        let v6 = if addresses.iter().any(|ip| origin.address(ip.is_ipv6()).is_some()) {
            origin.address(false).is_none()
        } else {
            first.is_ipv6()
        };

        let endpoints = self.at_requested_port(service, target, &found, v6)?;
        self.describe_endpoints(service, &endpoints);

        let to = endpoints
            .first()
            .map_or(SocketAddr::new(*first, 0), |endpoint| endpoint.at);
        self.direct_path(origin, to, target.protocol, endpoints)
    }

    fn at_requested_port(
        &self,
        service: &Service,
        target: &TargetArg,
        found: &[HeadlessEndpoint<'_>],
        v6: bool,
    ) -> Result<Vec<Endpoint>, TraceError> {
        let targets = endpoint_slice::targets(self.cluster.slices_of(service));
        let mut endpoints = Vec::new();
        for HeadlessEndpoint { ip, ports } in found.iter().filter(|endpoint| endpoint.ip.is_ipv6() == v6) {
            // A Service without ports allows any.
            let number = match &target.port {
                Some(PortArg::Number(number)) if ports.is_empty() => Some(*number),
                _ => ports
                    .iter()
                    .find(|port| port.is_requested(target, ports.len()))
                    .map(|port| port.number),
            };
            if let Some(number) = number {
                endpoints.push(SocketAddr::new(*ip, number));
            }
        }

        let endpoints = resolve_endpoints(self.cluster, service, endpoints.into_iter(), &targets);
        if endpoints.is_empty() {
            let mut ports: Vec<String> = found
                .iter()
                .flat_map(|endpoint| &endpoint.ports)
                .map(|NamedPort { protocol, number, .. }| {
                    format!("{number}/{protocol} (the pods' own port, without translation)")
                })
                .collect();
            ports.sort();
            ports.dedup();

            let reason = diagnose::no_headless_port(service, &requested_port(target), &ports);
            return Err((Stage::Endpoint, reason));
        }

        Ok(endpoints)
    }
}

/// A ready endpoint of a headless Service, with the ports of its slice.
struct HeadlessEndpoint<'a> {
    ip: IpAddr,
    ports: Vec<NamedPort<'a>>,
}

fn headless_endpoints<'a>(cluster: &'a Cluster, service: &'a Service) -> Vec<HeadlessEndpoint<'a>> {
    let mut found = Vec::new();
    for slice in cluster.slices_of(service) {
        let ports: Vec<NamedPort<'_>> = endpoint_slice::ports(slice)
            .map(|(name, protocol, number)| NamedPort {
                name,
                protocol,
                number,
            })
            .collect();

        for endpoint in endpoint_slice::endpoints(slice).filter(|endpoint| endpoint.ready) {
            if let Some(ip) = endpoint.address() {
                found.push(HeadlessEndpoint {
                    ip,
                    ports: ports.clone(),
                });
            }
        }
    }

    found
}

/// Looks up the pod and the node of each address, and sorts the endpoints by pod name.
fn resolve_endpoints(
    cluster: &Cluster,
    service: &Service,
    addresses: impl Iterator<Item = SocketAddr>,
    targets: &HashMap<IpAddr, Target<'_>>,
) -> Vec<Endpoint> {
    let named = addresses.map(|at| {
        let Target { pod, node } = targets.get(&at.ip()).copied().unwrap_or_default();
        let endpoint = Endpoint {
            at,
            pod: pod.map(|pod| format!("{}/{pod}", namespace_of(&service.metadata))),
            node: node.map(str::to_string),
        };

        // The slices of Gateways have pods of other namespaces.
        if is_gateway_service(service)
            && let Some(found) = cluster.pod_at(at.ip())
        {
            return Endpoint {
                at,
                pod: Some(key_of(&found.metadata)),
                node: node.or(pod::node_name(found)).map(str::to_string),
            };
        }

        endpoint
    });

    let mut endpoints: Vec<Endpoint> = named.collect();
    endpoints.sort_by(|a, b| (&a.pod, a.at).cmp(&(&b.pod, b.at)));
    endpoints
}

fn is_gateway_service(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(LABEL_GATEWAY))
}

fn belongs_to(frontend: &Frontend, service: &str) -> bool {
    let name = frontend.name.as_ref();
    name.strip_prefix(service)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

fn is_internal_local(service: &Service, frontend: &Frontend) -> bool {
    frontend.inside && service::is_internal_local(service)
}
