//! What servers keep up to date by themselves: etcd's certificates, and the addresses of its members.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use svcnet_e2e::CommandOutput;
use svcnet_e2e::managed_etcd::PEER_PORT;

use super::host::Host;
use super::sandbox::{self, poll};
use super::servers::{
    assert_stored, assert_working, await_members, join_together, start_writers, three_servers,
};

const CERTIFICATES: [&str; 3] = ["server.crt", "peer.crt", "client.crt"];

#[test]
fn slow_etcd_outlives_its_certificates_without_a_restart() {
    sandbox::run(|| {
        let mut servers = [1, 2, 3].map(Host::server);
        for server in &mut servers {
            server.settings.push("--cluster-signing-duration=30s".to_string());
        }
        servers[0].start(&["--cluster-init"]);
        join_together(&mut servers);
        let writers = start_writers(&servers);
        let pids = servers.each_ref().map(|server| server.etcd.pid());

        // After the second round, those of the first renewal have expired too.
        for _ in 0..2 {
            await_expiry(&servers);
            assert_working(&servers, &writers);
        }
        assert_eq!(servers.each_ref().map(|server| server.etcd.pid()), pids);

        // Open connections outlast their certificates. A returning member needs new ones, in both directions.
        servers[2].power_off();
        await_expiry(&servers[2..]);
        servers[2].start(&[]);
        assert_working(&servers, &writers);
        assert_eq!(servers[0].etcd.pid(), pids[0]);
        assert_eq!(servers[1].etcd.pid(), pids[1]);
    });
}

#[test]
fn slow_a_member_follows_the_address_of_its_host() {
    sandbox::run(|| {
        // The only member moves while its server is stopped. Joiners need its new address.
        let mut servers = [1, 2, 3].map(Host::server);
        servers[0].start(&["--cluster-init"]);
        servers[0].stop();
        servers[0].set_address(21);
        servers[0].start(&["--cluster-init"]);
        await_address(&servers[0], &servers[0]);
        join_together(&mut servers);
        let writers = start_writers(&servers);
        assert_working(&servers, &writers);

        servers[1].set_address(22);
        await_address(&servers[0], &servers[1]);
        assert_working(&servers, &writers);

        servers[2].power_off();
        servers[2].set_address(23);
        servers[2].start(&[]);
        await_address(&servers[1], &servers[2]);
        assert_working(&servers, &writers);

        // The two that have moved last must find each other by themselves.
        for server in &mut servers {
            server.power_off();
        }
        let [_, second, third] = &mut servers;
        second.spawn(&[]);
        third.start(&[]);
        second.await_ready();
        writers[1].await_write();
        writers[2].await_write();
        assert_stored(third, &writers);

        servers[0].start(&[]);
        await_members(&servers.each_ref());
    });
}

#[test]
fn slow_renumbered_members_may_swap_their_addresses() {
    sandbox::run(|| {
        let mut servers = three_servers();
        let [first, second, third] = &mut servers;
        let last_bytes = [third.address.octets()[3], second.address.octets()[3]];
        second.power_off();
        third.power_off();
        second.set_address(last_bytes[0]);
        third.set_address(last_bytes[1]);
        second.spawn(&[]);
        third.spawn(&[]);

        await_address(first, second);
        await_address(first, third);
        let writers = start_writers(&servers);
        assert_working(&servers, &writers);

        servers[0].power_off();
        writers[1].await_write();
        writers[2].await_write();
    });
}

#[test]
fn slow_renumbered_while_it_waits_for_a_quorum_a_server_follows() {
    sandbox::run(|| {
        let mut servers = three_servers();
        servers.iter_mut().for_each(Host::power_off);
        let [first, second, _] = &mut servers;
        first.spawn(&[]);
        first.await_finding("EtcdQuorumLost");

        first.set_address(21);
        first.await_log("restarting etcd with a new address");
        second.start(&[]);
        await_address(second, first);
    });
}

#[test]
fn slow_renumbered_all_at_once_servers_say_how_to_recover() {
    sandbox::run(|| {
        let mut servers = three_servers();
        servers.iter_mut().for_each(Host::power_off);
        let former = servers[0].address;
        for (server, last_byte) in servers.iter_mut().zip(21..) {
            server.set_address(last_byte);
            server.spawn(&[]);
        }
        poll("status reports the lost address", || {
            let status = servers[0].status();
            ensure!(
                status
                    .out
                    .contains(&format!("no longer has the address {former}")),
                "{status:?}"
            );
            Ok(())
        });

        servers[0].set_address(former.octets()[3]);
        await_address(&servers[0], &servers[1]);
        await_address(&servers[0], &servers[2]);
        await_members(&servers.each_ref());
    });
}

/// Waits until the certificates that the servers have now are expired.
fn await_expiry(servers: &[Host]) {
    let mut copies = Vec::new();
    for server in servers {
        for name in CERTIFICATES {
            let copy = server.path(&format!("earlier-{name}"));
            fs::copy(server.etcd.file("tls").join(name), &copy).unwrap();
            copies.push(copy);
        }
    }

    for copy in copies {
        poll(&format!("{} expires", copy.display()), || check_expired(&copy));
    }
}

fn check_expired(certificate: &Path) -> anyhow::Result<()> {
    let mut openssl = Command::new("openssl");
    openssl
        .args(["x509", "-noout", "-enddate", "-checkend", "0", "-in"])
        .arg(certificate);
    let output: CommandOutput = openssl.output()?.into();
    // The exit status alone would not tell an unreadable file from an expired one.
    ensure!(!output.ok && output.out.contains("notAfter="), "{output:?}");
    Ok(())
}

/// Waits until `observer` knows both URLs of a member that has moved.
#[track_caller]
fn await_address(observer: &Host, moved: &Host) {
    let peer_url = format!("https://{}:{PEER_PORT}", moved.address);
    poll(
        &format!("{} knows the new address of {}", observer.name, moved.name),
        || {
            let report = observer.members()?;
            let address = report.member(&moved.name).and_then(|member| member.address);
            ensure!(address == Some(moved.address.into()), "{report:?}");

            let state: serde_json::Value = serde_json::from_str(&observer.etcd.state())?;
            let mut members = state["members"].as_array().into_iter().flatten();
            ensure!(
                members.any(|member| member["name"] == *moved.name && member["peerUrl"] == *peer_url),
                "{state}"
            );
            Ok(())
        },
    );
}
