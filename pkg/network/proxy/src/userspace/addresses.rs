//! Service addresses, made local so that sockets can bind to them and packets to them are delivered here.
//!
//! An address stays while a connection uses it, even if no Service has it any more: otherwise the kernel
//! would not deliver the packets of the connection. The last user releases it.
//!
//! The addresses are local routes, not addresses on a link: a route is marked with its creator, so that the
//! next process can distinguish them from the host's own after a crash.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use svcnet_netlink::local::LocalFor;
use svcnet_netlink::{Rtnl, rt};
use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::Mutex;

use super::SYSCTLS;
use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;

#[derive(Debug, Default)]
struct LocalAddress {
    /// Whether a frontend has the address.
    is_desired: bool,
    /// The number of live [`AddressGuard`]s.
    guards: usize,
}

struct Inner {
    rtnl: Rtnl,
    local: HashMap<IpAddr, LocalAddress>,
    sysctls: Sysctls,
}

impl Inner {
    /// Deletes an unused address. Deleting the last one restores the kernel parameters.
    fn remove(&mut self, ip: IpAddr) -> Result<(), rt::Error> {
        self.rtnl.delete_local_address(LocalFor::Relays, ip)?;
        self.local.remove(&ip);
        self.local.shrink_if_sparse();

        if self.local.is_empty()
            && let Err(error) = self
                .sysctls
                .restore(Mode::Userspace, &SYSCTLS.map(|(name, _)| name))
        {
            tracing::warn!(%error, "cannot restore ARP settings");
        }
        Ok(())
    }
}

/// The Service addresses that are made local. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Addresses(Arc<Mutex<Inner>>);

/// Keeps an address local until it is dropped.
pub(crate) struct AddressGuard {
    addresses: Addresses,
    ip: IpAddr,
}

impl Addresses {
    pub(crate) fn open(sysctls: Sysctls) -> Result<Self, rt::Error> {
        let inner = Inner {
            rtnl: Rtnl::open()?,
            local: HashMap::new(),
            sysctls,
        };
        Ok(Self(Arc::new(Mutex::new(inner))))
    }

    /// Makes an address local, if it is not.
    pub(crate) fn add_address(&self, ip: IpAddr) -> Result<(), rt::Error> {
        let mut inner = self.0.lock();
        if inner.local.is_empty() {
            // Set before any host can send an ARP request for the first address.
            for (name, value) in SYSCTLS {
                if let Err(error) = inner.sysctls.set(Mode::Userspace, name, value) {
                    tracing::debug!(%error, "cannot enable strict ARP");
                }
            }
        }

        // Keep the source address that would be used if the address were not local: a translated connection
        // must not have a source that may be deleted.
        let route = inner.rtnl.route_to(ip)?;
        let source = route
            .and_then(|route| route.source)
            .filter(|source| *source != ip);
        inner.rtnl.add_local_address(LocalFor::Relays, ip, source)?;
        inner.local.entry(ip).or_default().is_desired = true;
        Ok(())
    }

    pub(crate) fn release(&self, ip: IpAddr) -> Result<(), rt::Error> {
        let mut inner = self.0.lock();
        if let Some(address) = inner.local.get_mut(&ip)
            && address.guards > 0
        {
            address.is_desired = false;
            return Ok(());
        }
        inner.remove(ip)
    }

    /// Returns a guard for the address, or `None` if this process did not make it local.
    pub(crate) fn acquire(&self, ip: IpAddr) -> Option<AddressGuard> {
        let mut inner = self.0.lock();
        let address = inner.local.get_mut(&ip)?;
        address.guards += 1;
        drop(inner);

        Some(AddressGuard {
            addresses: self.clone(),
            ip,
        })
    }

    /// The addresses made local by this process, except for those that only wait for their last connection to
    /// close.
    pub(crate) fn observe(&self) -> Result<BTreeSet<IpAddr>, rt::Error> {
        let mut inner = self.0.lock();
        let mut observed: BTreeSet<IpAddr> = inner
            .rtnl
            .local_addresses(LocalFor::Relays)?
            .into_iter()
            .collect();
        observed.retain(|ip| inner.local.get(ip).is_none_or(|address| address.is_desired));
        Ok(observed)
    }
}

impl Drop for AddressGuard {
    fn drop(&mut self) {
        let mut inner = self.addresses.0.lock();
        let Some(address) = inner.local.get_mut(&self.ip) else {
            return;
        };

        address.guards -= 1;
        if address.guards > 0 || address.is_desired {
            return;
        }

        if let Err(error) = inner.remove(self.ip) {
            tracing::warn!(%error, "cannot release an unused address");
        }
    }
}
