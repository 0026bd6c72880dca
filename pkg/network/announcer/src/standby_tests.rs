//! Which node announces an address while nodes are not ready.

use super::*;

#[test]
fn a_node_without_a_pod_network_leaves_its_addresses_to_others_until_it_has_recovered() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(2));
    let before = segment.all_owners(&all);
    segment.report(1, Some(NodeFault::PodNetwork), 0..3);
    segment.run_in_steps(200, &all);
    let during = segment.all_owners(&all);

    for (before, during) in before.iter().zip(&during) {
        assert_ne!(*during, 1, "{before} {during}");
        assert!(*before == 1 || during == before, "{before} {during}");
    }

    let lost = (0..all.len())
        .find(|i| before[*i] == 1)
        .expect("an address of n2");
    assert_eq!(segment.status(1, all[lost]), Err(NotAnnounced::NodeNotReady));

    // A restart changes nothing.
    segment.restart(1, &all);
    segment.run_in_steps(1000, &all);
    assert_eq!(segment.all_owners(&all), during);

    // A short recovery changes nothing either.
    segment.report(1, None, 0..3);
    segment.run(Duration::from_secs(14));
    assert_eq!(segment.all_owners(&all), during);
    assert_eq!(segment.status(1, all[lost]), Err(NotAnnounced::NodeNotReady));

    // Then it is a candidate again, but the holders keep their addresses.
    segment.run(Duration::from_secs(2));
    let status = segment.status(1, all[lost]);
    assert!(
        matches!(status, Err(NotAnnounced::LostElection { .. })),
        "{status:?}"
    );
    assert_eq!(segment.all_owners(&all), during);
}

#[test]
fn a_node_that_recovers_keeps_the_addresses_that_it_took_back() {
    let all = addresses(4);
    let mut segment = Segment::new(2, &all);

    segment.run(Duration::from_secs(2));
    segment.report(1, Some(NodeFault::PodNetwork), 0..2);
    segment.run(Duration::from_secs(1));

    // The other node is no candidate for a moment.
    segment.restart(0, &[]);
    segment.run(Duration::from_secs(2));
    assert_eq!(segment.all_owners(&all), [1; 4]);

    segment.report(1, None, 0..2);
    segment.restart(0, &all);
    segment.run(Duration::from_secs(30));
    assert_eq!(segment.all_owners(&all), [1; 4]);
}

#[test]
fn a_kubelet_that_restarts_moves_nothing() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(2));
    let before = segment.all_owners(&all);
    segment.report(1, Some(NodeFault::NotReady), 0..3);
    segment.run(Duration::from_secs(9));
    assert_eq!(segment.all_owners(&all), before);

    segment.report(1, None, 0..3);
    segment.run(Duration::from_secs(9));
    assert_eq!(segment.all_owners(&all), before);

    segment.report(1, Some(NodeFault::NotReady), 0..3);
    segment.run(Duration::from_secs(11));
    assert!(!segment.all_owners(&all).contains(&1));
}

#[test]
fn without_a_ready_node_the_present_owner_keeps_an_address() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(2));
    let mut owners = segment.all_owners(&all);

    for host in 0..3 {
        segment.report(host, Some(NodeFault::PodNetwork), 0..3);
        segment.run_in_steps(300, &all);
        if host == 1 {
            owners = segment.all_owners(&all);
            assert_eq!(owners, [2; 20]);
        }
    }

    segment.run(Duration::from_secs(30));
    assert_eq!(segment.all_owners(&all), owners);

    // The first node that recovers gets all addresses.
    segment.report(0, None, 0..3);
    segment.run_in_steps(300, &all);
    assert_eq!(segment.all_owners(&all), [0; 20]);

    // If it dies, one that is not ready is better than none.
    segment.kill(0);
    segment.run(Duration::from_secs(1));
    assert!(!segment.all_owners(&all).contains(&0));
}

#[test]
fn a_node_that_has_lost_the_api_learns_from_its_peers_that_it_counts_as_down() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.report(1, None, 0..3);
    segment.run(Duration::from_secs(2));
    assert!(segment.all_owners(&all).contains(&1));

    segment.report(1, Some(NodeFault::NotReady), [0, 2]);
    segment.run(Duration::from_secs(11));
    assert!(!segment.all_owners(&all).contains(&1));

    // Now the others lose the API, and do not know that it is ready again.
    segment.report(1, None, [1]);
    segment.configure(|address| address.scores = [(name(1).into(), 1)].into());
    segment.run(Duration::from_secs(16));
    assert!(segment.all_owners(&all).contains(&1));
}

/// Heartbeats do not arrive, for example because two nodes have the same address.
#[test]
fn a_node_that_is_not_ready_and_hears_nobody_lets_ready_nodes_claim_first() {
    for is_claimed in [true, false] {
        let all = addresses(10);
        let mut segment = Segment::new(2, &all);

        for (host, node) in segment.hosts.iter_mut().enumerate() {
            let mut desired = Desired {
                peers: BTreeMap::new(),
                ..desired(host, 2, &all)
            };
            for address in desired.addresses.values_mut() {
                address.has_alternative = host == 1;
            }
            node.core.set_desired(desired, false);
        }

        segment.cut(0, true);
        segment.run(Duration::from_secs(1));
        assert_eq!(segment.all_owners(&all), [1; 10]);

        if is_claimed {
            segment.heal(0);
        }
        segment.run(Duration::from_secs(5));
        assert_eq!(segment.all_owners(&all), [1; 10]);

        segment.report(1, Some(NodeFault::PodNetwork), 0..2);
        segment.run_in_steps(12_000, &all);
        let expected = if is_claimed { 0 } else { 1 };
        assert_eq!(segment.all_owners(&all), [expected; 10]);

        segment.run(Duration::from_secs(60));
        assert_eq!(segment.all_owners(&all), [expected; 10]);

        let releases = segment
            .log
            .iter()
            .filter(|entry| entry.host == 1 && matches!(entry.operation, Operation::Release(_)));
        assert_eq!(releases.count(), 10, "only once");
    }
}

/// The ready node receives the other one's heartbeats, but not the reverse.
#[test]
fn a_deaf_node_that_is_not_ready_does_not_keep_the_others_from_claiming() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.hosts[1].drops_heartbeats = true;
    for address in segment.hosts[1].core.desired.addresses.values_mut() {
        address.has_alternative = true;
    }

    segment.report(1, Some(NodeFault::PodNetwork), 0..3);
    segment.run_in_steps(15_000, &all);
    assert!(!segment.all_owners(&all).contains(&1));

    segment.run(Duration::from_secs(60));
    assert!(!segment.all_owners(&all).contains(&1));
}

#[test]
fn a_node_whose_ingress_is_not_ready_takes_only_other_addresses() {
    let all = addresses(2);
    let mut segment = Segment::new(3, &all);

    for host in &mut segment.hosts {
        for (address, desired) in &mut host.core.desired.addresses {
            desired.is_ingress = *address == all[0];
        }
    }

    segment.configure(|address| address.scores = [(name(1).into(), 100)].into());
    let without_ingress = Roles {
        ingress: Eligibility::Ineligible,
        ..Roles::default()
    };
    segment.hosts[1].core.set_roles(Roles::STARTING);
    segment.run_in_steps(1000, &all);
    assert!(!segment.all_owners(&all).contains(&1));

    segment.hosts[1].core.set_roles(without_ingress);
    segment.run_in_steps(1000, &all);
    assert_ne!(segment.owner(all[0]), 1);
    assert_eq!(segment.owner(all[1]), 1);
    assert_eq!(segment.status(1, all[0]), Err(NotAnnounced::NodeNotReady));

    segment.kill(0);
    segment.kill(2);
    segment.run(Duration::from_secs(30));
    assert!(segment.owners(all[0]).is_empty());

    segment.hosts[1].core.set_roles(Roles::default());
    segment.run(Duration::from_secs(1));
    assert_eq!(segment.all_owners(&all), [1, 1]);
}

#[test]
fn a_node_with_a_failing_role_keeps_its_addresses_and_takes_others_only_as_a_last_resort() {
    let all = addresses(20);
    let mut segment = Segment::new(3, &all);

    segment.run(Duration::from_secs(2));
    let before = segment.all_owners(&all);

    for host in &mut segment.hosts[..2] {
        host.core.set_roles(Roles {
            proxy: Eligibility::LastResort,
            ..Roles::default()
        });
    }

    segment.run_in_steps(500, &all);
    assert_eq!(segment.all_owners(&all), before);

    segment.kill(2);
    segment.run_in_steps(3000, &all);
    assert!(!segment.all_owners(&all).contains(&2));

    segment.restart(2, &all);
    segment.run_in_steps(1000, &all);
    assert_eq!(segment.all_owners(&all), before);
}
