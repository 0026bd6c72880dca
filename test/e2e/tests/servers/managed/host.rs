//! A host on the sandbox's network, and its svcnet. It prints its logs if the test fails.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;
use svcnet_e2e::managed_etcd::{ManagedEtcd, Report, tail};
use svcnet_e2e::{CommandOutput, binary};
use svcnet_netlink::netns::NetNs;

use super::api::Api;
use super::sandbox::{BRIDGE, GATEWAY, TIMEOUT, note, poll, shell};

/// This directory is on the sandbox's tmpfs.
const STATE: &str = "/run/hosts";
const API_PORT: u16 = 6443;
const OPS_URL: &str = "http://127.0.0.1:10249";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// `svcnet server --disable-agent`, which is the cheapest.
    ControlPlane,
    ServerNode,
    Agent,
}

pub(super) struct Host {
    /// The name of the host, and of its network namespace.
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) etcd: ManagedEtcd,
    /// Flags for every start.
    pub(super) settings: Vec<String>,
    role: Role,
    directory: PathBuf,
    child: Option<Child>,
    /// Where the output of the last start begins in the log.
    log_offset: usize,
}

/// The output of `svcnet status -o json`.
#[derive(Deserialize)]
struct Status {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    id: String,
}

impl Host {
    /// The server `sNUMBER`, without an agent.
    pub(super) fn server(number: u8) -> Self {
        Self::new(number, Role::ControlPlane)
    }

    pub(super) fn new(number: u8, role: Role) -> Self {
        let prefix = if role == Role::Agent { "n" } else { "s" };
        let name = format!("{prefix}{number}");
        let directory = Path::new(STATE).join(&name);
        fs::create_dir_all(&directory).unwrap();

        shell(&format!(
            "ip netns add {name}
             ip link add to-{name} master {BRIDGE} up type veth peer name eth0 netns {name}
             ip -n {name} link set lo up
             ip -n {name} link set eth0 up"
        ));

        let mut host = Self {
            address: Ipv4Addr::UNSPECIFIED,
            etcd: ManagedEtcd::new(&name, &directory.join("data")),
            settings: Vec::new(),
            name,
            role,
            directory,
            child: None,
            log_offset: 0,
        };
        host.set_address(10 + number);
        host
    }

    /// Replaces the address, given its last byte. svcnet detects it by the default route.
    pub(super) fn set_address(&mut self, last_byte: u8) {
        self.address = Ipv4Addr::new(172, 30, 0, last_byte);
        let name = &self.name;
        let address = self.address;
        note(&format!("{name} gets the address {address}"));
        shell(&format!(
            "ip -n {name} -4 address flush dev eth0
             ip -n {name} address add {address}/24 dev eth0
             ip -n {name} route replace default via {GATEWAY} proto static"
        ));
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub(super) fn api_address(&self) -> SocketAddr {
        SocketAddr::from((self.address, API_PORT))
    }

    pub(super) fn url(&self) -> String {
        format!("https://{}", self.api_address())
    }

    /// The administrator's client for this server alone.
    pub(super) fn api(&self) -> Api {
        Api::new(self.path("kubeconfig.yaml"))
    }

    /// Starts svcnet, and does not wait for it.
    pub(super) fn spawn(&mut self, flags: &[&str]) {
        assert!(self.child.is_none(), "{} is running", self.name);
        note(&format!("{} starts with {flags:?}", self.name));
        let mut log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.path("log"))
            .unwrap();
        writeln!(log, "$ start with {flags:?}").unwrap();
        self.log_offset = fs::read(self.path("log")).unwrap().len();

        let mut command = svcnet_e2e::command();
        command.args(match self.role {
            Role::ControlPlane => &["server", "--disable-agent", "--disable=ingress"][..],
            Role::ServerNode => &["server"],
            Role::Agent => &["agent", "--disable=overlay,policy,cni,dns,announcer,ingress"],
        });
        if self.role != Role::Agent {
            command.arg("--kubeconfig-out").arg(self.path("kubeconfig.yaml"));
        }

        command.args(["--node-name", &self.name]);
        command.arg("--data-dir").arg(self.path("data"));
        command.arg("--run-dir").arg(self.path("run"));
        command.args(&self.settings).args(flags);

        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);

        let netns = NetNs::open(&self.name).unwrap();
        self.child = Some(netns.run(|| command.spawn()).unwrap().unwrap());
    }

    /// Starts svcnet, and waits until it is ready.
    #[track_caller]
    pub(super) fn start(&mut self, flags: &[&str]) {
        self.spawn(flags);
        self.await_ready();
    }

    /// Starts svcnet with the flags that join the cluster of `server`, and does not wait for it.
    pub(super) fn spawn_joiner(&mut self, server: &Self, token: &str, flags: &[&str]) {
        let file = self.path("token").display().to_string();
        fs::write(&file, token).unwrap();
        let url = server.url();
        self.spawn(
            &[
                &["--server", url.as_str(), "--token-file", file.as_str()][..],
                flags,
            ]
            .concat(),
        );
    }

    /// Joins as a server or an agent, and waits until it is ready.
    #[track_caller]
    pub(super) fn join(&mut self, server: &Self) {
        let token = if self.role == Role::Agent {
            server.create_token(&["--role", "join", "--node", &self.name])
        } else {
            server.servers_token()
        };
        self.spawn_joiner(server, &token, &[]);
        self.await_ready();
    }

    #[track_caller]
    pub(super) fn await_ready(&mut self) {
        poll(&format!("{} is ready", self.name), || {
            self.assert_running();
            self.get_locally("/readyz")
        });
        if self.role != Role::Agent {
            poll(&format!("{} serves the API", self.name), || {
                self.api().get("/api/v1/namespaces/default")
            });
        }
        note(&format!("{} is ready", self.name));
    }

    #[track_caller]
    pub(super) fn assert_running(&mut self) {
        if let Some(status) = self.exit_status() {
            panic!("{} has exited ({status}):\n{}", self.name, self.log());
        }
    }

    /// `None` while the process runs.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().unwrap().try_wait().unwrap()
    }

    /// Waits until svcnet fails by itself, with a message that contains `expected`.
    #[track_caller]
    pub(super) fn await_failure(&mut self, expected: &str) {
        let status = self.await_exit();
        let log = self.log();
        // Earlier lines may mention the same cause while svcnet waits.
        let message = log
            .rsplit_once("\nsvcnet: ")
            .map_or(log.as_str(), |(_, message)| message);
        assert!(
            !status.success() && message.contains(expected),
            "{} has exited ({status}), but not with {expected:?}:\n{log}",
            self.name
        );
    }

    #[track_caller]
    fn await_exit(&mut self) -> ExitStatus {
        let status = poll(&format!("{} exits", self.name), || {
            self.exit_status().context("it is running")
        });
        note(&format!("{} has exited ({status})", self.name));
        self.child = None;
        status
    }

    /// Stops svcnet cleanly, which leaves its etcd running.
    #[track_caller]
    pub(super) fn stop(&mut self) {
        self.assert_running();
        let pid = self.child.as_ref().unwrap().id();
        kill(Pid::from_raw(pid.try_into().unwrap()), Signal::SIGTERM).unwrap();

        let status = self.await_exit();
        assert!(status.success(), "{}: {status}\n{}", self.name, self.log());
    }

    /// Kills svcnet, and leaves its etcd running.
    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            _ = child.kill();
            _ = child.wait();
            note(&format!(
                "{} is killed in the phase {:?}",
                self.name,
                self.etcd.phase()
            ));
        }
    }

    /// Kills svcnet and its etcd.
    pub(super) fn power_off(&mut self) {
        self.kill();
        self.etcd.kill();
    }

    /// Powers off, and deletes all state.
    pub(super) fn wipe(&mut self) {
        self.power_off();
        note(&format!("{} loses its disk", self.name));
        shell(&format!(
            "cd {} && rm -rf data run kubeconfig.yaml",
            self.directory.display()
        ));
    }

    /// Powers off, and copies the data directory as the snapshot of a VM does.
    pub(super) fn snapshot_disk(&mut self) {
        self.power_off();
        shell(&format!(
            "cd {} && cp -a --sparse=always data snapshot",
            self.directory.display()
        ));
    }

    /// Powers off, and returns to the last [`Self::snapshot_disk`].
    pub(super) fn roll_back_disk(&mut self) {
        self.wipe();
        fs::rename(self.path("snapshot"), self.path("data")).unwrap();
    }

    #[track_caller]
    pub(super) fn await_log(&self, words: &str) {
        poll(&format!("{} logs {words:?}", self.name), || {
            ensure!(self.log().contains(words), "it has not");
            Ok(())
        });
    }

    /// The output since the last start.
    pub(super) fn log(&self) -> String {
        let log = fs::read(self.path("log")).unwrap();
        String::from_utf8_lossy(&log[self.log_offset..]).into_owned()
    }

    /// Runs a program on this host. One that hangs is killed, so that the test can print the logs.
    fn run(&self, program: &Path, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("timeout");
        command.args(["--verbose", "--signal=KILL", &TIMEOUT.as_secs().to_string()]);
        command.arg(program).args(args).stdin(Stdio::null());
        command.env("SVCNET_CONFIG", "/dev/null");
        command.env("KUBECONFIG", self.path("kubeconfig.yaml"));

        let netns = NetNs::open(&self.name).unwrap();
        netns.run(|| command.output()).unwrap().unwrap().into()
    }

    /// The body of a successful response from the port for health and metrics.
    pub(super) fn get_locally(&self, path: &str) -> anyhow::Result<String> {
        let url = format!("{OPS_URL}{path}");
        let args = [
            "-sS",
            "--fail-with-body",
            "--max-time",
            "10",
            "--noproxy",
            "*",
            &url,
        ];
        let output = self.run(Path::new("curl"), &args);
        ensure!(output.ok, "{}{}", output.err, output.out);
        Ok(output.out)
    }

    /// Runs a command of svcnet as the administrator.
    pub(super) fn svcnet(&self, args: &[&str]) -> CommandOutput {
        self.run(&binary(), args)
    }

    fn svcnet_with_data(&self, args: &[&str]) -> CommandOutput {
        let data_dir = format!("--data-dir={}", self.path("data").display());
        self.svcnet(&[args, &[data_dir.as_str()]].concat())
    }

    /// Runs `svcnet etcd ARGS…`.
    pub(super) fn etcd_command(&self, args: &[&str]) -> CommandOutput {
        let output = self.svcnet_with_data(&[&["etcd"][..], args].concat());
        note(&format!(
            "{}: svcnet etcd {}\n{}{}",
            self.name,
            args.join(" "),
            output.out,
            output.err
        ));
        output
    }

    /// Asserts that `svcnet etcd ARGS…` fails with a message that contains `expected`.
    #[track_caller]
    pub(super) fn assert_refused(&self, args: &[&str], expected: &str) {
        let output = self.etcd_command(args);
        assert!(
            !output.ok && output.err.contains(expected),
            "{args:?} on {} is not refused with {expected:?}: {output:?}",
            self.name
        );
    }

    pub(super) fn members(&self) -> anyhow::Result<Report> {
        let output = self.svcnet_with_data(&["etcd", "members", "-o", "json"]);
        serde_json::from_str(&output.out).with_context(|| format!("the members on {}: {output:?}", self.name))
    }

    pub(super) fn status(&self) -> CommandOutput {
        self.svcnet_with_data(&["status"])
    }

    /// Waits until `svcnet status` reports the finding with this identifier.
    #[track_caller]
    pub(super) fn await_finding(&self, id: &str) {
        poll(&format!("the status on {} has {id}", self.name), || {
            let output = self.svcnet_with_data(&["status", "-o", "json"]);
            let status: Status = serde_json::from_str(&output.out).with_context(|| format!("{output:?}"))?;
            ensure!(
                status.findings.iter().any(|finding| finding.id == id),
                "{}",
                output.out
            );
            Ok(())
        });
    }

    #[track_caller]
    pub(super) fn create_token(&self, flags: &[&str]) -> String {
        self.svcnet(&[&["token", "create"][..], flags].concat())
            .text()
            .to_string()
    }

    #[track_caller]
    pub(super) fn servers_token(&self) -> String {
        self.create_token(&["--role", "server"])
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.power_off();
            // This frees the memory of etcd's files. A keeper may still write here.
            _ = fs::remove_dir_all(&self.directory);
            return;
        }

        // The processes exit with the sandbox.
        eprintln!(
            "--- {} ({}):\n{}",
            self.name,
            self.address,
            tail(&self.path("log"))
        );
        if self.role != Role::Agent {
            eprintln!("{}", self.etcd);
        }
    }
}
