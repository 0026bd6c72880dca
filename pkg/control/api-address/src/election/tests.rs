use std::time::Duration;

use rand::RngExt as _;

use super::simulation::Condition::{self, *};
use super::simulation::Release::{self, Current, Earlier};
use super::simulation::{Network, TICK, unsigned};
use crate::heartbeat::Key;

const CONDITIONS: [Condition; 9] = [
    Healthy,
    ApiFails,
    ApiHangs,
    Starved,
    Paused,
    Killed,
    Isolated,
    Partitioned,
    LinkDown,
];

/// Runs a test with three converged servers and their holder, for several seeds. A failure prints its seed
/// last.
fn with_servers(test: impl Fn(&mut Network, usize)) {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut network = Network::new(seed, &[Current; 3]);
        let holder = network.holder();
        assert_eq!(network.claims, [holder]);
        network.claims.clear();

        let offset = network.random.random_range(0..400);
        network.run_ms(offset);
        test(&mut network, holder);
    }
}

fn inject_fault(network: &mut Network, host: usize, condition: Condition, milliseconds: u64) {
    network.hosts[host].condition = condition;
    network.run_ms(milliseconds);
    network.hosts[host].condition = Healthy;
}

/// Asserts that one server holds the address, and that all neighbours know it.
fn assert_converged(network: &Network) {
    let holder = network.holder();
    for (index, host) in network.hosts.iter().enumerate() {
        assert_eq!(network.kernel_has_address(index), index == holder);
        assert_eq!(host.neighbour_cache, Some(holder));
    }
}

#[test]
fn exactly_one_standby_replaces_a_silent_holder_in_time_and_keeps_the_address() {
    for condition in [Killed, Paused, Isolated, Partitioned, LinkDown] {
        with_servers(|network, holder| {
            network.hosts[holder].condition = condition;
            network.run_ms(1750);
            let [successor] = network.claims[..] else {
                panic!("{condition:?}: claims by {:?}", network.claims);
            };

            network.run_ms(3000);
            let is_still_holder = matches!(condition, Isolated | Partitioned);
            assert_eq!(
                network.kernel_has_address(holder),
                is_still_holder,
                "{condition:?}"
            );

            network.hosts[holder].condition = Healthy;
            network.run_ms(3000);
            assert_eq!(network.claims, [successor], "{condition:?}");
            assert_eq!(network.holder(), successor, "{condition:?}");
            assert_converged(network);
        });
    }
}

#[test]
fn a_holder_that_stops_has_one_successor_at_once() {
    with_servers(|network, holder| {
        network.resign(holder);
        network.run_ms(30);
        assert_ne!(network.holder(), holder);

        network.run_ms(3000);
        assert_eq!(network.claims.len(), 1);
    });
}

#[test]
fn another_standby_steps_in_for_a_dead_successor() {
    for dead in 1..3 {
        with_servers(|network, holder| {
            network.hosts[(holder + dead) % 3].condition = Killed;

            network.resign(holder);
            network.run_ms(600);

            assert_eq!(network.claims, [(holder + 3 - dead) % 3]);
        });
    }
}

#[test]
fn the_failure_of_a_standby_does_not_move_the_address() {
    for condition in [ApiFails, Starved, Paused, Isolated, LinkDown] {
        with_servers(|network, holder| {
            for milliseconds_max in [2000, 5000, 20_000] {
                let milliseconds = network.random.random_range(0..milliseconds_max);
                inject_fault(network, (holder + 1) % 3, condition, milliseconds);
                network.run_ms(3000);

                assert!(network.claims.is_empty(), "{condition:?} for {milliseconds} ms");
            }
        });
    }
}

#[test]
fn a_short_failure_of_the_holder_does_not_move_the_address() {
    for (condition, milliseconds) in [
        (ApiHangs, 3000),
        (ApiFails, 3000),
        (Starved, 3000),
        (LinkDown, 700),
    ] {
        with_servers(|network, holder| {
            inject_fault(network, holder, condition, milliseconds);
            network.run_ms(5000);

            assert!(network.claims.is_empty(), "{condition:?}");
            assert_eq!(network.hosts[holder].disconnects, 0);
        });
    }
}

#[test]
fn a_holder_whose_api_has_failed_disconnects_its_clients_and_has_one_successor() {
    for condition in [ApiFails, ApiHangs, Starved] {
        with_servers(|network, holder| {
            inject_fault(network, holder, condition, 4500);
            network.run_ms(3000);

            assert_eq!(network.claims.len(), 1);
            assert_ne!(network.holder(), holder);
            assert_eq!(network.hosts[holder].disconnects, 1);
        });
    }
}

#[test]
fn the_address_stays_while_no_server_works_and_when_all_recover() {
    for condition in [ApiFails, ApiHangs, Starved, Paused] {
        with_servers(|network, holder| {
            for host in &mut network.hosts {
                host.condition = condition;
            }
            network.run_ms(10_000);
            assert_eq!(network.kernel_has_address(holder), condition != Paused);

            // The holder is the last to recover.
            for host in &mut network.hosts {
                host.condition = Healthy;
            }
            inject_fault(network, holder, condition, 500);
            network.run_ms(5000);

            assert!(network.claims.is_empty(), "{condition:?}");
            assert_eq!(network.holder(), holder);
        });
    }
}

#[test]
fn the_only_server_keeps_the_address_unless_its_link_is_down() {
    let mut network = Network::new(0, &[Current]);

    for condition in [ApiFails, ApiHangs, Starved, Paused] {
        inject_fault(&mut network, 0, condition, 20_000);
        assert!(network.kernel_has_address(0), "{condition:?}");
        network.run_ms(1000);
    }

    inject_fault(&mut network, 0, LinkDown, 1500);
    assert!(!network.kernel_has_address(0));

    inject_fault(&mut network, 0, ApiFails, 2000);
    assert!(network.kernel_has_address(0));
}

#[test]
fn an_address_that_another_device_has_is_not_claimed() {
    let mut network = Network::new(0, &[Current]);
    network.restart(0, Current);

    for _ in 0..10 {
        network.inject_claim([4; 6]);
        network.run_ms(400);
    }
    assert!(network.holders().is_empty());

    network.run_ms(2000);
    assert_eq!(network.holders(), [0]);
}

/// The last heartbeat of a cluster with another key, which holds the same address.
fn foreign_heartbeat() -> Vec<u8> {
    let mut frame = Network::new(99, &[Current]).recording.pop().unwrap();
    *frame.last_mut().unwrap() ^= 1;
    frame
}

#[test]
fn a_second_cluster_does_not_take_the_address_when_the_first_falls_silent() {
    let mut network = Network::new(0, &[Current]);
    network.restart(0, Current);

    network.inject(&foreign_heartbeat());
    network.run_ms(120_000);
    assert!(network.holders().is_empty());
}

#[test]
fn a_second_cluster_does_not_delay_a_failover_of_the_first() {
    let foreign = foreign_heartbeat();
    with_servers(|network, holder| {
        network.hosts[holder].condition = Killed;
        for _ in 0..18 {
            network.inject(&foreign);
            network.run_ms(100);
        }
        assert_eq!(network.holders().len(), 1);
    });
}

#[test]
fn unsigned_heartbeats_neither_move_the_address_nor_delay_a_failover() {
    let key = Key::new(&[0; 32]);
    for is_healthy in [true, false] {
        let forged = unsigned([0xfe; 6], u32::MAX, is_healthy).encode(&key);
        with_servers(|network, holder| {
            for (condition, claims) in [(Healthy, 0), (Killed, 1)] {
                network.hosts[holder].condition = condition;
                for _ in 0..18 {
                    network.inject(&forged);
                    network.run_ms(100);
                }

                assert_eq!(network.claims.len(), claims);
                assert_eq!(network.holders().len(), 1);
            }
        });
    }
}

#[test]
fn replayed_heartbeats_neither_move_the_address_nor_delay_a_failover() {
    with_servers(|network, _| {
        // The recording has releases and high terms, from sessions that the restarted servers do not know.
        for _ in 0..3 {
            let holder = network.holder();
            network.resign(holder);
            network.run_ms(500);
            network.restart(holder, Current);
            network.run_ms(2000);
        }

        for index in 0..3 {
            network.restart(index, Current);
        }
        network.run_ms(5000);
        network.claims.clear();

        let holder = network.holder();
        let recording = network.recording.clone();
        for (condition, claims) in [(Healthy, 0), (Killed, 1)] {
            network.hosts[holder].condition = condition;
            for tick in 0..175 {
                for frame in recording.iter().skip(tick).step_by(175) {
                    network.inject(frame);
                }
                network.run_ms(10);
            }

            assert_eq!(network.claims.len(), claims);
            assert_eq!(network.holders().len(), 1);
        }
    });
}

#[test]
fn a_rolling_upgrade_and_its_rollback_keep_one_holder() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut network = Network::new(seed, &[Earlier; 3]);

        for release in [Current, Earlier] {
            for index in 0..3 {
                network.resign(index);
                network.run_ms(20);
                network.hosts[index].condition = Killed;
                network.run_ms(600);
                let holder = network.holder();

                network.restart(index, release);
                network.run_ms(6000);
                assert_eq!(network.holder(), holder);
                assert_converged(&network);
            }
        }
    }
}

#[test]
fn holders_of_both_releases_converge_after_a_partition() {
    for seed in 0..40 {
        println!("seed {seed}");
        let mut network = Network::new(seed, &[Current, Earlier]);

        let milliseconds = network.random.random_range(3000..12_000);
        inject_fault(&mut network, 0, Partitioned, milliseconds);
        assert_eq!(network.holders(), [0, 1]);

        network.run_ms(6000);
        assert_converged(&network);
    }
}

#[test]
fn an_earlier_release_yields_to_a_holder_that_does_not_know_about_it() {
    let mut network = Network::new(0, &[Current]);
    network.hosts.extend(Network::new(1, &[Earlier]).hosts);
    network.restart(1, Earlier);
    network.hosts[0].has_stale_membership = true;

    inject_fault(&mut network, 0, Isolated, 10_000);
    assert_eq!(network.holders(), [0, 1]);

    inject_fault(&mut network, 0, ApiFails, 3000);
    assert_eq!(network.holder(), 0);
    assert_converged(&network);
}

#[test]
fn servers_converge_after_random_faults() {
    for seed in 0..120 {
        println!("seed {seed}");
        let releases: &[Release] = match seed % 4 {
            0 => &[Current, Current],
            1 => &[Current; 4],
            2 => &[Current, Current, Earlier],
            _ => &[Current, Earlier, Earlier],
        };
        let mut network = Network::new(seed, releases);

        for _ in 0..3 {
            inject_random_faults(&mut network);
            network.run_ms(10_000);
            assert_available(&network);
        }

        for index in 0..releases.len() {
            set_condition(&mut network, index, Healthy);
        }
        network.run_ms(10_000);
        // An earlier release does not correct what a rival has announced that it never heard.
        if network.hosts[network.holder()].release == Current {
            assert_converged(&network);
        }

        network.claims.clear();
        network.run_ms(5000);
        assert!(network.claims.is_empty());
    }
}

/// Changes the servers' conditions at random, on a link that loses and reorders frames.
fn inject_random_faults(network: &mut Network) {
    network.loss = network.random.random_range(0.0..0.6);
    network.delay_max = Duration::from_millis(network.random.random_range(0..600));

    for _ in 0..4 {
        let index = network.random.random_range(0..network.hosts.len());
        let condition = CONDITIONS[network.random.random_range(0..CONDITIONS.len())];
        let is_current = network.hosts[index].release == Current;
        // Starvation stops the election of an earlier release too.
        if condition == Starved && !is_current {
            set_condition(network, index, Paused);
        } else {
            set_condition(network, index, condition);
        }

        let milliseconds = network.random.random_range(0..4000);
        network.run_ms(milliseconds);
    }

    network.loss = 0.0;
    network.delay_max = TICK;
}

fn set_condition(network: &mut Network, index: usize, condition: Condition) {
    if network.hosts[index].condition == Killed {
        network.restart(index, network.hosts[index].release);
    }
    network.hosts[index].condition = condition;
}

/// Asserts that the connected servers have one holder at most, and a working one if possible.
fn assert_available(network: &Network) {
    let conditions: Vec<Condition> = network.hosts.iter().map(|host| host.condition).collect();
    let mut holders = network.holders();
    holders.retain(|&index| !matches!(conditions[index], Isolated | Partitioned | LinkDown));

    assert!(holders.len() <= 1, "{holders:?} of {conditions:?}");
    if conditions.contains(&Healthy) {
        let has_healthy_holder = holders.iter().any(|&index| conditions[index] == Healthy);
        assert!(has_healthy_holder, "{holders:?} of {conditions:?}");
    }
}
