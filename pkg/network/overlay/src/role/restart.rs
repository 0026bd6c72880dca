//! Preserves the state of an earlier process until this one has enough information to replace it.

use std::time::Duration;

use svcnet_netlink::route::{PROTOCOL_SVCNET, RouteFilter};
use svcnet_netlink::underlay::vxlan_overhead;
use svcnet_netlink::{Rtnl, rt};
use svcnet_runtime::await_or_pending;
use svcnet_runtime::cache::Cache;
use tokio::time::{Instant, sleep_until};

use super::Overlay;
use crate::desired::Facts;
use crate::observe::Links;

/// How long to wait for ServiceCIDRs after an upgrade from a release that may not have cached them.
const SERVICE_CIDR_TIMEOUT: Duration = Duration::from_secs(2);
const OWN_ROUTES: RouteFilter = RouteFilter {
    protocol: Some(PROTOCOL_SVCNET),
    link: None,
};

/// Delays the first sync until the ServiceCIDRs are listed: without them, it would delete their routes and
/// masquerade their traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceCidrWait {
    /// Waits without a timeout. An API without ServiceCIDRs counts as an empty list.
    ForList,
    /// The timeout starts when the Nodes arrive.
    ForNodes,
    Until(Instant),
    Done,
}

impl ServiceCidrWait {
    /// A host without svcnet routes does not need to wait.
    pub(super) fn new(cache: &Cache) -> Result<Self, rt::Error> {
        let is_new = Rtnl::open()?.routes(OWN_ROUTES)?.is_empty();
        if is_new {
            Ok(Self::Done)
        } else if cache.is_exhaustive() {
            Ok(Self::ForList)
        } else {
            Ok(Self::ForNodes)
        }
    }

    /// Starts the timeout. Call when the Nodes arrive: the other lists should follow soon.
    pub(super) fn start(&mut self) {
        if *self == Self::ForNodes {
            *self = Self::Until(Instant::now() + SERVICE_CIDR_TIMEOUT);
        }
    }

    pub(super) fn is_done(&self) -> bool {
        *self == Self::Done
    }

    /// Completes once, at the deadline.
    pub(super) async fn expired(&mut self) {
        let deadline = if let Self::Until(deadline) = *self {
            Some(deadline)
        } else {
            None
        };
        await_or_pending(deadline.map(sleep_until)).await;
        *self = Self::Done;
    }
}

impl Overlay {
    /// Adopts the path MTUs from the kernel's routes. Otherwise large packets would be lost until the probes
    /// find them again.
    pub(super) async fn adopt_path_mtus(&mut self, facts: &Facts) -> Result<(), rt::Error> {
        let vxlan = Links::read(&mut self.kernel.rt, facts).await?.vxlan;
        for route in self.kernel.rt.routes(OWN_ROUTES).await? {
            let Some(mtu) = route.mtu else { continue };
            let path_mtu = match route.link {
                link if Some(link) == vxlan => mtu.saturating_add(vxlan_overhead(facts.underlay.address)),
                link if link == facts.underlay.link => mtu,
                _ => continue,
            };

            let name = self
                .view
                .peers()
                .find(|(_, node)| node.pod_cidrs.iter().any(|pods| pods.net() == route.destination))
                .map(|(name, _)| name.to_string());
            // The MTU of an IPv6 route may be larger than the path MTU.
            if let Some(name) = name
                && self.view.path_mtu(&name).is_none_or(|known| path_mtu < known)
            {
                self.view.set_path_mtu(&name, Some(path_mtu));
            }
        }
        Ok(())
    }
}
