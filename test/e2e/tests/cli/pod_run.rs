//! `svcnet pod run`, whose pods are run by the same worker as those of a lab's kubelet.

use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_e2e::{CommandOutput, Lab, until, wait_until};

const READY: &str = "{.status.conditions[?(@.type=='Ready')].status}";

fn run(lab: &Lab, name: &str, args: &[&str]) -> CommandOutput {
    lab.lab(&["pod", "run"], &[&[name, "--node", "n1"], args].concat())
}

#[track_caller]
fn wait_for(lab: &Lab, pod: &str, path: &str, expected: &str) {
    wait_until(&format!("{path} of {pod} is {expected}"), || {
        lab.value(&format!("pod/{pod}"), path).as_deref() == Some(expected)
    });
}

#[track_caller]
fn wait_until_removed(lab: &Lab, pod: &str) {
    let netns = Path::new("/run/netns").join(lab.namespace(pod));
    wait_until(&format!("{pod} has no namespace"), || !netns.exists());
    let listed = lab.kubectl(&["get", "pod", pod, "--ignore-not-found"]);
    assert_eq!(listed.text(), "");
}

#[test]
fn slow_process_pods_start_restart_and_terminate() {
    // The agent runs no kubelet, as on a host outside a lab.
    let lab = Lab::up(&["--nodes", "1", "--agent-arg=--lab-pods="]);
    a_pod_without_processes_is_not_ready(&lab);
    a_missing_program_fails_the_command(&lab);
    a_crashing_program_backs_off(&lab);
    readiness_follows_the_ports(&lab);
    children_get_one_sigterm_and_time_to_exit(&lab);

    for pod in ["killed", "rebooted"] {
        wait_until(&format!("{pod} is deleted"), || {
            lab.is_gone(&format!("pod/{pod}"))
        });
    }
    wait_for(&lab, "orphan", READY, "True");
    lab.lab(&["pod", "rm"], &["killed"]).text();
    wait_until_removed(&lab, "killed");
}

#[test]
fn a_lab_container_reports_why_it_did_not_start() {
    let lab = Lab::up(&["--nodes", "1"]);
    for (name, fields, expected) in [
        (
            "directory",
            "workingDir: /etc/hosts",
            "working directory /etc/hosts",
        ),
        (
            "program",
            "command: [/nonexistent]",
            "does not exist on this machine",
        ),
    ] {
        lab.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\n\
             spec: {{restartPolicy: Never, containers: [{{name: c, image: nginx, {fields}}}]}}"
        ));
        wait_for(&lab, name, "{.status.phase}", "Failed");

        let path = "{.status.containerStatuses[0].state.terminated.message}";
        let message = lab.value(&format!("pod/{name}"), path).unwrap();
        assert!(message.contains(expected), "{message}");
    }
}

/// Kills the supervisor of a pod, and returns the pid of its program.
fn kill_supervisor(lab: &Lab, pod: &str) -> Pid {
    run(lab, pod, &["--", "sleep", "600"]).text();
    let listed = Command::new("ip")
        .args(["netns", "pids", &lab.namespace(pod)])
        .output()
        .unwrap();
    let program: i32 = String::from_utf8_lossy(&listed.stdout).trim().parse().unwrap();

    let status = std::fs::read_to_string(format!("/proc/{program}/status")).unwrap();
    let parent = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))
        .unwrap();

    kill(Pid::from_raw(parent.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    Pid::from_raw(program)
}

fn a_pod_without_processes_is_not_ready(lab: &Lab) {
    kill_supervisor(lab, "orphan");
    kill(kill_supervisor(lab, "killed"), Signal::SIGKILL).unwrap();
    // After a reboot, only the Pod object is left.
    lab.apply(
        "
apiVersion: v1
kind: Pod
metadata: {name: rebooted, annotations: {svcnet.io/not-for-kubelets: 'true'}}
spec: {nodeName: n1, containers: [{name: main, image: (process sleep)}]}
",
    );

    for pod in ["killed", "rebooted"] {
        wait_for(
            lab,
            pod,
            "{.status.conditions[?(@.type=='Ready')].reason}",
            "ProcessLost",
        );
    }
}

fn a_missing_program_fails_the_command(lab: &Lab) {
    let ran = run(lab, "missing", &["--", "/nonexistent"]);
    assert!(
        !ran.ok && ran.err.contains("did not start") && ran.err.contains("run \"/nonexistent\""),
        "{ran:?}"
    );
    wait_until_removed(lab, "missing");
}

fn a_crashing_program_backs_off(lab: &Lab) {
    let ran = run(
        lab,
        "crash",
        &["--container-port=80", "--", "sh", "-c", "echo oops; exit 3"],
    );
    assert!(!ran.ok && ran.err.contains("restarts with back-off"), "{ran:?}");

    until("the container backs off after its exit code 3", || {
        let reason = lab.value("pod/crash", "{.status.containerStatuses[0].state.waiting.reason}")?;
        let code = lab.value(
            "pod/crash",
            "{.status.containerStatuses[0].lastState.terminated.exitCode}",
        )?;
        (reason == "CrashLoopBackOff" && code == "3").then_some(())
    });
    assert_eq!(lab.kubectl(&["logs", "crash", "--previous"]).text(), "oops");

    lab.kubectl(&["delete", "pod", "crash"]).text();
    wait_until_removed(lab, "crash");
}

fn readiness_follows_the_ports(lab: &Lab) {
    run(
        lab,
        "late",
        &["--container-port=80", "--no-wait", "--", "sleep", "600"],
    )
    .text();
    let message = "{.status.conditions[?(@.type=='Ready')].message}";
    wait_for(lab, "late", message, "nothing listens on 80/tcp");

    let binary = svcnet_e2e::binary();
    let respond = [binary.to_str().unwrap(), "pod", "respond", "--container-port=80"];
    let mut server = lab.exec_command("late", &respond).spawn().unwrap();
    wait_for(lab, "late", READY, "True");

    // A status that another client has overwritten is corrected.
    let patch = r#"{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}"#;
    lab.kubectl(&["patch", "pod", "late", "--subresource=status", "-p", patch])
        .text();
    wait_for(lab, "late", READY, "True");

    server.kill().unwrap();
    server.wait().unwrap();
    wait_for(lab, "late", READY, "False");
}

fn children_get_one_sigterm_and_time_to_exit(lab: &Lab) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("signals");
    // The main process exits at once. Its child keeps running after SIGTERM, until it is killed.
    let script = r#"(trap 'echo term >> "$0"' TERM; echo up > "$0"; while :; do sleep 1; done) & wait"#;
    run(lab, "slow", &["--", "sh", "-c", script, file.to_str().unwrap()]).text();
    let read = || std::fs::read_to_string(&file).unwrap_or_default();
    wait_until("the trap is set", || read() == "up\n");

    lab.lab(&["pod", "rm"], &["slow"]).text();
    assert_eq!(read(), "up\nterm\n");
    wait_until_removed(lab, "slow");
}
