//! The processes of a topology: etcd, servers, agents, and the supervisors of pods.
//!
//! A lab has one server and one binary for all nodes. Here each host has its own binary, and the test acts
//! as the service manager.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use svcnet_e2e::lived_in::LivedIn;
use svcnet_e2e::managed_etcd::{ManagedEtcd, tail};
use svcnet_e2e::{CommandOutput, until};
use svcnet_netlink::netns::NetNs;

use super::release::Release;
use super::topology::{FIRST_SERVER, Host, Name, Role, Topology};
use super::{lived_in, network};

/// This directory is on the sandbox's tmpfs.
const STATE: &str = "/run/hosts";
const OPS_PORT: u16 = 10249;
const ETCD_PORT: u16 = 2379;
/// On a busy machine, debug binaries stall for longer than the default of 0.7 s, which would move addresses
/// without any fault.
const ANNOUNCER_FAILURE_TIMEOUT: &str = "--announcer-failure-timeout=3s";

pub(crate) struct Cluster {
    pub(crate) topology: Topology,
    pub(crate) logs: PathBuf,
    /// `None` for a release without extensions.
    pub(crate) lived_in: Option<LivedIn>,
    processes: BTreeMap<Name, Child>,
    supervisors: Vec<Child>,
    /// Programs that are not under test, by host.
    peers: BTreeMap<Name, Child>,
    /// The two files between which upgrades alternate.
    binaries: [PathBuf; 2],
    /// The index of each host's installed binary.
    installed: BTreeMap<Name, usize>,
    /// Whether the first binary is that of a release without `--announcer-failure-timeout`.
    lacks_failure_timeout: bool,
    /// The flags with which a server has founded or joined the managed etcd. It keeps them at later starts.
    etcd_flags: BTreeMap<Name, Vec<String>>,
}

fn directory(host: &str) -> PathBuf {
    Path::new(STATE).join(host)
}

pub(crate) fn data_dir(host: &str) -> PathBuf {
    directory(host).join("data")
}

pub(crate) fn managed_etcd(host: &str) -> ManagedEtcd {
    ManagedEtcd::new(host, &data_dir(host))
}

pub(crate) fn write_token(host: &str, token: &str) {
    fs::write(directory(host).join("token"), token).unwrap();
}

/// The administrator's kubeconfig for one server, at that server's own address.
pub(crate) fn kubeconfig(server: &str) -> PathBuf {
    directory(server).join("direct-kubeconfig.yaml")
}

/// The certificate of the authority that signs those of all servers.
pub(crate) fn ca_certificate_path() -> PathBuf {
    directory(FIRST_SERVER).join("data/pki/ca.crt")
}

/// The kubeconfig that a server writes has the API address, which any server may hold.
fn write_direct_kubeconfig(issuer: Name, server: &Host) {
    let text = fs::read_to_string(directory(issuer).join("kubeconfig.yaml")).unwrap();
    let shared = format!("https://{}:6443", lived_in::API_ADDRESS);
    let direct = format!("https://{}:6443", server.address());
    fs::write(kubeconfig(server.name), text.replace(&shared, &direct)).unwrap();
}

/// A program in a session of its own, as under a service manager. The scheduler shares the CPU by session, so
/// that a busy process does not starve the others.
fn in_own_session(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setsid");
    command.arg(program);
    command
}

fn etcd_peer_url(host: &Host) -> String {
    format!("http://{}:2380", host.address())
}

/// The host's installed svcnet, without the test's settings.
fn svcnet(host: &str) -> Command {
    let mut command = in_own_session(directory(host).join("svcnet"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("SVCNET_") {
            command.env_remove(name);
        }
    }
    command.env("SVCNET_CONFIG", "/dev/null");
    command.env("KUBECONFIG", kubeconfig(FIRST_SERVER));
    command
}

/// Runs a command of svcnet on a host, as the cluster's administrator.
pub(crate) fn run_svcnet(host: &str, args: &[&str]) -> CommandOutput {
    let output = NetNs::open(host)
        .unwrap()
        .run(|| svcnet(host).args(args).output());
    output.unwrap().unwrap().into()
}

/// The body of a successful response from a loopback port of a host.
fn get(host: &str, port: u16, path: &str) -> Result<String> {
    let exchange = || {
        let timeout = Duration::from_secs(10);
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from(([127, 0, 0, 1], port)), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
        std::io::read_to_string(stream)
    };
    let response = NetNs::open(host).unwrap().run(exchange).unwrap();
    let response = response.with_context(|| format!("{path} of {host}"))?;

    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(
        head.split(' ').nth(1) == Some("200"),
        "{path} of {host}: {body:?}"
    );
    Ok(body.to_string())
}

/// The WireGuard peers in a node's `/status`.
pub(crate) fn wireguard_peers(node: &str) -> Result<Value> {
    let status: Value = serde_json::from_str(&get(node, OPS_PORT, "/status")?).unwrap();
    Ok(status["overlay"]["facts"]["wireguard"]["peers"].clone())
}

/// The number of packets that a node's fast path has forwarded since the start of its agent.
pub(crate) fn cached_packets(node: &str) -> Result<u64> {
    let metrics = get(node, OPS_PORT, "/metrics")?;
    let mut lines = metrics.lines();
    let value = lines.find_map(|line| line.strip_prefix("svcnet_fast_path_packets_total "));
    Ok(value.map_or(0, |value| value.parse().unwrap()))
}

/// The userspace WireGuard processes of a node; none if the kernel has WireGuard.
pub(crate) fn wireguard_processes(node: &str) -> Vec<Pid> {
    let netns = NetNs::open(node).unwrap().id().unwrap();
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };

        let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        let is_inside = fs::metadata(entry.path().join("ns/net")).is_ok_and(|ns| ns.ino() == netns.inode);
        if is_inside && command.split('\0').nth(1) == Some("wireguard-device") {
            found.push((command, Pid::from_raw(pid)));
        }
    }

    // Sort by interface, so that a seed selects the same process.
    found.sort();
    found.into_iter().map(|(_, pid)| pid).collect()
}

impl Cluster {
    /// Starts all hosts with `first`, the binary of `release`. A host's first upgrade installs `second`.
    pub(crate) fn start(
        topology: Topology,
        logs: &Path,
        release: &Release,
        [first, second]: [&Path; 2],
    ) -> Self {
        network::build(&topology);
        fs::create_dir_all(STATE).unwrap();
        let binaries = ["first", "second"].map(|name| Path::new(STATE).join(name));
        fs::copy(first, &binaries[0]).unwrap();
        fs::copy(second, &binaries[1]).unwrap();

        // svcnet distinguishes its binaries by size and modification time.
        let earlier = SystemTime::now() - Duration::from_secs(3600);
        fs::File::open(&binaries[0])
            .unwrap()
            .set_modified(earlier)
            .unwrap();

        let mut cluster = Self {
            topology,
            logs: logs.to_path_buf(),
            lived_in: release.can_be_lived_in.then(lived_in::start_operator),
            processes: BTreeMap::new(),
            supervisors: Vec::new(),
            peers: BTreeMap::new(),
            binaries,
            installed: BTreeMap::new(),
            lacks_failure_timeout: !release.hands_over_everything,
            etcd_flags: BTreeMap::new(),
        };
        for host in cluster.hosts_with_svcnet() {
            fs::create_dir(directory(host.name)).unwrap();
            cluster.write_config(&host);
            cluster.install(host.name, 0);
        }

        cluster.start_all(Host::is_etcd);
        cluster.start_all(|host| host.name == FIRST_SERVER);

        for host in cluster
            .topology
            .select(|host| host.runs_svcnet() && host.name != FIRST_SERVER)
        {
            let token = if host.is_server() || !release.has_join_tokens {
                fs::read_to_string(directory(FIRST_SERVER).join("data/token")).unwrap()
            } else {
                let create = ["token", "create", "--role", "join", "--node", host.name];
                run_svcnet(FIRST_SERVER, &create).text().to_string()
            };
            write_token(host.name, &token);
        }

        cluster.start_all(|host| host.is_server() && host.name != FIRST_SERVER);
        cluster.start_all(|host| host.role == Role::Agent);

        for host in cluster.topology.select(|host| host.manages_etcd) {
            write_direct_kubeconfig(FIRST_SERVER, &host);
        }
        cluster
    }

    /// The hosts that run svcnet now or later.
    fn hosts_with_svcnet(&self) -> Vec<Host> {
        self.topology
            .select(|host| host.runs_svcnet() || host.manages_etcd)
    }

    fn start_all(&mut self, filter: impl Fn(&Host) -> bool) {
        let hosts = self.topology.select(filter);
        for host in &hosts {
            self.spawn(host);
        }
        until("the first processes are ready", || self.check_ready().ok());

        for server in hosts.iter().filter(|host| host.is_server()) {
            write_direct_kubeconfig(server.name, server);
        }
    }

    fn urls(&self, filter: fn(&Host) -> bool, scheme: &str, port: u16) -> String {
        let hosts = self.topology.select(filter);
        let urls = hosts
            .iter()
            .map(|host| format!("{scheme}://{}:{port}", host.address()));
        urls.collect::<Vec<_>>().join(",")
    }

    /// Changes what a stopped host runs at its next start.
    pub(crate) fn set_role(&mut self, host: Name, role: Role) {
        self.topology.set_role(host, role);
        self.write_config(&self.topology.host(host));
    }

    pub(crate) fn set_etcd_flags(&mut self, host: Name, flags: &[&str]) {
        self.etcd_flags
            .insert(host, flags.iter().map(ToString::to_string).collect());
    }

    /// Deletes the state of a stopped host that is not a node.
    pub(crate) fn wipe(&self, host: Name) {
        self.save_etcd_log(host);
        for name in ["data", "run"] {
            let path = directory(host).join(name);
            if path.exists() {
                fs::remove_dir_all(path).unwrap();
            }
        }
    }

    fn write_config(&self, host: &Host) {
        fs::write(directory(host.name).join("config.yaml"), self.config(host)).unwrap();
    }

    fn config(&self, host: &Host) -> String {
        let file = |name: &str| directory(host.name).join(name).display().to_string();
        let mut text = String::new();
        let mut set = |key: &str, value: &str| _ = writeln!(text, "{key}: {value}");

        set("node-name", host.name);
        set("node-ip", &host.address().to_string());
        set("data-dir", &file("data"));
        set("run-dir", &file("run"));
        set("cni-conf-dir", &file("cni/net.d"));
        set("cni-bin-dir", &file("cni/bin"));
        set("cri-socket", &file("containerd.sock"));

        if self.topology.wireguard {
            set("overlay", "wireguard");
        }
        if host.name != FIRST_SERVER {
            set("token-file", &file("token"));
        }
        if host.role == Role::ControlPlane {
            set("disable-agent", "true");
        }

        let etcd = self.urls(Host::is_etcd, "http", ETCD_PORT);
        if host.is_server() {
            set("kubeconfig-out", &file("kubeconfig.yaml"));
            if !etcd.is_empty() {
                set("datastore-endpoint", &etcd);
            }
        } else {
            set("server", &self.urls(Host::is_server, "https", 6443));
        }
        text
    }

    fn etcd(&self, host: &Host) -> Command {
        let members = self.topology.select(Host::is_etcd);
        let members: Vec<String> = members
            .iter()
            .map(|member| format!("{}={}", member.name, etcd_peer_url(member)))
            .collect();

        let mut command = in_own_session("etcd");
        command
            .args(["--name", host.name, "--logger", "zap", "--data-dir"])
            .arg(directory(host.name))
            .arg(format!("--listen-client-urls=http://0.0.0.0:{ETCD_PORT}"))
            .arg(format!(
                "--advertise-client-urls=http://{}:{ETCD_PORT}",
                host.address()
            ))
            .args(["--listen-peer-urls", &etcd_peer_url(host)])
            .args(["--initial-advertise-peer-urls", &etcd_peer_url(host)])
            .args(["--initial-cluster", &members.join(",")]);
        command
    }

    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.logs.join(format!("{name}.log"))
    }

    /// The logs of svcnet and of its managed etcd, with their labels. Some may not exist.
    pub(crate) fn log_files(&self) -> Vec<(String, PathBuf)> {
        let mut files = Vec::new();
        for host in self.hosts_with_svcnet() {
            files.push((host.name.to_string(), self.log(host.name)));
            if host.manages_etcd {
                files.push((format!("{} etcd", host.name), managed_etcd(host.name).log_path()));
            }
        }
        files
    }

    /// Appends the log of a managed etcd to a file that outlasts its data directory.
    pub(crate) fn save_etcd_log(&self, host: Name) {
        let text = fs::read(managed_etcd(host).log_path()).unwrap_or_default();
        self.open_log(&format!("{host}-etcd")).write_all(&text).unwrap();
    }

    fn open_log(&self, name: &str) -> fs::File {
        fs::File::options()
            .create(true)
            .append(true)
            .open(self.log(name))
            .unwrap()
    }

    fn launch(&self, host: &str, log: &str, mut command: Command) -> Child {
        let log = self.open_log(log);
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let child = NetNs::open(host).unwrap().run(|| command.spawn()).unwrap();
        child.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Starts a host's svcnet or etcd.
    pub(crate) fn spawn(&mut self, host: &Host) {
        let command = if host.is_etcd() {
            self.etcd(host)
        } else {
            let mut command = svcnet(host.name);
            command.env_remove("KUBECONFIG").env_remove("SVCNET_CONFIG");
            command.arg(if host.is_server() { "server" } else { "agent" });
            command
                .arg("--config")
                .arg(directory(host.name).join("config.yaml"));

            if !self.lacks_failure_timeout || self.installed[host.name] == 1 {
                command.arg(ANNOUNCER_FAILURE_TIMEOUT);
            }
            if let Some(fixture) = &self.lived_in {
                command.args(lived_in::flags(fixture, host));
            }
            if let Some(flags) = self.etcd_flags.get(host.name) {
                command.args(flags);
            }

            command
        };

        let child = self.launch(host.name, host.name, command);
        self.processes.insert(host.name, child);
    }

    /// Starts `svcnet etcd ARGS…` on a host. Its output goes to the host's log.
    pub(crate) fn spawn_etcd_command(&self, host: Name, args: &[&str]) -> Child {
        writeln!(self.open_log(host), "$ svcnet etcd {}", args.join(" ")).unwrap();
        let mut command = svcnet(host);
        command
            .arg("etcd")
            .args(args)
            .arg("--data-dir")
            .arg(data_dir(host));
        self.launch(host, host, command)
    }

    /// Starts a pod that does nothing: the test opens sockets in its namespace, which has the pod's name.
    pub(crate) fn spawn_pod(&mut self, pod: &str, node: &Host, labels: &[&str]) {
        let mut command = svcnet(node.name);
        command
            .args(["pod", "run", pod, "--netns", pod, "--node-name", node.name])
            .args(["--node-ip", &node.address().to_string(), "--run-dir"])
            .arg(directory(node.name).join("run"))
            .arg("--kubeconfig")
            .arg(kubeconfig(FIRST_SERVER))
            .args(labels.iter().flat_map(|label| ["--label", label]))
            .args(["--", "sleep", "infinity"]);
        let child = self.launch(node.name, pod, command);
        self.supervisors.push(child);
    }

    /// Starts a program that is not under test on a host.
    pub(crate) fn spawn_peer(&mut self, host: Name, words: &[&str]) {
        let mut command = in_own_session(words[0]);
        command.args(&words[1..]);
        let child = self.launch(host, words[0], command);
        self.peers.insert(host, child);
    }

    /// Terminates the program of [`Self::spawn_peer`], and waits for its exit.
    pub(crate) fn stop_peer(&mut self, host: Name) {
        let mut child = self.peers.remove(host).unwrap();
        kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
        child.wait().unwrap();
    }

    /// Signals a host's main process only, as systemd does with `KillMode=process`.
    pub(crate) fn signal(&self, host: &str, signal: Signal) {
        let pid = i32::try_from(self.processes[host].id()).unwrap();
        kill(Pid::from_raw(pid), signal).unwrap();
    }

    /// Signals the main process and waits for its exit.
    pub(crate) fn stop(&mut self, host: &str, signal: Signal) {
        self.signal(host, signal);
        let status = self.await_exit(host);
        assert!(signal == Signal::SIGKILL || status.success(), "{host}: {status}");
    }

    pub(crate) fn await_exit(&mut self, host: &str) -> ExitStatus {
        let mut child = self.processes.remove(host).unwrap();
        until(&format!("{host} exits"), || child.try_wait().unwrap())
    }

    /// Whether the host's main process was started, and not stopped since. It may have exited by itself.
    pub(crate) fn is_started(&self, host: &str) -> bool {
        self.processes.contains_key(host)
    }

    /// Replaces a host's binary atomically, as `install.sh` does: running processes keep the old file.
    pub(crate) fn replace_binary(&mut self, host: Name) {
        self.install(host, 1 - self.installed[host]);
    }

    fn install(&mut self, host: Name, index: usize) {
        let new = directory(host).join("svcnet.new");
        fs::hard_link(&self.binaries[index], &new).unwrap();
        fs::rename(new, directory(host).join("svcnet")).unwrap();
        self.installed.insert(host, index);
    }

    /// Whether all started processes are ready. Panics if one has exited by itself.
    pub(crate) fn check_ready(&mut self) -> Result<()> {
        for (name, child) in &mut self.processes {
            if let Some(status) = child.try_wait().unwrap() {
                let log = fs::read_to_string(self.logs.join(format!("{name}.log"))).unwrap();
                let last = log.lines().last().unwrap_or_default();
                panic!("{name} exited by itself ({status}): {last}");
            }
        }

        for name in self.processes.keys() {
            if self.topology.host(name).is_etcd() {
                get(name, ETCD_PORT, "/health")?;
            } else {
                get(name, OPS_PORT, "/readyz")?;
            }
        }
        Ok(())
    }
}

impl Drop for Cluster {
    /// The files of a managed etcd vanish with the sandbox.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        for host in self.topology.select(|host| host.manages_etcd) {
            let name = host.name;
            self.save_etcd_log(name);
            eprintln!("--- {name} ({:?}):\n{}", host.role, tail(&self.log(name)));
            eprintln!("{}", managed_etcd(name));
        }
    }
}
