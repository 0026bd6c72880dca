//! podman with its CNI backend.

use std::fs;
use std::process::Command;

use svcnet_e2e::{CommandOutput, wait_until};

use crate::runtimes::image;
use crate::runtimes::site::TestNode;

struct Podman<'a> {
    site: &'a TestNode,
}

impl<'a> Podman<'a> {
    fn new(site: &'a TestNode) -> Self {
        let config = format!(
            r#"[network]
network_backend = "cni"
cni_plugin_dirs = ["{bin_dir}"]
network_config_dir = "{conf_dir}"

[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"

[containers]
default_ulimits = ["nofile=20000:20000", "nproc=20000:20000"]
"#,
            bin_dir = site.bin_dir().display(),
            conf_dir = site.conf_dir().display(),
        );
        fs::write(site.path("containers.conf"), config).unwrap();
        let policy = r#"{"default": [{"type": "insecureAcceptAnything"}]}"#;
        fs::write(site.path("policy.json"), policy).unwrap();

        let podman = Self { site };
        let image = image::build(&site.path(""));
        let policy = site.path("policy.json");
        podman
            .run(&[
                "load",
                "--signature-policy",
                policy.to_str().unwrap(),
                "-i",
                image.to_str().unwrap(),
            ])
            .text();
        podman
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("podman");
        command.env("CONTAINERS_CONF", self.site.path("containers.conf"));
        let directories = [
            ("--root", "podman-root"),
            ("--runroot", "podman-run"),
            ("--tmpdir", "podman-tmp"),
        ];
        for (flag, name) in directories {
            command.arg(flag).arg(self.site.path(name));
        }
        self.site
            .run(command.args(["--storage-driver", "vfs"]).args(args))
    }
}

impl Drop for Podman<'_> {
    fn drop(&mut self) {
        self.run(&["rm", "-fa", "-t", "0"]);
    }
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn podman_publishes_ports_and_asks_for_addresses() {
    let site = TestNode::up();
    let podman = Podman::new(&site);

    let mut run = vec!["run", "-d", "--name", "web", "--network", "svcnet"];
    run.extend(["-p", "8082:80"]);
    run.extend(["--ip", "10.244.0.99"]);
    run.extend(["--mac-address", "02:11:22:33:44:55"]);
    run.extend(["--network-alias", "front"]);
    run.extend([image::NAME, "/bin/httpd", "-f", "-p", "80", "-h", "/tmp"]);
    podman.run(&run).text();

    let lease = &site.leases()[0];
    assert_eq!(lease["addresses"][0], "10.244.0.99");
    assert_eq!(lease["runtime"]["mac"], "02:11:22:33:44:55");
    for member in ["client", "n1"] {
        wait_until(&format!("{member} is answered"), || {
            let response = site.lab.curl(member, "http://172.30.0.11:8082/index.html");
            response.ok && response.out == "the box\n"
        });
    }

    wait_until("the API knows the container", || {
        let ip = site.lab.value("pod/web", "{.status.podIP}");
        ip.as_deref() == Some("10.244.0.99")
    });
    let aliases = site
        .lab
        .value("pod/web", "{.metadata.annotations.svcnet\\.io/aliases}");
    let mut names = aliases.as_deref().unwrap_or_default().split(',');
    assert!(names.any(|name| name == "front"), "{aliases:?}");

    podman.run(&["rm", "-f", "-t", "0", "web"]).text();
    site.await_cleanup();
}
