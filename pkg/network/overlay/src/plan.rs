//! The difference between the desired and the observed state, as operations.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use svcnet_model::types::MacAddr;
use svcnet_model::wellknown::VXLAN_NAME;
use svcnet_netlink::link::Vxlan;
use svcnet_netlink::route::Route;

pub use crate::compat::plan::*;
use crate::desired::{
    Desired, Entry, Facts, IPV6_FORWARD, Key, Masquerade, VxlanLink, has_small_path_mtu, peer,
};
use crate::view::{NodeNet, View};
use crate::{Config, SharedFilter};

/// The kernel objects that the overlay owns.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observed {
    /// The link that has the overlay's link name, if any.
    pub link: Option<ObservedLink>,
    pub entries: BTreeSet<Entry>,
    /// Routes that belong to the overlay by link or protocol, but in a form that it never installs.
    pub unexpected_routes: Vec<UnexpectedRoute>,
    /// The current values of the desired kernel parameters that exist.
    pub sysctls: BTreeMap<String, String>,
    /// Set if the nftables table is as desired.
    pub masquerade: Option<Masquerade>,
    /// The addresses of other nodes in that table.
    pub nodes: BTreeSet<IpAddr>,
    /// Set if the chains are as desired, or iptables has no table `filter`.
    pub shared_filter: Option<SharedFilter>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnexpectedRoute {
    pub route: Route,
    /// Whether the kernel deletes the route together with the VXLAN link.
    pub over_vxlan: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedLink {
    /// `None` for a link of another kind.
    pub vxlan: Option<Vxlan>,
    pub mac: Option<MacAddr>,
    pub mtu: u32,
    pub up: bool,
    pub has_checksum_offload: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    DeleteLink,
    AddLink(VxlanLink),
    /// Changes the link's settings, and sets it up.
    ChangeLink {
        mac: MacAddr,
        mtu: u32,
    },
    DisableChecksumOffload,
    DeleteUnexpectedRoute(Route),
    Delete(Entry),
    /// Replaces the entry with the same key.
    Set(Entry),
    Sysctl {
        name: String,
        value: &'static str,
    },
    /// Sends router solicitations, to restore routes that the kernel has dropped.
    SolicitRouters(String),
    /// Replaces the nftables table, which discards the addresses of other nodes.
    Masquerade(Masquerade),
    /// Changes the addresses of other nodes in the table.
    Nodes {
        added: Vec<IpAddr>,
        removed: Vec<IpAddr>,
    },
    SharedFilter(SharedFilter),
}

/// Operations in order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    pub ops: Vec<Operation>,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

fn list(items: &[impl ToString]) -> String {
    let texts: Vec<String> = items.iter().map(ToString::to_string).collect();
    texts.join(" ")
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeleteLink => write!(f, "delete link {VXLAN_NAME}"),

            Self::AddLink(VxlanLink { vxlan, mac, mtu, .. }) => {
                let Vxlan { vni, port, local, .. } = vxlan;
                write!(f, "add link {VXLAN_NAME} vxlan id {vni} port {port}")?;
                if let Some(local) = local {
                    write!(f, " local {local}")?;
                }
                write!(f, " mac {mac} mtu {mtu}")
            }

            Self::ChangeLink { mac, mtu } => write!(f, "change link {VXLAN_NAME} up mac {mac} mtu {mtu}"),
            Self::DisableChecksumOffload => write!(f, "change link {VXLAN_NAME} tx-checksumming off"),
            Self::DeleteUnexpectedRoute(route) => write!(f, "delete unexpected route {route}"),
            Self::Delete(entry) => write!(f, "delete {entry}"),
            Self::Set(entry) => write!(f, "set {entry}"),
            Self::Sysctl { name, value } => write!(f, "sysctl {name} = {value}"),
            Self::SolicitRouters(link) => write!(f, "solicit routers on {link}"),

            Self::Masquerade(Masquerade {
                sources,
                inside,
                clamp,
                ..
            }) => {
                let clamp = if *clamp { ", clamp MSS" } else { "" };
                write!(
                    f,
                    "masquerade {} except to {}{clamp}",
                    list(sources),
                    list(inside)
                )
            }

            Self::Nodes { added, removed } => {
                f.write_str("node addresses:")?;
                for (verb, addresses) in [("add", added), ("delete", removed)] {
                    if !addresses.is_empty() {
                        write!(f, " {verb} {}", list(addresses))?;
                    }
                }
                Ok(())
            }

            Self::SharedFilter(filter) => {
                write!(f, "accept {} in iptables' table filter", list(&filter.pods))
            }
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ops.iter().try_for_each(|op| writeln!(f, "{op}"))
    }
}

/// Orders operations so that packets always have a route: replacements first, then deletions, and the link
/// last.
pub fn plan(desired: &Desired, observed: &Observed) -> Plan {
    let mut ops = Vec::new();
    let link_action = plan_link(desired.link.as_ref(), observed.link.as_ref(), &mut ops);

    // Replacing a link deletes its entries and routes.
    let existing: BTreeSet<&Entry> = observed
        .entries
        .iter()
        .filter(|entry| link_action != LinkAction::Replaced || !entry.is_over_vxlan())
        .collect();
    let mut counts: BTreeMap<Key, usize> = BTreeMap::new();
    for entry in &existing {
        *counts.entry(entry.key()).or_default() += 1;
    }

    for unexpected in &observed.unexpected_routes {
        if link_action == LinkAction::Kept || !unexpected.over_vxlan {
            ops.push(Operation::DeleteUnexpectedRoute(unexpected.route));
        }
    }

    let mut obsolete = Vec::new();
    for entry in existing.iter().rev() {
        let key = entry.key();
        match desired.entries.get(&key) {
            // Setting an entry replaces only one. If the kernel has several with its key, delete the wrong
            // ones first.
            Some(desired_entry) if desired_entry == *entry || counts.get(&key) == Some(&1) => {}
            Some(_) => ops.push(Operation::Delete(**entry)),
            None if link_action == LinkAction::Deleted && entry.is_over_vxlan() => {}
            None => obsolete.push(Operation::Delete(**entry)),
        }
    }

    let missing: BTreeSet<Entry> = desired
        .entries
        .values()
        .filter(|e| !existing.contains(e))
        .copied()
        .collect();
    ops.extend(missing.into_iter().map(Operation::Set));
    ops.extend(obsolete);

    plan_sysctls(desired, observed, &mut ops);

    if observed.masquerade.as_ref() != Some(&desired.masquerade) {
        desired.replace_table(&mut ops);
    } else if let Some(op) = plan_nodes(&observed.nodes, &desired.nodes) {
        ops.push(op);
    }

    if observed.shared_filter.as_ref() != Some(&desired.shared_filter) {
        ops.push(Operation::SharedFilter(desired.shared_filter.clone()));
    }

    if link_action == LinkAction::Deleted {
        ops.push(Operation::DeleteLink);
    }

    Plan { ops }
}

fn plan_sysctls(desired: &Desired, observed: &Observed, ops: &mut Vec<Operation>) {
    let forwards = observed
        .sysctls
        .get(IPV6_FORWARD)
        .is_some_and(|value| value == "1");

    // Forwarding comes last, because the kernel then drops the routes of links whose accept_ra is 1.
    let (accept_ra, others): (Vec<_>, Vec<_>) = desired
        .sysctls
        .iter()
        .partition(|(name, _)| accept_ra_link(name).is_some());

    for (name, value) in accept_ra.into_iter().chain(others) {
        // Parameters of a link that is yet to be created are missing.
        if observed
            .sysctls
            .get(name)
            .is_some_and(|observed| observed == value)
        {
            continue;
        }

        ops.push(Operation::Sysctl {
            name: name.clone(),
            value,
        });
        if forwards && let Some(link) = accept_ra_link(name) {
            ops.push(Operation::SolicitRouters(link.to_string()));
        }
    }
}

/// The link name in an `accept_ra` parameter; `None` for other parameters.
fn accept_ra_link(name: &str) -> Option<&str> {
    name.strip_prefix("net/ipv6/conf/")?.strip_suffix("/accept_ra")
}

/// The plan's effect on the existing link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkAction {
    Kept,
    /// The link is replaced, or created if there was none.
    Replaced,
    Deleted,
}

fn plan_link(
    desired: Option<&VxlanLink>,
    observed: Option<&ObservedLink>,
    ops: &mut Vec<Operation>,
) -> LinkAction {
    let Some(desired) = desired else {
        return match observed {
            Some(_) => LinkAction::Deleted,
            None => LinkAction::Kept,
        };
    };

    let reusable = observed.filter(|link| link.vxlan.as_ref() == Some(&desired.vxlan));
    match reusable {
        None => {
            if observed.is_some() {
                ops.push(Operation::DeleteLink);
            }
            ops.push(Operation::AddLink(desired.clone()));
        }
        Some(link) if link.mac != Some(desired.mac) || link.mtu != desired.mtu || !link.up => {
            let VxlanLink { mac, mtu, .. } = *desired;
            ops.push(Operation::ChangeLink { mac, mtu });
        }
        Some(_) => {}
    }

    // If offload is disabled without need, that is the operator's choice.
    if !desired.has_checksum_offload && reusable.is_none_or(|link| link.has_checksum_offload) {
        ops.push(Operation::DisableChecksumOffload);
    }

    if reusable.is_some() {
        LinkAction::Kept
    } else {
        LinkAction::Replaced
    }
}

fn plan_nodes(before: &BTreeSet<IpAddr>, after: &BTreeSet<IpAddr>) -> Option<Operation> {
    if before == after {
        return None;
    }

    Some(Operation::Nodes {
        added: after.difference(before).copied().collect(),
        removed: before.difference(after).copied().collect(),
    })
}

impl Desired {
    fn replace_table(&self, ops: &mut Vec<Operation>) {
        ops.push(Operation::Masquerade(self.masquerade.clone()));
        if let Some(op) = plan_nodes(&BTreeSet::new(), &self.nodes) {
            ops.push(op);
        }
    }

    /// Updates a peer in the view and in the desired state. The work and the plan depend on the peer's
    /// entries, not on the number of peers.
    pub fn update_node(
        &mut self,
        config: &Config,
        view: &mut View,
        facts: &Facts,
        name: &str,
        next: Option<NodeNet>,
    ) -> Plan {
        let affected = view.affected(name, next.as_ref());
        self.update(config, view, facts, &affected, |view| view.set(name, next))
    }

    /// Updates the path MTU to a peer incrementally, like [`update_node`].
    pub fn update_path_mtu(
        &mut self,
        config: &Config,
        view: &mut View,
        facts: &Facts,
        name: &str,
        mtu: Option<u32>,
    ) -> Plan {
        let affected = [name.to_string()].into();
        self.update(config, view, facts, &affected, |view| {
            view.set_path_mtu(name, mtu)
        })
    }

    fn update(
        &mut self,
        config: &Config,
        view: &mut View,
        facts: &Facts,
        affected: &BTreeSet<String>,
        update: impl FnOnce(&mut View),
    ) -> Plan {
        let (previous, previous_addresses) = self.peer_state(config, view, facts, affected);
        update(view);
        let (entries, addresses) = self.peer_state(config, view, facts, affected);

        let set: BTreeSet<Entry> = entries
            .values()
            .filter(|e| previous.get(&e.key()) != Some(e))
            .copied()
            .collect();
        let deleted: BTreeSet<Entry> = previous
            .values()
            .filter(|e| !entries.contains_key(&e.key()))
            .copied()
            .collect();

        for key in previous.keys() {
            self.entries.remove(key);
        }
        self.entries.extend(entries);

        let mut ops: Vec<Operation> = set.into_iter().map(Operation::Set).collect();
        ops.extend(deleted.into_iter().rev().map(Operation::Delete));

        let nodes = self.update_addresses(view, &previous_addresses, &addresses);
        let clamp = has_small_path_mtu(&self.entries);
        if clamp != self.masquerade.clamp {
            self.masquerade.clamp = clamp;
            self.replace_table(&mut ops);
        } else if let Some(op) = nodes {
            ops.push(op);
        }

        Plan { ops }
    }

    /// The entries and the node addresses of some peers.
    fn peer_state(
        &self,
        config: &Config,
        view: &View,
        facts: &Facts,
        names: &BTreeSet<String>,
    ) -> (BTreeMap<Key, Entry>, BTreeSet<IpAddr>) {
        let mut entries = BTreeMap::new();
        let mut addresses = BTreeSet::new();
        for name in names.iter().filter(|name| **name != view.own_name) {
            let Some(node) = view.node(name) else { continue };
            let peer = peer(config, view, facts, name, node);
            entries.extend(peer.entries.into_iter().map(|entry| (entry.key(), entry)));
            addresses.extend(self.masquerade.addresses(node));
        }

        (entries, addresses)
    }

    fn update_addresses(
        &mut self,
        view: &View,
        previous: &BTreeSet<IpAddr>,
        addresses: &BTreeSet<IpAddr>,
    ) -> Option<Operation> {
        let mut removed = previous - addresses;
        if !removed.is_empty() {
            // A renamed node keeps its address.
            for (_, node) in view.peers() {
                for address in node.senders() {
                    removed.remove(&address);
                }
            }
        }

        let added = addresses - &self.nodes;
        self.nodes.retain(|address| !removed.contains(address));
        self.nodes.extend(&added);
        plan_nodes(&removed, &added)
    }
}

#[cfg(test)]
mod tests;
