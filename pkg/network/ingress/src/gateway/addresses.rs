//! The addresses in a Gateway's status.
//!
//! Clients may use any of these addresses for any listener, so a node is omitted if it has given a listener's
//! port to another holder. If that would omit all remaining nodes, they are kept so that the other listeners
//! and their names keep working, and that listener and its Gateway or ListenerSet are not `Programmed`.

use svcnet_model::types::ObjectKey;

use super::attach::{Attachments, GatewayListener};
use super::ports::{GatewayPorts, service, service_key};
use super::services::{Reach, ServingNode, keeps_shared_address};
use crate::view::View;
use crate::view::gateway::{Gateway, Object};

/// The inputs that determine the addresses of Gateways.
#[derive(Clone, Copy)]
pub(super) struct AddressResolver<'a> {
    pub(super) view: &'a View,
    pub(super) attached: &'a Attachments<'a>,
    pub(super) ports: &'a GatewayPorts<'a>,
    /// The addresses of the ingress.
    pub(super) shared: &'a [String],
    pub(super) nodes: &'a [ServingNode],
}

impl AddressResolver<'_> {
    /// The addresses of a Gateway: those of its Service, of the ingress, or of the nodes that serve it.
    pub(super) fn resolve(&self, key: &ObjectKey, gateway: &Object<Gateway>) -> Reach {
        match service(self.view, key) {
            None if keeps_shared_address(self.view, key, gateway, self.shared) => {
                self.ingress_addresses(key, &gateway.spec)
            }
            None => Reach::default(),
            Some(service) if self.ports.uses_nodes(service) => self.node_addresses(key),
            Some(service) => Reach {
                addresses: service.external.clone(),
                obstacle: None,
            },
        }
    }

    /// Returns the reason if any programmed listener is not served at one of `addresses`.
    pub(super) fn unserved_reason(
        &self,
        listeners: &[&GatewayListener<'_>],
        addresses: &[String],
    ) -> Option<String> {
        for node in self.nodes {
            if !node.address().is_some_and(|address| addresses.contains(&address)) {
                continue;
            }
            if let Some(gateway_listener) = listeners
                .iter()
                .find(|gateway_listener| self.is_port_missing(node, gateway_listener))
            {
                let (_, port) = gateway_listener.listener.socket();
                let reason = match self.ports.holder(gateway_listener.gateway) {
                    Some((held, holder)) if held == port => format!("because {holder}"),
                    _ => "for the reason in the Events of the Gateway".to_string(),
                };
                return Some(format!(
                    "port {port} is not available on the node {}, {reason}",
                    node.name
                ));
            }
        }

        None
    }

    /// The addresses of a Gateway that shares those of the ingress. The ingress publishes every node on which
    /// it holds port 80, so nodes that lack port 443 may have to be filtered out.
    fn ingress_addresses(&self, key: &ObjectKey, gateway: &Gateway) -> Reach {
        let listeners = self.own_listeners(key);
        let mut addresses = self.shared.to_vec();
        addresses.retain(|address| {
            gateway.addresses.contains(address)
                || self
                    .unserved_reason(&listeners, std::slice::from_ref(address))
                    .is_none()
        });

        // Without any address, the Gateway would stop sharing that of the ingress.
        if addresses.is_empty() {
            addresses = self.shared.to_vec();
        }

        Reach {
            obstacle: self.unserved_reason(&listeners, &addresses),
            addresses,
        }
    }

    fn node_addresses(&self, key: &ObjectKey) -> Reach {
        let mut nodes: Vec<&ServingNode> = self.nodes.iter().collect();
        nodes.retain(|node| {
            self.attached
                .of(key)
                .any(|gateway_listener| self.is_served(node, gateway_listener))
        });

        // The Gateway's own listeners come before those of its ListenerSets.
        for gateway_listener in self
            .attached
            .of(key)
            .filter(|gateway_listener| gateway_listener.is_programmed())
        {
            if nodes.iter().any(|node| self.is_served(node, gateway_listener)) {
                nodes.retain(|node| self.is_served(node, gateway_listener));
            }
        }

        let addresses: Vec<String> = nodes.iter().filter_map(|node| node.address()).collect();

        // A ListenerSet reports its own ports, so that a tenant cannot make a working Gateway look broken.
        let listeners: Vec<_> = self
            .attached
            .of(key)
            .filter(|gateway_listener| gateway_listener.set.is_none() || addresses.is_empty())
            .collect();
        let obstacle = match self.unavailable_port(key, &listeners) {
            Some((port, reason)) => Some(format!(
                "without an address from a pool, the Gateway needs port {port} of the nodes, and {reason}"
            )),
            None => self.unserved_reason(&self.own_listeners(key), &addresses),
        };
        Reach { addresses, obstacle }
    }

    /// Finds a port of `listeners` that the Gateway holds on no node, and returns it with the reason.
    fn unavailable_port(&self, key: &ObjectKey, listeners: &[&GatewayListener<'_>]) -> Option<(u16, String)> {
        if let Some((port, holder)) = self.ports.holder(key)
            && listeners
                .iter()
                .any(|needing| needing.listener.port == i64::from(port))
        {
            return Some((port, holder.to_string()));
        }

        let unserved = listeners
            .iter()
            .filter(|gateway_listener| gateway_listener.is_programmed())
            .find(|gateway_listener| {
                !self
                    .nodes
                    .iter()
                    .any(|node| self.is_served(node, gateway_listener))
            })?;
        let reason = "no node listens on it, for the reason in the Events of the Gateway";
        let (_, port) = unserved.listener.socket();
        Some((port, reason.to_string()))
    }

    /// The programmed listeners of the Gateway itself.
    fn own_listeners(&self, key: &ObjectKey) -> Vec<&GatewayListener<'_>> {
        self.attached
            .of(key)
            .filter(|gateway_listener| gateway_listener.set.is_none() && gateway_listener.is_programmed())
            .collect()
    }

    /// Whether a programmed listener needs its port on the node, and does not have it.
    fn is_port_missing(&self, node: &ServingNode, gateway_listener: &GatewayListener<'_>) -> bool {
        if !gateway_listener.is_programmed() {
            return false;
        }

        match service(self.view, gateway_listener.gateway) {
            Some(service) => self.ports.uses_nodes(service) && !self.is_served(node, gateway_listener),
            // A node without port 80 can have the address of the ingress only through the ingress's Service.
            None => {
                let (_, port) = gateway_listener.listener.socket();
                node.ports.contains(&80) && !node.ports.contains(&port)
            }
        }
    }

    fn is_served(&self, node: &ServingNode, gateway_listener: &GatewayListener<'_>) -> bool {
        gateway_listener.has_port()
            && self.ports.holds_node_port(gateway_listener)
            && node.serves(gateway_listener)
    }
}

impl ServingNode {
    fn address(&self) -> Option<String> {
        self.addresses.first().map(ToString::to_string)
    }

    fn serves(&self, gateway_listener: &GatewayListener<'_>) -> bool {
        let (protocol, port) = gateway_listener.listener.socket();
        let is_holder = self
            .forwarded
            .iter()
            .find(|forwarded| forwarded.protocol == protocol && forwarded.port == port)
            .map(|holder| holder.service == service_key(gateway_listener.gateway));

        if gateway_listener.listener.is_proxied() {
            // Nodes of earlier releases do not report the holder.
            self.ports.contains(&port) && is_holder != Some(false)
        } else {
            is_holder == Some(true)
        }
    }
}
