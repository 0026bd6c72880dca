//! Servers that were rolled back or reinstalled, while their cluster has continued.

use std::fs;

use anyhow::ensure;
use serde_json::{Value, json};

use super::api::config_map;
use super::host::Host;
use super::manifests;
use super::sandbox::{self, poll};
use super::servers::{await_exclusion, await_members, three_servers};

fn release(number: &str) -> Value {
    let mut object = config_map("release");
    object["data"] = json!({"number": number});
    object
}

fn damage_database(server: &Host) {
    fs::write(server.etcd.file("data/member/snap/db"), vec![7; 65536]).unwrap();
}

#[track_caller]
fn await_release(server: &Host, number: &str) {
    poll(&format!("release {number} is applied"), || {
        let found = server
            .api()
            .get("/api/v1/namespaces/default/configmaps/release")?;
        ensure!(found["data"]["number"] == number, "{found}");
        Ok(())
    });
}

#[track_caller]
fn await_crash_report(server: &Host, words: &str) {
    poll(&format!("{} reports the crash", server.name), || {
        for output in [server.etcd_command(&["members"]), server.status()] {
            ensure!(
                output.out.contains("crashes at every start: ") && output.out.contains(words),
                "{output:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn a_rolled_back_server_reports_its_crash_and_reverts_no_manifest() {
    sandbox::run(|| {
        let [first, second, mut third] = three_servers();
        manifests::write(&third, "app.json", &[release("1")]);
        await_release(&third, "1");
        third.snapshot_disk();

        manifests::write(&third, "app.json", &[release("2"), config_map("newer")]);
        third.start(&[]);
        third.await_log("objects=2");

        // A rolled-back member crashes only until the next election, which a busy machine may cause.
        third.roll_back_disk();
        damage_database(&third);
        third.start(&[]);
        third.await_log("app.json: not applied");
        await_crash_report(&third, "`svcnet etcd rejoin`");
        await_crash_report(&first, "`svcnet etcd remove s3`");

        first.etcd_command(&["remove", "s3"]).text();
        await_exclusion(&mut third, "its member was removed");
        third.etcd_command(&["rejoin"]).text();
        third.start(&[]);
        third.await_log("app.json: not applied");
        await_members(&[&first, &second, &third]);
        await_release(&first, "2");
        assert!(first.api().config_map_names().contains("newer"));

        // The same content is an edit if the user writes it, even while the server is stopped.
        manifests::write(&third, "app.json", &[release("3")]);
        await_release(&first, "3");
        third.stop();
        manifests::write(&third, "app.json", &[release("1")]);
        third.start(&[]);
        await_release(&first, "1");

        // A reinstalled server gets its files one by one, and the second is outdated.
        manifests::write(&first, "app.json", &[release("1")]);
        first.await_log("objects=1");
        third.stop();
        fs::remove_dir_all(third.path("data/manifests")).unwrap();
        fs::remove_file(third.path("data/manifests.generation")).unwrap();
        third.start(&[]);
        // The first version is held back if the server finds it at its start.
        manifests::write(&third, "other.json", &[config_map("a")]);
        third.await_log("other.json");
        manifests::write(&third, "other.json", &[config_map("a"), config_map("b")]);
        third.await_log("objects=2");
        manifests::write(&third, "app.json", &[release("2")]);
        third.await_log("app.json: not applied");
        await_release(&first, "1");
    });
}

#[test]
fn the_crashes_of_a_service_are_reported_and_a_snapshot_repairs_a_sole_member() {
    sandbox::run(|| {
        let mut server = Host::server(1);
        let data_dir = format!("--data-dir={}", server.path("data").display());
        let snapshot = server.path("saved").display().to_string();
        server.start(&["--cluster-init"]);
        server.svcnet(&["store", "snapshot", &snapshot, &data_dir]).text();
        server.power_off();
        damage_database(&server);

        for _ in 0..2 {
            let output = server.etcd_command(&["run"]);
            assert!(
                !output.ok && output.out.contains("invalid database"),
                "{output:?}"
            );
        }
        await_crash_report(&server, "invalid database");
        await_crash_report(&server, "`svcnet etcd reset --force --snapshot FILE`");

        server
            .etcd_command(&["reset", "--force", "--snapshot", &snapshot])
            .text();
        server.start(&[]);
        assert!(!server.etcd_command(&["members"]).text().contains("crashes"));
    });
}

#[test]
fn a_reinstalled_first_server_founds_no_second_cluster() {
    sandbox::run(|| {
        let [mut first, second, third] = three_servers();
        first.wipe();
        first.spawn(&["--cluster-init"]);
        first.await_failure("`svcnet etcd remove s1`");

        // Nobody dials a removed member, but the host remembers.
        second.etcd_command(&["remove", "s1"]).text();
        first.spawn(&["--cluster-init"]);
        first.await_failure("another cluster exists");
        let refusal = fs::read_to_string(first.etcd.file("refusal.txt")).unwrap();
        assert!(refusal.starts_with("another cluster exists"), "{refusal}");

        first.spawn_joiner(&second, &second.servers_token(), &["--cluster-init=false"]);
        first.await_ready();
        await_members(&[&first, &second, &third]);
    });
}

#[test]
fn a_deliberate_second_cluster_does_not_get_the_api_address() {
    const FLAGS: [&str; 2] = ["--cluster-init", "--api-address=172.30.0.100"];
    const BARRED: &str = "another cluster on eth0 had it first";

    sandbox::run(|| {
        let [mut first, mut second] = [1, 2].map(Host::server);
        first.start(&FLAGS);
        first.await_log("holds the API address");
        second.spawn(&FLAGS);
        second.await_failure("a server has answered at the API address");

        second.etcd_command(&["allow-new-cluster"]).text();
        // Its kubeconfig points to the first cluster, so the test cannot use its API.
        second.spawn(&FLAGS);
        second.await_log(BARRED);

        // As after a power failure, the second cluster starts first.
        second.stop();
        first.stop();
        second.spawn(&FLAGS);
        second.await_log(BARRED);
        first.start(&FLAGS);
        first.await_log("holds the API address");
    });
}
