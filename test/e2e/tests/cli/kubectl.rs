//! What users of other distributions expect kubectl to show. The parts share a lab, to save its start.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use svcnet_e2e::{Lab, wait_until};

const CHART_PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: podinfo}
spec:
  containers:
  - name: c
    image: stefanprodan/podinfo:6
    command: [./podinfo, --port=9898]
    readinessProbe: {httpGet: {port: 9898}}
---
apiVersion: v1
kind: Pod
metadata: {name: till, labels: {app: till}}
spec:
  containers:
  - name: c
    image: example.test/till:1
    args: [--port=7000]
    ports: [{containerPort: 7000}]
    startupProbe: {httpGet: {port: 7001, scheme: HTTPS}}
    readinessProbe: {grpc: {port: 7002}}
";

const FORGED_INGRESS_POD: &str = "
apiVersion: v1
kind: Pod
metadata:
  name: forged
  annotations: {svcnet.io/not-for-kubelets: 'true', kubernetes.io/config.mirror: svcnet}
spec:
  nodeName: n2
  containers: [{name: c, image: x}]
";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn until_output(lab: &Lab, command: &str, text: &str) {
    wait_until(&format!("kubectl {command} shows {text}"), || {
        lab.kubectl(&words(command)).out.contains(text)
    });
}

#[test]
fn slow_kubectl_shows_roles_logs_events_and_ready_stand_ins() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.apply(CHART_PODS);
    only_servers_have_a_role(&lab);
    processes_have_logs(&lab);
    the_ingress_has_its_access_log(&lab);

    lab.kubectl(&words(
        "wait --for condition=ready --timeout 120s pod/podinfo pod/till",
    ))
    .text();
    lab.kubectl(&words(
        "debug till -q --image busybox --target c -c look -- cat /proc/1/cmdline",
    ))
    .text();
    until_output(&lab, "logs till -c look", "stand-in");

    lab.kubectl(&words("expose pod till --port 7000 --external-ip 172.30.0.77"))
        .text();
    until_output(
        &lab,
        "describe service till",
        "Node n2 ignores spec.externalIPs 172.30.0.77",
    );

    let log = lab.exec("n1", &words("svcnet lab logs talker"));
    assert!(
        log.text().contains("first"),
        "`svcnet lab` means this lab: {log:?}"
    );
}

fn only_servers_have_a_role(lab: &Lab) {
    until_output(lab, "get node n1", "control-plane");
    let labelled = lab.kubectl(&words(
        "get nodes -o name -l node-role.kubernetes.io/control-plane=true",
    ));
    assert_eq!(labelled.text(), "node/n1");
    lab.assert_unset("node/n1", "{.spec.taints}");
}

fn processes_have_logs(lab: &Lab) {
    lab.pod_with(
        "talker",
        "n2",
        "app=talker",
        &["--", "sh", "-c", "echo first; echo second; exec sleep 1000"],
    );
    until_output(lab, "logs talker", "first\nsecond\n");

    let last = lab.kubectl(&words("logs talker --tail 1 --timestamps"));
    assert!(
        last.text().ends_with("Z second") && !last.out.contains("first"),
        "{last:?}"
    );

    let exec = lab.kubectl(&words("exec talker -- true"));
    assert!(exec.err.contains("svcnet lab exec POD"), "{exec:?}");
}

fn the_ingress_has_its_access_log(lab: &Lab) {
    let logs = "logs -n ingress-nginx ingress-nginx-controller-n2";
    let request = |path: &str| lab.curl("n2", &format!("http://172.30.0.12:10080{path}"));
    lab.kubectl(&words("create ingress w --rule w.test/*=missing:80"))
        .text();
    wait_until("the log has a request", || {
        request("/one");
        lab.kubectl(&words(logs))
            .out
            .contains("\"GET /one HTTP/1.1\" 404")
    });

    let follow = format!("timeout 120 kubectl {logs} --follow --tail 1");
    let mut follower = lab
        .exec_command("n1", &words(&follow))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("GET /one"));

    request("/two");
    assert!(lines.any(|line| line.unwrap().contains("GET /two")));

    let pid = nix::unistd::Pid::from_raw(follower.id().cast_signed());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
    follower.wait().unwrap();

    // The marks of the ingress's Pod do not give other namespaces its log.
    lab.apply(FORGED_INGRESS_POD);
    let forged = lab.kubectl(&words("logs forged"));
    assert!(
        !forged.ok && forged.err.contains("is not the ingress of its node"),
        "{forged:?}"
    );
}
