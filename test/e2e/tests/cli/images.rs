//! Pods of a lab without images: stand-ins, own programs, and what is left of them.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use svcnet_e2e::{Lab, binary, svcnet, until, wait_until};

/// Waits until a request from the node n1 to a Service is answered with this text.
fn wait_for_response(lab: &Lab, service: &str, text: &str) {
    until(&format!("{service} answers with {text}"), || {
        let address = lab.value(&format!("service/{service}"), "{.spec.clusterIP}")?;
        let port = lab.value(&format!("service/{service}"), "{.spec.ports[0].port}")?;
        let ran = lab.exec(
            "n1",
            &[
                "curl",
                "-s",
                "--max-time",
                "2",
                &format!("http://{address}:{port}/"),
            ],
        );
        ran.out.contains(text).then_some(())
    });
}

fn control_groups(pids: &[i64]) -> Vec<PathBuf> {
    let listings = pids
        .iter()
        .map(|pid| std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default())
        .collect::<String>();

    let groups = listings.lines().filter_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        Some(PathBuf::from(format!("/sys/fs/cgroup/{controllers}{path}")))
    });
    groups
        .filter(|path| path.to_string_lossy().contains("/svcnet-"))
        .collect()
}

/// The output of kubectl with the words of `line`, which must succeed.
#[track_caller]
fn kubectl(lab: &Lab, line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    lab.kubectl(&words).text().to_string()
}

#[test]
fn a_deployment_runs_a_stand_in_then_an_own_program_and_leaves_nothing() {
    let lab = Lab::up(&["--nodes", "2"]);

    kubectl(&lab, "create deployment web --image=nginx:1.29 --replicas=2");
    kubectl(&lab, "expose deployment web --port=80");
    wait_for_response(&lab, "web", "Welcome to nginx!");
    kubectl(&lab, "rollout status deployment/web");
    assert!(
        kubectl(&lab, "describe pods")
            .contains("nginx:1.29 is a stand-in: svcnet serves /usr/share/nginx/html on port 80")
    );

    for pod in kubectl(&lab, "get pods -o name").lines() {
        let write = "echo written >/usr/share/nginx/html/index.html";
        assert!(lab.kubectl(&["exec", pod, "--", "sh", "-c", write]).ok);
    }
    wait_for_response(&lab, "web", "written");
    tasks_with_unknown_images_complete_with_a_warning(&lab);

    // An unknown image, until the lab gets a program for it.
    kubectl(&lab, "create deployment api --image=shop/api:1.2 --port=8080");
    kubectl(&lab, "expose deployment api");
    wait_for_response(&lab, "api", "shop/api:1.2 in pod api-");

    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("api");
    std::fs::copy(binary(), &program).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let program = program.display().to_string();

    let command = [
        &program,
        "pod",
        "respond",
        "--container-port",
        "8080",
        "--greeting",
        "mine",
    ];
    let added = lab.lab(
        &["image", "add"],
        &[&["shop/api:1.2", "--"], command.as_slice()].concat(),
    );
    assert!(
        added.text().contains("replacing the pods that use it: api-"),
        "{added:?}"
    );
    wait_for_response(&lab, "api", "mine api-");

    let state = lab.state();
    let members = state["members"].as_array().unwrap();
    let pods: Vec<_> = members.iter().filter(|member| member["kind"] == "pod").collect();
    assert_eq!(pods.len(), 3, "{state}");

    let pids = pods.iter().flat_map(|pod| pod["pids"].as_array().unwrap());
    let pids: Vec<i64> = pids.filter_map(serde_json::Value::as_i64).collect();
    let groups = control_groups(&pids);
    let names: Vec<PathBuf> = pods
        .iter()
        .map(|pod| PathBuf::from("/run/netns").join(pod["netns"].as_str().unwrap()))
        .collect();
    assert!(
        groups.iter().chain(&names).all(|path| path.exists()),
        "{groups:?} {names:?}"
    );

    // A power cut of a node must not keep the lab from going away.
    assert!(
        lab.lab(&["node", "stop"], &["n2", "--signal", "KILL", "--keep-pods"])
            .ok
    );

    let down = svcnet(&["lab", "down", lab.name()]);
    assert!(down.ok, "{down:?}");
    let remaining: Vec<_> = groups.iter().chain(&names).filter(|path| path.exists()).collect();
    assert!(remaining.is_empty(), "{remaining:?}");
}

const TASKS: &str = "
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec:
  template:
    spec:
      restartPolicy: Never
      initContainers:
      - {name: sidecar, image: shop/proxy, restartPolicy: Always}
      - {name: init, image: shop/wait}
      containers: [{name: main, image: shop/migrate, args: [--all]}]
---
apiVersion: v1
kind: Pod
metadata: {name: hook, annotations: {helm.sh/hook: test}}
spec: {restartPolicy: Never, containers: [{name: main, image: shop/test}]}
";

fn tasks_with_unknown_images_complete_with_a_warning(lab: &Lab) {
    lab.apply(TASKS);

    until("the Job and the hook are complete", || {
        let succeeded = lab.value("job/migrate", "{.status.succeeded}")?;
        let phase = lab.value("pod/hook", "{.status.phase}")?;
        (succeeded == "1" && phase == "Succeeded").then_some(())
    });
    let log = lab.kubectl(&["logs", "job/migrate", "-c", "main"]);
    assert!(log.text().contains("does none of the image's work"), "{log:?}");

    wait_until("each skipped container has a warning", || {
        let events = lab.kubectl(&[
            "get",
            "events",
            "--field-selector=type=Warning,reason=StandInSkipped",
        ]);
        let has_warnings = ["shop/wait", "shop/migrate", "shop/test"]
            .iter()
            .all(|image| events.out.contains(image));
        // A sidecar is not skipped.
        has_warnings && !events.out.contains("shop/proxy")
    });

    lab.kubectl(&["delete", "job/migrate", "pod/hook", "--cascade=foreground"])
        .text();
}
