//! Three servers form a cluster, and outlast the loss of one.

use anyhow::ensure;
use svcnet_e2e::managed_etcd::{CLIENT_PORT, Direction, MemberState, PEER_PORT, Phase};

use super::access;
use super::api::Writer;
use super::host::{Host, Role};
use super::sandbox::{self, poll};
use super::servers::{
    assert_stored, assert_working, await_members, join_together, start_writers, three_servers,
};

#[test]
fn three_servers_form_a_cluster_that_is_closed_to_others() {
    sandbox::run(|| {
        // Only a server with an agent leaves a keeper when it restarts.
        let mut servers = [Host::new(1, Role::ServerNode), Host::server(2), Host::server(3)];
        servers[0].start(&["--cluster-init"]);
        join_together(&mut servers);
        let writers = start_writers(&servers);

        assert_table_lists(&servers);
        for server in &servers {
            // An older release must not start an empty store there.
            assert!(server.path("data/store/FORMAT").exists());
        }
        access::assert_etcd_is_closed(&servers[0]);
        access::assert_ca_is_secret(&servers[0]);

        assert_restart_keeps_etcd(&mut servers[0]);
        assert_killed_etcd_returns(&mut servers[1]);
        assert_working(&servers, &writers);

        lose_server(&mut servers, &writers, 0);
    });
}

#[test]
fn any_one_of_three_servers_can_be_lost() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let writers = start_writers(&servers);
        assert_working(&servers, &writers);

        for index in 0..servers.len() {
            lose_server(&mut servers, &writers, index);
            let lost = &servers[index].name;
            let survivor = &servers[(index + 1) % servers.len()];
            survivor.await_finding("EtcdMemberFailed");
            let status = survivor.status();
            assert!(
                !status.ok && status.out.contains(&format!("svcnet etcd remove {lost}")),
                "{status:?}"
            );

            // A member founds no second cluster, whatever its flags say.
            servers[index].start(&["--cluster-init"]);
            assert_working(&servers, &writers);
        }
    });
}

#[test]
fn slow_status_does_not_count_on_a_member_that_has_just_gone_silent() {
    sandbox::run(|| {
        let [mut first, mut second] = [1, 2].map(Host::server);
        first.start(&["--cluster-init"]);
        second.join(&first);
        await_members(&[&first, &second]);
        first.await_finding("EtcdTwoMembers");

        // As after a power cut, connections time out instead of being refused.
        second.etcd.block(CLIENT_PORT, Direction::Both);
        second.etcd.block(PEER_PORT, Direction::Both);
        let status = first.status().out;
        assert!(status.contains("[EtcdQuorumLost]"), "{status}");
        assert!(!status.contains("EtcdTwoMembers"), "{status}");

        second.etcd.unblock();
        first.await_finding("EtcdTwoMembers");
    });
}

fn assert_table_lists(servers: &[Host; 3]) {
    let output = servers[2].etcd_command(&["members"]);
    let mut rows = output
        .text()
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(
        rows.next().unwrap(),
        ["NAME", "ADDRESS", "ROLE", "STATE", "VERSION", "SIZE"]
    );

    for server in servers {
        let row = rows.next().unwrap();
        assert_eq!(row[0], server.name);
        assert_eq!(row[1], server.address.to_string());
    }
}

fn assert_restart_keeps_etcd(server: &mut Host) {
    let pid = server.etcd.pid();
    assert!(pid.is_some(), "{} runs no etcd", server.name);

    server.stop();
    assert_eq!(server.etcd.pid(), pid, "etcd while its server is stopped");

    // A member needs no flag.
    server.start(&[]);
    assert_eq!(server.etcd.pid(), pid, "etcd after the restart of its server");
    assert_eq!(server.etcd.phase(), Some(Phase::Member));
}

fn assert_killed_etcd_returns(server: &mut Host) {
    let pid = server.etcd.pid();
    assert!(pid.is_some(), "{} runs no etcd", server.name);

    server.etcd.kill();
    poll("the server starts its etcd again", || {
        server.assert_running();
        ensure!(server.etcd.pid().is_some(), "none runs");
        Ok(())
    });
}

/// Powers a server off. The others must take writes, and have all earlier ones.
fn lose_server(servers: &mut [Host; 3], writers: &[Writer; 3], index: usize) {
    servers[index].power_off();
    let lost = &servers[index].name;

    for (server, writer) in servers.iter().zip(writers) {
        if server.name == *lost {
            continue;
        }

        writer.await_write();
        assert_stored(server, writers);
        let report = server.members().unwrap();
        assert_eq!(
            report.member(lost).unwrap().state,
            MemberState::Unreachable,
            "{report:?}"
        );
    }
}
