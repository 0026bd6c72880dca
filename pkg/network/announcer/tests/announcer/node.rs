//! A node: an announcer in its own process and network namespace, which can be killed like a real one.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use svcnet_announcer::{Announcer, Config};
use svcnet_netlink::netns::NetNs;
use svcnet_runtime::{Context, Health, Informers};
use tokio_util::sync::CancellationToken;

use crate::api;

/// The test that runs as a node's process if this variable is set.
const TEST: &str = "a_process_of_the_other_tests";
const VARIABLE: &str = "SVCNET_ANNOUNCER_TEST_NODE";

/// The settings of a node's process, which it gets as JSON in [`VARIABLE`].
#[derive(Serialize, Deserialize)]
struct Setup {
    name: String,
    address: IpAddr,
    objects: PathBuf,
    events: PathBuf,
    data_dir: PathBuf,
    timeout: Duration,
    key: Vec<u8>,
}

/// A running node, killed on drop.
pub(crate) struct Node {
    child: Child,
}

impl Node {
    /// Starts the announcer in the namespace. Its state is in a subdirectory with the name of the node.
    pub(crate) fn start(
        netns: &NetNs,
        name: &str,
        address: IpAddr,
        objects: &Path,
        directory: &Path,
        timeout: Duration,
        key: &[u8],
    ) -> Self {
        let setup = Setup {
            name: name.to_string(),
            address,
            objects: objects.to_path_buf(),
            events: events(directory, name),
            data_dir: directory.join(name),
            timeout,
            key: key.to_vec(),
        };

        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", TEST, "--nocapture"])
            .env(VARIABLE, serde_json::to_string(&setup).unwrap())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let child = netns.run(|| command.spawn().unwrap()).unwrap();
        Self { child }
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(mut self) {
        self.kill_and_wait();
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub(crate) fn stop(mut self) {
        self.signal(Signal::SIGTERM);
        assert!(self.child.wait().unwrap().success());
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.child.id()).unwrap()), signal).unwrap();
    }

    fn kill_and_wait(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill_and_wait();
    }
}

/// The file with a node's Events.
pub(crate) fn events(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.events"))
}

/// A node's process. Does nothing in other processes.
pub(crate) fn main() {
    let Ok(setup) = std::env::var(VARIABLE) else {
        return;
    };

    let setup: Setup = serde_json::from_str(&setup).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let shutdown = CancellationToken::new();
        let client = api::client(setup.objects, setup.events);
        let data_dir = setup.data_dir;
        std::fs::create_dir_all(&data_dir).unwrap();

        let context = Context {
            node_name: setup.name,
            client: client.clone(),
            informers: Informers::new(client, Some(data_dir.clone()), shutdown.clone()),
            health: Health::default(),
            shutdown: shutdown.clone(),
            run_dir: data_dir.clone(),
            data_dir,
        };

        let config = Config {
            node_ips: vec![setup.address],
            timeout: setup.timeout,
            key: setup.key,
            ..Config::default()
        };
        let announcer = Announcer::new(config, &context).unwrap();
        context.informers.start();

        let mut terminate =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
        tokio::spawn(async move {
            terminate.recv().await;
            shutdown.cancel();
        });
        announcer.run().await.unwrap();
    });
}
