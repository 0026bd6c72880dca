//! Steps and checks that concern several servers.

use anyhow::ensure;
use svcnet_e2e::managed_etcd::{Phase, REJOIN_REMEDY, Report};

use super::api::Writer;
use super::host::Host;
use super::sandbox::poll;

/// The servers `s1` to `s3` of a new cluster.
#[track_caller]
pub(super) fn three_servers() -> [Host; 3] {
    let mut servers = [1, 2, 3].map(Host::server);
    servers[0].start(&["--cluster-init"]);
    join_together(&mut servers);
    servers
}

/// Lets the second and the third server join the first at the same time.
#[track_caller]
pub(super) fn join_together(servers: &mut [Host; 3]) {
    let [first, second, third] = servers;
    let token = first.servers_token();
    second.spawn_joiner(first, &token, &[]);
    third.spawn_joiner(first, &token, &[]);

    second.await_ready();
    third.await_ready();
    await_members(&[&*first, &*second, &*third]);
}

/// Waits until each of these servers reports that they are the only members, and all healthy voters. Returns
/// the report of the first.
#[track_caller]
pub(super) fn await_members(servers: &[&Host]) -> Report {
    let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
    let mut reports = Vec::new();
    for server in servers {
        reports.push(poll(
            &format!("{} has the members {names:?}", server.name),
            || {
                let report = server.members()?;
                ensure!(report.consists_of(&names), "{report:?}");
                Ok(report)
            },
        ));
    }
    reports.swap_remove(0)
}

pub(super) fn start_writers(servers: &[Host; 3]) -> [Writer; 3] {
    servers.each_ref().map(|server| Writer::start(server.api()))
}

/// Waits until the servers are the members and take writes, and asserts that each has all acknowledged ones.
#[track_caller]
pub(super) fn assert_working(servers: &[Host; 3], writers: &[Writer; 3]) {
    await_members(&servers.each_ref());
    for writer in writers {
        writer.await_write();
    }
    for server in servers {
        assert_stored(server, writers);
    }
}

#[track_caller]
pub(super) fn assert_stored(server: &Host, writers: &[Writer]) {
    for writer in writers {
        writer.assert_stored(&server.api());
    }
}

/// Waits until a server exits because of `reason`. It must have stopped its etcd, and kept the data.
#[track_caller]
pub(super) fn await_exclusion(server: &mut Host, reason: &str) {
    server.await_failure(REJOIN_REMEDY);
    let name = &server.name;
    assert!(server.log().contains(reason), "{name} does not report {reason:?}");
    assert_eq!(server.etcd.phase(), Some(Phase::Excluded), "{name}");
    assert_eq!(server.etcd.pid(), None, "the etcd of {name}");
    assert!(
        server.etcd.file("data/member/wal").exists(),
        "{name} has deleted its data"
    );
}
