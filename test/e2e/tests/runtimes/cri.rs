//! Pods as a kubelet makes them: sandboxes through the CRI of containerd.

use std::collections::BTreeMap;
use std::process::Command;

use svcnet_e2e::{until, wait_until};

use crate::runtimes::containerd::Containerd;
use crate::runtimes::image;
use crate::runtimes::messages::{
    ContainerConfig, CreateContainer, ExecSync, ExecSyncResponse, Id, Metadata, PortMapping, RunPodSandbox,
    SandboxConfig, SandboxStatusResponse,
};
use crate::runtimes::site::TestNode;

/// The node's address, as other hosts in the lab see it.
const NODE: &str = "172.30.0.11";

struct Sandbox {
    id: Id,
    config: SandboxConfig,
}

fn string_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).to_string(), (*v).to_string()))
        .collect()
}

/// A sandbox with labels, which the plugin does not receive, annotations, which it does, and a host port.
fn sandbox(containerd: &Containerd<'_>, name: &str, host_port: i32, annotations: &[(&str, &str)]) -> Sandbox {
    let config = SandboxConfig {
        metadata: Some(Metadata {
            name: name.to_string(),
            uid: format!("uid-{name}"),
            namespace: "default".to_string(),
        }),
        hostname: name.to_string(),
        log_directory: "/tmp".to_string(),
        port_mappings: vec![PortMapping {
            container_port: 80,
            host_port,
        }],
        labels: string_map(&[("app", "web")]),
        annotations: string_map(annotations),
        linux: Some(()),
    };

    let request = RunPodSandbox {
        config: Some(config.clone()),
    };
    let id = containerd.call("RuntimeService/RunPodSandbox", &request);
    Sandbox { id, config }
}

impl Sandbox {
    /// Starts a container in the sandbox, and returns the container's ID.
    fn container(&self, containerd: &Containerd<'_>, name: &str, command: &[&str]) -> String {
        let request = CreateContainer {
            pod_sandbox_id: self.id.id.clone(),
            config: Some(ContainerConfig {
                metadata: Some(Metadata {
                    name: name.to_string(),
                    ..Metadata::default()
                }),
                image: Some(Id {
                    id: image::NAME.to_string(),
                }),
                command: command.iter().map(ToString::to_string).collect(),
            }),
            sandbox_config: Some(self.config.clone()),
        };
        let container: Id = containerd.call("RuntimeService/CreateContainer", &request);
        containerd.call::<()>("RuntimeService/StartContainer", &container);
        container.id
    }

    fn address(&self, containerd: &Containerd<'_>) -> String {
        let response: SandboxStatusResponse = containerd.call("RuntimeService/PodSandboxStatus", &self.id);
        let network = response.status.and_then(|status| status.network);
        network.map(|network| network.ip).unwrap_or_default()
    }

    fn stop(&self, containerd: &Containerd<'_>) {
        containerd.call::<()>("RuntimeService/StopPodSandbox", &self.id);
    }
}

fn try_exec(containerd: &Containerd<'_>, container: &str, command: &[&str]) -> ExecSyncResponse {
    let request = ExecSync {
        container_id: container.to_string(),
        cmd: command.iter().map(ToString::to_string).collect(),
        timeout: 30,
    };
    containerd.call("RuntimeService/ExecSync", &request)
}

/// The output of a command in a container.
fn exec(containerd: &Containerd<'_>, container: &str, command: &[&str]) -> String {
    let response = try_exec(containerd, container, command);
    let errors = String::from_utf8_lossy(&response.stderr);
    assert_eq!(response.exit_code, 0, "{command:?}: {errors}");
    String::from_utf8(response.stdout).unwrap()
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn a_pods_containers_share_an_address_and_its_port_is_the_hosts() {
    let site = TestNode::up();
    let containerd = Containerd::start(&site);

    let web = sandbox(
        &containerd,
        "web",
        8080,
        &[("svcnet.io/labels", "from=annotation")],
    );
    let address = web.address(&containerd);
    let leases = site.leases();
    assert_eq!(leases.len(), 1);
    assert_eq!(leases[0]["addresses"][0], address);

    web.container(
        &containerd,
        "server",
        &["/bin/httpd", "-f", "-p", "80", "-h", "/tmp"],
    );
    let second = web.container(&containerd, "second", &["/bin/sleep", "1000000"]);
    let addresses = exec(
        &containerd,
        &second,
        &["/bin/ip", "-4", "-o", "addr", "show", "eth0"],
    );
    assert!(addresses.contains(&format!("{address}/32")), "{addresses}");

    wait_until("the server answers its neighbour container", || {
        let get = [
            "/bin/timeout",
            "5",
            "/bin/wget",
            "-q",
            "-O",
            "-",
            "http://127.0.0.1/index.html",
        ];
        try_exec(&containerd, &second, &get).stdout == b"the box\n"
    });

    for member in ["client", "n1"] {
        let response = site.lab.curl(member, &format!("http://{NODE}:8080/index.html"));
        assert_eq!(response.text(), "the box", "{member}");
    }
    let response = site.lab.curl("n1", "http://127.0.0.1:8080/index.html");
    assert_eq!(response.text(), "the box");

    // The runtime reports the labels once the sandbox runs. Those from the annotation are there before, and
    // stay.
    wait_until("the pod has the runtime's labels", || {
        let app = site.lab.value("pod/web", "{.metadata.labels.app}");
        app.as_deref() == Some("web")
    });
    assert_eq!(
        site.lab.value("pod/web", "{.metadata.labels.from}").as_deref(),
        Some("annotation")
    );
    assert_eq!(site.lab.value("pod/web", "{.status.podIP}"), Some(address));

    web.stop(&containerd);
    site.await_cleanup();
    wait_until("its object is gone", || site.lab.is_gone("pod/web"));
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn sandboxes_end_without_the_agent_and_limits_are_measured() {
    let site = TestNode::up();
    let containerd = Containerd::start(&site);

    let limits = [
        ("kubernetes.io/ingress-bandwidth", "40M"),
        ("kubernetes.io/egress-bandwidth", "20M"),
    ];
    let slow = sandbox(&containerd, "slow", 8081, &limits);
    let address = slow.address(&containerd);
    slow.container(
        &containerd,
        "server",
        &["/bin/httpd", "-f", "-p", "80", "-h", "/tmp"],
    );

    let links = site.run(Command::new("tc").args(["qdisc", "show"])).out;
    assert!(
        links.contains("tbf") && links.contains("rate 40Mbit") && links.contains("rate 20Mbit"),
        "{links}"
    );

    // Egress: a file that takes four seconds at 20 Mbit/s, of which the burst saves one.
    let filled = slow.container(&containerd, "filler", &["/bin/sleep", "1000000"]);
    let fill = exec(&containerd, &filled, &["/bin/sh", "-c", "echo"]);
    assert_eq!(fill, "\n");

    let big = site.path("big");
    std::fs::write(&big, vec![b'x'; 10_000_000]).unwrap();

    let state = site.path("containerd-state");
    let roots = Command::new("find")
        .arg(&state)
        .args(["-path", "*rootfs/tmp/index.html"])
        .output()
        .unwrap();
    for root in String::from_utf8(roots.stdout).unwrap().lines() {
        std::fs::copy(&big, root.replace("index.html", "big")).unwrap();
    }

    let url = format!("http://{address}/big");
    let get = [
        "curl",
        "-s",
        "--noproxy",
        "*",
        "-o",
        "/dev/null",
        "-w",
        "%{size_download} %{time_total}",
        &url,
    ];
    let response = until("the download completes", || {
        let response = site.lab.exec("n1", &get);
        response.out.starts_with("10000000 ").then_some(response.out)
    });

    let seconds: f64 = response.split_whitespace().nth(1).unwrap().parse().unwrap();
    let megabits = 80.0 / seconds;
    println!("10 MB out of a container limited to 20 Mbit/s: {seconds:.2} s, {megabits:.1} Mbit/s");
    // At most 20 Mbit/s after the initial burst of one second.
    assert!(seconds > 2.8, "{response}");

    site.stop_agent();
    slow.stop(&containerd);
    site.start_agent();
    site.await_cleanup();
}
