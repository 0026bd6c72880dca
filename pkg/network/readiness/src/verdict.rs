//! Derives faults, and this node's readiness, from failed probes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use svcnet_runtime::shared_address::SharedAddress;
use tokio::time::Instant;

use crate::cause::Cause;
use crate::failures::Failures;
use crate::status::Fault;
use crate::target::ProbeTarget;

/// If no other node replies for this long and their Leases have not expired, this node is isolated.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether this node is ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeReadiness {
    Ready,
    /// This host prevents pods from reaching Services or DNS.
    ServicesUnreachable(String),
    /// This host prevents pods from reaching other nodes.
    NodesUnreachable(String),
    /// No other node replies, for an unknown reason.
    PeersSilent(String),
    /// Another node registered this node's address first.
    AddressTaken(String),
}

impl NodeReadiness {
    /// Why the node is not ready.
    pub(crate) fn reason(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::ServicesUnreachable(reason)
            | Self::NodesUnreachable(reason)
            | Self::PeersSilent(reason)
            | Self::AddressTaken(reason) => Some(reason),
        }
    }

    /// The verdict on a node that shares its address with another one. The first one keeps the address, and
    /// is ready as long as its packets pass.
    pub(crate) fn with_shared_address(self, shared: Option<&SharedAddress>, node: &str) -> Self {
        match (self, shared) {
            (_, Some(shared)) if shared.is_taken_from(node) => Self::AddressTaken(shared.to_string()),
            (Self::PeersSilent(reason), Some(shared)) => Self::PeersSilent(format!("{reason}: {shared}")),
            (verdict, _) => verdict,
        }
    }
}

/// Groups the confirmed failures by cause. A target that is not expected to reply is a fault only if the
/// cause is on this host.
pub(crate) fn faults(
    node: &str,
    failures: &Failures,
    causes: &BTreeMap<ProbeTarget, Cause>,
    should_reply: impl Fn(&ProbeTarget) -> bool,
    now: Instant,
) -> Vec<Fault> {
    let mut faults: Vec<Fault> = Vec::new();
    for (target, streak) in failures.confirmed(now) {
        let cause = causes.get(target);
        if cause.is_none() && !should_reply(target) {
            continue;
        }

        let same = faults.iter_mut().find(|fault| match cause {
            Some(_) => fault.cause.as_ref() == cause,
            None => {
                fault.cause.is_none() && target.is_peer() && fault.subjects.iter().all(ProbeTarget::is_peer)
            }
        });
        match same {
            Some(fault) => fault.subjects.push(target.clone()),
            None => faults.push(Fault {
                node: node.to_string(),
                subjects: vec![target.clone()],
                how: streak.last_error.clone(),
                cause: cause.cloned(),
            }),
        }
    }

    faults
}

/// Whether the node is ready, given the other nodes that are expected to reply.
pub(crate) fn verdict(
    faults: &[Fault],
    failures: &Failures,
    expected: &BTreeSet<String>,
    now: Instant,
) -> NodeReadiness {
    let local: Vec<&Fault> = faults.iter().filter(|fault| is_local(fault)).collect();
    if !local.is_empty() {
        let texts: Vec<String> = local.iter().map(ToString::to_string).collect();
        let reason = texts.join("; ");
        return if local.iter().any(|fault| !fault.nodes().is_empty()) {
            NodeReadiness::NodesUnreachable(reason)
        } else {
            NodeReadiness::ServicesUnreachable(reason)
        };
    }

    let timed_out = faults
        .iter()
        .flat_map(Fault::nodes)
        .filter(|node| expected.contains(*node) && has_timed_out(node, failures, now))
        .count();
    if !expected.is_empty() && timed_out >= expected.len() {
        return NodeReadiness::PeersSilent("no other node answers pings from the pod network".to_string());
    }

    NodeReadiness::Ready
}

/// Whether this host is at fault. An unresponsive node may itself be the cause.
fn is_local(fault: &Fault) -> bool {
    fault.cause.as_ref().is_some_and(Cause::is_local) || fault.nodes().len() < fault.subjects.len()
}

/// Whether a peer has not replied for [`ISOLATION_TIMEOUT`].
fn has_timed_out(peer: &str, failures: &Failures, now: Instant) -> bool {
    failures.confirmed(now).any(|(target, streak)| {
        matches!(target, ProbeTarget::Peer { node } if node == peer)
            && now.duration_since(streak.since) >= ISOLATION_TIMEOUT
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probes::ProbeError;

    fn peer(name: &str) -> ProbeTarget {
        ProbeTarget::Peer {
            node: name.to_string(),
        }
    }

    fn dns() -> ProbeTarget {
        ProbeTarget::Dns {
            server: [10, 96, 0, 10].into(),
        }
    }

    fn cause() -> Cause {
        Cause::Route {
            link: "cni0".to_string(),
            network: "10.244.1.0/24".parse().unwrap(),
        }
    }

    /// Failures that began this long before `now`.
    fn failed(subjects: &[ProbeTarget], since: Duration) -> (Failures, Instant) {
        let mut failures = Failures::default();
        let start = Instant::now();
        for target in subjects {
            for _ in 0..3 {
                failures.record(target.clone(), Err(ProbeError::Timeout), start);
            }
        }
        (failures, start + since)
    }

    fn readiness(
        subjects: &[ProbeTarget],
        causes: &[(ProbeTarget, Cause)],
        seconds: u64,
        peers: &[&str],
    ) -> NodeReadiness {
        let (failures, now) = failed(subjects, Duration::from_secs(seconds));
        let faults = faults("n1", &failures, &causes.iter().cloned().collect(), |_| true, now);
        let expected = peers.iter().map(ToString::to_string).collect();
        verdict(&faults, &failures, &expected, now)
    }

    #[test]
    fn one_silent_node_is_not_held_against_this_one() {
        assert_eq!(
            readiness(&[peer("n2")], &[], 3600, &["n2", "n3"]),
            NodeReadiness::Ready
        );
        assert_eq!(readiness(&[], &[], 0, &[]), NodeReadiness::Ready);
    }

    #[test]
    fn a_node_without_any_answer_is_cut_off_once_the_others_cannot_be_down() {
        let both = [peer("n2"), peer("n3")];
        assert_eq!(readiness(&both, &[], 30, &["n2", "n3"]), NodeReadiness::Ready);
        assert!(matches!(
            readiness(&both, &[], 60, &["n2", "n3"]),
            NodeReadiness::PeersSilent(_)
        ));
    }

    #[test]
    fn an_obstacle_on_this_host_or_a_failing_service_is_a_fault_of_this_node() {
        assert!(matches!(
            readiness(&[dns()], &[], 5, &["n2", "n3"]),
            NodeReadiness::ServicesUnreachable(_)
        ));
        let found = readiness(&[peer("n2")], &[(peer("n2"), cause())], 5, &["n2", "n3"]);
        assert!(
            found.reason().is_some_and(|reason| reason.contains("cni0")),
            "{found:?}"
        );
    }

    #[test]
    fn nodes_that_share_an_address_are_not_held_against_others() {
        let shared = SharedAddress {
            address: [10, 0, 2, 15].into(),
            nodes: ["n2", "n3"].map(str::to_string).to_vec(),
        };
        let cause = Cause::SharedAddress {
            shared: shared.clone(),
        };
        let both = [peer("n2"), peer("n3")];
        let causes = both.clone().map(|peer| (peer, cause.clone()));
        let healthy = readiness(&both, &causes, 3600, &[]);

        assert_eq!(healthy.with_shared_address(None, "n1"), NodeReadiness::Ready);

        // The first one is ready while others reply, the second one never.
        let answered = readiness(&[], &[], 3600, &["n1"]);
        assert_eq!(
            answered.clone().with_shared_address(Some(&shared), "n2"),
            NodeReadiness::Ready
        );
        assert_eq!(
            answered.with_shared_address(Some(&shared), "n3"),
            NodeReadiness::AddressTaken(shared.to_string())
        );

        let unanswered = readiness(&[peer("n1")], &[], 3600, &["n1"]);
        assert!(matches!(
            unanswered.with_shared_address(Some(&shared), "n2"),
            NodeReadiness::PeersSilent(reason) if reason.contains("10.0.2.15")
        ));
    }

    #[test]
    fn failures_are_grouped_by_cause() {
        let (failures, now) = failed(
            &[dns(), peer("n2"), peer("n3"), peer("n4")],
            Duration::from_secs(5),
        );
        let causes = [(dns(), cause()), (peer("n2"), cause())].into();
        let grouped: Vec<usize> = faults("n1", &failures, &causes, |_| true, now)
            .iter()
            .map(|f| f.subjects.len())
            .collect();

        assert_eq!(grouped, [2, 2]);
    }

    #[test]
    fn a_node_that_need_not_answer_is_a_fault_only_if_this_host_drops_the_packets() {
        let (failures, now) = failed(&[peer("n2")], Duration::from_secs(5));

        let no_causes = BTreeMap::new();
        assert_eq!(faults("n1", &failures, &no_causes, |_| false, now), []);

        let causes = BTreeMap::from([(peer("n2"), cause())]);
        assert_eq!(faults("n1", &failures, &causes, |_| false, now).len(), 1);
    }
}
