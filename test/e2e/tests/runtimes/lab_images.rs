//! `svcnet lab up --containers`: pods of a lab run real images from podman or containerd.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use svcnet_e2e::{CommandOutput, Lab, MountGuard, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::runtimes::image;

/// An engine with a storage of its own, in a network without external connectivity.
struct Engine {
    variables: Vec<(&'static str, String)>,
    network: NetNs,
    daemon: Option<Child>,
    /// podman's storage driver mounts its own directory.
    _mounts: MountGuard,
    scratch: tempfile::TempDir,
}

impl Engine {
    fn new(variables: impl FnOnce(&Path) -> Vec<(&'static str, String)>) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        Self {
            variables: variables(scratch.path()),
            network: NetNs::unnamed().unwrap(),
            daemon: None,
            _mounts: MountGuard::new(scratch.path()),
            scratch,
        }
    }

    fn run(&self, command: &mut Command) -> CommandOutput {
        command.envs(self.variables.iter().cloned());
        self.network.run(|| command.output()).unwrap().unwrap().into()
    }

    fn lab(&self, flag: &str) -> Lab {
        Lab::up_with_runner(&["--nodes", "2", flag], |command| self.run(command))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.daemon {
            _ = daemon.kill();
            _ = daemon.wait();
        }
    }
}

/// Runs kubectl with arguments that contain no spaces.
fn kubectl(lab: &Lab, arguments: &str) -> CommandOutput {
    let words: Vec<&str> = arguments.split(' ').collect();
    lab.kubectl(&words)
}

fn await_waiting_reason(lab: &Lab, pod: &str, reason: &str) {
    let path = "{.status.containerStatuses[0].state.waiting.reason}";
    wait_until(&format!("{pod} waits with {reason}"), || {
        lab.value(&format!("pod/{pod}"), path).as_deref() == Some(reason)
    });
}

fn real_images_run(engine: &Engine, flag: &str) {
    let lab = engine.lab(flag);
    let name = image::NAME;

    kubectl(
        &lab,
        &format!("create deployment web --image={name} --replicas=2 -- httpd -f -h /tmp"),
    )
    .text();
    kubectl(&lab, "expose deployment web --port=80").text();
    // Without a command, the image's own runs.
    kubectl(&lab, &format!("run client --image={name}")).text();
    wait_until("the Service answers with the image's file", || {
        kubectl(&lab, "exec client -- timeout 2 wget -qO- http://web").out == "the box\n"
    });

    assert_eq!(
        kubectl(&lab, "exec client -- cat /proc/1/cmdline").text(),
        "/bin/sleep\x001000000\0"
    );
    assert!(
        !kubectl(&lab, "exec client -- cat /usr/bin/env").ok,
        "the host's programs"
    );

    let write = [
        "exec",
        "client",
        "--",
        "sh",
        "-c",
        "echo changed >/tmp/index.html",
    ];
    lab.kubectl(&write).text();
    assert_eq!(
        kubectl(&lab, "exec deploy/web -- cat /tmp/index.html")
            .text()
            .trim(),
        "the box"
    );

    kubectl(&lab, "run missing --image=svcnet.test/missing:1").text();
    await_waiting_reason(&lab, "missing", "ErrImagePull");
    await_waiting_reason(&lab, "missing", "ImagePullBackOff");

    kubectl(
        &lab,
        "run never --image=svcnet.test/never:1 --image-pull-policy=Never",
    )
    .text();
    await_waiting_reason(&lab, "never", "ErrImageNeverPull");

    let own = format!("/labs/{}/", lab.name());
    drop(lab);
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(&own), "{mounts}");
}

/// Writes a configuration that keeps podman's files in `dir`, and returns the variables that select it.
fn configure_podman(dir: &Path) -> Vec<(&'static str, String)> {
    let dir = dir.display();

    let storage_conf = format!("{dir}/storage.conf");
    let storage = format!(
        "[storage]\n\
         driver = 'overlay'\n\
         graphroot = '{dir}/root'\n\
         runroot = '{dir}/run'\n"
    );
    fs::write(&storage_conf, storage).unwrap();

    let containers_conf = format!("{dir}/containers.conf");
    fs::write(&containers_conf, format!("[engine]\ntmp_dir = '{dir}/tmp'\n")).unwrap();

    vec![
        ("CONTAINERS_STORAGE_CONF", storage_conf),
        ("CONTAINERS_CONF", containers_conf),
    ]
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn pods_run_images_of_podman() {
    let engine = Engine::new(configure_podman);
    let built = tempfile::tempdir().unwrap();
    let image = image::build(built.path());
    engine
        .run(Command::new("podman").args(["load", "-i"]).arg(image))
        .text();

    real_images_run(&engine, "--containers");
    let mounted = engine.run(Command::new("podman").args(["image", "mount"]));
    assert_eq!(mounted.text().trim(), "");
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn pods_run_images_of_containerd() {
    let mut engine =
        Engine::new(|dir| vec![("CONTAINERD_ADDRESS", dir.join("socket").display().to_string())]);
    let dir = engine.scratch.path().to_path_buf();
    let config = "version = 2\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n";
    fs::write(dir.join("config.toml"), config).unwrap();

    let mut daemon = Command::new("containerd");
    for (flag, name) in [
        ("-c", "config.toml"),
        ("-a", "socket"),
        ("--root", "store"),
        ("--state", "state"),
    ] {
        daemon.arg(flag).arg(dir.join(name));
    }
    let daemon = engine.network.run(|| daemon.stderr(Stdio::null()).spawn());
    engine.daemon = Some(daemon.unwrap().unwrap());

    let image = image::build(&dir);
    wait_until("containerd takes the image", || {
        let import = engine.run(Command::new("ctr").args(["images", "import"]).arg(&image));
        import.ok
    });

    real_images_run(&engine, "--containers=containerd");
    let snapshots = engine.run(Command::new("ctr").args(["snapshots", "list"]));
    assert!(!snapshots.text().contains("View"), "{snapshots:?}");
}
