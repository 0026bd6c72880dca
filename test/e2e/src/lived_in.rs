//! The lived-in cluster: extensions on all kinds, tenants, and every opt-in feature at once.
//!
//! The script `lived-in/fixture` defines it. This module runs that script for labs and for the fault run.

use std::fs;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_netlink::netns::NetNs;

use crate::run;

/// The namespace of the tenant that has custom objects, Services and routes.
pub const NAMESPACE: &str = "lived-in-shop";
/// The TCP port of the operator's webhooks and aggregated API.
pub const OPERATOR_PORT: u16 = 9443;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/lived-in/fixture");
const VARIABLE: &str = "SVCNET_E2E_LIVED_IN";

/// How the cluster publishes its web sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// With an Ingress and a Gateway.
    Ingress,
    /// With a Gateway only, so that nothing depends on what the first Ingress sets up.
    Gateways,
}

impl Variant {
    /// The variant in which all labs of this run start, if any.
    pub(crate) fn from_environment() -> Option<Self> {
        match std::env::var(VARIABLE).unwrap_or_default().as_str() {
            "" => None,
            "ingress" => Some(Self::Ingress),
            "gateways" => Some(Self::Gateways),
            other => panic!("{VARIABLE}: {other:?} is neither ingress nor gateways"),
        }
    }
}

/// The fixture's files and its operator, which exits when this value is dropped or the test is killed.
#[derive(Debug)]
pub struct LivedIn {
    variant: Variant,
    directory: tempfile::TempDir,
    operator: Option<Child>,
}

impl LivedIn {
    /// Prepares the fixture for an operator at `address`, which must be in the nodes' network.
    pub fn prepare(variant: Variant, address: &str) -> Self {
        let fixture = Self {
            variant,
            directory: tempfile::tempdir().unwrap(),
            operator: None,
        };
        run(fixture.command("prepare").arg(address)).text();
        fixture
    }

    /// The flags of every server, each as `--NAME=VALUE`.
    pub fn server_flags(&self) -> Vec<String> {
        self.lines("server.flags")
    }

    /// The flags of every agent, including those of servers.
    pub fn agent_flags(&self) -> Vec<String> {
        self.lines("agent.flags")
    }

    /// Starts the operator in the network namespace that has its address.
    pub fn start_operator(&mut self, netns: &NetNs) {
        let mut command = self.command("serve");
        command.stdin(Stdio::piped());
        self.operator = Some(netns.run(|| command.spawn()).unwrap().unwrap());
    }

    /// Sends a signal to the operator: `SIGSTOP` makes all its extensions hang.
    pub fn signal_operator(&self, signal: Signal) {
        let pid = self.operator.as_ref().unwrap().id();
        kill(Pid::from_raw(pid.try_into().unwrap()), signal).unwrap();
    }

    /// The command that creates the objects. The caller adds options, and runs it where kubectl works.
    pub fn install_command(&self) -> Vec<String> {
        let directory = self.directory.path().display().to_string();
        let mut words = vec![SCRIPT.to_string(), "install".to_string(), directory];
        if self.variant == Variant::Gateways {
            words.push("--without-ingress".to_string());
        }
        words
    }

    fn lines(&self, name: &str) -> Vec<String> {
        let text = fs::read_to_string(self.directory.path().join(name)).unwrap();
        text.lines().map(str::to_string).collect()
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg(verb).arg(self.directory.path());
        command
    }
}

impl Drop for LivedIn {
    fn drop(&mut self) {
        if let Some(operator) = &mut self.operator {
            _ = operator.kill();
            _ = operator.wait();
        }
    }
}
