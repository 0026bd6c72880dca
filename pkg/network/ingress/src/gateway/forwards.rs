//! TCP and UDP ports that are forwarded to pods: TCPRoutes, UDPRoutes, and ingress-nginx's `tcp-services` and
//! `udp-services`.
//!
//! The Service proxy forwards them in the kernel. Each is a port of the Gateway's Service or the ingress
//! Service, with separate EndpointSlices that list the endpoints of the backends.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;

use anyhow::{anyhow, bail};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use svcnet_model::forwarded_port;
use svcnet_model::read::endpoint_slice;
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_model::wellknown::{LABEL_MANAGED_BY, LABEL_SERVICE_NAME};
use svcnet_runtime::Index;

use super::attach::{Attachments, Attempt};
use super::desired::check_backend_ref;
use super::ports::SHARED;
use super::services::{Kind, MANAGER, Objects};
use crate::view::{PortRef, View};

/// The ConfigMaps in the ingress namespace, named as in the ingress-nginx documentation and in its Helm
/// chart.
pub const CONFIG_MAPS: [(&str, Protocol); 4] = [
    ("tcp-services", Protocol::Tcp),
    ("ingress-nginx-tcp", Protocol::Tcp),
    ("udp-services", Protocol::Udp),
    ("ingress-nginx-udp", Protocol::Udp),
];
/// The maximum weight of an endpoint. New connections are distributed in proportion to the weights.
const WEIGHT_MAX: u64 = 65_535;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forward {
    pub protocol: Protocol,
    pub port: u16,
    pub backends: Vec<Backend>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub service: ObjectKey,
    pub port: PortRef,
    pub weight: u32,
}

/// An EndpointSlice of a backend, with the port that its endpoints listen on.
struct BackendSlice<'a> {
    backend: &'a Backend,
    slice: &'a EndpointSlice,
    target_port: u16,
}

/// The ports of a Gateway's TCP and UDP listeners. The oldest route of a port wins; a port without a route
/// refuses connections.
pub(crate) fn for_gateway(view: &View, attached: &Attachments<'_>, gateway: &ObjectKey) -> Vec<Forward> {
    let mut forwards = Vec::new();
    for (index, gateway_listener) in attached.listeners.iter().enumerate() {
        if gateway_listener.gateway != gateway
            || !gateway_listener.has_port()
            || gateway_listener.listener.is_proxied()
        {
            continue;
        }

        let oldest = attached
            .parents
            .iter()
            .filter(|attempt| {
                attempt
                    .outcome
                    .iter()
                    .flatten()
                    .any(|binding| binding.listener == index)
            })
            .min_by_key(|attempt| (attempt.route.created, attempt.key));
        let backends = match oldest {
            Some(attempt) if gateway_listener.is_programmed() => backends_of(view, attempt),
            _ => Vec::new(),
        };

        let (protocol, port) = gateway_listener.listener.socket();
        forwards.push(Forward {
            protocol,
            port,
            backends,
        });
    }
    forwards
}

fn backends_of(view: &View, attempt: &Attempt<'_>) -> Vec<Backend> {
    attempt
        .route
        .spec
        .rules
        .iter()
        .flat_map(|rule| &rule.backends)
        .filter_map(|backend| {
            let service = check_backend_ref(view, attempt.kind, attempt.key, backend).ok()?;
            Some(Backend {
                service: service.clone(),
                port: PortRef::Number(backend.port),
                weight: backend.weight,
            })
        })
        .collect()
}

/// Returns the valid ports in the ConfigMaps, and an error for each invalid entry.
pub fn of_config_maps(view: &View) -> (Vec<Forward>, Vec<String>) {
    let mut forwards = Vec::new();
    let mut problems = Vec::new();

    for (name, protocol) in CONFIG_MAPS {
        for (port, target) in view.port_services.get(name).into_iter().flatten() {
            let parsed = Forward::parse(protocol, port, target);
            match parsed.and_then(|forward| forward.validate(view, &forwards)) {
                Ok(forward) => forwards.push(forward),
                Err(error) => problems.push(format!("ConfigMap {name}: {port}: {error}")),
            }
        }
    }

    (forwards, problems)
}

/// The additional ports of a Service. No Pod has ports with these names: the endpoints come from [`slices`].
pub fn service_ports(forwards: &[Forward]) -> Vec<Value> {
    forwards.iter().map(Forward::service_port).collect()
}

/// Builds the EndpointSlices for these ports. `pods` holds the endpoints of the backends.
pub fn slices(
    view: &View,
    service: &ObjectKey,
    owners: &Value,
    forwards: &[Forward],
    pods: &Index<EndpointSlice>,
) -> Objects {
    let mut objects = Objects::new();
    for forward in forwards {
        for BackendSlice {
            backend,
            slice: source,
            target_port,
        } in forward.backend_slices(view, pods)
        {
            let mut name = format!(
                "{}-{}-{}-{}",
                service.name,
                forward.port_name(),
                backend.service.namespace,
                source.metadata.name.as_deref().unwrap_or_default()
            );
            // A route may refer to several ports of one Service.
            if objects.contains_key(&(Kind::EndpointSlice, ObjectKey::new(&service.namespace, &name))) {
                name = format!("{name}-{target_port}");
            }

            let object = json!({
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {
                    "name": name,
                    "namespace": service.namespace,
                    "labels": {LABEL_SERVICE_NAME: service.name, LABEL_MANAGED_BY: MANAGER},
                    "ownerReferences": owners,
                },
                "addressType": source.address_type,
                "ports": [{
                    "name": forward.port_name(),
                    "port": target_port,
                    "protocol": forward.protocol.as_str(),
                }],
                "endpoints": source.endpoints,
            });
            let key = ObjectKey::new(&service.namespace, &name);
            objects.insert((Kind::EndpointSlice, key), object);
        }
    }

    objects
}

/// The value of `svcnet.io/weights`, if a port has several backends. It is exact for one port only: see
/// [`port_weights`].
pub fn weights(view: &View, forwards: &[Forward], pods: &Index<EndpointSlice>) -> Option<String> {
    let weights: BTreeMap<_, _> = forwards
        .iter()
        .flat_map(|forward| forward.endpoint_weights(view, pods))
        .map(|(socket, weight)| (socket.ip(), weight))
        .collect();
    if weights.is_empty() {
        return None;
    }

    Some(format_weights(&weights))
}

/// The value of `weights.svcnet.io/PORT` for the Service port with this name. Empty means equal weights.
pub(super) fn port_weights(
    view: &View,
    forwards: &[Forward],
    pods: &Index<EndpointSlice>,
    port_name: &str,
) -> String {
    match forwards.iter().find(|forward| forward.port_name() == port_name) {
        Some(forward) => format_weights(&forward.endpoint_weights(view, pods)),
        None => String::new(),
    }
}

fn format_weights(weights: &BTreeMap<impl Display, u64>) -> String {
    weights
        .iter()
        .map(|(endpoint, weight)| format!("{endpoint}={weight}"))
        .collect::<Vec<_>>()
        .join(", ")
}

impl Forward {
    /// The weight of each endpoint, if the port has several backends. A backend's share is divided among its
    /// ready endpoints of each address family.
    fn endpoint_weights(&self, view: &View, pods: &Index<EndpointSlice>) -> BTreeMap<SocketAddr, u64> {
        let mut weights = BTreeMap::new();
        if self.backends.iter().filter(|backend| backend.weight > 0).count() < 2 {
            return weights;
        }

        let total: u64 = self
            .backends
            .iter()
            .map(|backend| u64::from(backend.weight))
            .sum();
        for backend in &self.backends {
            let (v4, v6): (Vec<_>, Vec<_>) = self
                .backend_slices(view, pods)
                .filter(|source| std::ptr::eq(source.backend, backend))
                .flat_map(|source| {
                    endpoint_slice::endpoints(source.slice)
                        .filter(|endpoint| endpoint.ready)
                        .filter_map(move |endpoint| {
                            let address = endpoint.address()?;
                            Some(SocketAddr::new(address, source.target_port))
                        })
                })
                .partition(SocketAddr::is_ipv4);

            for family in [v4, v6] {
                let weight = WEIGHT_MAX * u64::from(backend.weight) / total / (family.len() as u64).max(1);
                for socket in family {
                    // Several backends may have the same endpoint.
                    let sum: &mut u64 = weights.entry(socket).or_default();
                    *sum = (*sum + weight).clamp(1, WEIGHT_MAX);
                }
            }
        }
        weights
    }

    /// Parses a ConfigMap entry. `target` has the form `NAMESPACE/SERVICE:PORT`.
    fn parse(protocol: Protocol, port: &str, target: &str) -> anyhow::Result<Self> {
        let port = port
            .parse()
            .ok()
            .filter(|number| *number != 0)
            .ok_or_else(|| anyhow!("{port:?} is not a port"))?;

        let parts: Vec<&str> = target.trim().split(':').collect();
        let (service, number) = match parts.as_slice() {
            [service, number] | [service, number, ""] | [service, number, "", ""] => (service, number),
            [_, _, ..] => bail!("the PROXY protocol is not supported for TCP and UDP services"),
            _ => bail!("{target:?} is not NAMESPACE/SERVICE:PORT"),
        };
        let (namespace, name) = match service.split_once('/') {
            Some(parts) if !number.is_empty() => parts,
            _ => bail!("{target:?} is not NAMESPACE/SERVICE:PORT"),
        };

        Ok(Self {
            protocol,
            port,
            backends: vec![Backend {
                service: ObjectKey::new(namespace, name),
                port: number
                    .parse()
                    .map_or_else(|_| PortRef::Name(number.to_string()), PortRef::Number),
                weight: 1,
            }],
        })
    }

    /// Checks an entry of a ConfigMap against the Services and the `earlier` entries.
    fn validate(self, view: &View, earlier: &[Self]) -> anyhow::Result<Self> {
        if self.protocol == Protocol::Tcp && SHARED.contains(&self.port.into()) {
            bail!("the port is reserved for the ingress");
        }
        if earlier
            .iter()
            .any(|other| other.protocol == self.protocol && other.port == self.port)
        {
            bail!("another entry already uses this port");
        }

        let has_external_name = self
            .backends
            .iter()
            .filter_map(|backend| view.services.get(&backend.service))
            .any(|service| service.external_name.is_some());
        if has_external_name {
            bail!("ExternalName Services are not supported, because they have no endpoints");
        }

        Ok(self)
    }

    fn service_port(&self) -> Value {
        let name = self.port_name();
        json!({
            "name": name,
            "port": self.port,
            "targetPort": name,
            "protocol": self.protocol.as_str(),
            "appProtocol": forwarded_port::APP_PROTOCOL,
        })
    }

    pub(crate) fn port_name(&self) -> String {
        format!("{}-{}", self.protocol.as_str().to_ascii_lowercase(), self.port)
    }

    /// The EndpointSlices of the backends, each with its target port.
    fn backend_slices<'a>(
        &'a self,
        view: &'a View,
        pods: &'a Index<EndpointSlice>,
    ) -> impl Iterator<Item = BackendSlice<'a>> {
        let weighted = self.backends.iter().filter(|backend| backend.weight > 0);
        weighted.flat_map(move |backend| {
            let name = view
                .services
                .get(&backend.service)
                .into_iter()
                .flat_map(|service| &service.ports)
                .filter(|port| port.protocol == self.protocol)
                .find(|port| match &backend.port {
                    PortRef::Number(number) => port.number == *number,
                    PortRef::Name(name) => port.name == *name,
                })
                .map(|port| port.name.as_str());

            let slices = pods.iter().filter(|(key, slice)| {
                key.namespace == backend.service.namespace
                    && endpoint_slice::service(slice) == Some(&backend.service.name)
            });
            slices.filter_map(move |(_, slice)| {
                let (_, _, target_port) = endpoint_slice::ports(slice).find(|(port_name, protocol, _)| {
                    Some(*port_name) == name && *protocol == self.protocol
                })?;
                Some(BackendSlice {
                    backend,
                    slice,
                    target_port,
                })
            })
        })
    }
}

/// The Services whose endpoints are needed.
pub fn backends<'f>(forwards: impl Iterator<Item = &'f Forward>) -> impl Iterator<Item = &'f ObjectKey> {
    forwards.flat_map(|forward| forward.backends.iter().map(|backend| &backend.service))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_maps_name_a_service_and_a_port() {
        let mut view = View::default();
        let data = [
            ("22", "default/git:22"),
            ("23", "default/git:22:PROXY"),
            ("24", "git"),
            ("25", "default/mail:smtp"),
            ("443", "default/git:443"),
        ];
        let data = data.map(|(port, target)| (port.to_string(), target.to_string()));
        view.port_services.insert("tcp-services".to_string(), data.into());

        let (forwards, problems) = of_config_maps(&view);
        assert_eq!(forwards.len(), 2);
        assert_eq!(forwards[1].backends[0].port, PortRef::Name("smtp".to_string()));
        assert_eq!(service_ports(&forwards)[0]["targetPort"], "tcp-22");
        assert_eq!(
            problems,
            [
                "ConfigMap tcp-services: 23: the PROXY protocol is not supported for TCP and UDP services",
                "ConfigMap tcp-services: 24: \"git\" is not NAMESPACE/SERVICE:PORT",
                "ConfigMap tcp-services: 443: the port is reserved for the ingress",
            ]
        );
    }
}
