//! `svcnet etcd remove`, and what becomes of the removed server.

use std::fs;

use svcnet_e2e::managed_etcd::REJOIN_REMEDY;

use super::host::{Host, Role};
use super::sandbox;
use super::servers::{
    assert_stored, assert_working, await_exclusion, await_members, start_writers, three_servers,
};

const REMOVED: &str = "its member was removed";

#[test]
fn slow_the_exclusion_is_the_only_failure_of_a_removed_node() {
    sandbox::run(|| {
        let mut first = Host::server(1);
        let mut second = Host::new(2, Role::ServerNode);
        first.start(&["--cluster-init"]);
        second.join(&first);

        first.etcd_command(&["remove", "s2"]).text();
        await_exclusion(&mut second, REMOVED);
        assert!(!second.log().contains("stopped unexpectedly"), "{}", second.log());
    });
}

#[test]
fn a_removed_leader_exits_and_can_rejoin() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let mut writers = start_writers(&servers);
        let report = await_members(&servers.each_ref());
        let leader = &report.leader().unwrap().name;
        let index = servers.iter().position(|server| server.name == *leader).unwrap();
        servers.swap(0, index);
        writers.swap(0, index);

        let [removed, second, third] = &mut servers;
        removed.assert_refused(&["rejoin"], "in use by a running server");
        second.etcd_command(&["remove", leader]).text();
        await_exclusion(removed, REMOVED);
        await_members(&[&*second, &*third]);
        writers[1].await_write();
        writers[2].await_write();
        second.await_finding("EtcdTwoMembers");
        removed.await_finding("EtcdServerExcluded");

        // No flag overrides the exclusion.
        removed.spawn(&["--cluster-init"]);
        removed.await_failure(REJOIN_REMEDY);
        removed.spawn_joiner(second, &second.servers_token(), &[]);
        removed.await_failure(REJOIN_REMEDY);

        removed.etcd_command(&["rejoin"]).text();
        removed.start(&[]);
        assert_working(&servers, &writers);
    });
}

#[test]
fn a_removal_is_refused_for_the_quorum_and_for_the_last_member() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let writers = start_writers(&servers);
        servers[0].assert_refused(&["remove", "s7"], "no member of that name");

        servers[2].power_off();
        writers[0].await_write();
        servers[0].assert_refused(&["remove", "s2"], "would lose its quorum");
        servers[0].assert_refused(&["remove", "s1"], "would lose its quorum");
        servers[2].start(&[]);
        assert_working(&servers, &writers);

        // The founder removes itself.
        let [first, second, third] = &mut servers;
        first.etcd_command(&["remove", "s1"]).text();
        await_exclusion(first, REMOVED);
        third.etcd_command(&["remove", "s2"]).text();
        await_exclusion(second, REMOVED);

        third.assert_refused(&["remove", "s3"], "it is the last member");
        await_members(&[&*third]);
        writers[2].await_write();
        assert_stored(third, &writers);
    });
}

#[test]
fn slow_a_lost_founder_is_replaced_after_its_removal() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let writers = start_writers(&servers);
        assert_working(&servers, &writers);
        let token = servers[1].servers_token();

        let [lost, second, third] = &mut servers;
        lost.wipe();
        writers[1].await_write();
        lost.spawn_joiner(second, &token, &[]);
        lost.await_failure("the name s1 is already a member");
        lost.spawn_joiner(second, &token, &["--node-name=s7"]);
        lost.await_failure("the address of this host is already a member");

        // A fourth voter beside a dead one would raise the quorum.
        let mut other = Host::server(4);
        other.spawn_joiner(second, &token, &[]);
        other.await_failure("svcnet etcd remove s1");

        third.etcd_command(&["remove", "s1"]).text();
        await_members(&[&*second, &*third]);
        lost.join(second);
        assert_working(&servers, &writers);
    });
}

#[test]
fn a_member_that_has_lost_its_data_or_missed_its_removal_can_rejoin() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let writers = start_writers(&servers);

        // With an empty etcd, the founder would forget its votes, or found a second cluster.
        servers[0].power_off();
        fs::remove_dir_all(servers[0].etcd.file("data")).unwrap();
        servers[0].spawn(&["--cluster-init"]);
        servers[0].await_failure("svcnet etcd remove s1");
        assert_eq!(servers[0].etcd.pid(), None);

        writers[1].await_write();
        servers[1].etcd_command(&["remove", "s1"]).text();
        servers[0].etcd_command(&["rejoin"]).text();
        servers[0].start(&["--cluster-init"]);
        assert_working(&servers, &writers);

        servers[2].power_off();
        writers[1].await_write();
        servers[2].assert_refused(&["rejoin"], "is not excluded");
        servers[1].etcd_command(&["remove", "s3"]).text();
        servers[2].spawn(&[]);
        await_exclusion(&mut servers[2], REMOVED);

        servers[2]
            .etcd_command(&["rejoin", "--server", &servers[0].url()])
            .text();
        servers[2].start(&[]);
        assert_working(&servers, &writers);
    });
}
