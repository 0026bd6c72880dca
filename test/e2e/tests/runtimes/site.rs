//! A lab of one node, where a runtime finds the plugin and its configuration.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use svcnet_e2e::chain::dir;
use svcnet_e2e::{CommandOutput, Lab, MountGuard, wait_until};
use svcnet_netlink::netns::NetNs;

pub(crate) struct TestNode {
    pub(crate) lab: Lab,
    pub(crate) node: NetNs,
    _mounts: MountGuard,
    scratch: tempfile::TempDir,
    run_dir: PathBuf,
}

impl TestNode {
    pub(crate) fn up() -> Self {
        Self::up_with(&[])
    }

    pub(crate) fn up_with(args: &[&str]) -> Self {
        // The runtime runs the pods, and a kubelet needs the port.
        let lab = Lab::up(&[&["--nodes", "1", "--agent-arg=--lab-pods="], args].concat());
        let scratch = tempfile::Builder::new().prefix("svcnet-site").tempdir().unwrap();
        let node = NetNs::open(&lab.namespace("n1")).unwrap();

        let run_dir = dir(&lab, "n1", "runDir");
        let etc = run_dir.with_file_name("etc").join("cni");
        wait_until("the agent has installed the plugin and its configuration", || {
            let all = ["net.d/10-svcnet.conflist", "bin/svcnet-cni", "bin/loopback"];
            all.iter().all(|file| etc.join(file).exists())
        });

        Self {
            lab,
            node,
            _mounts: MountGuard::new(scratch.path()),
            scratch,
            run_dir,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    pub(crate) fn conf_dir(&self) -> PathBuf {
        self.run_dir.with_file_name("etc").join("cni/net.d")
    }

    pub(crate) fn bin_dir(&self) -> PathBuf {
        self.run_dir.with_file_name("etc").join("cni/bin")
    }

    /// The credentials of the node, which a kubelet can use too.
    pub(crate) fn agent_kubeconfig(&self) -> PathBuf {
        self.run_dir.with_file_name("data").join("agent/kubeconfig.yaml")
    }

    /// Runs a program in the node's network namespace, but with the cgroups that `ip netns exec` would hide.
    pub(crate) fn run(&self, command: &mut Command) -> CommandOutput {
        let output = self.node.run(|| command.output()).unwrap();
        output
            .unwrap_or_else(|error| panic!("{command:?}: {error}"))
            .into()
    }

    /// Where the agent expects the runtime's socket.
    pub(crate) fn runtime_socket(&self) -> PathBuf {
        self.run_dir.join("containerd.sock")
    }

    pub(crate) fn stop_agent(&self) {
        let stop = self.lab.lab(&["node", "stop"], &["n1", "--keep-pods"]);
        assert!(stop.ok, "{stop:?}");
    }

    pub(crate) fn start_agent(&self) {
        let start = self.lab.lab(&["node", "start"], &["n1"]);
        assert!(start.ok, "{start:?}");
    }

    pub(crate) fn leases(&self) -> Vec<Value> {
        let leases = dir(&self.lab, "n1", "dataDir").join("cni/leases");
        let mut found = Vec::new();
        for entry in fs::read_dir(leases).unwrap() {
            let path = entry.unwrap().path();
            if path.ends_with("last") {
                continue;
            }

            // Lease files may disappear while they are read.
            if let Ok(bytes) = fs::read(&path)
                && let Ok(lease) = serde_json::from_slice(&bytes)
            {
                found.push(lease);
            }
        }
        found
    }

    pub(crate) fn await_cleanup(&self) {
        wait_until("nothing is left on the node", || {
            let links = self.run(Command::new("ip").args(["-br", "link"])).out;
            let tables = self.run(Command::new("nft").args(["list", "tables"])).out;
            let clean = !links.contains("veth") && !links.contains("ifb") && !tables.contains("hostport");
            clean && self.leases().is_empty()
        });
    }
}
