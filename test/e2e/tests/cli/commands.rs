//! The commands with which people get to know Kubernetes, as they type them, in one lab.

use std::path::PathBuf;

use svcnet_e2e::{CommandOutput, Lab, until};

/// A person at a shell of the server's node.
struct Shell<'a> {
    lab: &'a Lab,
    /// The `PATH`, which begins with a directory that has this person's kubectl.
    path: String,
    dir: tempfile::TempDir,
}

impl<'a> Shell<'a> {
    fn new(lab: &'a Lab, kubectl: &PathBuf) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(kubectl, dir.path().join("kubectl")).unwrap();
        Self {
            lab,
            path: format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap()),
            dir,
        }
    }

    fn script(&self, line: &str) -> String {
        format!(
            "export PATH='{}'; cd '{}'; {line}",
            self.path,
            self.dir.path().display()
        )
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.lab.exec("n1", &["bash", "-c", &self.script(line)])
    }

    /// The output of a line that must succeed.
    #[track_caller]
    fn output(&self, line: &str) -> String {
        let ran = self.run(line);
        assert!(ran.ok, "{line}: {}{}", ran.out, ran.err);
        ran.out
    }

    /// Repeats a line until its output contains a text.
    #[track_caller]
    fn until(&self, line: &str, text: &str) -> String {
        until(&format!("{line} shows {text}"), || {
            let output = self.run(line).out;
            output.contains(text).then_some(output)
        })
    }

    /// The output of a line in a terminal, where these keys are pressed.
    fn in_terminal(&self, line: &str, keys: &str) -> String {
        let script = format!("printf '{keys}' | script -qec '{line}' /dev/null");
        self.run(&script).out
    }
}

/// The oldest and the newest kubectl of this machine: they speak different protocols.
fn kubectl_versions() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut found = std::env::split_paths(&path).map(|dir| dir.join("kubectl"));
    let found = found.find(|file| file.is_file()).unwrap();

    let siblings = std::fs::read_dir(found.canonicalize().unwrap().parent().unwrap()).unwrap();
    let mut versions: Vec<PathBuf> = siblings
        .map(|entry| entry.unwrap().path())
        .filter(|file| {
            file.file_name()
                .unwrap()
                .to_string_lossy()
                .starts_with("kubectl.1.")
        })
        .collect();
    versions.sort();

    match &versions[..] {
        [oldest, .., newest] => vec![oldest.clone(), newest.clone()],
        _ => vec![found],
    }
}

#[test]
fn slow_a_first_day_with_kubernetes() {
    let lab = Lab::up(&["--nodes", "2"]);
    for kubectl in kubectl_versions() {
        let shell = Shell::new(&lab, &kubectl);
        deploy(&shell);
        exec_and_logs(&shell);
        port_forward_and_proxy(&shell);
        copy_files(&shell);
        update_deployment(&shell);
        run_and_debug_pods(&shell);
        delete_and_evict_pods(&shell);
        shell.output("kubectl delete deployment/nginx service/nginx pod/crash pod/counter --grace-period=1");
    }
}

fn deploy(shell: &Shell<'_>) {
    let created = shell.output(
        "kubectl create deployment nginx --image=nginx --replicas=2 && \
         kubectl get pods -o wide --show-labels",
    );
    assert!(created.contains("app=nginx,pod-template-hash="), "{created}");

    shell.output("kubectl rollout status deployment nginx");
    shell.output("kubectl expose deployment nginx --port=80 --type=NodePort");
    let port = "$(kubectl get service nginx -o jsonpath='{.spec.ports[0].nodePort}')";
    shell.until(
        &format!("curl -s --max-time 2 172.30.0.12:{port}"),
        "Welcome to nginx!",
    );
}

/// Checks shells, exit codes and logs.
fn exec_and_logs(shell: &Shell<'_>) {
    let keys = r"curl -s localhost\nnslookup nginx\ncat /etc/resolv.conf\necho $((6*7))\nexit 3\n";
    let output = shell.in_terminal("kubectl exec -it deploy/nginx -- /bin/sh", keys);
    for text in [
        "Welcome to nginx!",
        "nginx.default.svc.cluster.local",
        "search default.svc.cluster.local",
        "42",
        "exit code 3",
    ] {
        assert!(output.contains(text), "{text}: {output}");
    }

    let ran = shell.run("echo hello | kubectl exec -i deploy/nginx -- sh -c 'cat; exit 4'; echo $?");
    assert_eq!(ran.out, "hello\n4\n", "{ran:?}");

    let write = "echo mine > /usr/share/nginx/html/index.html; curl -s localhost";
    assert_eq!(
        shell.output(&format!("kubectl exec deploy/nginx -- sh -c '{write}'")),
        "mine\n"
    );
    assert!(
        shell
            .output("kubectl logs deploy/nginx")
            .contains("GET / HTTP/1.1")
    );

    shell.output(
        "kubectl run counter --image=busybox --restart=Never -- \
         sh -c 'for i in 1 2 3; do echo line $i; sleep 0.3; done'",
    );
    // `logs -f` follows the container until it exits.
    shell.until("kubectl logs -f counter", "line 1\nline 2\nline 3\n");
    assert_eq!(shell.output("kubectl logs --tail=1 counter"), "line 3\n");
}

/// Reaches the Service through the API server.
fn port_forward_and_proxy(shell: &Shell<'_>) {
    let forward = "kubectl port-forward service/nginx 8080:80 >forward & \
                   until grep -q Forwarding forward; do sleep 0.1; done; curl -s localhost:8080; kill %1";
    let path = "/api/v1/namespaces/default/services/nginx:80/proxy/";
    for line in [forward, &format!("kubectl get --raw {path}")] {
        let page = shell.output(line);
        assert!(
            page == "mine\n" || page.contains("Welcome to nginx!"),
            "{line}: {page}"
        );
    }
}

/// Copies a file to a pod and back.
fn copy_files(shell: &Shell<'_>) {
    let copied = shell.output(
        "pod=$(kubectl get pods -l app=nginx -o jsonpath='{.items[0].metadata.name}'); seq 100000 >there && \
         kubectl cp there $pod:/tmp/there && kubectl cp $pod:/tmp/there back && cmp there back && echo same",
    );
    assert!(copied.ends_with("same\n"), "{copied}");
}

fn update_deployment(shell: &Shell<'_>) {
    for line in [
        "kubectl scale deployment nginx --replicas=3",
        "kubectl set image deployment/nginx nginx=nginx:1.29",
        "kubectl rollout undo deployment nginx",
        "kubectl rollout restart deployment nginx",
    ] {
        shell.output(&format!("{line} && kubectl rollout status deployment nginx"));
    }

    let history = shell.output("kubectl rollout history deployment nginx");
    assert!(history.contains("\n4 "), "{history}");
}

/// Pods that are deleted or evicted come back.
fn delete_and_evict_pods(shell: &Shell<'_>) {
    shell.output("kubectl scale deployment nginx --replicas=1");
    let first = wait_for_single_pod(shell, |_| true);

    shell.output("kubectl delete pod -l app=nginx");
    let node = wait_for_single_pod(shell, |pod| pod.address != first.address).node;

    let drain = format!("kubectl drain {node} --ignore-daemonsets --pod-selector app=nginx");
    assert!(shell.output(&drain).contains("drained"));
    wait_for_single_pod(shell, |pod| pod.node != node);
    shell.output(&format!("kubectl uncordon {node}"));
}

struct Pod {
    address: String,
    node: String,
}

fn wait_for_single_pod(shell: &Shell<'_>, is_expected: impl Fn(&Pod) -> bool) -> Pod {
    let line =
        "kubectl get pods -l app=nginx -o jsonpath='{range .items[*]}{.status.podIP} {.spec.nodeName}{end}'";
    until("one other pod runs", || {
        let output = shell.output(line);
        let words: Vec<&str> = output.split(' ').collect();
        let [address, node] = words[..] else {
            return None;
        };

        let pod = Pod {
            address: address.to_string(),
            node: node.to_string(),
        };
        (!address.is_empty() && is_expected(&pod)).then_some(pod)
    })
}

/// Runs one-off pods, attaches to them, and reads the logs of a crashed one.
fn run_and_debug_pods(shell: &Shell<'_>) {
    let run = "kubectl run -it --rm shell --image=busybox --restart=Never -- sh";
    let output = shell.in_terminal(run, r"echo $((6*7))\nexit\n");
    assert!(
        output.contains("42") && output.contains("pod \"shell\" deleted"),
        "{output}"
    );

    let echoed = shell.output("echo a | kubectl run -i --rm echo --image=busybox --restart=Never -- cat");
    assert!(echoed.contains("a\n"), "{echoed}");

    shell.output("kubectl run reader --image=busybox --restart=Never --stdin --attach=false -- head -1");
    shell.output("kubectl wait --for=condition=Ready pod/reader --timeout=60s");
    shell.output("echo attached | kubectl attach -i reader");
    shell.until("kubectl logs reader", "attached\n");
    shell.output("kubectl delete pod reader");

    let pod = shell.output("kubectl get pods -l app=nginx -o name | head -1");
    let debug = format!("kubectl debug -it {} --image=busybox -- sh", pod.trim());
    let output = shell.in_terminal(&debug, r"curl -s localhost\nexit\n");
    assert!(output.contains("Welcome to nginx!"), "{output}");

    shell.output("kubectl run crash --image=busybox -- sh -c 'echo attempt; sleep 1; exit 1'");
    shell.until("kubectl logs --previous crash", "attempt\n");
}
