//! Selects the peers of a round.

use std::net::IpAddr;

use crate::failures::Failures;
use crate::target::{Peers, ProbeTarget};
use crate::view::View;

/// Peers in a round. With 1,000 nodes, each is probed every 100 seconds.
const PEERS_MAX: usize = 100;

/// The next peers by name after `cursor`, plus all that did not reply last time.
pub(crate) fn next(view: &View, failures: &Failures, cursor: &mut String) -> Peers {
    let names: Vec<&String> = view.peers().map(|(name, _)| name).collect();
    let start = names.partition_point(|name| *name <= &*cursor);

    let mut peers = silent(view, failures);
    for &name in names.iter().cycle().skip(start).take(names.len().min(PEERS_MAX)) {
        cursor.clone_from(name);
        if !peers.iter().any(|(known, _)| known == name)
            && let Some(peer) = view.peer(name)
        {
            let first = peer.addresses.iter().copied().take(1).collect();
            peers.push((name.clone(), first));
        }
    }

    peers
}

/// The peers that did not reply last time, with all their addresses.
pub(crate) fn silent(view: &View, failures: &Failures) -> Peers {
    failures
        .targets()
        .filter_map(|target| match target {
            ProbeTarget::Peer { node } => Some((node.clone(), view.peer(node)?.addresses.clone())),
            _ => None,
        })
        .take(PEERS_MAX)
        .collect()
}

/// The peers of a retry: those that did not reply last time and, while the Service probe fails, the nodes with
/// the host addresses `servers`. Their tunnel may have failed since their last regular round.
pub(crate) fn retried(view: &View, failures: &Failures, servers: &[IpAddr]) -> Peers {
    let mut peers = silent(view, failures);
    if failures
        .targets()
        .any(|target| matches!(target, ProbeTarget::Service { .. }))
    {
        for (name, peer) in view.peers() {
            let is_server = peer.host.is_some_and(|host| servers.contains(&host));
            if is_server && !peers.iter().any(|(known, _)| known == name) {
                peers.push((name.clone(), peer.addresses.clone()));
            }
        }
    }

    peers
}

/// Whether a peer with one of these host addresses did not reply last time. False if none of several peers
/// replied, which suggests a problem on this host.
pub(crate) fn is_any_silent(view: &View, failures: &Failures, hosts: &[IpAddr]) -> bool {
    let silent: Vec<Option<IpAddr>> = failures
        .targets()
        .filter_map(|target| match target {
            ProbeTarget::Peer { node } => view.peer(node),
            ProbeTarget::Service { .. } | ProbeTarget::Dns { .. } => None,
        })
        .map(|peer| peer.host)
        .collect();

    let is_isolated = silent.len() > 1 && silent.len() == view.peers().count();
    !is_isolated && hosts.iter().any(|host| silent.contains(&Some(*host)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::time::Instant;

    use super::*;
    use crate::probes::ProbeError;
    use crate::view::tests::numbered;

    #[test]
    fn rounds_are_bounded_and_reach_all_peers() {
        let (view, failures, mut cursor) = (numbered(1001), Failures::default(), String::new());
        let mut asked = BTreeSet::new();
        for _ in 0..10 {
            let round = next(&view, &failures, &mut cursor);
            assert_eq!(round.len(), PEERS_MAX);
            asked.extend(round.into_iter().map(|(name, _)| name));
        }
        assert_eq!(asked.len(), 1000);
    }

    #[test]
    fn silent_peers_are_also_probed_at_their_bridge() {
        let (view, mut failures, mut cursor) = (numbered(3), Failures::default(), String::new());
        let peer = ProbeTarget::Peer {
            node: "n0002".to_string(),
        };
        failures.record(peer, Err(ProbeError::Timeout), Instant::now());
        let round = next(&view, &failures, &mut cursor);
        let asked: Vec<(&str, usize)> = round.iter().map(|(name, at)| (name.as_str(), at.len())).collect();
        assert_eq!(asked, [("n0002", 2), ("n0001", 1)]);
        assert_eq!(silent(&view, &failures).len(), 1);
    }

    #[test]
    fn a_silent_server_is_the_cause_unless_all_peers_are_silent() {
        let (view, mut failures) = (numbered(4), Failures::default());
        let mut fail = |node: &str| {
            let peer = ProbeTarget::Peer { node: node.into() };
            failures.record(peer, Err(ProbeError::Timeout), Instant::now());
            is_any_silent(&view, &failures, &[[172, 16, 0, 2].into()])
        };
        assert_eq!(
            [fail("n0001"), fail("n0002"), fail("n0003")],
            [false, true, false]
        );
    }

    #[test]
    fn servers_are_pinged_with_each_retry_of_the_service_probe() {
        let (view, mut failures) = (numbered(4), Failures::default());
        let mut fail = |target: ProbeTarget| -> Vec<String> {
            failures.record(target, Err(ProbeError::Timeout), Instant::now());
            let peers = retried(&view, &failures, &[[172, 16, 0, 2].into()]);
            peers.into_iter().map(|(name, _)| name).collect()
        };
        let address = "10.96.0.1:443".parse().unwrap();
        assert_eq!(fail(ProbeTarget::Peer { node: "n0001".into() }), ["n0001"]);
        assert_eq!(fail(ProbeTarget::Service { address }), ["n0001", "n0002"]);
        assert_eq!(
            fail(ProbeTarget::Peer { node: "n0002".into() }),
            ["n0001", "n0002"]
        );
    }

    #[test]
    fn a_single_node_probes_no_peers() {
        assert!(next(&numbered(1), &Failures::default(), &mut String::new()).is_empty());
    }
}
