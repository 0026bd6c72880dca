//! The loss of the quorum, `svcnet etcd reset`, and the members that a reset leaves behind.

use std::fs;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::Value;
use svcnet_e2e::managed_etcd::{MemberState, REJOIN_REMEDY, Report};

use super::api::{CONFIG_MAPS, config_map};
use super::host::Host;
use super::objects::Objects;
use super::sandbox::{self, TIMEOUT, poll};
use super::servers::{
    assert_stored, assert_working, await_exclusion, await_members, start_writers, three_servers,
};

const SUPERSEDED: &str = "the cluster was reset without it";
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

#[test]
fn a_survivor_is_reset_and_the_old_members_cannot_return() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let objects = Objects::create(&servers[0]);
        let mut writers = start_writers(&servers);
        assert_working(&servers, &writers);
        let generation = await_members(&servers.each_ref()).generation;

        // A survivor may lack the last writes of the others, so they stop before the failure.
        for writer in &mut writers {
            writer.stop();
        }
        let [first, survivor, third] = &mut servers;
        survivor.assert_refused(&["reset"], "in use by a running server");
        survivor.stop();
        survivor.assert_refused(&["reset"], "has a quorum");
        survivor.start(&[]);
        assert_stored(survivor, &writers);

        first.power_off();
        third.power_off();
        assert_outage_is_explained(survivor);

        survivor.stop();
        survivor.etcd_command(&["reset"]).text();
        survivor.start(&[]);
        assert!(await_members(&[&*survivor]).generation > generation);
        objects.assert_kept(survivor);
        assert_stored(survivor, &writers);
        survivor.api().create(CONFIG_MAPS, &config_map("after-reset"));
        let stored = survivor.api().list(CONFIG_MAPS);

        // Together, the old members have a quorum of the old cluster.
        first.spawn(&["--cluster-init"]);
        third.spawn(&[]);
        assert_exit_without_serving([&mut *first, &mut *third]);
        for old in [&mut *first, &mut *third] {
            await_exclusion(old, SUPERSEDED);
            old.spawn(&[]);
            old.await_failure(REJOIN_REMEDY);
        }
        await_members(&[&*survivor]);
        assert_eq!(survivor.api().list(CONFIG_MAPS), stored);

        rejoin_together([first, third]);
        assert_working(&servers, &start_writers(&servers));
        for server in &servers {
            assert_stored(server, &writers);
            assert!(server.api().config_map_names().contains("after-reset"));
        }
        objects.assert_kept(&servers[0]);
    });
}

#[test]
fn a_reset_from_a_snapshot_excludes_the_running_members() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let [first, second, third] = &mut servers;
        let objects = Objects::create(first).in_snapshot();
        let snapshot = first.path("snapshot").display().to_string();
        first.svcnet(&["store", "snapshot", &snapshot]).text();
        first.api().create(CONFIG_MAPS, &config_map("late"));
        let revision = first.api().revision();

        let truncated = first.path("truncated").display().to_string();
        let bytes = fs::read(&snapshot).unwrap();
        fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
        first.stop();
        first.assert_refused(
            &["reset", "--snapshot", &truncated, "--force"],
            "not a complete snapshot",
        );
        first.assert_refused(&["reset", "--snapshot", &snapshot], "has a quorum");
        await_members(&[&*first, &*second, &*third]);

        first
            .etcd_command(&["reset", "--snapshot", &snapshot, "--force"])
            .text();
        first.start(&[]);
        await_members(&[&*first]);
        objects.assert_kept(first);
        assert!(first.api().revision() > revision, "clients would miss the reset");

        // They have kept their quorum, and learn of the reset from the first server's API.
        await_exclusion(second, SUPERSEDED);
        await_exclusion(third, SUPERSEDED);
        rejoin_together([second, third]);
        assert_working(&servers, &start_writers(&servers));
        for server in &servers {
            assert!(
                !server.api().config_map_names().contains("late"),
                "{}",
                server.name
            );
        }
    });
}

#[test]
fn two_resets_from_one_snapshot_repeat_no_revision() {
    sandbox::run(|| {
        let mut server = Host::server(1);
        server.start(&["--cluster-init"]);
        let snapshot = server.path("snapshot").display().to_string();
        server.svcnet(&["store", "snapshot", &snapshot]).text();

        for _ in 0..2 {
            // These outnumber the writes of a start, which would hide repeated revisions.
            for number in 0..100 {
                let object = config_map(&format!("late-{number}"));
                server.api().create(CONFIG_MAPS, &object);
            }
            let revision = server.api().revision();

            server.stop();
            server
                .etcd_command(&["reset", "--snapshot", &snapshot, "--force"])
                .text();
            server.start(&[]);
            assert!(server.api().revision() > revision);
        }
    });
}

#[test]
fn separate_resets_are_reported_until_one_server_rejoins() {
    sandbox::run(|| {
        let mut first = Host::server(1);
        let mut second = Host::server(2);
        first.start(&["--cluster-init"]);
        second.join(&first);
        await_members(&[&first, &second]);
        // A server records the members at its next review. Until then, s2 may be recorded as a learner.
        for server in [&first, &second] {
            poll(&format!("{} has recorded two voters", server.name), || {
                let state: Value = serde_json::from_str(&server.etcd.state())?;
                let members = state["members"].as_array().into_iter().flatten();
                let voters = members.filter(|member| member["isLearner"] == false);
                ensure!(voters.count() == 2, "{state}");
                Ok(())
            });
        }

        first.power_off();
        second.power_off();
        first.etcd_command(&["reset"]).text();
        second.etcd_command(&["reset"]).text();
        first.start(&[]);
        second.start(&[]);
        first.api().create(CONFIG_MAPS, &config_map("kept"));

        for server in [&first, &second] {
            server.await_finding("EtcdClusterSplit");
            poll("the server logs the remedy", || {
                ensure!(server.log().contains("svcnet etcd rejoin --force"), "it has not");
                Ok(())
            });
        }

        let url = first.url();
        second.stop();
        second.assert_refused(&["rejoin", "--server", &url], "is not excluded");
        let own_url = second.url();
        second.assert_refused(&["rejoin", "--force", "--server", &own_url], "data is unchanged");
        second
            .etcd_command(&["rejoin", "--force", "--server", &url])
            .text();
        second.start(&[]);

        await_members(&[&first, &second]);
        assert!(second.api().config_map_names().contains("kept"));
        poll("the split is no longer reported", || {
            let status = first.status();
            ensure!(!status.out.contains("another etcd cluster"), "{status:?}");
            Ok(())
        });
    });
}

/// Checks the diagnosis of the last of three servers: while its API runs, and after restarts, when it does
/// not.
fn assert_outage_is_explained(survivor: &mut Host) {
    poll("the API reports the lost quorum", || {
        let report: Report = serde_json::from_value(survivor.api().get("/svcnet/v1/etcd")?)?;
        let mut members = report.members.iter();
        ensure!(
            members.all(|member| member.state != MemberState::Healthy),
            "{report:?}"
        );
        Ok(())
    });
    assert_status_explains_outage(survivor);
    survivor.assert_refused(&["remove", "s1"], "svcnet etcd reset");

    survivor.stop();
    survivor.spawn(&[]);
    await_waiting(survivor);
    assert_status_explains_outage(survivor);

    // An etcd that starts without a quorum serves no clients at all.
    survivor.power_off();
    survivor.spawn(&[]);
    await_waiting(survivor);
    assert_status_explains_outage(survivor);
}

fn await_waiting(server: &mut Host) {
    poll("the server logs the remedy", || {
        server.assert_running();
        ensure!(server.log().contains("svcnet etcd reset"), "it has not");
        Ok(())
    });
}

#[track_caller]
fn assert_status_explains_outage(survivor: &Host) {
    let status = poll("the status counts the survivor", || {
        let status = survivor.status();
        ensure!(status.out.contains("1 of 3 members respond"), "{status:?}");
        Ok(status)
    });
    assert!(
        !status.ok && status.out.starts_with("[EtcdQuorumLost]"),
        "{status:?}"
    );
    for expected in [
        "svcnet etcd reset",
        "member s1 has failed",
        "member s3 has failed",
    ] {
        assert!(
            status.out.contains(expected),
            "{expected:?} is missing: {status:?}"
        );
    }

    let members = survivor.etcd_command(&["members"]);
    assert!(members.out.contains("svcnet etcd reset"), "{members:?}");
    assert!(!members.out.contains("svcnet etcd remove"), "{members:?}");
}

/// Waits until the servers have exited. Their API must accept no connection until then.
fn assert_exit_without_serving(mut servers: [&mut Host; 2]) {
    let started = Instant::now();
    while servers.iter_mut().any(|server| server.exit_status().is_none()) {
        for server in &servers {
            let connection = TcpStream::connect_timeout(&server.api_address(), Duration::from_secs(1));
            assert!(connection.is_err(), "{} serves the old cluster", server.name);
        }

        assert!(started.elapsed() < TIMEOUT, "an old member keeps running");
        std::thread::sleep(PROBE_INTERVAL);
    }
}

fn rejoin_together(mut servers: [&mut Host; 2]) {
    for server in &mut servers {
        server.etcd_command(&["rejoin"]).text();
        server.spawn(&[]);
    }
    for server in servers {
        server.await_ready();
    }
}
