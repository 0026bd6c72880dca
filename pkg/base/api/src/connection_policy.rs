//! Whether NetworkPolicies let a connection pass, for roles that relay connections: the proxy's relays and the ingress. The
//! kernel's tables see the relay's own connection, not the client behind it. The policy role decides.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use tokio::sync::watch;

use crate::types::{ObjectKey, Protocol};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyDecision {
    Denied,
    Allowed {
        /// The source address that the endpoint's node requires, which must be made local. If unset, any address of this node.
        from: Option<IpAddr>,
    },
}

impl PolicyDecision {
    pub fn is_allowed(self) -> bool {
        self != Self::Denied
    }
}

/// Who connects. Not this node itself: the kernel recognises its connections.
#[derive(Debug, Clone, Copy)]
pub enum Client<'a> {
    Address(IpAddr),
    Pod(&'a HostNetworkPod),
}

/// A pod on this node's network. Its packets look like the node's own, but policies apply to it as to other pods.
#[derive(Debug, Clone)]
pub struct HostNetworkPod {
    pub key: ObjectKey,
    /// Used until the Pod exists.
    pub labels: BTreeMap<String, String>,
    /// Those of the node, the primary one first.
    pub addresses: Vec<IpAddr>,
}

pub trait ConnectionPolicy: fmt::Debug + Send + Sync {
    /// Whether a client may connect to an endpoint on any node. Must not block for long.
    fn decide(&self, client: Client<'_>, endpoint: SocketAddr, protocol: Protocol) -> PolicyDecision;

    /// Changes when decisions may have changed, also for open connections.
    fn changes(&self) -> watch::Receiver<u64>;
}
