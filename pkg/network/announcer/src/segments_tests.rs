//! Nodes have two networks. Heartbeats use the first one.

use super::*;

/// All addresses are on the network `lan`, and n2 holds some of them.
fn cluster(nodes: usize, lan: u32, all: &[IpAddr]) -> Segment {
    let mut segment = Segment::new(nodes, all);
    segment.add_eth1(lan);
    segment.run(Duration::from_secs(1));

    segment.request(all[0]);
    segment.run_with_client(7000);
    assert!(segment.all_owners(all).contains(&1));
    segment
}

#[test]
fn an_answer_on_a_second_network_does_not_block_a_failover() {
    let all = addresses(8);
    let mut segment = cluster(3, ETH0, &all);

    segment.cut(1, false);
    segment.run_with_client(900);
    let during = segment.all_owners(&all);
    for (address, owner) in all.iter().zip(&during) {
        assert_eq!(segment.status(*owner, *address), Ok(()));
    }

    segment.run_with_client(20_000);
    let has_reported = segment
        .log
        .iter()
        .any(|entry| entry.host != 1 && matches!(entry.operation, Operation::Report(..)));
    assert!(!has_reported);

    segment.heal(1);
    segment.run_with_client(1000);
    assert_eq!(segment.all_owners(&all), during);
}

#[test]
fn a_holder_that_loses_the_cluster_network_gives_way_to_the_majority() {
    for needs_peers in [true, false] {
        let all = addresses(8);
        let mut segment = cluster(3, ETH1, &all);
        let before = segment.all_owners(&all);

        segment.configure(|address| address.needs_peers = needs_peers);
        segment.cut(1, false);
        segment.run_in_steps(2000, &all);
        assert_eq!(segment.all_owners(&all), before, "a short outage moves nothing");

        segment.run_in_steps(2000, &all);
        let during = segment.all_owners(&all);
        assert_eq!(during == before, !needs_peers);
        assert_eq!(during.contains(&1), !needs_peers);

        segment.run_with_client(10_000);
        segment.heal(1);
        segment.run_in_steps(2000, &all);
        assert_eq!(segment.all_owners(&all), during);
    }
}

#[test]
fn without_any_heartbeats_addresses_stay_and_still_fail_over() {
    let all = addresses(8);
    let mut segment = cluster(3, ETH1, &all);
    let before = segment.all_owners(&all);

    for host in 0..3 {
        segment.cut(host, false);
    }
    segment.run_in_steps(6000, &all);
    assert_eq!(segment.all_owners(&all), before);

    segment.kill(1);
    segment.run_in_steps(1000, &all);
    segment.all_owners(&all);
}

#[test]
fn two_holders_without_heartbeats_settle_their_dispute_on_the_link() {
    let all = addresses(8);
    let mut segment = cluster(2, ETH1, &all);

    segment.hosts[1].cut = [ETH0, ETH1].into();
    segment.run(Duration::from_secs(2));

    segment.hosts[1].cut = [ETH0].into();
    segment.run(Duration::from_secs(10));
    assert_eq!(
        segment.all_owners(&all),
        Vec::from_iter(segment.cache.values().copied())
    );
}

#[test]
fn a_holder_that_loses_only_the_network_of_its_clients_is_replaced() {
    for nodes in [2, 3] {
        let all = addresses(8);
        let mut segment = cluster(nodes, ETH1, &all);
        let before = segment.all_owners(&all);

        segment.hosts[1].cut.insert(ETH1);
        segment.run(Duration::from_secs(1));
        segment.heal(1);
        segment.run(Duration::from_secs(5));
        assert_eq!(segment.all_owners(&all), before, "a short outage moves nothing");

        segment.hosts[1].cut.insert(ETH1);
        segment.run(Duration::from_secs(4));
        let during = segment.all_owners(&all);
        assert_eq!(segment.status(1, all[0]), Err(NotAnnounced::NoLink));

        segment.run(Duration::from_secs(20));
        segment.heal(1);
        segment.run_in_steps(1000, &all);
        assert_eq!(segment.all_owners(&all), during);

        let status = segment.status(1, all[0]);
        assert!(
            matches!(status, Err(NotAnnounced::LostElection { .. })),
            "{status:?}"
        );
    }
}

#[test]
fn one_silent_witness_does_not_make_a_link_lost() {
    let all = addresses(8);
    let mut segment = Segment::new(2, &all);

    segment.add_eth1(ETH1);
    segment.configure(|address| address.scores = [(name(0).into(), 1)].into());
    segment.run(Duration::from_secs(5));

    segment.hosts[1].cut.insert(ETH1);
    segment.run(Duration::from_secs(20));
    assert_eq!(segment.all_owners(&all), [0; 8]);
}

#[test]
fn a_preferred_holder_without_a_carrier_on_the_network_of_its_clients_is_replaced() {
    let all = addresses(8);
    let mut segment = cluster(2, ETH1, &all);

    segment.configure(|address| address.scores = [(name(1).into(), 1)].into());
    segment.run(Duration::from_secs(1));

    let eth0 = segment.links(1)[..1].to_vec();
    segment.hosts[1].core.set_links(segment.now, eth0);
    segment.run_in_steps(300, &all);
    assert_eq!(segment.all_owners(&all), [0; 8]);
}

#[test]
fn a_link_that_carries_heartbeats_is_not_checked() {
    let segment = cluster(3, ETH0, &addresses(8));
    assert!(
        !segment
            .log
            .iter()
            .any(|entry| matches!(entry.operation, Operation::Check(..)))
    );
}
