//! What operators learn about the ingress: options that it does not serve, and its metrics.

use std::io::Write as _;
use std::process::{Command, Stdio};

use svcnet_e2e::{Lab, binary, until, wait_until};

use super::get;

const OBJECTS: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: ingress-nginx-controller, namespace: ingress-nginx}
data: {worker-processes: '4', enable-modsecurity: 'true'}
---
apiVersion: v1
kind: Service
metadata: {name: alias}
spec: {type: ExternalName, externalName: a.default}
";

/// Those that the published dashboards of ingress-nginx query, without their prefix.
const METRICS: [&str; 15] = [
    "requests{",
    "request_duration_seconds_bucket{",
    "response_duration_seconds_bucket{",
    "header_duration_seconds_",
    "connect_duration_seconds_",
    "request_size_sum{",
    "response_size_sum{",
    "bytes_sent_",
    "success{",
    "config_hash{",
    "config_last_reload_successful{",
    "build_info{",
    "nginx_process_connections{",
    "nginx_process_cpu_seconds_total{",
    "nginx_process_resident_memory_bytes{",
];

fn reports_both_options(text: &str) -> bool {
    text.contains("enable-modsecurity: refused") && text.contains("worker-processes")
}

#[test]
fn options_without_effect_are_named_and_dashboards_find_their_metrics() {
    let lab = Lab::up(&["--nodes", "1"]);
    lab.pod("a", "n1", "app=a");
    assert!(lab.kubectl(&["expose", "pod", "a", "--port=80"]).ok);
    until("the ingress has its namespace", || {
        lab.value("namespace/ingress-nginx", "{.metadata.name}")
    });

    lab.apply(OBJECTS);
    assert!(
        lab.kubectl(&["create", "ingress", "w", "--rule=w.test/*=alias:80"])
            .ok
    );
    wait_until("an ExternalName with a short name is served", || {
        get(&lab, "172.30.0.11", &["http://w.test/"]) == "a"
    });

    wait_until("Events name the options", || {
        reports_both_options(&lab.kubectl(&["-n", "ingress-nginx", "get", "events"]).out)
    });
    let output = lab.exec("n1", &[&binary().to_string_lossy(), "ingress", "report"]);
    assert!(!output.ok && reports_both_options(&output.out), "{output:?}");

    let metrics = lab.curl("n1", "http://127.0.0.1:10249/metrics").out;
    for name in METRICS {
        assert!(
            metrics.contains(&format!("\nnginx_ingress_controller_{name}")),
            "no {name} in {metrics}"
        );
    }
}

/// Runs `svcnet ingress report` on a manifest, and returns its exit code and output.
fn report(manifest: &str) -> (Option<i32>, String) {
    let mut child = Command::new(binary())
        .args(["ingress", "report", "-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(manifest.as_bytes()).unwrap();
    drop(stdin);

    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), text)
}

#[test]
fn the_report_reads_standard_input_and_fails_for_restrictions() {
    let (code, text) = report(OBJECTS);
    assert!(
        code == Some(1) && text.contains("enable-modsecurity: refused"),
        "{text}"
    );

    let (code, text) = report(&OBJECTS.replace("'true'", "'false'"));
    assert!(
        code == Some(0) && text.contains("worker-processes: no effect"),
        "{text}"
    );
    assert!(!text.contains("enable-modsecurity"), "{text}");

    let (code, text) = report("kind: [");
    assert!(code != Some(0) && text.contains("standard input"), "{text}");
}
