//! Resolves the name or address that the user entered to a Service, a Gateway, a node or a pod.

mod endpoint_name;

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Node, Service};
use kube::ResourceExt as _;
use svcnet_model::forwarded_port::APP_PROTOCOL;
use svcnet_model::ingress_names::service_name;
use svcnet_model::read::{pod, service};
use svcnet_model::wellknown::ANNOTATION_GATEWAY_PORTS;

use super::service::{AddressedBy, port_of};
use super::{DnsExpected, Origin, TraceError, TraceResult, Tracer};
use crate::args::{Host, ObjectRef, PortArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::{Cluster, key_of, name_of, namespace_of};
use crate::names;
use crate::reason::{Reason, reason, suggest};

impl Tracer<'_> {
    pub(super) fn trace_target(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
    ) -> Result<TraceResult, TraceError> {
        match &target.host {
            Host::Address(address) => self.trace_address(origin, target, *address),
            Host::Named { namespace, name } => self.trace_name(origin, target, namespace.as_deref(), name),
        }
    }

    fn trace_address(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        address: IpAddr,
    ) -> Result<TraceResult, TraceError> {
        let cluster = self.cluster;
        if let Some(PortArg::Number(port)) = target.port {
            self.record_attempt(SocketAddr::new(address, port), target.protocol, None);
        }

        if cluster.proxy.node_local.contains(&address) {
            self.ok(
                Stage::Name,
                format!("{address} is the cluster DNS, which runs on every node"),
            );
            return Ok(TraceResult::Leads(
                "the DNS server of the client's own node".to_string(),
            ));
        }

        let is_host =
            cluster.node_at(address).is_some() || cluster.pod_at(address).is_some() || self.holder.is_some();
        if let Some(service) = service_with_address(cluster, target, address, is_host) {
            self.ok(
                Stage::Name,
                format!("{address} is the Service {}", key_of(&service.metadata)),
            );
            return self.trace_service(origin, target, service, &AddressedBy::Address(address), 0);
        }

        if let Some(node) = cluster.node_at(address) {
            self.ok(
                Stage::Name,
                format!("{address} is the node {}", name_of(&node.metadata)),
            );
            return self.trace_node_port(origin, target, node, Some(address));
        }

        if let Some(pod) = cluster.pod_at(address) {
            self.ok(
                Stage::Name,
                format!("{address} is the pod {}", key_of(&pod.metadata)),
            );
            return self.trace_pod(origin, target, pod, Some(address));
        }

        let in_service_cidr = cluster.is_of_services(address);
        let in_pod_cidr = cluster.is_in_pod_network(address);
        if in_service_cidr || in_pod_cidr {
            return Err((
                Stage::Name,
                Reason::unknown_address(address, in_service_cidr, in_pod_cidr),
            ));
        }

        if let Some(node) = self.holder {
            let text = format!(
                "{address} is an additional address of the node {}",
                name_of(&node.metadata)
            );
            self.checks.push(Check::ok(Stage::Name, text));
            return self.trace_node_port(origin, target, node, Some(address));
        }

        self.ok(
            Stage::Name,
            format!("no Pod, Service or Node has the address {address}"),
        );
        Ok(TraceResult::Leads(format!("{address}, outside the cluster")))
    }

    fn trace_name(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<TraceResult, TraceError> {
        let cluster = self.cluster;
        let default_namespace = self.default_namespace();
        let effective_namespace = namespace.unwrap_or(&default_namespace);

        if let Some(service) = cluster.service(effective_namespace, name) {
            return self.trace_service(origin, target, service, &AddressedBy::Name, 0);
        }

        if let Some(object) = ObjectRef::parse(namespace, name)
            && matches!(object.kind, "gateway" | "gateways" | "gtw")
        {
            let namespace = object.namespace.unwrap_or(&default_namespace);
            return self.trace_gateway(origin, target, namespace, object.name);
        }

        if namespace.is_none() {
            if let Some(node) = cluster.node(name) {
                self.ok(Stage::Name, format!("{name} is a node"));
                return self.trace_node_port(origin, target, node, None);
            }

            if let Some(pod) = cluster.pod(effective_namespace, name) {
                self.ok(
                    Stage::Name,
                    format!("{name} is the pod {}", key_of(&pod.metadata)),
                );
                return self.trace_pod(origin, target, pod, pod::addresses(pod).first().copied());
            }

            if let Some((labels, rest)) = endpoint_name::split_srv(name)
                && let Ok(parsed) = names::parse_dns_name(rest, &cluster.domain)
                && let Some(service) = match &parsed {
                    Some(parsed) => cluster.service(&parsed.namespace, &parsed.service),
                    None => cluster.service(effective_namespace, rest),
                }
            {
                endpoint_name::check_srv(service, labels, name).map_err(|why| (Stage::Name, why))?;
                return self.trace_service(origin, target, service, &AddressedBy::Name, 0);
            }

            // A pod's first search domain completes `HOSTNAME.SERVICE`. Like `SERVICE`, it is accepted from
            // any source.
            if let Some((host, second)) = name.split_once('.')
                && cluster.service(second, host).is_none()
                && let Some(found) = cluster.service(effective_namespace, second)
                && (endpoint_name::resolve(cluster, found, host, name).is_ok()
                    || cluster.pod(effective_namespace, host).is_some())
            {
                let parsed = names::ServiceName {
                    namespace: effective_namespace.to_string(),
                    service: second.to_string(),
                    endpoint: Some(host.to_string()),
                };
                return self.trace_dns_name(origin, target, name, &parsed, 0);
            }

            if let Some(reason) = endpoint_name::missing_service(cluster, effective_namespace, name) {
                return Err((Stage::Name, reason));
            }

            if self.is_external_name(name) {
                self.ok(Stage::Name, format!("{name} is not a name in this cluster"));
                return Ok(external_target(name));
            }

            if let Some(parsed) =
                names::parse_dns_name(name, &cluster.domain).map_err(|why| (Stage::Name, why))?
            {
                return self.trace_dns_name(origin, target, name, &parsed, 0);
            }
        }

        let mut reason = self.unknown_name(effective_namespace, name);
        if namespace.is_none()
            && self.facts.client_pod.is_some()
            && reason.details["near"].get(0).is_none()
            && let Some(hint) = &mut reason.hint
        {
            *hint += "; a host outside the cluster needs its full name, or its domain in the pod's dnsConfig.searches";
        }
        Err((Stage::Name, reason))
    }

    /// Traces a listener of a Gateway through the Service that svcnet creates for it.
    fn trace_gateway(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        namespace: &str,
        gateway: &str,
    ) -> Result<TraceResult, TraceError> {
        let Some(service) = self.cluster.service(namespace, &service_name(gateway)) else {
            let reason = reason!(
                UnknownGateway,
                {name: gateway, namespace},
                "svcnet serves no Gateway {gateway:?} with a dedicated address in the namespace {namespace}"
            );
            return Err((
                Stage::Name,
                reason.hint(
                    "kubectl get gateways -A; for a Gateway that shares the ingress's address, use a \
                     URL",
                ),
            ));
        };

        // Without an address, external clients connect to the listener's port on a node that serves it.
        if origin.node().is_none()
            && self.is_lenient()
            && service::load_balancer_ingress(service).is_empty()
            && let Ok(port) = port_of(service, target)
            && port.app_protocol != Some(APP_PROTOCOL)
            && let Some(node) = listening_node(self.cluster, service, port.number)
        {
            let text = format!(
                "the Gateway {namespace}/{gateway} uses the nodes' addresses, such as that of {}",
                name_of(&node.metadata)
            );
            self.ok(Stage::Name, text);
            let mut target = target.clone();
            target.port = Some(PortArg::Number(port.number));
            return self.trace_node_port(origin, &target, node, None);
        }

        self.trace_service(origin, target, service, &AddressedBy::Name, 0)
    }

    /// Whether a name like `example.com` neither belongs to the cluster nor resembles one of its names.
    fn is_external_name(&self, name: &str) -> bool {
        let labels: Vec<&str> = name.trim_end_matches('.').split('.').collect();
        let (service, namespace) = match labels[..] {
            [service, namespace] | [_, service, namespace] => (service, namespace),
            // A longer name of the cluster ends in `svc` or like the cluster's domain.
            [.., last] if labels.len() > 3 => {
                return last != "svc" && self.cluster.domain.rsplit('.').next() != Some(last);
            }
            _ => return false,
        };

        let cluster = self.cluster;
        let namespaces = cluster.namespaces.iter().map(|found| name_of(&found.metadata));
        let service_namespaces = cluster
            .services
            .iter()
            .map(|service| namespace_of(&service.metadata));
        let pod_namespaces = cluster.pods.iter().map(|pod| namespace_of(&pod.metadata));

        // `nas.lan` is not a misspelling of the Service `dns` in an unrelated namespace.
        let resembles_service = !names::similar_services(cluster, namespace, service).is_empty();
        let distance_max = if resembles_service { namespace.len() / 3 } else { 0 };

        namespace != "svc"
            && !namespaces
                .chain(service_namespaces)
                .chain(pod_namespaces)
                .any(|known| strsim::damerau_levenshtein(known, namespace) <= distance_max)
            && cluster
                .services
                .iter()
                .all(|known| name_of(&known.metadata) != service)
    }

    fn unknown_name(&self, namespace: &str, name: &str) -> Reason {
        let near = names::similar_services(self.cluster, namespace, name);
        reason!(
            UnknownName,
            {name, namespace, near},
            "there is no Service {name:?} in the namespace {namespace}, and no node or pod with that name"
        )
        .hint(suggest(
            &near,
            "kubectl get svc -A; write NAMESPACE/NAME for a Service in another namespace",
        ))
    }

    pub(super) fn trace_dns_name(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        dns_name: &str,
        parsed: &names::ServiceName,
        hops: usize,
    ) -> Result<TraceResult, TraceError> {
        let cluster = self.cluster;
        let Some(service) = cluster.service(&parsed.namespace, &parsed.service) else {
            return Err((Stage::Name, self.unknown_name(&parsed.namespace, &parsed.service)));
        };
        let Some(host) = &parsed.endpoint else {
            return self.trace_service(origin, target, service, &AddressedBy::Name, hops);
        };

        let addresses =
            endpoint_name::resolve(cluster, service, host, dns_name).map_err(|why| (Stage::Name, why))?;
        let address = addresses[0];
        self.dns = Some(DnsExpected {
            name: format!(
                "{host}.{}.{}.svc.{}",
                parsed.service, parsed.namespace, cluster.domain
            ),
            addresses,
        });

        self.ok(
            Stage::Name,
            format!(
                "{dns_name} is one endpoint of {}: {address}",
                key_of(&service.metadata)
            ),
        );

        match cluster.pod_at(address) {
            Some(pod) => self.trace_pod(origin, target, pod, Some(address)),
            None => Ok(TraceResult::Leads(format!("{address}, which is not a pod"))),
        }
    }
}

/// A node whose ingress listens on a port for the Gateway behind `service`, preferably one that is up.
fn listening_node<'a>(cluster: &'a Cluster, service: &Service, port: u16) -> Option<&'a Node> {
    let entry = format!("{port}={}", key_of(&service.metadata));
    cluster
        .nodes
        .iter()
        .filter(|node| {
            node.annotations()
                .get(ANNOTATION_GATEWAY_PORTS)
                .is_some_and(|entries| entries.split(',').any(|listed| listed == entry))
        })
        .min_by_key(|node| cluster.node_down(name_of(&node.metadata)).is_some())
}

pub(super) fn external_target(name: &str) -> TraceResult {
    TraceResult::Leads(format!(
        "{name}, outside the cluster: svcnet does not handle this connection"
    ))
}

/// How well a Service matches an address and a port. The best match sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressMatch {
    Assigned,
    AcceptedExternalIp,
    AssignedWithoutPort,
    IgnoredExternalIp,
    ExternalIpWithoutPort,
}

/// The Service that a connection to an address is meant for. Any Service may list any external IP, so the
/// address of a node or a pod (`is_host`) belongs to a Service only at the ports that the proxy serves there.
fn service_with_address<'a>(
    cluster: &'a Cluster,
    target: &TargetArg,
    address: IpAddr,
    is_host: bool,
) -> Option<&'a Service> {
    let is_accepted = cluster
        .proxy
        .external_ranges
        .iter()
        .any(|net| net.contains(&address));

    let mut candidates: Vec<(AddressMatch, &Service)> = Vec::new();
    for service in &cluster.services {
        let is_assigned = service::cluster_ips(service)
            .chain(service::load_balancer_ips(service))
            .any(|ip| ip == address);
        if !is_assigned && !service::external_ips(service).any(|ip| ip == address) {
            continue;
        }

        let rank = match (is_assigned, port_of(service, target).is_ok()) {
            (true, true) => AddressMatch::Assigned,
            (false, true) if is_accepted => AddressMatch::AcceptedExternalIp,
            (true, false) => AddressMatch::AssignedWithoutPort,
            (false, _) if is_host => continue,
            (false, true) => AddressMatch::IgnoredExternalIp,
            (false, false) => AddressMatch::ExternalIpWithoutPort,
        };
        candidates.push((rank, service));
    }

    candidates
        .into_iter()
        .min_by_key(|(rank, _)| *rank)
        .map(|(_, service)| service)
}
