//! Limits on open connections.
//!
//! A client can open connections without sending anything. Without limits, it could use up the process's file
//! descriptors, which DNS over TCP, the CNI socket and the API need too. So each kind of listener has a
//! limit, and each client address may use at most a quarter of it.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use svcnet_sync::Mutex;

/// The cap on file descriptors. More connections would not fit into a node's memory.
const FILES_MAX: u64 = 1 << 20;
const HEALTH_MAX: usize = 1024;

/// The limit of open file descriptors. The first call raises the soft limit, usually 1,024, to the hard
/// limit.
pub fn files_max() -> usize {
    static FILES: LazyLock<usize> = LazyLock::new(|| {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((1024, 1024));
        let desired = hard.min(FILES_MAX);
        let files = if soft < desired && setrlimit(Resource::RLIMIT_NOFILE, desired, hard).is_ok() {
            desired
        } else {
            soft.min(FILES_MAX)
        };
        usize::try_from(files).unwrap_or(usize::MAX)
    });
    *FILES
}

/// Counts the open connections of one or more listeners. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Connections(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    total_max: usize,
    client_max: usize,
    open: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
    /// Whether a refusal was logged since clients were last below the limit.
    reported: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("the client has {0} open connections, the limit for one address")]
    Client(usize),
    #[error("{0} connections are open, the limit for this listener")]
    Total(usize),
}

/// Counts as one open connection until it is dropped.
#[derive(Debug)]
pub struct Permit {
    connections: Connections,
    client: IpAddr,
}

impl Connections {
    /// Allows at most `total_max` connections, and a quarter of that from one address.
    pub fn new(total_max: usize) -> Self {
        Self(Arc::new(Inner {
            total_max,
            client_max: (total_max / 4).max(1),
            open: Mutex::default(),
        }))
    }

    /// The shared limit of all health and metrics listeners of this process.
    pub fn health() -> Self {
        static HEALTH: LazyLock<Connections> =
            LazyLock::new(|| Connections::new((files_max() / 8).min(HEALTH_MAX)));
        HEALTH.clone()
    }

    /// Counts a new connection, or refuses it and logs the first refusal.
    pub fn admit(&self, from: IpAddr) -> Result<Permit, Refused> {
        let client = client(from);
        let mut open = self.0.open.lock();
        let count = open.by_client.get(&client).copied().unwrap_or_default();

        let refused = if open.total >= self.0.total_max {
            Refused::Total(open.total)
        } else if count >= self.0.client_max {
            Refused::Client(count)
        } else {
            open.total += 1;
            open.by_client.insert(client, count + 1);
            return Ok(Permit {
                connections: self.clone(),
                client,
            });
        };

        if !open.reported {
            open.reported = true;
            tracing::warn!(src.addr = %from, reason = %refused, "refusing connections");
        }
        Err(refused)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let half = self.connections.0.total_max / 2;
        let mut open = self.connections.0.open.lock();
        open.total = open.total.saturating_sub(1);

        if let Some(count) = open.by_client.get_mut(&self.client) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                open.by_client.remove(&self.client);
            }
        }

        if open.total <= half
            && open
                .by_client
                .values()
                .all(|count| *count < self.connections.0.client_max)
        {
            open.reported = false;
        }
    }
}

/// An IPv6 host usually has a whole /64 network, which counts as one client.
fn client(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn clients_are_limited_to_a_quarter_of_the_total() {
        let connections = Connections::new(8);
        let first: Vec<_> = (0..2)
            .map(|_| connections.admit(ip("192.0.2.1")).unwrap())
            .collect();
        assert_eq!(
            connections.admit(ip("::ffff:192.0.2.1")).unwrap_err(),
            Refused::Client(2)
        );

        let others: Vec<_> = (2..8)
            .map(|n| connections.admit(ip(&format!("192.0.2.{n}"))).unwrap())
            .collect();
        assert_eq!(connections.admit(ip("192.0.2.9")).unwrap_err(), Refused::Total(8));

        drop(first);
        connections.admit(ip("192.0.2.1")).unwrap();

        drop(others);
        let open = connections.0.open.lock();
        assert!(open.by_client.is_empty());
        assert!(!open.reported);
    }

    #[test]
    fn an_ipv6_network_is_one_client() {
        let connections = Connections::new(4);
        let _permit = connections.admit(ip("2001:db8::1")).unwrap();
        assert!(connections.admit(ip("2001:db8::2")).is_err());
        assert!(connections.admit(ip("2001:db8:0:1::1")).is_ok());
    }
}
