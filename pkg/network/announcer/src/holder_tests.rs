//! An address stays with its holder.

use super::*;

/// Three or two nodes, all of which hold some of the addresses and have served a client.
fn cluster(nodes: usize, all: &[IpAddr]) -> Segment {
    let mut segment = Segment::new(nodes, all);
    segment.run_with_client(6000);

    let owners = segment.all_owners(all);
    assert!((0..nodes).all(|host| owners.contains(&host)));
    segment
}

fn cached(segment: &Segment) -> Vec<usize> {
    segment.cache.values().copied().collect()
}

#[test]
fn a_holder_that_was_cut_off_briefly_gets_its_addresses_back() {
    for (nodes, outage) in [(2, 1000), (3, 1000), (3, 2300)] {
        let all = addresses(12);
        let mut segment = cluster(nodes, &all);
        let before = segment.all_owners(&all);

        segment.cut(1, false);
        segment.run_with_client(outage);
        for (address, _) in all.iter().zip(&before).filter(|(_, owner)| **owner == 1) {
            let interim = &segment.hosts[segment.owner(*address)].core;
            assert!(interim.ownership().takeovers().contains(address), "{address}");
        }

        segment.heal(1);
        segment.run_with_client(300);
        assert_eq!(segment.all_owners(&all), before, "{nodes} nodes, {outage} ms");
        assert_eq!(cached(&segment), before);
        assert!(
            segment
                .hosts
                .iter()
                .all(|host| host.core.ownership().takeovers().is_empty())
        );
    }
}

#[test]
fn after_a_long_partition_the_node_that_clients_use_keeps_an_address() {
    for nodes in [2, 3] {
        for cut in 0..nodes {
            let all = addresses(12);
            let mut segment = cluster(nodes, &all);

            segment.cut(cut, false);
            segment.run_with_client(10_000);
            let during = segment.all_owners(&all);

            segment.heal(cut);
            segment.log.clear();
            segment.run_with_client(5000);
            assert_eq!(segment.all_owners(&all), during, "n{} of {nodes}", cut + 1);

            let has_announced = segment
                .log
                .iter()
                .any(|entry| entry.host == cut && matches!(entry.operation, Operation::Announce(_)));
            assert!(!has_announced, "clients were redirected");
        }
    }
}

#[test]
fn a_node_that_returns_from_a_partition_waits_for_the_heartbeats_of_a_late_holder() {
    // The pauses in milliseconds after which the late peers are heard, one by one.
    let cases: [(usize, u64, &[u64]); 4] = [
        (3, 10_000, &[400]),
        (3, 4000, &[1000]),
        (5, 25_000, &[400]),
        (5, 10_000, &[1150, 200]),
    ];
    for (nodes, outage, pauses) in cases {
        let all = addresses(24);
        let mut segment = cluster(nodes, &all);

        segment.cut(0, false);
        segment.run_with_client(outage);
        let during = cached(&segment);

        segment.heal(0);
        segment.unresolved = (1..=pauses.len()).map(|peer| (peer, 0)).collect();
        segment.log.clear();
        for pause in pauses {
            segment.run(Duration::from_millis(*pause));
            segment.unresolved.pop_first();
        }
        segment.run_with_client(5000);

        let redirection = segment
            .log
            .iter()
            .find(|entry| entry.host == 0 && matches!(entry.operation, Operation::Announce(_)));
        assert!(
            redirection.is_none(),
            "{nodes} nodes, {outage} ms: {redirection:?}"
        );
        assert_eq!(segment.all_owners(&all), during);
    }
}

#[test]
fn a_node_that_has_started_during_a_partition_waits_for_a_late_holder() {
    let all = addresses(24);
    let mut segment = cluster(3, &all);

    segment.cut(0, false);
    segment.run_with_client(2000);
    segment.restart(0, &all);
    segment.run_with_client(10_000);

    segment.heal(0);
    segment.unresolved.insert((1, 0));
    segment.log.clear();
    segment.run(Duration::from_secs(1));
    segment.unresolved.clear();
    segment.run_with_client(5000);

    let mut own = segment.log.iter().filter(|entry| entry.host == 0);
    assert!(!own.any(|entry| matches!(entry.operation, Operation::Announce(_))));
}

#[test]
fn a_dead_node_does_not_keep_clients_from_a_returning_holder() {
    // The node has died before the partition, or with it.
    for dead_for in [6000, 0] {
        let all = addresses(24);
        let mut segment = cluster(5, &all);

        segment.kill(4);
        segment.run_with_client(dead_for);
        let before = cached(&segment);
        segment.cut(0, false);
        segment.run_with_client(1500);
        assert!(!cached(&segment).contains(&0));

        segment.heal(0);
        segment.run_with_client(300);
        let owners = segment.all_owners(&all);
        assert!(owners.contains(&0));
        for (index, cached) in cached(&segment).into_iter().enumerate() {
            if before[index] == 0 {
                assert_eq!(cached, 0, "dead for {dead_for} ms");
            }
        }

        segment.run_with_client(1700);
        assert_eq!(
            cached(&segment),
            segment.all_owners(&all),
            "dead for {dead_for} ms"
        );
    }
}

#[test]
fn a_holder_that_never_hears_a_majority_gets_its_clients_back_at_once() {
    let all = addresses(24);
    let mut segment = Segment::new(5, &all);
    (2..5).for_each(|host| segment.kill(host));
    segment.run_with_client(10_000);
    let before = cached(&segment);
    assert!(before.contains(&0));

    segment.cut(0, false);
    segment.run_with_client(1500);
    assert!(!cached(&segment).contains(&0));

    segment.heal(0);
    segment.run_with_client(300);
    assert_eq!(cached(&segment), before);
}

#[test]
fn after_a_brief_outage_only_the_addresses_of_a_late_peer_wait() {
    let all = addresses(24);
    let mut segment = cluster(3, &all);
    segment.run_with_client(6000);
    let before = cached(&segment);

    segment.cut(0, false);
    segment.run_with_client(1500);
    segment.heal(0);
    segment.unresolved.insert((1, 0));
    segment.log.clear();
    segment.run_with_client(1200);

    for (address, holder) in all.iter().zip(before) {
        let is_announced = segment.log.iter().any(|entry| {
            entry.host == 0
                && matches!(entry.operation, Operation::Announce(slot) if slot.address == *address)
        });
        assert_eq!(is_announced, holder == 0, "{address}");
    }
}

#[test]
fn a_brief_outage_at_the_end_of_a_long_partition_does_not_lift_the_wait() {
    let all = addresses(24);
    let mut segment = cluster(5, &all);

    let across = (0..2).flat_map(|near| (2..5).flat_map(move |far| [(near, far), (far, near)]));
    segment.cut(0, false);
    segment.cut(1, false);
    segment.run_with_client(10_000);
    // Only the two isolated nodes hear each other, with an interruption.
    segment.unresolved = across.collect();
    for host in 2..5 {
        segment.cut(host, false);
    }
    segment.heal(0);
    segment.heal(1);
    segment.run(Duration::from_secs(8));
    segment.cut(1, false);
    segment.run(Duration::from_secs(1));

    (1..5).for_each(|host| segment.heal(host));
    segment.log.clear();
    segment.run(Duration::from_millis(400));

    let mut own = segment.log.iter().filter(|entry| entry.host == 0);
    assert!(!own.any(|entry| matches!(entry.operation, Operation::Announce(_))));
}

#[test]
fn a_flapping_peer_does_not_suppress_announcements() {
    let all = addresses(12);
    let mut segment = cluster(3, &all);

    segment.kill(2);
    segment.unresolved.insert((1, 0));
    segment.run(Duration::from_secs(10));

    for _ in 0..5 {
        segment.unresolved.clear();
        segment.run(Duration::from_millis(200));
        segment.unresolved.insert((1, 0));
        segment.run(Duration::from_millis(1000));
    }

    // The peer flaps from the 16th second.
    let mut later = segment
        .log
        .iter()
        .filter(|entry| entry.at > Duration::from_secs(17));
    assert!(later.any(|entry| entry.host == 0 && matches!(entry.operation, Operation::Announce(_))));
}

#[test]
fn without_clients_the_majority_keeps_an_address_after_a_partition() {
    let all = addresses(12);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(3));
    segment.cut(0, false);
    segment.run(Duration::from_secs(10));
    let during = segment.all_owners(&all);

    segment.heal(0);
    segment.run(Duration::from_secs(5));
    assert_eq!(segment.all_owners(&all), during);
}

#[test]
fn a_restart_keeps_addresses_that_the_hash_would_give_to_others() {
    for down in [false, true] {
        let all = addresses(12);
        let mut segment = Segment::new(3, &all);

        segment.kill(0);
        segment.kill(2);
        segment.run(Duration::from_secs(1));
        segment.restart(0, &all);
        if !down {
            segment.restart(2, &all);
        }
        segment.run(Duration::from_secs(2));

        segment.log.clear();
        segment.kill(1);
        segment.run(Duration::from_millis(450));
        segment.resume(1, &all);
        segment.hosts[1].core.set_roles(Roles::STARTING);
        segment.run_in_steps(2000, &all);
        assert_eq!(segment.all_owners(&all), [1; 12]);
        assert!(
            segment.log.iter().all(|entry| entry.host == 1),
            "{:?}",
            segment.log
        );
    }
}

#[test]
fn a_restarted_node_does_not_resume_what_a_peer_has_taken_over() {
    for is_preferred in [false, true] {
        let all = addresses(12);
        let mut segment = cluster(3, &all);

        segment.kill(1);
        segment.run(Duration::from_secs(1));
        let during = segment.all_owners(&all);

        segment.resume(1, &all);
        if is_preferred {
            segment.configure(|address| address.scores = [(name(1).into(), 100)].into());
            segment.hosts[1].core.set_roles(Roles::STARTING);
        }

        segment.log.clear();
        segment.run_in_steps(2000, &all);
        assert_eq!(segment.all_owners(&all), during);
        assert!(
            !segment
                .log
                .iter()
                .any(|entry| matches!(entry.operation, Operation::Release(_)))
        );
    }
}

#[test]
fn a_process_that_was_paused_does_not_answer_with_its_old_state() {
    let all = addresses(12);
    let mut segment = cluster(3, &all);
    let before = segment.all_owners(&all);

    segment.kill(1);
    segment.run(Duration::from_secs(1));
    let during = segment.all_owners(&all);

    let address = all[before.iter().position(|owner| *owner == 1).unwrap()];
    let queued = ReceivedFrame {
        mac: CLIENT_MAC,
        kind: FrameKind::Request(address, Some(CLIENT)),
    };
    assert!(!segment.hosts[1].core.handle_frame(segment.now, ETH0, queued));

    segment.hosts[1].running = true;
    segment.run_in_steps(2000, &all);
    assert_eq!(segment.all_owners(&all), during);
}

#[test]
fn heartbeats_that_were_queued_during_a_pause_do_not_restore_the_old_state() {
    let all = addresses(12);
    let mut segment = cluster(2, &all);
    assert!(segment.all_owners(&all).contains(&1));

    segment.kill(1);
    let mut queued = Vec::new();
    for _ in 0..3 {
        segment.hosts[0].core.send_last_heartbeat();
        queued.extend(segment.hosts[0].core.step(segment.now).messages);
    }
    segment.run(Duration::from_secs(1));

    segment.hosts[1].running = true;
    for (_, message) in queued {
        segment.hosts[1].core.receive(segment.now, message);
        segment.run(Duration::ZERO);
        assert_eq!(segment.all_owners(&all), [0; 12]);
    }

    segment.run_in_steps(2000, &all);
    assert_eq!(segment.all_owners(&all), [0; 12]);
}

/// Whether n1 drops segments of unknown connections to the address.
fn is_dropping(segment: &Segment, address: IpAddr) -> bool {
    segment.hosts[0]
        .core
        .ownership()
        .contested()
        .any(|contested| contested == address)
}

#[test]
fn a_node_that_was_cut_off_resets_no_connections_until_clients_have_left() {
    let all = addresses(12);
    let mut segment = cluster(3, &all);
    let before = segment.all_owners(&all);
    let foreign = all[before.iter().position(|owner| *owner != 0).unwrap()];

    segment.cut(0, false);
    segment.run(Duration::from_secs(8));
    assert_eq!(segment.status(0, foreign), Ok(()));

    segment.heal(0);
    for _ in 0..500 {
        segment.run(Duration::from_millis(10));
        assert!(is_dropping(&segment, foreign));
    }

    assert!(!segment.owners(foreign).contains(&0));
    segment.run(Duration::from_secs(2));
    assert!(!is_dropping(&segment, foreign));
}

#[test]
fn an_inspection_probes_for_devices_that_have_a_held_address() {
    use crate::inspect::{Inspections, Query};

    let all = addresses(12);
    let segment = cluster(2, &all);
    let before = segment.all_owners(&all);
    let address = all[0];
    let now = segment.now;
    let holder = &segment.hosts[before[0]].core;
    let other = &segment.hosts[1 - before[0]].core;
    let query = Query {
        addresses: vec![address],
    };

    let mut inspections = Inspections::default();
    assert!(inspections.probes(other, now, &query).is_empty());

    let state = inspections
        .state(other, now, &query)
        .addresses
        .remove(&address)
        .unwrap();
    assert_eq!(state.not_announced.unwrap().name, "lost_election");

    assert_eq!(inspections.probes(holder, now, &query).len(), 1);
    assert!(inspections.probes(holder, now, &query).is_empty(), "rate limit");

    let reply = ReceivedFrame {
        mac: CLIENT_MAC,
        kind: FrameKind::ProbeReply(address),
    };
    inspections.handle_frame(holder, now, ETH0, reply);
    let state = inspections
        .state(holder, now, &query)
        .addresses
        .remove(&address)
        .unwrap();
    assert_eq!(state.links, ["eth0"]);
    assert_eq!(state.foreign.unwrap().link, "eth0");

    let later = inspections.state(holder, now + Duration::from_secs(3), &query);
    assert_eq!(later.addresses[&address].foreign, None);
}

#[test]
fn a_short_loss_of_the_carrier_moves_nothing() {
    let all = addresses(12);
    let mut segment = cluster(2, &all);

    segment.kill(0);
    segment.run(Duration::from_secs(1));
    segment.restart(0, &all);
    segment.run(Duration::from_secs(3));

    segment.cut(1, true);
    segment.run(Duration::from_millis(300));
    segment.heal(1);
    segment.run_in_steps(1000, &all);
    assert_eq!(segment.all_owners(&all), [1; 12]);
}

#[test]
fn nodes_with_different_timeouts_never_both_answer() {
    let all = addresses(12);
    let mut segment = Segment::new(3, &all);

    for (host, timeout) in [(0, 500), (1, 5000)] {
        segment.timeouts.insert(host, Duration::from_millis(timeout));
        segment.restart(host, &all);
    }

    segment.run(Duration::from_secs(2));
    for (host, pause) in [(1, 1000), (0, 1000), (2, 6000)] {
        segment.kill(host);
        segment.run_in_steps(pause, &all);
        segment.hosts[host].running = true;
        segment.run_in_steps(1000, &all);
        segment.all_owners(&all);
    }
}

/// A seeded pseudo-random number generator.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

/// Checks that each address has one holder, except for short gaps.
struct HolderCheck {
    seed: u64,
    /// When each address last had a holder.
    held_at: BTreeMap<IpAddr, Instant>,
}

impl HolderCheck {
    fn run(&mut self, segment: &mut Segment, milliseconds: u64) {
        let seed = self.seed;
        for _ in 0..milliseconds / 10 {
            segment.run(Duration::from_millis(10));
            for (address, held_at) in &mut self.held_at {
                match segment.owners(*address).len() {
                    0 => assert!(
                        segment.now - *held_at < Duration::from_millis(1400),
                        "seed {seed}: no holder"
                    ),
                    1 => *held_at = segment.now,
                    _ => panic!("seed {seed}: two holders of {address}"),
                }
            }
        }
    }
}

/// Replaces the nodes one by one, in an order and with pauses that depend on the seed.
fn rolling_update(seed: u64) {
    let mut random = SplitMix64(seed);
    let all = addresses(6);
    let mut segment = Segment::new(4, &all);
    for host in &mut segment.hosts {
        host.is_legacy = true;
    }
    segment.run(Duration::from_secs(1));

    let mut check = HolderCheck {
        seed,
        held_at: all.iter().map(|address| (*address, segment.now)).collect(),
    };

    for is_legacy in [false, true] {
        let mut rest: Vec<usize> = (0..4).collect();
        while !rest.is_empty() {
            let host = rest.remove(usize::try_from(random.below(rest.len() as u64)).unwrap());
            segment.kill(host);
            check.run(&mut segment, random.below(1500));
            segment.hosts[host].is_legacy = is_legacy;
            segment.restart(host, &all);
            check.run(&mut segment, 600 + random.below(600));
            segment.all_owners(&all);

            // Another node crashes at this step.
            let other = usize::try_from(random.below(4)).unwrap();
            segment.kill(other);
            check.run(&mut segment, random.below(1500));
            if segment.hosts[other].is_legacy {
                segment.restart(other, &all);
            } else {
                segment.resume(other, &all);
            }
            check.run(&mut segment, 600);
            segment.all_owners(&all);
        }
    }
}

#[test]
fn rolling_upgrades_and_downgrades_never_have_two_holders() {
    let seeds = std::env::var("SVCNET_SEEDS").map_or(10, |count| count.parse().unwrap());
    for seed in 0..seeds {
        rolling_update(seed);
    }
}
