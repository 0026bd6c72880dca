//! The tables that the BGP tasks share. Each is updated in place and marks its changed entries, so that a
//! change costs the same however many routes there are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, MutexGuard};

use ipnet::IpNet;
use svcnet_model::metallb::bgp::Attributes;
use svcnet_sync::Mutex;
use tokio::sync::Notify;

use super::desired::Desired;
use super::message::has_too_many_communities;
use super::stale::StaleKeys;
use super::view::Configuration;
use crate::view::View;

/// A table with one writer and one reader.
#[derive(Debug, Default)]
pub(crate) struct SharedTable<T> {
    table: Mutex<T>,
    changed: Arc<Notify>,
}

/// The desired state, which the watches write and the speaker reads.
#[derive(Debug, Default)]
pub(crate) struct DesiredTable {
    pub(super) desired: Desired,
    pub(super) stale_addresses: StaleKeys<IpAddr>,
    pub(super) stale_prefixes: StaleKeys<IpNet>,
}

/// The routes for one router, which the speaker writes and the session reads.
#[derive(Debug, Default)]
pub(super) struct Routes {
    pub(super) prefixes: BTreeMap<IpNet, Attributes>,
    /// This node's addresses: the next hop for the family that the session's own address lacks.
    pub(super) own: Vec<IpAddr>,
    /// The prefixes whose advertisements together have more communities than a message can carry.
    pub(super) truncated: BTreeSet<IpNet>,
    pub(super) stale: StaleKeys<IpNet>,
}

/// The state of a session and the prefixes that it has sent. The session writes it and the speaker reads it.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) state: State,
    /// Empty unless the session is established.
    pub(super) sent: BTreeSet<IpNet>,
    pub(super) stale: StaleKeys<IpNet>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) enum State {
    #[default]
    Connecting,
    Established,
    Down(String),
}

impl<T> SharedTable<T> {
    /// Creates a table that notifies `changed`, so that one reader can wait for several.
    pub(super) fn new(table: T, changed: Arc<Notify>) -> Self {
        Self {
            table: Mutex::new(table),
            changed,
        }
    }

    /// Changes the table, and wakes its reader.
    pub(crate) fn write(&self, change: impl FnOnce(&mut T)) {
        change(&mut self.lock());
        self.changed.notify_one();
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, T> {
        self.table.lock()
    }

    /// Completes once the table has been written since the last completion.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl DesiredTable {
    /// Recomputes everything, after a change of the configuration or of this node.
    pub(crate) fn rebuild(&mut self, view: &View, bgp: &Configuration, class: Option<&str>) {
        let desired = Desired::new(view, bgp, class);
        if desired != self.desired {
            *self = Self {
                desired,
                ..Self::default()
            };
        }
    }

    /// Recomputes the addresses whose Services or endpoints have changed.
    pub(crate) fn update(&mut self, view: &View, class: Option<&str>, addresses: &BTreeSet<IpAddr>) {
        for &address in addresses {
            let Some(prefixes) = self.desired.update(view, class, address) else {
                continue;
            };

            self.stale_addresses.insert(address, self.desired.addresses.len());
            for prefix in prefixes {
                self.stale_prefixes.insert(prefix, self.desired.source_count());
            }
        }
    }
}

impl Routes {
    /// Copies the stale routes of the session `name`.
    pub(super) fn update(
        &mut self,
        desired: &Desired,
        name: &str,
        stale: &StaleKeys<IpNet>,
        has_ingress: bool,
    ) {
        let StaleKeys::Only(prefixes) = stale else {
            self.prefixes = desired
                .prefixes(name)
                .filter_map(|prefix| Some((prefix, route_attributes(desired, name, prefix, has_ingress)?)))
                .collect();
            self.truncated = self
                .prefixes
                .iter()
                .filter(|(_, attributes)| has_too_many_communities(attributes))
                .map(|(prefix, _)| *prefix)
                .collect();
            self.own.clone_from(&desired.own);
            self.stale = StaleKeys::All;
            return;
        };

        for &prefix in prefixes {
            match route_attributes(desired, name, prefix, has_ingress) {
                Some(attributes) => self.prefixes.insert(prefix, attributes),
                None => self.prefixes.remove(&prefix),
            };
            self.stale.insert(prefix, self.prefixes.len());

            if self.prefixes.get(&prefix).is_some_and(has_too_many_communities) {
                self.truncated.insert(prefix);
            } else {
                self.truncated.remove(&prefix);
            }
        }
    }
}

/// The attributes of the route of the session `name` to a prefix, if this node can serve it.
fn route_attributes(desired: &Desired, name: &str, prefix: IpNet, has_ingress: bool) -> Option<Attributes> {
    let route = desired.route(name, prefix)?;
    if route.needs_ingress && !has_ingress {
        return None;
    }
    Some(route.attributes)
}

impl Status {
    pub(super) fn set_state(&mut self, state: State) {
        if state != self.state {
            *self = Self {
                state,
                ..Self::default()
            };
        }
    }

    pub(super) fn set_sent(&mut self, prefix: IpNet, is_sent: bool) {
        if is_sent {
            self.sent.insert(prefix);
        } else {
            self.sent.remove(&prefix);
        }
        self.stale.insert(prefix, self.sent.len());
    }

    /// Whether the router has received a prefix that contains the address.
    pub(super) fn covers(&self, address: IpAddr) -> bool {
        std::iter::successors(Some(IpNet::from(address)), IpNet::supernet)
            .any(|prefix| self.sent.contains(&prefix))
    }
}
