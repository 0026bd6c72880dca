//! Resolves the name or address that the user entered to a Service, a Gateway, a node or a pod.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use svcnet_model::ingress_names::service_name;
use svcnet_model::read::{endpoint_slice, pod, service};

use super::service::{AddressedBy, port_of};
use super::{Origin, Stopped, TraceResult, Tracer};
use crate::args::{Host, ObjectRef, PortArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::{Cluster, key_of, name_of, namespace_of};
use crate::names;
use crate::reason::{Reason, reason, suggest};

impl Tracer<'_> {
    pub(super) fn target(&mut self, origin: &Origin, target: &TargetArg) -> Result<TraceResult, Stopped> {
        match &target.host {
            Host::Address(address) => self.by_address(origin, target, *address),
            Host::Named { namespace, name } => self.by_name(origin, target, namespace.as_deref(), name),
        }
    }

    fn by_address(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        address: IpAddr,
    ) -> Result<TraceResult, Stopped> {
        let cluster = self.cluster;
        if let Some(PortArg::Number(port)) = target.port {
            self.attempt(SocketAddr::new(address, port), target.protocol, None);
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
            return self.service(origin, target, service, &AddressedBy::Address(address), 0);
        }

        if let Some(node) = cluster.node_at(address) {
            self.ok(
                Stage::Name,
                format!("{address} is the node {}", name_of(&node.metadata)),
            );
            return self.node_port(origin, target, node, Some(address));
        }

        if let Some(pod) = cluster.pod_at(address) {
            self.ok(
                Stage::Name,
                format!("{address} is the pod {}", key_of(&pod.metadata)),
            );
            return self.pod(origin, target, pod, Some(address));
        }

        let of_services = cluster.is_of_services(address);
        let of_pods = cluster.is_of_pods(address);
        if of_services || of_pods {
            return Err((
                Stage::Name,
                Reason::unknown_address(address, of_services, of_pods),
            ));
        }

        if let Some(node) = self.holder {
            let text = format!(
                "{address} is a further address of the node {}",
                name_of(&node.metadata)
            );
            self.checks.push(Check::ok(Stage::Name, text));
            return self.node_port(origin, target, node, Some(address));
        }

        self.ok(
            Stage::Name,
            format!("no Pod, Service or Node has the address {address}"),
        );
        Ok(TraceResult::Leads(format!("{address}, outside the cluster")))
    }

    fn by_name(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<TraceResult, Stopped> {
        let cluster = self.cluster;
        let own = namespace.unwrap_or_else(|| Self::default_namespace(origin));
        if let Some(service) = cluster.service(own, name) {
            return self.service(origin, target, service, &AddressedBy::Name, 0);
        }
        if let Some(object) = ObjectRef::parse(namespace, name)
            && matches!(object.kind, "gateway" | "gateways" | "gtw")
        {
            let namespace = object
                .namespace
                .unwrap_or_else(|| Self::default_namespace(origin));
            return self.gateway(origin, target, namespace, object.name);
        }

        if namespace.is_none() {
            if let Some(node) = cluster.node(name) {
                self.ok(Stage::Name, format!("{name} is a node"));
                return self.node_port(origin, target, node, None);
            }

            if let Some(pod) = cluster.pod(own, name) {
                self.ok(
                    Stage::Name,
                    format!("{name} is the pod {}", key_of(&pod.metadata)),
                );
                return self.pod(origin, target, pod, pod::addresses(pod).first().copied());
            }

            if self.is_foreign(name) {
                self.ok(Stage::Name, format!("{name} is not a name in this cluster"));
                return Ok(outside(name));
            }
            if let Some(named) = names::of_dns(name, &cluster.domain).map_err(|why| (Stage::Name, why))? {
                return self.by_dns(origin, target, name, &named, 0);
            }
        }

        Err((Stage::Name, self.unknown(own, name)))
    }

    /// A listener of a Gateway, through the Service that svcnet creates for it.
    fn gateway(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        namespace: &str,
        gateway: &str,
    ) -> Result<TraceResult, Stopped> {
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

        self.service(origin, target, service, &AddressedBy::Name, 0)
    }

    /// Whether a name like `example.com` neither belongs to the cluster nor resembles one of its names.
    fn is_foreign(&self, name: &str) -> bool {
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

    fn unknown(&self, namespace: &str, name: &str) -> Reason {
        let near = names::services_like(self.cluster, namespace, name);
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

    pub(super) fn by_dns(
        &mut self,
        origin: &Origin,
        target: &TargetArg,
        dns_name: &str,
        named: &names::ServiceName,
        hops: usize,
    ) -> Result<TraceResult, Stopped> {
        let cluster = self.cluster;
        let Some(service) = cluster.service(&named.namespace, &named.service) else {
            return Err((Stage::Name, self.unknown(&named.namespace, &named.service)));
        };
        let Some(host) = &named.endpoint else {
            return self.service(origin, target, service, &AddressedBy::Name, hops);
        };

        let address = cluster
            .slices_of(service)
            .flat_map(endpoint_slice::endpoints)
            .find_map(|endpoint| {
                let address = endpoint.address()?;
                let hostname = match endpoint.hostname {
                    Some(hostname) => hostname.to_string(),
                    None => address.to_string().replace(['.', ':'], "-"),
                };
                if hostname == *host { Some(address) } else { None }
            });
        let Some(address) = address else {
            return Err((Stage::Name, self.unknown(&named.namespace, dns_name)));
        };

        self.ok(
            Stage::Name,
            format!(
                "{dns_name} is one endpoint of {}: {address}",
                key_of(&service.metadata)
            ),
        );

        match cluster.pod_at(address) {
            Some(pod) => self.pod(origin, target, pod, Some(address)),
            None => Ok(TraceResult::Leads(format!("{address}, which is not a pod"))),
        }
    }
}

pub(super) fn outside(name: &str) -> TraceResult {
    TraceResult::Leads(format!(
        "{name}, outside the cluster: svcnet does not handle this connection"
    ))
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

    let mut candidates: Vec<(u8, &Service)> = Vec::new();
    for service in &cluster.services {
        let is_assigned = service::cluster_ips(service)
            .chain(service::load_balancer_ips(service))
            .any(|ip| ip == address);
        if !is_assigned && !service::external_ips(service).any(|ip| ip == address) {
            continue;
        }

        let rank = match (is_assigned, port_of(service, target).is_ok()) {
            (true, true) => 0,
            (false, true) if is_accepted => 1,
            (true, false) => 2,
            (false, _) if is_host => continue,
            (false, true) => 3,
            (false, false) => 4,
        };
        candidates.push((rank, service));
    }

    candidates
        .into_iter()
        .min_by_key(|(rank, _)| *rank)
        .map(|(_, service)| service)
}
