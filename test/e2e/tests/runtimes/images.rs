//! Images from `images/build`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use svcnet_e2e::{CommandOutput, binary, until, wait_until};
use svcnet_netlink::netns::OwnedNetNs;

use crate::runtimes::containerd::Containerd;
use crate::runtimes::ctr::ctr_run;
use crate::runtimes::site::TestNode;

const SVCNET: &str = concat!("docker.io/library/svcnet:", env!("CARGO_PKG_VERSION"));

/// Builds all images into a folder.
fn build(site: &TestNode, folder: &str) -> PathBuf {
    let program = site.path("svcnet");
    if !program.exists() {
        // Debug information would take most of the image.
        run_checked(Command::new("strip").arg("-o").arg(&program).arg(binary()));
    }
    let folder = site.path(folder);
    run_checked(
        Command::new("../../images/build")
            .arg("--output")
            .arg(&folder)
            .env("SVCNET_BIN", &program),
    );
    folder
}

fn run_checked(command: &mut Command) -> CommandOutput {
    let ran = CommandOutput::from(command.output().unwrap());
    assert!(ran.ok, "{command:?}: {ran:?}");
    ran
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    assert_eq!(files.len(), 2, "{files:?}");
    files
}

fn ca_bundle(image: &Path) -> String {
    let manifest = run_checked(Command::new("tar").arg("-xOf").arg(image).arg("manifest.json"));
    let manifest: Value = serde_json::from_str(&manifest.out).unwrap();
    let layer = manifest[0]["Layers"][0].as_str().unwrap();

    let script = r#"tar -xOf "$0" "$1" | tar -xzO etc/ssl/certs/ca-certificates.crt"#;
    run_checked(Command::new("sh").args(["-c", script]).arg(image).arg(layer)).out
}

fn import(site: &TestNode, containerd: &Containerd<'_>) {
    for file in files(&build(site, "images")) {
        let import = containerd.ctr(&[
            "images",
            "import",
            "--snapshotter",
            "native",
            file.to_str().unwrap(),
        ]);
        assert!(import.ok, "{import:?}");
    }
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn images_are_reproducible_and_run_in_containerd() {
    let site = TestNode::up();
    let containerd = Containerd::start(&site);
    import(&site, &containerd);

    let again = files(&build(&site, "again"));
    for (one, two) in files(&site.path("images")).iter().zip(&again) {
        assert!(
            fs::read(one).unwrap() == fs::read(two).unwrap(),
            "{one:?} differs"
        );
    }

    let run = ctr_run(
        &site,
        &containerd,
        &["--rm", SVCNET, "version", "/svcnet", "version"],
    )
    .output()
    .unwrap();
    let version = CommandOutput::from(run);
    assert!(version.text().starts_with("svcnet "), "{version:?}");

    assert!(ca_bundle(&again[1]).starts_with("-----BEGIN CERTIFICATE-----"));

    // Run the image's own command, as its unprivileged user.
    let app = ["-d", "--env", "HOSTNAME=web", "docker.io/library/myapp:v2", "web"];
    site.run(&mut ctr_run(&site, &containerd, &app)).text();
    let address = site.leases()[0]["addresses"][0].as_str().unwrap().to_string();
    wait_until("the container answers with its version and name", || {
        let response = site.lab.curl("n1", &format!("http://{address}:8080/"));
        response.ok && response.out.contains("v2") && response.out.contains("web")
    });

    // As process 1 of its container, it ends on a signal that it handles itself.
    containerd.ctr(&["task", "kill", "-s", "TERM", "web"]).text();
    wait_until("the container has ended", || {
        containerd.ctr(&["task", "delete", "web"]).ok
    });
    containerd.ctr(&["containers", "delete", "web"]).text();
    site.await_cleanup();
}

/// A host on the lab's segment whose programs run in a container.
struct Host<'a> {
    containerd: &'a Containerd<'a>,
    name: &'static str,
    _netns: OwnedNetNs,
}

impl<'a> Host<'a> {
    fn start(
        site: &'a TestNode,
        containerd: &'a Containerd<'a>,
        number: u8,
        name: &'static str,
        role: &[&str],
    ) -> Self {
        let owned = OwnedNetNs::unique("e2e-image").unwrap();
        let netns = owned.name();
        let lan = site.lab.namespace("lan");

        let script = format!(
            "ip link add {name} netns {lan} type veth peer name eth0 netns {netns} &&
            ip -n {lan} link set {name} master lan up &&
            ip -n {netns} link set lo up &&
            ip -n {netns} link set eth0 up &&
            ip -n {netns} address add 172.30.0.{number}/24 dev eth0 &&
            ip -n {netns} route add default via 172.30.0.100"
        );
        run_checked(Command::new("sh").args(["-c", &script]));

        let network = format!("network:/run/netns/{netns}");
        let mut args = vec![
            "run",
            "-d",
            "--privileged",
            "--snapshotter",
            "native",
            "--with-ns",
            &network,
        ];
        args.extend([SVCNET, name, "/svcnet"]);
        args.extend(role);
        args.extend(["--node-name", name]);
        containerd.ctr(&args).text();

        Self {
            containerd,
            name,
            _netns: owned,
        }
    }

    fn svcnet(&self, args: &[&str]) -> CommandOutput {
        let exec = ["task", "exec", "--exec-id", "one", self.name, "/svcnet"];
        self.containerd.ctr(&[&exec[..], args].concat())
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        self.containerd.ctr(&["task", "delete", "--force", self.name]);
        self.containerd.ctr(&["containers", "delete", self.name]);
    }
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn three_containers_are_a_cluster() {
    let site = TestNode::up();
    let containerd = Containerd::start(&site);
    import(&site, &containerd);

    let server = Host::start(&site, &containerd, 21, "c1", &["server"]);
    let token = |node: &str| {
        until("the server creates tokens", || {
            let created = server.svcnet(&["token", "create", "--role", "join", "--node", node]);
            if !created.ok {
                return None;
            }
            Some(created.out.trim().to_string())
        })
    };
    let agents = [(22, "c2"), (23, "c3")].map(|(number, name)| {
        let token = token(name);
        let role = ["agent", "--server", "https://172.30.0.21:6443", "--token", &token];
        Host::start(&site, &containerd, number, name, &role)
    });

    until("three nodes are ready, and packets pass between them", || {
        let status = server.svcnet(&["status", "--output", "json"]);
        let report: Value = serde_json::from_str(&status.out).ok()?;

        let is_healthy = report["healthy"] == true;
        let has_all_nodes = report["nodes"].as_array()?.len() == 3;
        let reaches_others = report["host"]["podNetwork"]["otherNodes"] == 2;
        (is_healthy && has_all_nodes && reaches_others).then_some(())
    });

    drop(agents);
}
