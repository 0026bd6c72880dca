//! A join that is refused, blocked or killed leaves no member behind, and can be repeated.

use std::fs;

use anyhow::ensure;
use rand::RngExt as _;
use svcnet_e2e::managed_etcd::{Direction, Milestone, Moment, PEER_PORT};

use super::api::Writer;
use super::host::Host;
use super::sandbox::{self, note, poll, seeded_random};
use super::servers::{await_exclusion, await_members, three_servers};

#[test]
fn a_refused_join_leaves_no_member() {
    sandbox::run(|| {
        let mut first = Host::server(1);
        let mut joiner = Host::server(2);
        first.start(&["--cluster-init"]);

        let token = first.servers_token();
        let (_, secret) = token.split_once("::").unwrap();
        let wrong_secret = format!("{token}0");
        let wrong_cluster = format!("K10{}::{secret}", "0".repeat(64));
        let join_token = first.create_token(&["--role", "join"]);
        for (token, expected) in [
            (&wrong_secret, "does not accept the token"),
            (&wrong_cluster, "belongs to another cluster"),
            (&join_token, "admits agents only"),
        ] {
            joiner.spawn_joiner(&first, token, &[]);
            assert_fails_without_trace(&mut joiner, &first, expected);
        }

        for (flag, expected) in [
            ("--cluster-cidr=10.42.0.0/16", "--cluster-cidr 10.244.0.0/16"),
            (
                "--service-cluster-ip-range=10.43.0.0/16",
                "--service-cluster-ip-range 10.96.0.0/12",
            ),
            ("--cluster-domain=other.test", "--cluster-domain cluster.local"),
            ("--node-name=s1", "the name s1 is already a member"),
        ] {
            joiner.spawn_joiner(&first, &token, &[flag]);
            assert_fails_without_trace(&mut joiner, &first, expected);
        }

        joiner.join(&first);
        await_members(&[&first, &joiner]);
    });
}

/// As a voter, such a joiner would take the quorum from the only server.
#[test]
fn slow_a_join_with_a_blocked_peer_port_leaves_no_member() {
    sandbox::run(|| {
        let mut first = Host::server(1);
        let mut joiner = Host::server(2);
        first.start(&["--cluster-init"]);
        let token = first.servers_token();
        let writer = Writer::start(first.api());

        // With only incoming connections blocked, the learner catches up over its own.
        for direction in [Direction::Outgoing, Direction::Incoming] {
            joiner.etcd.block(PEER_PORT, direction);
            joiner.spawn_joiner(&first, &token, &[]);
            assert_fails_without_trace(&mut joiner, &first, "2379 and 2380");
            joiner.etcd.unblock();
            writer.await_write();
        }

        joiner.join(&first);
        await_members(&[&first, &joiner]);
        writer.assert_stored(&joiner.api());
    });
}

/// A member refuses new ones while it considers a peer inactive, which can last although the peer works.
#[test]
fn slow_a_join_continues_with_another_member_if_one_refuses() {
    sandbox::run(|| {
        let mut servers = three_servers();
        // A joiner first queries the member with the lowest ID, which must be a follower.
        servers.sort_by_key(|server| server.etcd.member_id().unwrap());
        let leader = loop {
            let report = await_members(&servers.each_ref());
            let leader = report.leader().unwrap().name.clone();
            if leader != servers[0].name {
                break leader;
            }
            servers[0].stop();
            servers[0].etcd.kill();
            poll("another member is the leader", || {
                let report = servers[1].members()?;
                ensure!(
                    report.leader().is_some_and(|new| new.name != leader),
                    "{report:?}"
                );
                Ok(())
            });
            servers[0].start(&[]);
        };

        let [refusing, second, third] = &servers;
        let follower = if second.name == leader { third } else { second };
        let follower_id = format!("{:x}", follower.etcd.member_id().unwrap());
        let failures = || {
            let log = fs::read_to_string(refusing.etcd.log_path()).unwrap();
            log.lines()
                .filter(|line| line.contains("peer became inactive") && line.contains(&follower_id))
                .count()
        };
        let failures_before = failures();
        refusing.etcd.block_peer(follower.address.into());
        poll("the member considers its peer inactive", || {
            ensure!(failures() > failures_before, "it has logged no failure");
            Ok(())
        });

        let mut joiner = Host::server(4);
        joiner.join(refusing);
        joiner.await_log("unhealthy cluster");
        refusing.etcd.unblock();
        await_members(&[refusing, second, third, &joiner]);
    });
}

#[test]
fn slow_the_learner_of_a_killed_joiner_is_removed() {
    sandbox::run(|| {
        let mut first = Host::server(1);
        let mut joiner = Host::server(2);
        first.start(&["--cluster-init"]);
        let writer = Writer::start(first.api());

        // The firewall prevents the promotion, so that the joiner dies as a learner with data.
        joiner.etcd.block(PEER_PORT, Direction::Incoming);
        joiner.spawn_joiner(&first, &first.servers_token(), &[]);
        poll("the joiner is a learner with data", || {
            joiner.assert_running();
            let report = first.members()?;
            ensure!(report.has_learner(), "{report:?}");
            ensure!(joiner.etcd.file("data/member/wal").exists(), "it has no data");
            Ok(())
        });
        joiner.power_off();
        joiner.etcd.unblock();

        writer.await_write();
        await_members(&[&first]);

        joiner.join(&first);
        await_members(&[&first, &joiner]);
        writer.assert_stored(&joiner.api());
    });
}

#[test]
fn a_joiner_that_is_killed_as_a_voter_restores_the_quorum() {
    sandbox::run(|| {
        let mut first = Host::server(1);
        let mut joiner = Host::server(2);
        first.start(&["--cluster-init"]);
        let token = first.servers_token();
        let writer = Writer::start(first.api());
        joiner.join(&first);
        await_members(&[&first, &joiner]);

        // The time between the promotion and the commit is too short to hit, so this undoes the commit.
        joiner.power_off();
        let committed = joiner.etcd.state();
        let uncommitted = committed.replace(r#""phase":"member""#, r#""phase":"joining""#);
        assert_ne!(uncommitted, committed);
        fs::write(joiner.etcd.file("state.json"), uncommitted).unwrap();
        first.await_finding("EtcdQuorumLost");

        joiner.spawn_joiner(&first, &token, &[]);
        joiner.await_ready();
        await_members(&[&first, &joiner]);
        writer.await_write();
        writer.assert_stored(&joiner.api());
    });
}

#[test]
fn slow_a_join_can_be_killed_at_any_moment() {
    sandbox::run(|| {
        let mut random = seeded_random();
        let mut first = Host::server(1);
        let mut second = Host::server(2);
        let mut joiner = Host::server(3);
        first.start(&["--cluster-init"]);
        second.join(&first);
        let token = first.servers_token();
        let writer = Writer::start(second.api());

        for milestone in Milestone::ALL {
            let moment = Moment::after(milestone, &mut random);
            note(&format!("the join is killed {moment}"));
            joiner.spawn_joiner(&first, &token, &[]);
            joiner.etcd.await_moment(moment);
            if random.random() {
                joiner.power_off();
            } else {
                joiner.kill();
            }

            // It is a voter by now, or its learner is removed.
            poll("no learner remains", || {
                let report = first.members()?;
                ensure!(!report.has_learner(), "{report:?}");
                Ok(())
            });
            writer.await_write();

            joiner.join(&first);
            await_members(&[&first, &second, &joiner]);
            writer.assert_stored(&joiner.api());

            first.etcd_command(&["remove", &joiner.name]).text();
            await_exclusion(&mut joiner, "its member was removed");
            joiner.wipe();
        }
    });
}

/// The joiner must exit with `expected`, and must itself have undone its changes.
#[track_caller]
fn assert_fails_without_trace(joiner: &mut Host, first: &Host, expected: &str) {
    joiner.await_failure(expected);
    assert_eq!(joiner.etcd.phase(), None, "after {expected:?}");
    assert_eq!(joiner.etcd.pid(), None, "after {expected:?}");
    assert!(
        !joiner.etcd.file("tls/ca.key").exists(),
        "etcd's CA remains after {expected:?}"
    );

    let report = first.members().unwrap();
    assert!(
        report.consists_of(&[&first.name]),
        "after {expected:?}: {report:?}"
    );
}
