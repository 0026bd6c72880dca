//! Several announcers in simulated time.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::simulation::*;
use super::*;
use crate::inspect::{Inspections, Query};
use crate::view::NodeFault;

/// Addresses stay with their holders.
#[path = "holder_tests.rs"]
mod holders;
/// Nodes with two networks.
#[path = "segments_tests.rs"]
mod segments;
/// Nodes that are not ready.
#[path = "standby_tests.rs"]
mod standby;

#[test]
fn a_cluster_that_starts_agrees_within_moments() {
    let all = addresses(40);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_millis(90));
    let mut counts = [0; 3];
    for address in &all {
        counts[segment.owner(*address)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 5), "{counts:?}");

    let lost = segment.status((segment.owner(all[0]) + 1) % 3, all[0]);
    assert!(matches!(lost, Err(NotAnnounced::LostElection { .. })), "{lost:?}");
}

#[test]
fn a_node_alone_listens_before_it_claims() {
    let all = addresses(1);
    let mut segment = Segment::new(3, &all);

    segment.kill(1);
    segment.kill(2);
    segment.run(Duration::from_millis(390));
    assert_eq!(segment.status(0, all[0]), Err(NotAnnounced::Settling));

    segment.run(Duration::from_millis(150));
    assert_eq!(segment.owner(all[0]), 0);
}

#[test]
fn a_dead_owner_is_replaced_within_the_timeout_and_takes_nothing_when_it_returns() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(10));

    let killed_at = segment.now - segment.start;
    let lost: Vec<IpAddr> = all.iter().copied().filter(|a| segment.owner(*a) == 1).collect();
    segment.kill(1);
    segment.run(Duration::from_secs(2));

    for address in &lost {
        let owner = segment.owner(*address);
        let elapsed = segment.claimed_at(owner, *address) - killed_at;
        assert!(
            elapsed <= TIMING.timeout + PROBING + LATENCY,
            "{address} took {elapsed:?}"
        );
    }

    let after = segment.all_owners(&all);
    segment.restart(1, &all);
    segment.run_in_steps(2000, &all);
    assert_eq!(segment.all_owners(&all), after);
}

/// Makes the host prefer n2 for all addresses.
fn prefer_n2(segment: &mut Segment, host: usize, all: &[IpAddr]) {
    let mut desired = desired(host, 3, all);
    for address in desired.addresses.values_mut() {
        address.scores = [(name(1).into(), 100)].into();
    }
    segment.hosts[host].core.set_desired(desired, false);
}

/// Nodes learn of a preference one after the other, and one of an earlier release never does.
#[test]
fn a_preferred_node_takes_over_and_no_two_answer_meanwhile() {
    for legacy_host in [None, Some(0)] {
        let all = addresses(20);
        let mut segment = Segment::new(3, &all);

        segment.run(Duration::from_secs(2));
        let before: Vec<usize> = all.iter().map(|a| segment.owner(*a)).collect();

        for host in (0..3).rev().filter(|host| Some(*host) != legacy_host) {
            prefer_n2(&mut segment, host, &all);
            for _ in 0..200 {
                segment.run(Duration::from_millis(1));
                assert!(all.iter().all(|address| segment.owners(*address).len() <= 1));
            }
        }

        segment.run(Duration::from_secs(2));
        for (address, before) in all.iter().zip(before) {
            let expected = if Some(before) == legacy_host { before } else { 1 };
            assert_eq!(segment.owner(*address), expected, "{address}, {legacy_host:?}");
        }

        segment.kill(1);
        segment.run(Duration::from_secs(2));
        assert!(all.iter().all(|address| segment.owner(*address) != 1));
    }
}

/// Gives each host at most one network, and returns the owners once they have settled.
fn owners_with_networks(segment: &mut Segment, all: &[IpAddr], networks: [Option<&str>; 3]) -> Vec<usize> {
    for (host, network) in segment.hosts.iter_mut().zip(networks) {
        match network {
            Some(network) => host.core.set_networks(&[(ETH0, network.parse().unwrap())]),
            None => host.core.set_networks(&[]),
        }
    }

    segment.run_in_steps(1500, all);
    segment.all_owners(all)
}

#[test]
fn nodes_on_the_network_of_an_address_are_preferred() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);
    let on_network = Some("172.30.0.0/24");
    let off_network = Some("192.168.1.0/24");

    // Earlier releases report no networks.
    let baseline = owners_with_networks(&mut segment, &all, [None; 3]);
    for networks in [[off_network, off_network, None], [on_network; 3]] {
        assert_eq!(owners_with_networks(&mut segment, &all, networks), baseline);
    }

    let networks = [off_network, on_network, Some("fd00::/64")];
    assert_eq!(owners_with_networks(&mut segment, &all, networks), [1; 20]);

    let networks = [on_network, Some("172.16.0.0/12"), off_network];
    assert!(!owners_with_networks(&mut segment, &all, networks).contains(&2));

    // The other nodes take over, as they may be on its segment without an address there.
    let only_n2 = [off_network, on_network, off_network];
    owners_with_networks(&mut segment, &all, only_n2);
    segment.kill(1);
    assert!(!owners_with_networks(&mut segment, &all, only_n2).contains(&1));

    segment.restart(1, &all);
    assert_eq!(owners_with_networks(&mut segment, &all, only_n2), [1; 20]);

    segment.report(1, Some(NodeFault::PodNetwork), 0..3);
    segment.configure(|address| address.has_alternative = true);
    assert!(!owners_with_networks(&mut segment, &all, only_n2).contains(&1));
}

#[test]
fn a_preference_of_the_advertisement_outweighs_the_network() {
    let all = addresses(5);
    let mut segment = Segment::new(2, &all);

    segment.configure(|address| address.scores = [("n2".into(), 1)].into());
    segment.hosts[0]
        .core
        .set_networks(&[(ETH0, "172.30.0.0/24".parse().unwrap())]);
    segment.run(Duration::from_secs(2));
    assert_eq!(segment.all_owners(&all), [1; 5]);
}

#[test]
fn a_restart_within_the_timeout_moves_nothing() {
    // While another node is down, the restarted one does not get heartbeats from all of its peers.
    for down in [None, Some(0)] {
        let all = addresses(20);
        let mut segment = Segment::new(3, &all);

        if let Some(host) = down {
            segment.kill(host);
        }
        segment.run(Duration::from_secs(6));
        let before: Vec<usize> = all.iter().map(|a| segment.owner(*a)).collect();

        segment.log.clear();
        segment.hosts[2].core.send_last_heartbeat();
        segment.run(Duration::from_millis(1));
        segment.kill(2);
        segment.run(Duration::from_millis(690));
        segment.resume(2, &all);
        segment.run(Duration::from_secs(2));

        let after: Vec<usize> = all.iter().map(|a| segment.owner(*a)).collect();
        assert_eq!(after, before);

        let claims = segment
            .log
            .iter()
            .filter(|entry| entry.host != 2 && matches!(entry.operation, Operation::Claim(..)));
        assert_eq!(claims.count(), 0, "{down:?} down");
    }
}

#[test]
fn a_new_owner_announces_the_address_several_times() {
    let all = addresses(1);
    let mut segment = Segment::new(2, &all);

    segment.run(Duration::from_secs(10));

    let owner = segment.owner(all[0]);
    segment.kill(owner);
    segment.run(Duration::from_secs(10));

    let next = 1 - owner;
    let claimed = segment.claimed_at(next, all[0]);
    let announced: Vec<u128> = segment
        .log
        .iter()
        .filter(|entry| {
            entry.host == next && entry.at >= claimed && matches!(entry.operation, Operation::Announce(..))
        })
        .map(|entry| (entry.at - claimed).as_millis())
        .collect();
    assert_eq!(announced, [0, 1100, 2200, 3300, 4400]);
}

#[test]
fn a_node_whose_link_comes_back_listens_before_it_answers() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(2));
    segment.cut(0, true);
    segment.run(Duration::from_secs(2));
    assert_eq!(segment.status(0, all[0]), Err(NotAnnounced::NoLink));
    assert!(all.iter().all(|a| segment.owner(*a) != 0));

    segment.heal(0);
    for _ in 0..200 {
        segment.run(Duration::from_millis(5));
        assert!(all.iter().all(|a| segment.owners(*a).len() <= 1));
    }

    assert!(all.iter().all(|a| segment.owner(*a) != 0));
}

#[test]
fn after_a_cut_behind_a_switch_owners_announce_again() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(2));
    segment.cut(0, false);
    segment.run(Duration::from_secs(20));

    // The isolated node believes that it is alone, and claims all addresses.
    assert!(all.iter().all(|a| segment.hosts[0].core.status(*a).is_ok()));

    segment.heal(0);
    let healed = segment.now - segment.start;
    segment.run(TIMING.interval + PROBING);

    for address in &all {
        let owner = segment.owner(*address);
        let is_announced = segment.log.iter().any(|entry| {
            entry.at >= healed
                && entry.host == owner
                && matches!(entry.operation, Operation::Announce(slot) if slot.address == *address)
        });
        assert!(is_announced, "{address} was not announced again");
    }
}

#[test]
fn the_address_of_a_foreign_host_is_reported_and_not_claimed() {
    let all = addresses(1);
    let mut segment = Segment::new(1, &all);

    segment.foreign = Some(all[0]);
    segment.run(Duration::from_secs(20));
    assert!(segment.owners(all[0]).is_empty());

    let status = segment.status(0, all[0]);
    assert!(
        matches!(status, Err(NotAnnounced::AddressInUse { node: None, .. })),
        "{status:?}"
    );

    let reports = segment
        .log
        .iter()
        .filter(|entry| matches!(entry.operation, Operation::Report(..)));
    assert_eq!(reports.count(), 1, "only the first time");

    segment.foreign = None;
    segment.run(Duration::from_secs(4));
    assert_eq!(segment.owner(all[0]), 0);
}

#[test]
fn a_node_is_no_foreign_device_after_its_first_heartbeat() {
    let all = addresses(1);
    for (mac, is_foreign) in [(mac(1), false), (CLIENT_MAC, true)] {
        let mut segment = Segment::new(2, &all);
        let mut inspections = Inspections::default();
        let kind = FrameKind::Claim(all[0]);
        inspections.handle_frame(
            &segment.hosts[0].core,
            segment.now,
            ETH0,
            ReceivedFrame { mac, kind },
        );

        segment.run(TIMING.interval);
        let state = inspections.state(&segment.hosts[0].core, segment.now, &Query::default());
        assert_eq!(state.addresses[&all[0]].foreign.is_some(), is_foreign);
    }
}

#[test]
fn nodes_that_do_not_hear_each_other_do_not_both_claim() {
    let all = addresses(10);
    let mut segment = Segment::new(2, &all);

    // Neither knows the other, except by ARP.
    for (host, node) in segment.hosts.iter_mut().enumerate() {
        let alone = Desired {
            peers: BTreeMap::new(),
            ..desired(host, 2, &all)
        };
        node.core.set_desired(alone, false);
    }

    segment.cut(1, true);
    segment.run(Duration::from_millis(100));
    segment.heal(1);
    segment.run(Duration::from_secs(10));
    assert!(all.iter().all(|a| segment.owner(*a) == 0));

    let status = segment.status(1, all[0]);
    assert!(
        matches!(status, Err(NotAnnounced::AddressInUse { node: None, .. })),
        "{status:?}"
    );

    segment.kill(0);
    segment.run(Duration::from_secs(4));
    assert!(all.iter().all(|a| segment.owner(*a) == 1));
}

#[test]
fn a_node_with_an_outdated_view_is_not_a_candidate_for_unknown_addresses() {
    let all = addresses(30);
    let mut segment = Segment::new(3, &all);
    let outdated = desired(1, 3, &all[..15]);

    segment.hosts[1].core.set_desired(outdated, false);
    segment.run(Duration::from_secs(2));
    assert!(all[..15].iter().any(|a| segment.owner(*a) == 1));
    assert!(all[15..].iter().all(|a| segment.owner(*a) != 1));
}

#[test]
fn an_address_without_endpoints_is_released_by_all() {
    let all = addresses(2);
    let mut segment = Segment::new(2, &all);

    segment.run(Duration::from_secs(1));
    for host in 0..2 {
        let fewer = desired(host, 2, &all[..1]);
        segment.hosts[host].core.set_desired(fewer, false);
        segment.run(Duration::from_millis(30));
    }

    assert!(segment.owners(all[1]).is_empty());
    assert_eq!(segment.owners(all[0]).len(), 1);
}

#[derive(Debug, Clone, Copy)]
enum Disruption {
    Kill(usize),
    Restart(usize),
    Resume(usize),
    Cut(usize, bool),
    Heal(usize),
    StaleView(usize, u8),
    Report(usize, Option<NodeFault>),
    Wait(u16),
}

fn disruption() -> impl Strategy<Value = Disruption> {
    let host = 0..4usize;
    prop_oneof![
        host.clone().prop_map(Disruption::Kill),
        host.clone().prop_map(Disruption::Restart),
        host.clone().prop_map(Disruption::Resume),
        (host.clone(), any::<bool>()).prop_map(|(h, loses_carrier)| Disruption::Cut(h, loses_carrier)),
        host.clone().prop_map(Disruption::Heal),
        (host.clone(), 0..3u8).prop_map(|(h, fault)| {
            let faults = [None, Some(NodeFault::PodNetwork), Some(NodeFault::NotReady)];
            Disruption::Report(h, faults[usize::from(fault)])
        }),
        (host, 0..8u8).prop_map(|(h, known)| Disruption::StaleView(h, known)),
        (0..1500u16).prop_map(Disruption::Wait),
    ]
}

fn is_ready(segment: &Segment, host: usize) -> bool {
    let health = segment.health.get(name(host).as_str());
    health.is_none_or(|health| health.fault.is_none())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn after_any_disruption_each_address_has_exactly_one_owner(
        disruptions in proptest::collection::vec(disruption(), 0..12),
    ) {
        let all = addresses(8);
        let mut segment = Segment::new(4, &all);

        segment.run(Duration::from_millis(150));
        for disruption in disruptions {
            match disruption {
                Disruption::Kill(host) => segment.kill(host),
                Disruption::Restart(host) => segment.restart(host, &all),
                Disruption::Resume(host) => segment.resume(host, &all),
                Disruption::Cut(host, loses_carrier) => segment.cut(host, loses_carrier),
                Disruption::Heal(host) => segment.heal(host),
                Disruption::StaleView(host, known) => {
                    let outdated = Desired {
                        health: segment.health.clone(),
                        ..desired(host, 4, &all[..usize::from(known)])
                    };
                    segment.hosts[host].core.set_desired(outdated, false);
                }
                Disruption::Report(host, fault) => segment.report(host, fault, 0..4),
                Disruption::Wait(time) => segment.run(Duration::from_millis(time.into())),
            }
            segment.run(Duration::from_millis(10));
        }

        segment.run(Duration::from_secs(30));

        for address in all {
            let candidates = (0..4).filter(|host| {
                let h = &segment.hosts[*host];
                h.running && h.cut.is_empty() && h.core.desired().addresses.contains_key(&address)
            });
            let candidates: Vec<usize> = candidates.collect();
            let owners = segment.owners(address);
            prop_assert_eq!(owners.len(), candidates.len().min(1), "{} {:?}", address, owners);

            if candidates.iter().any(|host| is_ready(&segment, *host)) {
                prop_assert!(owners.iter().all(|host| is_ready(&segment, *host)), "{} {:?}", address, owners);
            }
        }
    }
}
