//! `--cluster-init` on a server with the embedded store.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use rand::RngExt as _;
use svcnet_e2e::managed_etcd::{CLIENT_PORT, Direction, Milestone, Moment, Phase};

use super::api::Writer;
use super::host::{Host, Role};
use super::objects::{Objects, create_fillers, create_service};
use super::sandbox::{self, note, poll, seeded_random};
use super::servers::await_members;

const CONVERT: &[&str] = &["--cluster-init"];

#[test]
fn a_conversion_keeps_every_object_token_and_agent() {
    sandbox::run(|| {
        let mut server = Host::server(1);
        let mut agent = Host::new(9, Role::Agent);
        server.start(&[]);
        agent.join(&server);
        let objects = Objects::create(&server);
        let token = fs::read_to_string(server.path("data/token")).unwrap();
        let writer = Writer::start(server.api());

        // The old store takes further writes, which a snapshot of the first attempt would lack.
        server.stop();
        abort_conversion(&mut server);
        server.start(&[]);
        assert_embedded(&server);
        writer.await_write();

        server.stop();
        server.start(CONVERT);
        assert_converted(&server);
        objects.assert_kept(&server);
        writer.await_write();
        writer.assert_stored(&server.api());
        assert_eq!(server.servers_token(), token.trim());

        // The agent's certificate is valid, and its watches continue in the new store.
        create_service(&server, "after");
        poll("the agent has the new Service", || {
            agent.assert_running();
            let metrics = agent.get_locally("/metrics")?;
            let count = metrics
                .lines()
                .find_map(|line| line.strip_prefix("svcnet_proxy_services "))
                .and_then(|count| count.parse::<u32>().ok());
            // `kubernetes`, `kube-dns`, `web` and the new one.
            ensure!(count == Some(4), "it has {count:?}");
            Ok(())
        });
    });
}

#[test]
fn a_killed_conversion_loses_nothing_at_a_start_with_the_flag() {
    sandbox::run(|| interrupt_after_each_milestone(CONVERT));
}

#[test]
fn a_killed_conversion_loses_nothing_at_a_start_without_the_flag() {
    sandbox::run(|| interrupt_after_each_milestone(&[]));
}

#[test]
fn a_failed_conversion_says_that_the_old_store_stays_in_use() {
    sandbox::run(|| {
        let mut server = Host::server(1);
        server.start(&[]);
        let objects = Objects::create(&server);
        server.stop();

        server.spawn(&["--cluster-init", "--etcd-path=/bin/false"]);
        server.await_failure("unchanged and stays in use");
        server.start(&[]);
        assert_embedded(&server);
        objects.assert_kept(&server);
    });
}

/// Kills a conversion that cannot reach its etcd, and so has certainly not committed. That etcd keeps
/// running.
fn abort_conversion(server: &mut Host) {
    server.etcd.block(CLIENT_PORT, Direction::Outgoing);
    server.spawn(CONVERT);
    server.etcd.await_moment(Moment {
        milestone: Milestone::EtcdStart,
        delay: Duration::ZERO,
    });
    server.kill();
    server.etcd.unblock();
    assert_eq!(server.etcd.phase(), Some(Phase::Founding));
}

/// `flags` are those of the start after the interruption. A commit is final, so each round has its own host.
fn interrupt_after_each_milestone(flags: &[&str]) {
    let mut random = seeded_random();
    for (number, milestone) in (1..).zip(Milestone::ALL) {
        let mut server = Host::server(number);
        server.start(&[]);
        create_fillers(&server, 40);
        let objects = Objects::create(&server);
        let writer = Writer::start(server.api());
        writer.await_write();
        server.stop();

        let mut moment = Moment::after(milestone, &mut random);
        if milestone == Milestone::Commit {
            // Moving the new cluster into place takes milliseconds.
            moment.delay = Duration::ZERO;
        }
        note(&format!("the conversion is killed {moment}"));
        server.spawn(CONVERT);
        server.etcd.await_moment(moment);
        if random.random() {
            server.power_off();
        } else {
            server.kill();
        }

        let is_committed = server.etcd.phase() == Some(Phase::Member);
        server.start(flags);
        if !is_committed && flags.is_empty() {
            assert_embedded(&server);
            objects.assert_kept(&server);
            writer.await_write();
            server.stop();
            server.start(CONVERT);
        }

        assert_converted(&server);
        objects.assert_kept(&server);
        writer.await_write();
        writer.assert_stored(&server.api());
    }
}

/// Nothing remains of an attempt.
#[track_caller]
fn assert_embedded(server: &Host) {
    assert_eq!(server.etcd.phase(), None);
    assert_eq!(server.etcd.pid(), None);
    assert!(!server.etcd.file("founding").exists());
    server.assert_refused(&["members"], "no member of a managed etcd");
}

/// The server is the only member, and has kept a snapshot and the old store, once.
#[track_caller]
fn assert_converted(server: &Host) {
    await_members(&[server]);

    let mut kept = Vec::new();
    for entry in fs::read_dir(server.path("data/etcd")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if name.starts_with("before-") {
            kept.push(name);
        }
    }
    assert_eq!(kept.len(), 1, "{kept:?}");

    let snapshot = fs::read(server.etcd.file(&kept[0]).join("objects.snapshot")).unwrap();
    assert!(svcnet_store::is_snapshot(&snapshot));
    assert!(server.path(&format!("data/store.{}/FORMAT", kept[0])).exists());
    // An older release refuses this format, instead of starting an empty cluster.
    assert_eq!(
        fs::read_to_string(server.path("data/store/FORMAT")).unwrap(),
        "svcnet-store etcd\n"
    );
}
