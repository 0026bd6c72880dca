//! `svcnet test` in a cluster that works, in one with a firewall in the way, and when it is interrupted.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use svcnet_e2e::{CommandOutput, Lab, binary, wait_until};

const POOL: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: pool, namespace: metallb-system}
spec: {addresses: [172.30.0.200/32]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: all, namespace: metallb-system}
";

/// Runs on the machine outside the cluster.
fn run_test(lab: &Lab, arguments: &[&str]) -> CommandOutput {
    lab.exec(
        "client",
        &[&[&*binary().to_string_lossy(), "test"], arguments].concat(),
    )
}

#[track_caller]
fn assert_cleaned_up(lab: &Lab) {
    let objects = lab.kubectl(&[
        "get",
        "namespaces,pods,services,networkpolicies",
        "--all-namespaces",
    ]);
    assert!(!objects.text().contains("svcnet-test"), "{objects:?}");
    for node in ["n1", "n2", "n3"] {
        wait_until(&format!("{node} has no link of a pod"), || {
            let ports = lab.exec(node, &["ip", "-o", "link", "show", "master", "svcnet0"]);
            // The agent's own probes have one.
            ports.text().lines().count() <= 1
        });
    }
}

#[test]
fn slow_every_connection_is_tried_and_a_firewall_is_named() {
    let lab = Lab::up(&["--dual-stack"]);
    lab.apply(POOL);

    let ran = run_test(&lab, &["--throughput=1s", "--nodes=n1,n2", "-o", "json"]);
    let report: Value = serde_json::from_str(ran.text()).unwrap();
    let checks = report["checks"].as_array().unwrap();
    let passed: Vec<u64> = checks
        .iter()
        .map(|check| check["passed"].as_u64().unwrap())
        .collect();
    // Two nodes and two families; the pool has one.
    assert_eq!(passed, [16, 4, 16, 4, 8, 4, 12], "{report}");
    assert_eq!(
        checks[5]["note"],
        "172.30.0.200 is also reachable from this machine"
    );

    let pairs = report["throughput"].as_array().unwrap();
    let measured = pairs
        .iter()
        .filter(|pair| pair["bitsPerSecond"].as_f64().unwrap() > 0.0);
    assert_eq!(measured.count(), 4);
    assert_cleaned_up(&lab);

    let rule = "add table ip other; add chain ip other guard { type filter hook forward priority 0; }; \
                add rule ip other guard iifname svcnet.1 tcp dport 7000 reject with tcp reset";
    assert!(lab.exec("n3", &["nft", rule]).ok);

    let ran = run_test(
        &lab,
        &["--skip=node-to-pod,service,dns,node-port,load-balancer,policy"],
    );
    assert!(
        !ran.ok && ran.out.contains("pod-to-pod      FAILED    34/36"),
        "{ran:?}"
    );
    assert!(
        ran.out
            .contains("from the client pod on n1 to the server pod on n3"),
        "{ran:?}"
    );
    assert!(
        ran.out.contains("why: on n3, packets for") && ran.out.contains("dropped by ip other guard"),
        "{ran:?}"
    );
    assert_cleaned_up(&lab);
}

/// No kubelet runs Pods here: the agents start them.
#[test]
fn nodes_need_no_kubelet_and_an_interruption_leaves_nothing() {
    let lab = Lab::up(&["--agent-arg=--lab-pods="]);
    let ran = run_test(&lab, &["--skip=load-balancer"]);
    assert!(
        ran.text()
            .ends_with("51 connections as expected, 0 not, on 3 nodes"),
        "{ran:?}"
    );
    assert_cleaned_up(&lab);

    let mut command = lab.exec_command(
        "client",
        &[&binary().to_string_lossy(), "test", "--throughput=30s"],
    );
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut progress = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(progress.any(|line| line == "pod-to-pod: ok"));

    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    assert_eq!(progress.last().unwrap(), "svcnet: interrupted");
    assert!(!child.wait().unwrap().success());
    assert_cleaned_up(&lab);
}
