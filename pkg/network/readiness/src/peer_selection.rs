//! Selects the peers of a round.

use std::net::IpAddr;

use crate::failures::Failures;
use crate::target::{PeerAddresses, Peers, ProbeTarget};
use crate::view::View;

/// Peers in a round. With 1,000 nodes, each is probed every 100 seconds.
const PEERS_MAX: usize = 100;

/// The next peers by name after `cursor`, plus all that did not reply last time.
pub(crate) fn next(view: &View, failures: &Failures, cursor: &mut String) -> Peers {
    let names: Vec<&String> = view.peers().map(|(name, _)| name).collect();
    let start = names.partition_point(|name| *name <= &*cursor);

    let mut peers = unresponsive(view, failures);
    for &name in names.iter().cycle().skip(start).take(names.len().min(PEERS_MAX)) {
        cursor.clone_from(name);
        if !peers.iter().any(|known| known.node == *name)
            && let Some(peer) = view.peer(name)
        {
            let first = peer.addresses.iter().copied().take(1).collect();
            peers.push(PeerAddresses {
                node: name.clone(),
                addresses: first,
            });
        }
    }

    peers
}

/// The peers that did not reply last time, with all their addresses.
pub(crate) fn unresponsive(view: &View, failures: &Failures) -> Peers {
    failures
        .targets()
        .filter_map(|target| {
            let ProbeTarget::Peer { node } = target else {
                return None;
            };
            let peer = view.peer(node)?;
            Some(PeerAddresses {
                node: node.clone(),
                addresses: peer.addresses.clone(),
            })
        })
        .take(PEERS_MAX)
        .collect()
}

/// The peers of a retry: those that did not reply last time and, while the Service probe fails, the nodes
/// with the host addresses `servers`. Their tunnel may have failed since their last regular round.
pub(crate) fn for_retry(view: &View, failures: &Failures, servers: &[IpAddr]) -> Peers {
    let mut peers = unresponsive(view, failures);
    if failures
        .targets()
        .any(|target| matches!(target, ProbeTarget::Service { .. }))
    {
        for (name, peer) in view.peers() {
            let is_server = peer.host.is_some_and(|host| servers.contains(&host));
            if is_server && !peers.iter().any(|known| known.node == *name) {
                peers.push(PeerAddresses {
                    node: name.clone(),
                    addresses: peer.addresses.clone(),
                });
            }
        }
    }

    peers
}

/// Whether a peer with one of these host addresses did not reply last time. False if none of several peers
/// replied, which suggests a problem on this host.
pub(crate) fn is_any_unresponsive(view: &View, failures: &Failures, hosts: &[IpAddr]) -> bool {
    let unresponsive: Vec<Option<IpAddr>> = failures
        .targets()
        .filter_map(|target| match target {
            ProbeTarget::Peer { node } => view.peer(node),
            ProbeTarget::Service { .. } | ProbeTarget::Dns { .. } => None,
        })
        .map(|peer| peer.host)
        .collect();

    let is_isolated = unresponsive.len() > 1 && unresponsive.len() == view.peers().count();
    !is_isolated && hosts.iter().any(|host| unresponsive.contains(&Some(*host)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::time::Instant;

    use super::*;
    use crate::probes::ProbeError;
    use crate::view::tests::numbered;

    fn peer(node: &str) -> ProbeTarget {
        ProbeTarget::Peer { node: node.into() }
    }

    fn record_timeout(failures: &mut Failures, target: ProbeTarget) {
        failures.record(target, Err(ProbeError::Timeout), Instant::now());
    }

    fn names(peers: &[PeerAddresses]) -> Vec<&str> {
        peers.iter().map(|peer| peer.node.as_str()).collect()
    }

    #[test]
    fn rounds_are_bounded_and_reach_all_peers() {
        let view = numbered(1001);
        let failures = Failures::default();
        let mut cursor = String::new();
        let mut probed = BTreeSet::new();

        for _ in 0..10 {
            let round = next(&view, &failures, &mut cursor);
            assert_eq!(round.len(), PEERS_MAX);
            probed.extend(round.into_iter().map(|peer| peer.node));
        }

        assert_eq!(probed.len(), 1000);
    }

    #[test]
    fn silent_peers_are_also_probed_at_their_bridge() {
        let view = numbered(3);
        let mut failures = Failures::default();
        let mut cursor = String::new();

        record_timeout(&mut failures, peer("n0002"));
        let round = next(&view, &failures, &mut cursor);
        assert_eq!(names(&round), ["n0002", "n0001"]);
        assert_eq!(round[0].addresses.len(), 2);
        assert_eq!(round[1].addresses.len(), 1);
        assert_eq!(unresponsive(&view, &failures).len(), 1);
    }

    #[test]
    fn a_silent_server_is_the_cause_unless_all_peers_are_silent() {
        let view = numbered(4);
        let mut failures = Failures::default();
        let servers = [IpAddr::from([172, 16, 0, 2])];

        record_timeout(&mut failures, peer("n0001"));
        assert!(!is_any_unresponsive(&view, &failures, &servers));

        record_timeout(&mut failures, peer("n0002"));
        assert!(is_any_unresponsive(&view, &failures, &servers));

        record_timeout(&mut failures, peer("n0003"));
        assert!(!is_any_unresponsive(&view, &failures, &servers));
    }

    #[test]
    fn servers_are_pinged_with_each_retry_of_the_service_probe() {
        let view = numbered(4);
        let mut failures = Failures::default();
        let servers = [IpAddr::from([172, 16, 0, 2])];

        record_timeout(&mut failures, peer("n0001"));
        assert_eq!(names(&for_retry(&view, &failures, &servers)), ["n0001"]);

        let address = "10.96.0.1:443".parse().unwrap();
        record_timeout(&mut failures, ProbeTarget::Service { address });
        assert_eq!(names(&for_retry(&view, &failures, &servers)), ["n0001", "n0002"]);

        record_timeout(&mut failures, peer("n0002"));
        assert_eq!(names(&for_retry(&view, &failures, &servers)), ["n0001", "n0002"]);
    }

    #[test]
    fn a_single_node_probes_no_peers() {
        assert!(next(&numbered(1), &Failures::default(), &mut String::new()).is_empty());
    }
}
