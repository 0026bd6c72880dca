//! The addresses in a Gateway's status.
//!
//! Clients choose any of them for any listener, so a node on which a listener's port has another holder is left
//! out. A listener never removes the last nodes, because the other listeners and their names must keep
//! working. The condition `Programmed` reports such a listener instead.

use svcnet_api::types::ObjectKey;

use super::attach::{Attachments, GatewayListener};
use super::ports::{GatewayPorts, service, service_key, uses_nodes};
use super::services::{Reach, ServingNode, keeps_shared_address};
use crate::view::View;
use crate::view::gateway::{Gateway, Object};

/// Where the Gateways may be reachable.
#[derive(Clone, Copy)]
pub(super) struct Placement<'a> {
    pub(super) view: &'a View,
    pub(super) attached: &'a Attachments<'a>,
    pub(super) ports: &'a GatewayPorts<'a>,
    /// The addresses of the ingress.
    pub(super) shared: &'a [String],
    pub(super) nodes: &'a [ServingNode],
}

impl Placement<'_> {
    /// The addresses of a Gateway: those of its Service, of the ingress, or of the nodes that serve it.
    pub(super) fn reach(&self, key: &ObjectKey, gateway: &Object<Gateway>) -> Reach {
        match service(self.view, key) {
            None if keeps_shared_address(self.view, key, gateway, self.shared) => {
                self.at_ingress(key, &gateway.spec)
            }
            None => Reach::default(),
            Some(service) if uses_nodes(self.view, service) => self.at_nodes(key),
            Some(service) => Reach {
                addresses: service.external.clone(),
                obstacle: None,
            },
        }
    }

    /// Why a programmed one of these listeners is not served at one of its Gateway's addresses.
    pub(super) fn obstacle(
        &self,
        listeners: &[&GatewayListener<'_>],
        addresses: &[String],
    ) -> Option<String> {
        for node in self.nodes {
            if !node.address().is_some_and(|address| addresses.contains(&address)) {
                continue;
            }
            if let Some(bound) = listeners.iter().find(|bound| self.is_missing(node, bound)) {
                return Some(format!(
                    "port {} is not available on the node {}, for the reason in the Events of the Gateway",
                    bound.listener.port, node.name
                ));
            }
        }

        None
    }

    /// The ingress has the addresses of the nodes on which it has port 80, even without port 443.
    fn at_ingress(&self, key: &ObjectKey, gateway: &Gateway) -> Reach {
        let own = self.own_listeners(key);
        let mut addresses = self.shared.to_vec();
        addresses.retain(|address| {
            gateway.addresses.contains(address)
                || self.obstacle(&own, std::slice::from_ref(address)).is_none()
        });

        // Without any address, the Gateway would stop sharing that of the ingress.
        if addresses.is_empty() {
            addresses = self.shared.to_vec();
        }

        Reach {
            obstacle: self.obstacle(&own, &addresses),
            addresses,
        }
    }

    fn at_nodes(&self, key: &ObjectKey) -> Reach {
        let mut nodes: Vec<&ServingNode> = self.nodes.iter().collect();
        nodes.retain(|node| self.attached.of(key).any(|bound| self.is_served(node, bound)));

        // The Gateway's own listeners come before those of its ListenerSets.
        for bound in self.attached.of(key).filter(|bound| bound.is_programmed()) {
            if nodes.iter().any(|node| self.is_served(node, bound)) {
                nodes.retain(|node| self.is_served(node, bound));
            }
        }

        let addresses: Vec<String> = nodes.iter().filter_map(|node| node.address()).collect();

        let obstacle = match self.unavailable_port(key) {
            Some((port, reason)) => Some(format!(
                "without an address from a pool, the Gateway needs port {port} of the nodes, and {reason}"
            )),
            None => self.obstacle(&self.own_listeners(key), &addresses),
        };
        Reach { addresses, obstacle }
    }

    /// A port that the Gateway has on no node, and why.
    fn unavailable_port(&self, key: &ObjectKey) -> Option<(u16, String)> {
        if let Some((port, holder)) = self.ports.holder(key) {
            return Some((port, holder.to_string()));
        }

        let closed = self
            .attached
            .of(key)
            .filter(|bound| bound.is_programmed())
            .find(|bound| !self.nodes.iter().any(|node| self.is_served(node, bound)))?;
        let reason = "no node listens on it, for the reason in the Events of the Gateway";
        Some((closed.listener.socket().1, reason.to_string()))
    }

    /// The programmed listeners of the Gateway itself.
    fn own_listeners(&self, key: &ObjectKey) -> Vec<&GatewayListener<'_>> {
        self.attached
            .of(key)
            .filter(|bound| bound.set.is_none() && bound.is_programmed())
            .collect()
    }

    /// Whether a programmed listener needs its port on the node, and does not have it.
    fn is_missing(&self, node: &ServingNode, bound: &GatewayListener<'_>) -> bool {
        if !bound.is_programmed() {
            return false;
        }

        match service(self.view, bound.gateway) {
            Some(service) => uses_nodes(self.view, service) && !self.is_served(node, bound),
            // A node without port 80 can have the address of the ingress only through the ingress's Service.
            None => node.ports.contains(&80) && !node.ports.contains(&bound.listener.socket().1),
        }
    }

    fn is_served(&self, node: &ServingNode, bound: &GatewayListener<'_>) -> bool {
        bound.has_port() && self.ports.is_at_nodes(bound) && node.serves(bound)
    }
}

impl ServingNode {
    fn address(&self) -> Option<String> {
        self.addresses.first().map(ToString::to_string)
    }

    fn serves(&self, bound: &GatewayListener<'_>) -> bool {
        let (protocol, port) = bound.listener.socket();
        let is_holder = self
            .forwarded
            .iter()
            .find(|held| held.protocol == protocol && held.port == port)
            .map(|holder| holder.service == service_key(bound.gateway));

        if bound.listener.is_served_here() {
            // Nodes of earlier releases do not report the holder.
            self.ports.contains(&port) && is_holder != Some(false)
        } else {
            is_holder == Some(true)
        }
    }
}
