//! Computes the operations that turn the open sockets into the desired ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use super::desired::{Desired, DesiredFrontend, Rules};
use super::socket_filter::SocketFilter;
use crate::model::FrontendKey;

/// The open sockets, and the addresses made local for them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    pub(crate) sockets: BTreeMap<FrontendKey, (SocketFilter, Arc<Rules>)>,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operation {
    AddAddress(IpAddr),
    /// Releases an address once its last connection has closed.
    ReleaseAddress(IpAddr),
    Open(FrontendKey, SocketFilter, Arc<Rules>),
    /// Changes the clients that are allowed.
    SetFilter(FrontendKey, SocketFilter),
    /// Changes the endpoints of new connections.
    SetRules(FrontendKey, Arc<Rules>),
    /// Closes a socket but not its connections.
    Close(FrontendKey),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddAddress(ip) => write!(f, "add {ip}"),
            Self::ReleaseAddress(ip) => write!(f, "delete {ip}"),
            Self::Open(key, filter, rules) => {
                write!(f, "open {key} {filter} to {} endpoints", rules.inside.len())
            }
            Self::SetFilter(key, filter) => write!(f, "guard {key} {filter}"),
            Self::SetRules(key, rules) => write!(f, "direct {key} to {} endpoints", rules.inside.len()),
            Self::Close(key) => write!(f, "close {key}"),
        }
    }
}

/// The operations in order: an address is added before its sockets and released after them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) operations: Vec<Operation>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for operation in &self.operations {
            writeln!(f, "{operation}")?;
        }
        Ok(())
    }
}

pub(crate) fn full(desired: &Desired, observed: &Observed) -> Plan {
    let keys: BTreeSet<FrontendKey> = desired
        .frontends
        .keys()
        .chain(observed.sockets.keys())
        .copied()
        .collect();
    let addresses = desired.addresses.keys().chain(&observed.addresses).copied();
    plan(desired, observed, keys, addresses.collect())
}

pub(crate) fn incremental(desired: &Desired, observed: &Observed, keys: BTreeSet<FrontendKey>) -> Plan {
    let addresses = keys.iter().filter_map(|key| key.ip()).collect();
    plan(desired, observed, keys, addresses)
}

fn plan(
    desired: &Desired,
    observed: &Observed,
    keys: BTreeSet<FrontendKey>,
    addresses: BTreeSet<IpAddr>,
) -> Plan {
    let mut operations = Vec::new();
    let mut releases = Vec::new();
    for ip in addresses {
        let is_desired = desired.addresses.contains_key(&ip);
        let exists = observed.addresses.contains(&ip);
        if is_desired && !exists {
            operations.push(Operation::AddAddress(ip));
        } else if exists && !is_desired {
            releases.push(Operation::ReleaseAddress(ip));
        }
    }

    for key in keys {
        let relay = match desired.frontends.get(&key) {
            Some(DesiredFrontend::Relay { filter, rules }) => Some((filter, rules)),
            Some(DesiredFrontend::Refuse | DesiredFrontend::Unsupported(_)) | None => None,
        };

        match (relay, observed.sockets.get(&key)) {
            (Some((filter, rules)), None) => {
                operations.push(Operation::Open(key, filter.clone(), rules.clone()))
            }
            (None, Some(_)) => operations.push(Operation::Close(key)),
            (Some((filter, rules)), Some((old_filter, _))) if filter.at != old_filter.at => {
                // Existing connections continue.
                operations.push(Operation::Close(key));
                operations.push(Operation::Open(key, filter.clone(), rules.clone()));
            }
            (Some((filter, rules)), Some((old_filter, old_rules))) => {
                // Update the filter first, so that no client reaches endpoints meant for other clients.
                if filter != old_filter {
                    operations.push(Operation::SetFilter(key, filter.clone()));
                }
                if rules != old_rules {
                    operations.push(Operation::SetRules(key, rules.clone()));
                }
            }
            (None, None) => {}
        }
    }

    operations.append(&mut releases);
    Plan { operations }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
