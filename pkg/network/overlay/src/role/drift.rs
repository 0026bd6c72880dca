//! Detects changes that other programs make to the kernel objects that the overlay owns or depends on.

use svcnet_model::types::MacAddr;
use svcnet_model::wellknown::OWN_LINKS;
use svcnet_netlink::changes::Notification;
use svcnet_netlink::monitor::{ChangeKind, Event};
use svcnet_netlink::route::{PROTOCOL_KERNEL, PROTOCOL_SVCNET};
use svcnet_netlink::rt;

use super::{Overlay, SyncedState};
use crate::desired::{Desired, Entry, Key};
use crate::observe::{Links, is_foreign, on_link_net};
use crate::wireguard::ROUTING_TABLE;
use crate::{Mode, observe};

impl Overlay {
    /// Whether a notification contradicts or may change the desired state.
    pub(super) fn is_relevant(&self, notification: &Notification) -> bool {
        match notification {
            Notification::Event(event) => self.is_relevant_event(event),
            Notification::Route(ChangeKind::Deleted, route) => {
                let is_on_own_link = self
                    .current
                    .as_ref()
                    .is_some_and(|current| own_links(current.links).any(|link| link == route.link));
                route.table == ROUTING_TABLE || (route.protocol == PROTOCOL_KERNEL && is_on_own_link)
            }
            Notification::Rule(ChangeKind::Deleted, table) => *table == ROUTING_TABLE,
            _ => false,
        }
    }

    /// Restores the routes that the kernel has created for the addresses of the overlay's links.
    pub(super) async fn restore_implicit(&mut self, links: Links) -> Result<(), rt::Error> {
        let rt = &mut self.kernel.rt;
        for index in own_links(links) {
            if let Some(link) = rt.link_at(index).await?
                && rt.restore_implicit(&link, |_| true).await? > 0
            {
                tracing::info!(link = link.name, "restored routes of a link");
            }
        }
        Ok(())
    }

    fn is_relevant_event(&self, event: &Event) -> bool {
        let Some(SyncedState {
            facts,
            desired,
            links,
        }) = &self.current
        else {
            // Only links and addresses can make the first sync succeed.
            return matches!(event, Event::Link(..) | Event::Address(..) | Event::Lost);
        };

        match event {
            Event::Lost | Event::Address(..) => true,
            Event::LocalDeleted(_) => false,

            Event::Link(_, link) => {
                OWN_LINKS.contains(&link.name.as_str()) || link.name == facts.underlay.name
            }

            Event::Neighbour(_, link, _, _) if Some(*link) != links.vxlan => false,
            Event::Neighbour(ChangeKind::Set, _, address, Some(mac)) => {
                let entry = Entry::Neighbour {
                    address: *address,
                    mac: MacAddr::new(*mac),
                };
                contradicts(desired, ChangeKind::Set, entry)
            }
            Event::Neighbour(_, _, address, _) => desired.entries.contains_key(&Key::Neighbour(*address)),

            Event::Fdb(change, fdb) => {
                let entry = Entry::Fdb {
                    mac: MacAddr::new(fdb.mac),
                    destination: fdb.destination,
                };
                Some(fdb.link) == links.vxlan && contradicts(desired, *change, entry)
            }

            Event::Route(change, route) => {
                let is_set = *change == ChangeKind::Set;
                let changes_on_link_peers = matches!(self.config.mode, Mode::Direct | Mode::Auto)
                    && route.link == links.underlay
                    && on_link_net(route).is_some_and(|net| facts.on_link.contains(&net) != is_set);

                let is_ours = route.protocol == PROTOCOL_SVCNET
                    || desired.entries.contains_key(&Key::Route(route.destination));
                // A route in a different form may have replaced ours.
                let has_drifted = is_ours
                    && links
                        .entry(route)
                        .map_or(is_set, |entry| contradicts(desired, *change, entry));

                let is_known = facts.foreign.iter().any(|(net, _)| *net == route.destination);
                let is_on_other_link = ![links.vxlan, links.bridge].contains(&Some(route.link));
                let is_diverted = is_on_other_link && is_known != is_set && is_foreign(&self.config, route);

                changes_on_link_peers || is_diverted || has_drifted
            }
        }
    }

    /// Whether the nftables rules are intact. Assumes so if the kernel does not respond.
    pub(super) fn are_tables_intact(&mut self) -> bool {
        let Some(SyncedState { desired, .. }) = &self.current else {
            return true;
        };

        let nft = &mut self.kernel.nft;
        let generation = nft.generation().ok();
        if generation.is_some() && generation == self.checked_generation {
            return true;
        }

        let is_overlay_intact = match observe::holds_masquerade(nft, desired) {
            Ok(true) => observe::holds_shared_filter(nft, desired).unwrap_or(true),
            Ok(false) => false,
            Err(_) => true,
        };
        let is_intact = is_overlay_intact && self.mesh.as_ref().is_none_or(|mesh| mesh.are_rules_intact(nft));
        self.checked_generation = if is_intact { generation } else { None };
        is_intact
    }
}

/// Whether a change has set an entry that is not desired, or deleted one that is.
fn contradicts(desired: &Desired, change: ChangeKind, entry: Entry) -> bool {
    let is_desired = desired.entries.get(&entry.key()) == Some(&entry);
    is_desired != (change == ChangeKind::Set)
}

fn own_links(links: Links) -> impl Iterator<Item = u32> {
    links.wireguard.into_iter().chain([links.vxlan]).flatten()
}
