//! Egress rules by domain name. The DNS server passes each response for an affected pod to the policy role,
//! which allows the addresses in the kernel before the response is sent.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// The addresses that a client is about to receive for a name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResolvedName {
    pub client: IpAddr,
    /// The queried name, in lower case and without the trailing dot.
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub ttl: Duration,
}

impl ResolvedName {
    pub fn new(client: IpAddr, name: String, addresses: Vec<IpAddr>, ttl: Duration) -> Self {
        Self {
            client,
            name,
            addresses,
            ttl,
        }
    }
}

pub trait DomainPolicy: fmt::Debug + Send + Sync {
    /// Whether a domain rule applies to this client. It is called for every query, and must not block.
    fn applies_to(&self, client: IpAddr) -> bool;

    /// Returns whether the response may be sent without a call of [`allow`](Self::allow). Must not block.
    fn try_allow(&self, resolved: &ResolvedName) -> bool;

    /// Allows the addresses if a rule covers the name. Blocks until the kernel has them.
    fn allow(&self, resolved: &ResolvedName);
}
