//! A stock kubelet on svcnet's API. `test/runtimes/run` says where it finds one.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use svcnet_e2e::{until, wait_until};

use crate::runtimes::containerd::Containerd;
use crate::runtimes::image;
use crate::runtimes::site::TestNode;

/// Kernel parameters that a kubelet would change for the whole machine. It sees files with its values in
/// their place.
const KERNEL_PARAMETERS: [(&str, &str); 3] = [
    ("vm/overcommit_memory", "1"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
];

struct Kubelet<'a> {
    site: &'a TestNode,
    child: Child,
}

impl<'a> Kubelet<'a> {
    /// Starts a kubelet with the agent's identity, in a mount namespace of its own.
    fn start(site: &'a TestNode) -> Self {
        let program = std::env::var("KUBELET").expect("KUBELET names the program");
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": format!("unix://{}", site.runtime_socket().display()),
            "clusterDNS": ["10.96.0.10"],
            "clusterDomain": "cluster.local",
            "staticPodPath": site.path("static"),
            "syncFrequency": "2s",
            "cgroupDriver": "cgroupfs",
            "cgroupsPerQOS": false,
            "enforceNodeAllocatable": [],
            "evictionHard": {},
            "failSwapOn": false,
            "localStorageCapacityIsolation": false,
            "makeIPTablesUtilChains": false,
            "protectKernelDefaults": true,
        });
        fs::write(site.path("kubelet.json"), config.to_string()).unwrap();

        let root = site.path("kubelet");
        // Mounts below `root` reach the runtime, and those over the kernel parameters stay in the kubelet's
        // namespace.
        let mut script = String::from("set -e\nmount --make-rprivate /proc\n");
        for (name, value) in KERNEL_PARAMETERS {
            let file = site.path(&name.replace('/', "."));
            fs::write(&file, value).unwrap();
            script += &format!("mount --bind {} /proc/sys/{name}\n", file.display());
        }
        script += "exec \"$@\"";

        for dir in [&root, &site.path("static")] {
            fs::create_dir_all(dir).unwrap();
        }
        // The runtime must see the volumes that the kubelet mounts.
        let share = format!("mount --bind {0} {0} && mount --make-shared {0}", root.display());
        let shared = Command::new("sh").args(["-c", &share]).status().unwrap();
        assert!(shared.success());

        let log = File::create(site.path("kubelet.log")).unwrap();
        let mut command = Command::new("unshare");
        command
            .args([
                "-m",
                "--propagation",
                "unchanged",
                "sh",
                "-c",
                &script,
                "sh",
                &program,
            ])
            .arg(format!("--config={}", site.path("kubelet.json").display()))
            .arg(format!("--kubeconfig={}", site.agent_kubeconfig().display()))
            .arg(format!("--root-dir={}", root.display()))
            .arg(format!("--cert-dir={}", site.path("pki").display()))
            .args(["--hostname-override=n1", "--node-ip=172.30.0.11"])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let child = site.node.run(|| command.spawn()).unwrap().unwrap();
        Self { site, child }
    }
}

impl Drop for Kubelet<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.site.path("kubelet.log")).unwrap_or_default();
            let errors: Vec<&str> = log.lines().filter(|line| line.starts_with('E')).collect();
            eprintln!(
                "--- kubelet:\n{}",
                errors[errors.len().saturating_sub(15)..].join("\n")
            );
        }
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap_or_default());
        let _ = kill(pid, Signal::SIGTERM);
        let _ = self.child.wait();
    }
}

const MANIFEST: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: site}
data: {index.html: from a ConfigMap}
---
apiVersion: v1
kind: Secret
metadata: {name: key}
stringData: {key: s3cret}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: IMAGE
    command: [/bin/httpd, -f, -p, "80", -h, /www]
    env:
    - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: KEY, valueFrom: {secretKeyRef: {name: key, key: key}}}
    ports: [{name: http, containerPort: 80}]
    readinessProbe: {httpGet: {port: http, path: /site/index.html}, periodSeconds: 1}
    volumeMounts:
    - {name: site, mountPath: /www/site}
    - {name: all, mountPath: /www/all}
  volumes:
  - {name: site, configMap: {name: site}}
  - name: all
    projected:
      sources:
      - secret: {name: key}
      - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}
"#;

#[test]
#[ignore = "needs a kubelet: test/runtimes/run"]
fn a_kubelet_runs_pods_that_name_no_node() {
    let site = TestNode::up();
    let containerd = Containerd::start(&site);
    let kubelet = Kubelet::start(&site);

    until("the kubelet owns the node", || {
        let version = site.lab.value("node/n1", "{.status.nodeInfo.kubeletVersion}")?;
        let ready = r#"{.status.conditions[?(@.type=="Ready")].reason}"#;
        let is_ready = site.lab.value("node/n1", ready).as_deref() == Some("KubeletReady");
        (!version.contains("svcnet") && is_ready).then_some(())
    });
    assert_eq!(
        site.lab.value("csinode/n1", "{.metadata.name}").as_deref(),
        Some("n1")
    );

    let applied = site.lab.try_apply(&MANIFEST.replace("IMAGE", image::NAME));
    assert!(
        applied.ok && !applied.err.contains("runs no containers"),
        "{applied:?}"
    );

    let address = site.lab.cluster_ip("web");
    let get = |path: &str| {
        let url = format!("http://{address}/{path}");
        let response = site
            .lab
            .exec("n1", &["curl", "-sf", "--noproxy", "*", "-m", "5", &url]);
        response.ok.then_some(response.out)
    };
    assert_eq!(
        until("the Service answers", || get("site/index.html")),
        "from a ConfigMap"
    );
    assert_eq!(get("all/key").as_deref(), Some("s3cret"));
    assert_eq!(get("all/labels").as_deref(), Some("app=\"web\""));

    // The agent's own pods, such as the ingress, are not the kubelet's.
    let events = site
        .lab
        .kubectl(&["get", "events", "-n", "ingress-nginx", "-o", "name"]);
    assert!(!events.out.contains("ingress-nginx-controller-n1"), "{events:?}");

    let static_pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "fixed"},
        "spec": {"containers": [{"name": "c", "image": image::NAME}]},
    });
    fs::write(site.path("static/fixed.json"), static_pod.to_string()).unwrap();
    wait_until("the static pod has its mirror", || {
        let source = site.lab.value(
            "pod/fixed-n1",
            r"{.metadata.annotations.kubernetes\.io/config\.source}",
        );
        let phase = site.lab.value("pod/fixed-n1", "{.status.phase}");
        source.as_deref() == Some("file") && phase.as_deref() == Some("Running")
    });

    fs::remove_file(site.path("static/fixed.json")).unwrap();
    site.lab.kubectl(&["delete", "pod", "web"]).text();
    wait_until("the pods are gone", || {
        let remaining = site.lab.kubectl(&["get", "pods", "-o", "name"]).out;
        remaining.trim().is_empty() && site.leases().is_empty()
    });

    drop(kubelet);
    drop(containerd);
}
