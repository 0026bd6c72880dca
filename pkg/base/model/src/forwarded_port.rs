//! Node ports that forward to a Service, for TCPRoutes, UDPRoutes and `tcp-services` when no pool provides an
//! address.
//!
//! The node's ingress lists them in the Node's annotation `svcnet.io/ingress-ports`, and its proxy serves
//! them as node ports. They are not part of the Service, so that a Service's author cannot take a port from a
//! process on the node.

use std::fmt;

use k8s_openapi::api::core::v1::Node;

use crate::read::annotation;
use crate::types::{ObjectKey, Protocol};
use crate::wellknown::ANNOTATION_INGRESS_PORTS;

/// `appProtocol` of the Service's ports for these routes, with or without a pool. Their endpoints are the
/// pods themselves, not the nodes' ingresses, so `externalTrafficPolicy: Local` would give all connections to
/// the pods of the node that announces the address.
pub const APP_PROTOCOL: &str = "svcnet.io/forwarded";

/// A forwarded port, formatted as `5432/TCP=default/db`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardedPort {
    /// The port number, on both the node and the Service.
    pub port: u16,
    pub protocol: Protocol,
    pub service: ObjectKey,
}

impl ForwardedPort {
    /// Skips the entries of the annotation that are plain numbers: the ingress listens on those itself.
    pub fn of(node: &Node) -> impl Iterator<Item = Self> {
        annotation(&node.metadata, ANNOTATION_INGRESS_PORTS)
            .into_iter()
            .flat_map(|text| text.split(','))
            .filter_map(Self::parse)
    }

    fn parse(text: &str) -> Option<Self> {
        let (port, service) = text.split_once('=')?;
        let (port, protocol) = port.split_once('/')?;
        let (namespace, name) = service.split_once('/')?;

        Some(Self {
            port: port.parse().ok()?,
            protocol: Protocol::parse(Some(protocol))?,
            service: ObjectKey::new(namespace, name),
        })
    }
}

impl fmt::Display for ForwardedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}={}", self.port, self.protocol.as_str(), self.service)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_complete_entries_count() {
        let ports = "80,53/UDP=d/dns,22/TCP,x/TCP=d/a,1/QUIC=d/a";
        let node = json!({"metadata": {"annotations": {ANNOTATION_INGRESS_PORTS: ports}}});
        let node = serde_json::from_value(node).unwrap();
        let found: Vec<String> = ForwardedPort::of(&node).map(|port| port.to_string()).collect();

        assert_eq!(found, ["53/UDP=d/dns"]);
    }
}
