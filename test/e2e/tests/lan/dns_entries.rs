//! The ConfigMap `coredns-custom` in a cluster. `test/differential` compares the answers with CoreDNS's.

use std::net::Ipv4Addr;

use svcnet_e2e::{Lab, Upstream, wait_until};

use crate::lan::{await_healthy_status, await_output, kubectl};

fn apply(lab: &Lab, overrides: &str) {
    let map = serde_json::json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
        "data": {"a.override": overrides, "corp.server": "corp.test {\nforward . 172.30.0.100\n}"},
    });
    lab.apply(&map.to_string());
}

#[track_caller]
fn await_resolution(lab: &Lab, name: &str, expected: &[&str]) {
    wait_until(&format!("{name} resolves to {expected:?}"), || {
        lab.dig("n2", &[name]) == expected
    });
}

#[test]
fn entries_apply_at_once_and_the_last_valid_ones_survive_a_restart() {
    let lab = Lab::up(&["--nodes=2", "--agent-arg=--upstream-dns=172.30.0.100:5399"]);
    let _upstream = Upstream::start(&lab, "git.corp.test.", Ipv4Addr::new(10, 0, 0, 7));

    apply(
        &lab,
        "hosts {\n192.168.1.20 nas.home.test\n}\n\
         rewrite name api.test kubernetes.default.svc.cluster.local\ndnssec",
    );
    await_resolution(&lab, "nas.home.test", &["192.168.1.20"]);
    await_resolution(&lab, "api.test", &["10.96.0.1"]);
    await_resolution(&lab, "git.corp.test", &["10.0.0.7"]);

    wait_until("an Event names the line", || {
        let events = kubectl(&lab, "-n kube-system events --for configmap/coredns-custom");
        events.contains("a.override, line 5")
    });
    await_output(&lab, &["status"], &["[DnsEntryIgnored]", "dnssec"]);

    apply(&lab, "hosts {\n192.168.1.21 nas.home.test\n");
    assert!(!await_output(&lab, &["status"], &["[DnsEntriesInvalid]", "a.override, line 1"]).ok);
    // The keeper serves them too.
    lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
    assert_eq!(lab.dig("n2", &["nas.home.test"]), ["192.168.1.20"]);
    assert_eq!(lab.dig("n2", &["git.corp.test"]), ["10.0.0.7"]);
    lab.lab(&["node", "start"], &["n2"]).text();
    lab.lab(&["node", "stop"], &["n2", "--signal", "KILL"]).text();
    lab.lab(&["node", "start"], &["n2"]).text();
    await_resolution(&lab, "nas.home.test", &["192.168.1.20"]);

    kubectl(&lab, "-n kube-system delete configmap coredns-custom");
    wait_until("the entry is gone", || {
        lab.dig_status("n2", &["nas.home.test"]) == "SERVFAIL"
    });
    await_healthy_status(&lab);
}
