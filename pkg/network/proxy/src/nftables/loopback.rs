//! Node ports on `::1`.
//!
//! Connections to 127.0.0.1 can be translated and masqueraded like any other, thanks to the sysctl
//! `route_localnet`. IPv6 has no such switch: the kernel accepts packets to `::1` only from the link `lo`, so
//! a reply, translated back before routing, is dropped (`rt6_need_strict`). Therefore the sender's `::1` is
//! replaced before conntrack sees the packet, by an address that is local but on no link, and restored after
//! conntrack has translated the reply. No packet leaves the host with that address: masquerading replaces it
//! first.

use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd};

use svcnet_netlink::changes::{ChangeListener, Notification, Topic};
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::monitor::{ChangeKind, Event, Group};
use svcnet_netlink::nft::{Chain, ChainKind, Family, Hook, PRIORITY_RAW, PRIORITY_SRCNAT, Rule, Ruleset};
use svcnet_netlink::{Rtnl, rt};

use super::elements::{FrontendKind, List};

/// Replaces `::1` as a source: a unique local address ("svcne" in its prefix).
pub(crate) const SUBSTITUTE: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd73, 0x7663, 0x6e65, 0, 0, 0, 0, 1));

/// Adds a substitute address to this host.
pub(crate) fn prepare(links: &mut Rtnl, purpose: LocalFor, substitute: IpAddr) {
    if let Err(error) = links.add_local_address(purpose, substitute, None) {
        // A host without IPv6 on loopback has no ::1 either.
        tracing::debug!(%error, "node ports will not be reachable on loopback");
    }
}

/// Watches for deleted routes, because another program may delete the routes of substitute addresses.
pub(crate) struct RouteWatch(ChangeListener);

impl RouteWatch {
    pub(crate) fn open() -> Result<Self, rt::Error> {
        ChangeListener::open(&[Topic::Of(Group::Route)]).map(Self)
    }

    /// Whether the route of one of these addresses may have been deleted since the last call. Does not block.
    pub(crate) fn was_deleted(&mut self, substitutes: &[IpAddr]) -> bool {
        let Ok(notifications) = self.0.drain() else {
            return true;
        };

        notifications.iter().any(|notification| match notification {
            Notification::Route(ChangeKind::Deleted, route) => {
                substitutes.contains(&route.destination.addr())
            }
            other => *other == Notification::Event(Event::Lost),
        })
    }
}

impl AsFd for RouteWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

pub(crate) fn cleanup(links: &mut Rtnl, purpose: LocalFor, substitute: IpAddr) {
    if let Err(error) = links.delete_local_address(purpose, substitute) {
        tracing::warn!(%error, "cannot delete the local route to {substitute}");
    }
}

/// The chains that replace a loopback address and restore it. The caller adds the rules of the first.
pub(crate) fn chains(ruleset: Ruleset, local: IpAddr, substitute: IpAddr) -> Ruleset {
    let restore = Rule::new("loopback-input")
        .saddr(local.into())
        .daddr(substitute.into())
        .set_daddr(local);

    ruleset
        .chain(Chain::base(OUTPUT, ChainKind::Filter, Hook::Output, PRIORITY_RAW))
        .chain(Chain::base(
            "loopback-input",
            ChainKind::Filter,
            Hook::Input,
            PRIORITY_SRCNAT + 10,
        ))
        .rule(restore.comment("replies to loopback"))
}

pub(crate) const OUTPUT: &str = "loopback-output";

pub(crate) fn rules(ruleset: Ruleset) -> Ruleset {
    let local = IpAddr::from(Ipv6Addr::LOCALHOST);
    let kind = FrontendKind::NodePort;

    chains(ruleset, local, SUBSTITUTE).rule(
        Rule::new(OUTPUT)
            .saddr(local.into())
            .daddr(local.into())
            .priority_from_map(Family::Ip6, kind.key(), &kind.set(List::Services))
            .set_saddr(SUBSTITUTE)
            .clear_priority()
            .comment("node ports on ::1"),
    )
}
