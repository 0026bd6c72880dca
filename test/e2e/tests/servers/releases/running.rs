//! What a running cluster of an earlier release offered: its metrics, the keys of its commands' JSON output,
//! and a VPN client's configuration. All of them must keep working.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;
use svcnet_e2e::chain::dir;
use svcnet_e2e::{Lab, Upstream, binary, wait_until};

use super::{objects, releases};

/// The arguments of each command in `json-keys.txt`, for the cluster of `objects.yaml`.
const COMMANDS: [(&str, &str); 7] = [
    ("check", "check"),
    ("proxy services", "proxy services"),
    ("status", "status"),
    ("token list", "token list"),
    ("version", "version"),
    ("vpn list", "vpn list"),
    ("why", "why web1 web:80"),
];
/// Only release builds know their commit. A unit test of the command covers these keys.
const RELEASE_BUILD_KEYS: [&str; 2] = ["version .commit", "version .commitDate"];
/// The status lists the role of the manifests folder once that has a file.
const MANIFEST: &str = "manifests/hours.yaml";
const VPN_CLIENTS: &str = "svcnet.io/vpn-clients";

#[test]
fn a_cluster_keeps_the_metrics_json_keys_and_vpn_clients_of_each_release() {
    let mut recorded = releases();
    recorded.retain(|release| release.join("metrics.txt").exists());
    assert!(!recorded.is_empty());

    for release in recorded {
        let lab = Lab::up(&[
            "--nodes",
            "2",
            "--server-arg=--overlay=wireguard",
            "--agent-arg=--overlay=wireguard",
            "--agent-arg=--upstream-dns=172.30.0.100",
        ]);
        let _upstream = Upstream::start(&lab, "www.example.org.", [192, 0, 2, 80].into());

        lab.apply(&fs::read_to_string(release.join("objects.yaml")).unwrap());
        if let Ok(extensions) = fs::read_to_string(release.join("extensions.yaml")) {
            // kubectl refuses custom resources until their definition is established.
            wait_until("the extensions are applied", || lab.try_apply(&extensions).ok);
        }
        lab.pod("web1", "n1", "app=web");
        lab.pod("web2", "n2", "app=web");

        let old = tempfile::tempdir().unwrap();
        let old = super::unpack(&release.join("data-n1.tar.gz"), old.path());
        if old.join(MANIFEST).exists() {
            fs::copy(old.join(MANIFEST), dir(&lab, "n1", "dataDir").join(MANIFEST)).unwrap();
        }

        connect_vpn_client(&lab, &release, &old);
        lab.reaches("client", "http://10.96.7.7/", &["web1", "web2"]);
        assert_eq!(lab.resolve_service("client", "web"), "10.96.7.7");

        assert_listed(&release.join("json-keys.txt"), || json_keys(&lab));
        assert_listed(&release.join("metrics.txt"), || metrics(&lab));
    }
}

/// Gives the relay the release's key and clients, and connects the lab's client with the release's
/// configuration.
fn connect_vpn_client(lab: &Lab, release: &Path, old: &Path) {
    let key = "wireguard/vpn.key";
    fs::copy(old.join(key), dir(lab, "n1", "dataDir").join(key)).unwrap();

    let objects = objects(release);
    let clients = objects
        .iter()
        .find_map(|object| object["metadata"]["annotations"][VPN_CLIENTS].as_str());
    lab.kubectl(&[
        "annotate",
        "node",
        "n1",
        &format!("{VPN_CLIENTS}={}", clients.unwrap()),
    ])
    .text();

    // What wg-quick does, apart from DNS. The device's name must be unique on the host, and wireguard-go
    // exits with the lab.
    let script = r#"
        wireguard-go "$1" >/dev/null 2>&1
        grep -v '^Address\|^DNS' "$2" | wg setconf "$1" /dev/stdin
        ip address add "$(sed -n 's/^Address = //p' "$2")" dev "$1"
        ip link set "$1" up
        for network in $(sed -n 's/^AllowedIPs = //p' "$2" | tr -d ,); do
          ip route replace "$network" dev "$1"
        done"#;
    let device = format!("old{}", std::process::id());
    let config = release.join("vpn-client.conf");
    lab.exec(
        "client",
        &["sh", "-ec", script, "sh", &device, config.to_str().unwrap()],
    )
    .text();
}

/// Waits until every line of a file has been observed.
#[track_caller]
fn assert_listed(file: &Path, observe: impl Fn() -> BTreeSet<String>) {
    let listed = fs::read_to_string(file).unwrap();
    let mut missing: Vec<&str> = listed.lines().collect();
    if cfg!(debug_assertions) {
        missing.retain(|line| !RELEASE_BUILD_KEYS.contains(line));
    }

    wait_until(&format!("all of {} is there", file.display()), || {
        let observed = observe();
        missing.retain(|line| !observed.contains(*line));
        eprintln!("missing: {missing:?}");
        missing.is_empty()
    });
}

/// `NAME TYPE` of the metrics of both nodes and of the API server.
fn metrics(lab: &Lab) -> BTreeSet<String> {
    // Some metrics appear with their first event.
    lab.dig("web1", &["+time=1", "+tries=1", "www.example.org"]);
    lab.kubectl(&["-n", "shop", "exec", "ledger-0", "--", "true"]);

    let pages = ["n1", "n2"].map(|node| lab.curl(node, "http://127.0.0.1:10249/metrics").out);
    let api_page = lab.kubectl(&["get", "--raw", "/metrics"]).out;
    let lines = pages.iter().chain([&api_page]).flat_map(|page| page.lines());
    lines
        .filter_map(|line| line.strip_prefix("# TYPE "))
        .map(str::to_string)
        .collect()
}

/// `COMMAND PATH` for each value in the output of the commands.
fn json_keys(lab: &Lab) -> BTreeSet<String> {
    let program = binary();
    let mut keys = BTreeSet::new();
    for (command, args) in COMMANDS {
        let mut line = vec![program.to_str().unwrap()];
        line.extend(args.split(' ').chain(["-o", "json"]));
        // Commands that find a problem fail, but still print their result.
        let output = serde_json::from_str(&lab.exec("n1", &line).out).unwrap_or_default();
        add_paths(format!("{command} "), &output, &mut keys);
    }
    keys
}

/// Adds the path of a value, and those of all values in it. `[]` stands for the items of a list, even of an
/// empty one.
fn add_paths(path: String, value: &Value, paths: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                add_paths(format!("{path}.{name}"), field, paths);
            }
        }
        Value::Array(items) => {
            paths.insert(format!("{path}[]"));
            for item in items {
                add_paths(format!("{path}[]"), item, paths);
            }
        }
        _ => {}
    }
    paths.insert(path);
}
