//! `svcnet etcd remove`, and what becomes of the removed server.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::ensure;
use serde_json::Value;
use svcnet_e2e::managed_etcd::{Phase, REJOIN_REMEDY};

use super::api::Writer;
use super::host::{Host, Role};
use super::sandbox;
use super::servers::{
    assert_stored, assert_working, await_exclusion, await_members, start_writers, three_servers,
};

const REMOVED: &str = "its member was removed";
/// etcd itself refuses a removal until the members have been connected for five seconds.
const SETTLING_TIME: Duration = Duration::from_secs(7);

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
fn slow_a_removal_is_refused_if_the_other_members_have_just_lost_their_link() {
    sandbox::run(|| {
        let servers = three_servers();
        let writers = start_writers(&servers);

        for is_leader in [true, false] {
            sleep(SETTLING_TIME);
            let report = await_members(&servers.each_ref());
            let leader = &report.leader().unwrap().name;
            let mut order = servers.each_ref();
            order.sort_by_key(|server| (server.name == *leader) != is_leader);
            let [removed, second, third] = order;

            second.etcd.block_peer(third.api_address().ip());
            third.etcd.block_peer(second.api_address().ip());
            removed.assert_refused(&["remove", &removed.name], "would lose its quorum");
            // Only this member reaches both others, so they are all healthy only if it leads again.
            if is_leader {
                await_members(&order);
            }

            second.etcd.unblock();
            third.etcd.unblock();
            assert_working(&servers, &writers);
        }
    });
}

#[test]
fn slow_a_member_that_was_just_removed_has_not_failed() {
    sandbox::run(|| {
        let [first, _second, third] = &three_servers();
        first.etcd_command(&["remove", "s3"]).text();
        // Its etcd must be gone before the first server's next observation, which comes within two seconds.
        third.etcd.kill();
        sandbox::poll("the status has two members", || {
            let status = first.status().out;
            assert!(!status.contains("EtcdMemberFailed"), "{status}");
            ensure!(status.contains("[EtcdTwoMembers]"), "{status}");
            Ok(())
        });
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

#[test]
fn slow_a_server_rejoins_after_all_its_peers_have_got_new_members() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let writers = start_writers(&servers);

        let [absent, second, third] = &mut servers;
        absent.snapshot_disk();
        writers[1].await_write();
        second.etcd_command(&["remove", "s1"]).text();
        renew_member(second, third);
        renew_member(third, second);

        absent.spawn(&[]);
        await_exclusion(absent, REMOVED);

        // The command also finds that out by itself.
        absent.roll_back_disk();
        absent.etcd_command(&["rejoin"]).text();
        absent.start(&[]);
        assert_working(&servers, &writers);
    });
}

#[test]
fn slow_a_server_whose_peers_are_gone_rejoins_at_a_named_one() {
    sandbox::run(|| {
        let [mut absent, mut former, mut new, mut newest] = [1, 2, 3, 4].map(Host::server);
        absent.start(&["--cluster-init"]);
        former.join(&absent);
        absent.snapshot_disk();
        absent.start(&[]);
        new.join(&former);
        await_members(&[&absent, &former, &new]);
        let writer = Writer::start(new.api());
        new.etcd_command(&["remove", "s2"]).text();
        await_exclusion(&mut former, REMOVED);
        newest.join(&new);
        await_members(&[&absent, &new, &newest]);

        // This disk knows only the removed server.
        absent.roll_back_disk();
        writer.await_write();
        absent.assert_refused(
            &["rejoin", "--server", &new.url()],
            "first run `svcnet etcd remove s1`",
        );

        new.etcd_command(&["remove", "s1"]).text();
        absent.assert_refused(&["rejoin"], "if the former peers are gone");
        absent.assert_refused(
            &["rejoin", "--server", &former.url()],
            "cannot list etcd's members",
        );
        absent.etcd_command(&["rejoin", "--server", &new.url()]).text();
        absent.start(&[]);
        await_members(&[&absent, &new, &newest]);
        writer.assert_stored(&absent.api());
    });
}

#[test]
fn slow_a_server_that_was_rolled_back_to_a_cluster_of_one_rejoins_with_force() {
    sandbox::run(|| {
        let [mut first, mut second, mut third] = [1, 2, 3].map(Host::server);
        first.start(&["--cluster-init"]);
        first.snapshot_disk();
        first.start(&[]);
        second.join(&first);
        third.join(&first);
        await_members(&[&first, &second, &third]);
        let writer = Writer::start(second.api());

        first.roll_back_disk();
        writer.await_write();
        let url = second.url();
        let forced = ["rejoin", "--force", "--server", &url];
        first.assert_refused(&forced, "first run `svcnet etcd remove`");

        // After the removal, no member contacts it, and it contacts none.
        second.etcd_command(&["remove", "s1"]).text();
        first.start(&[]);
        await_members(&[&first]);
        first.stop();
        // Either side could be the outdated one.
        first.assert_refused(&["rejoin", "--server", &url], "add --force and --server");

        first.etcd_command(&forced).text();
        first.start(&[]);
        await_members(&[&first, &second, &third]);
        writer.assert_stored(&first.api());
    });
}

#[test]
fn slow_an_interrupted_joiner_rejoins_once_it_is_no_member() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let writers = start_writers(&servers);

        // The state of a joiner that has lost power just before it recorded its promotion.
        let [first, _, joiner] = &mut servers;
        joiner.power_off();
        let mut state: Value = serde_json::from_str(&joiner.etcd.state()).unwrap();
        state["phase"] = "joining".into();
        fs::write(joiner.etcd.file("state.json"), state.to_string()).unwrap();
        assert_eq!(joiner.etcd.phase(), Some(Phase::Joining));
        writers[0].await_write();
        joiner.assert_refused(&["rejoin"], "is not excluded");

        first.etcd_command(&["remove", "s3"]).text();
        joiner.etcd_command(&["rejoin"]).text();
        joiner.start(&[]);
        assert_working(&servers, &writers);
    });
}

/// Gives `server` a new member at the same address. `other` is the only other member.
#[track_caller]
fn renew_member(server: &mut Host, other: &Host) {
    other.etcd_command(&["remove", &server.name]).text();
    await_exclusion(server, REMOVED);
    server.etcd_command(&["rejoin"]).text();
    server.start(&[]);
    await_members(&[server, other]);
}
