//! The source addresses that relays use for connections that policies allow. An address is made local for the
//! first connection that needs it, and released once the mode is inactive and the last such connection has
//! closed.
//!
//! For pods on other nodes, the source is the last address of this node's pod CIDR, which is otherwise
//! unused. The set `relays` in the policies of other nodes accepts it while this Node's `ProxyMode` condition
//! reports relays. For other destinations, the source is the node's usual address, and policies apply there.
//! The last IPv4 address is the bridge's broadcast address: a local route ahead of the kernel's turns it into
//! a unicast address (`Rtnl::claim_local_address`). Processes on a node in this mode can bind to it and so
//! bypass policies elsewhere, just as they can bypass the policies of the pods on their own node.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use svcnet_netlink::local::LocalFor;
use svcnet_netlink::{Rtnl, rt};
use svcnet_sync::Mutex;

struct Inner {
    rtnl: Rtnl,
    /// Number of connections from each address.
    connections: HashMap<IpAddr, usize>,
    /// Number of backends. Addresses stay while there is one.
    backends: usize,
}

/// The source addresses in use. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sources(Arc<Mutex<Inner>>);

/// Keeps an address local until it is dropped.
pub(crate) struct Source {
    sources: Sources,
    pub(crate) ip: IpAddr,
}

impl Sources {
    pub(crate) fn open() -> Result<Self, rt::Error> {
        let inner = Inner {
            rtnl: Rtnl::open()?,
            connections: HashMap::new(),
            backends: 0,
        };
        Ok(Self(Arc::new(Mutex::new(inner))))
    }

    /// Makes the address local and returns a guard, or `None` on failure. Requires CAP_NET_ADMIN.
    pub(crate) fn acquire(&self, ip: IpAddr) -> Option<Source> {
        let mut inner = self.0.lock();
        if !inner.connections.contains_key(&ip) {
            if let Err(error) = inner.rtnl.claim_local_address(LocalFor::RelaySource, ip) {
                tracing::debug!(%error, "cannot add a source address for relays");
                return None;
            }
            tracing::info!(src.addr = %ip, "relays connect from this address to pods of other nodes");
            inner.connections.insert(ip, 0);
        }

        *inner.connections.entry(ip).or_default() += 1;
        Some(Source {
            sources: self.clone(),
            ip,
        })
    }

    /// Whether a backend or a connection still needs source addresses.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.0.lock().connections.is_empty()
    }

    /// Records that a backend was opened.
    pub(crate) fn register_backend(&self) {
        self.0.lock().backends += 1;
    }

    /// Records that a backend was closed. After the last one, addresses are kept only for open connections.
    pub(crate) fn unregister_backend(&self) {
        let mut inner = self.0.lock();
        inner.backends = inner.backends.saturating_sub(1);
        inner.release_unused();
    }

    /// Restores addresses that other programs deleted.
    pub(crate) fn repair(&self) {
        let mut inner = self.0.lock();
        for ip in inner.connections.keys().copied().collect::<Vec<_>>() {
            if let Err(error) = inner.rtnl.claim_local_address(LocalFor::RelaySource, ip) {
                tracing::warn!(
                    %error,
                    "cannot restore the source address that other nodes expect from relays"
                );
            }
        }
    }
}

impl Inner {
    fn release_unused(&mut self) {
        if self.backends > 0 {
            return;
        }

        let rtnl = &mut self.rtnl;
        self.connections.retain(|ip, count| {
            if *count > 0 {
                return true;
            }
            if let Err(error) = rtnl.delete_local_address(LocalFor::RelaySource, *ip) {
                tracing::warn!(%error, "cannot release an unused address");
            }
            false
        });
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        let mut inner = self.sources.0.lock();
        if let Some(count) = inner.connections.get_mut(&self.ip) {
            *count -= 1;
        }
        inner.release_unused();
    }
}

/// Deletes the addresses of an earlier process, and returns whether there were any. Must not be called while
/// relays are running.
pub(crate) fn cleanup(rtnl: &mut Rtnl) -> Result<bool, rt::Error> {
    let addresses = rtnl.local_addresses(LocalFor::RelaySource)?;
    for ip in &addresses {
        rtnl.delete_local_address(LocalFor::RelaySource, *ip)?;
    }
    Ok(!addresses.is_empty())
}
