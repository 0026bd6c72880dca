//! Prevents a cloned machine from running as the original node.
//!
//! A clone has the original's certificate, pod CIDR and heartbeat key. Its roles would serve the same
//! addresses and overwrite the same Node, so they must not start while the original is running.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use svcnet_model::wellknown::NAMESPACE_NODE_LEASE;
use svcnet_runtime::{Component, HostId, NameTaken};
use tokio::time::{Instant, sleep, timeout};

use crate::heartbeat::LEASE_DURATION;
use crate::node_ownership::{NodeOwnership, Owner, Renewal};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of the first request, because a node must start even while the API server is down.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a missing Lease may take to reappear. Leases exist only in the server's memory, so after a
/// restart every node recreates its own.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits while another host renews the node's Lease, and reports this in `start`.
pub async fn wait_for_other_host(client: kube::Client, node: &str, host: HostId, start: &Component) {
    let leases = Api::<Lease>::namespaced(client, NAMESPACE_NODE_LEASE);
    let mut guard = CloneGuard::new(host);
    let mut logged = None;

    loop {
        let state = match timeout(FIRST_TIMEOUT, leases.get_opt(node)).await {
            Ok(Ok(Some(lease))) => LeaseState::Lease(Renewal::of(&lease)),
            Ok(Ok(None)) => LeaseState::Missing,
            Ok(Err(_)) | Err(_) => LeaseState::Unavailable,
        };

        match guard.owner(state, Instant::now()) {
            Owner::ThisHost => return,
            Owner::Unknown => start.not_ready(format!(
                "waiting for the Lease of node {node:?} to expire: another host used this name"
            )),
            Owner::Other(host) => {
                let conflict = NameTaken::new(node, host.as_ref());
                start.not_ready(conflict.to_string());
                if logged.as_ref() != Some(&conflict) {
                    tracing::warn!("waiting: {conflict}");
                }
                logged = Some(conflict);
            }
        }

        sleep(CHECK_INTERVAL).await;
    }
}

/// The state of the node's Lease in the API.
#[derive(Debug, Clone)]
enum LeaseState {
    Lease(Renewal),
    Missing,
    Unavailable,
}

#[derive(Debug)]
struct CloneGuard {
    ownership: NodeOwnership,
    has_competitor: bool,
    /// The time since which the Lease has been missing.
    missing_since: Option<Instant>,
}

impl CloneGuard {
    fn new(host: HostId) -> Self {
        Self {
            ownership: NodeOwnership::new(host),
            has_competitor: false,
            missing_since: None,
        }
    }

    fn owner(&mut self, state: LeaseState, now: Instant) -> Owner {
        let missing_since = self.missing_since.take();
        let owner = match state {
            LeaseState::Lease(renewal) => self.ownership.owner(renewal, now, LEASE_DURATION),
            LeaseState::Missing | LeaseState::Unavailable if !self.has_competitor => Owner::ThisHost,

            LeaseState::Missing => {
                let since = missing_since.unwrap_or(now);
                self.missing_since = Some(since);
                if now.duration_since(since) > RECREATE_TIMEOUT {
                    Owner::ThisHost
                } else {
                    Owner::Unknown
                }
            }

            // The other host cannot renew its Lease either, so earlier observations do not count.
            LeaseState::Unavailable => {
                self.ownership = NodeOwnership::new(self.ownership.host.clone());
                Owner::Unknown
            }
        };

        self.has_competitor = owner != Owner::ThisHost;
        owner
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;

    use super::*;

    const OTHER: &str = "b m2 192.0.2.12";

    /// The owner after each of these observations, which are given with their time in seconds.
    fn owners(observations: &[(u64, LeaseState)]) -> Vec<Owner> {
        let mut guard = CloneGuard::new("a m1 192.0.2.11".parse().unwrap());
        let start = Instant::now();
        observations
            .iter()
            .map(|(second, state)| guard.owner(state.clone(), start + Duration::from_secs(*second)))
            .collect()
    }

    fn renewed(second: i64) -> LeaseState {
        LeaseState::Lease(Renewal {
            host: Some(OTHER.parse().unwrap()),
            time: Some(MicroTime(Timestamp::from_second(second).unwrap())),
        })
    }

    fn other() -> Owner {
        Owner::Other(Some(OTHER.parse().unwrap()))
    }

    #[test]
    fn a_node_starts_without_a_lease_or_an_api() {
        assert_eq!(owners(&[(0, LeaseState::Missing)]), [Owner::ThisHost]);
        assert_eq!(owners(&[(0, LeaseState::Unavailable)]), [Owner::ThisHost]);
    }

    #[test]
    fn a_clone_waits_while_the_server_restarts() {
        use Owner::{ThisHost, Unknown};

        let after_restarts = owners(&[
            (0, renewed(1)),
            (2, renewed(3)),
            (3, LeaseState::Missing),
            (5, renewed(6)),
            // The server restarts again.
            (60, LeaseState::Missing),
            (79, LeaseState::Missing),
            (81, LeaseState::Missing),
        ]);
        assert_eq!(
            after_restarts,
            [Unknown, other(), Unknown, other(), Unknown, Unknown, ThisHost]
        );

        // No server can renew a Lease for half a minute.
        let after_outage = owners(&[
            (0, renewed(1)),
            (2, renewed(3)),
            (3, LeaseState::Unavailable),
            (33, LeaseState::Unavailable),
            (34, renewed(3)),
            (35, renewed(35)),
        ]);
        assert_eq!(
            after_outage,
            [Unknown, other(), Unknown, Unknown, Unknown, other()]
        );
    }
}
