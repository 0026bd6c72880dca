//! The connections that NetworkPolicies have denied on this node within the last minute.
//!
//! Dropped packets leave no conntrack entry, so the tables record their connections in a set whose elements
//! expire (see [`crate::layout`]). Relays and the ingress evaluate policies in user space, and record their
//! denials in a [`DenialLog`].

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use svcnet_model::ingress_names;
use svcnet_netlink::nft::{Error, Family, Fields, ObservedElement, Socket};
use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::Mutex;

use crate::layout::{self, DROPS_MAX, RETENTION};
use crate::model::{Direction, Protocol};
use crate::shared::IndexedView;
use crate::tiers::Connection;
use crate::verdict::Target;
use crate::view::of_namespace;

/// The agent's handler that returns a [`DropReport`]. Agents without the policy role, and older releases, lack
/// it.
pub const DROPS: &str = "/inspect/policy-drops";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RecentDrops {
    pub drops: Vec<DroppedFlow>,
    /// Whether a limit was reached, so that there may be more drops.
    pub is_truncated: bool,
}

/// The response of [`DROPS`]. It extends [`RecentDrops`], which can be decoded from it too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DropReport {
    #[serde(flatten)]
    pub recent: RecentDrops,
    /// The names from which clients with domain rules have the denied addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lookups: Vec<Lookup>,
}

/// A name that a pod has resolved to an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lookup {
    pub client: IpAddr,
    pub address: IpAddr,
    pub name: String,
}

/// The denied connections of one client to one port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DroppedFlow {
    pub client: IpAddr,
    /// Whether the client is the ingress, which uses the node's address.
    pub is_from_ingress: bool,
    /// The destination after DNAT.
    pub server: SocketAddr,
    pub protocol: Protocol,
    /// Whether the client's egress denied it, rather than the server's ingress.
    pub is_egress: bool,
    /// Time since the latest drop.
    pub age_ms: u64,
    /// The policies that now isolate that end, as `NAMESPACE/NAME`, or the rule of a ClusterNetworkPolicy
    /// that denies the connection.
    pub policies: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Denial {
    pub(crate) client: IpAddr,
    pub(crate) is_from_ingress: bool,
    pub(crate) server: SocketAddr,
    pub(crate) protocol: Protocol,
    pub(crate) direction: Direction,
}

/// Denials in user space, each with the time of the latest one.
#[derive(Debug, Default)]
pub(crate) struct DenialLog(Mutex<Denials>);

#[derive(Debug, Default)]
struct Denials {
    latest: HashMap<Denial, Instant>,
    pruned: Option<Instant>,
}

impl DenialLog {
    /// Records a denial without ever blocking the data plane: among concurrent denials, only one is recorded.
    pub(crate) fn record(&self, denial: Denial, now: Instant) {
        let Some(mut denials) = self.0.try_lock() else {
            return;
        };

        if denials
            .pruned
            .is_none_or(|at| now.duration_since(at) > Duration::from_secs(1))
        {
            denials.latest.retain(|_, at| now.duration_since(*at) < RETENTION);
            denials.latest.shrink_if_sparse();
            denials.pruned = Some(now);
        }

        if denials.latest.len() < DROPS_MAX as usize || denials.latest.contains_key(&denial) {
            denials.latest.insert(denial, now);
        }
    }

    /// The recent denials, each with its age.
    pub(crate) fn recent(&self, now: Instant) -> Vec<(Denial, Duration)> {
        let denials = self.0.lock();
        denials
            .latest
            .iter()
            .map(|(denial, at)| (*denial, now.duration_since(*at)))
            .filter(|(_, age)| *age < RETENTION)
            .collect()
    }
}

impl RecentDrops {
    /// Adds the content of one set or log.
    pub(crate) fn extend(&mut self, denials: &[(Denial, Duration)], view: &IndexedView) {
        self.is_truncated |= denials.len() >= DROPS_MAX as usize;
        for (denial, age) in denials {
            self.drops.push(DroppedFlow {
                client: denial.client,
                is_from_ingress: denial.is_from_ingress,
                server: denial.server,
                protocol: denial.protocol,
                is_egress: denial.direction == Direction::Egress,
                age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                policies: causes(denial, view),
            });
        }
    }
}

/// The policies that deny a connection now.
fn causes(denial: &Denial, view: &IndexedView) -> Vec<String> {
    let mut from = view.end_at(denial.client);
    if denial.is_from_ingress {
        // The ingress Pods of all nodes have the same labels.
        from.pod = of_namespace(&view.pods, ingress_names::NAMESPACE)
            .find(|(key, _)| key.name.starts_with(ingress_names::CONTROLLER));
    }
    let to = view.end_at(denial.server.ip());
    let target = Target {
        protocol: Some(denial.protocol),
        port: denial.server.port(),
    };

    let connection = Connection::new(from, to, target);
    if let Some(denied) = view
        .tiers
        .evaluate_direction(view, denial.direction, connection)
        .denial()
    {
        return denied.causes.iter().map(ToString::to_string).collect();
    }

    let isolated = match denial.direction {
        Direction::Egress => from,
        Direction::Ingress => to,
    };
    let Some((key, pod)) = isolated.pod else {
        return Vec::new();
    };
    view.isolating(key, pod, denial.direction)
        .map(|(policy, _)| policy.to_string())
        .collect()
}

/// Reads one set of the calling thread's network namespace. Returns each denial with its age.
pub(crate) fn read_set(
    socket: &mut Socket,
    family: Family,
    direction: Direction,
) -> Result<Vec<(Denial, Duration)>, Error> {
    let found = RefCell::new(Vec::new());
    let read = socket.elements(
        &layout::table(family),
        layout::drops(direction),
        || found.borrow_mut().clear(),
        |element| {
            if let Some(denial) = decode(family, direction, element) {
                found.borrow_mut().push(denial);
            }
        },
    );

    match read {
        // The set exists only while a pod is isolated in that direction.
        Err(error) if error.errno() != Some(Errno::ENOENT) => Err(error),
        _ => Ok(found.into_inner()),
    }
}

fn decode(family: Family, direction: Direction, element: ObservedElement<'_>) -> Option<(Denial, Duration)> {
    let mut fields = Fields(element.key);
    let client = fields.ip(family == Family::Ip6)?;
    let server = fields.ip(family == Family::Ip6)?;
    let protocol = fields.proto().and_then(Protocol::from_number)?;
    let port = fields.port()?;
    let expires_ms = element.expires_ms?;

    let denial = Denial {
        client,
        is_from_ingress: false,
        server: SocketAddr::new(server, port),
        protocol,
        direction,
    };
    let age = RETENTION.saturating_sub(Duration::from_millis(expires_ms));
    Some((denial, age))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(port: u16) -> Denial {
        Denial {
            client: [10, 0, 0, 1].into(),
            is_from_ingress: false,
            server: ([10, 0, 0, 2], port).into(),
            protocol: Protocol::Tcp,
            direction: Direction::Ingress,
        }
    }

    #[test]
    fn the_log_is_bounded_and_expires() {
        let log = DenialLog::default();
        let start = Instant::now();

        for port in 0..2000 {
            log.record(denial(port), start);
        }
        assert_eq!(log.recent(start).len(), DROPS_MAX as usize);

        // A full log still refreshes its entries, and has room again when the others expire.
        log.record(denial(7), start + RETENTION / 2);
        assert_eq!(log.recent(start + RETENTION), [(denial(7), RETENTION / 2)]);
        log.record(denial(3000), start + RETENTION);
        assert_eq!(log.recent(start + RETENTION).len(), 2);
    }
}
