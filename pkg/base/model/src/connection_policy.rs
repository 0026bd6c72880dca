//! NetworkPolicy decisions for roles that relay connections: the proxy's relays and the ingress. The kernel
//! sees only the relay's own connection, not the original client, so these roles query the policy role.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use tokio::sync::watch;

use crate::types::{ObjectKey, Protocol};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyDecision {
    Denied,
    Allowed {
        /// The source address that the endpoint's node requires, which must be made local. If unset, any
        /// address of this node.
        from: Option<IpAddr>,
    },
}

impl PolicyDecision {
    pub fn is_allowed(self) -> bool {
        self != Self::Denied
    }
}

/// The client of a connection. It is never this node itself, whose connections the kernel recognises.
#[derive(Debug, Clone, Copy)]
pub enum Client<'a> {
    Address(IpAddr),
    Pod(&'a HostNetworkPod),
}

/// A host-network pod on this node. Its packets look like the node's own, but policies apply to it as to
/// other pods.
#[derive(Debug, Clone)]
pub struct HostNetworkPod {
    pub key: ObjectKey,
    /// The labels to use until the Pod object exists.
    pub labels: BTreeMap<String, String>,
    /// The node's addresses, primary first.
    pub addresses: Vec<IpAddr>,
}

pub trait ConnectionPolicy: fmt::Debug + Send + Sync {
    /// Whether a client may connect to an endpoint on any node. Must not block for long.
    fn decide(&self, client: Client<'_>, endpoint: SocketAddr, protocol: Protocol) -> PolicyDecision;

    /// Signals that decisions may have changed, including those for open connections.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Reports that a relay has started or stopped listening; an unspecified address stands for all of a
    /// family. The kernel leaves connections to it to the relay, which knows their endpoint.
    fn set_relay(&self, _address: SocketAddr, _protocol: Protocol, _is_listening: bool) {}
}
