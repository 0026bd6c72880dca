//! The lab as a test fixture: a cluster of network namespaces that lives as long as its test.

pub mod chain;
mod guard;
#[expect(clippy::unwrap_used, reason = "a fixture: a test fails by panicking")]
pub mod lived_in;
#[expect(clippy::unwrap_used, reason = "a fixture: a test fails by panicking")]
mod machine;
#[expect(clippy::unwrap_used, reason = "a fixture: a test fails by panicking")]
pub mod managed_etcd;
mod upstream;

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use svcnet_netlink::netns::NetNs;

use crate::lived_in::{LivedIn, Variant};

pub use guard::{LabGuard, MountGuard};
pub use machine::Machine;
pub use upstream::Upstream;

/// How long a condition may take to become true. Generous: on a busy machine, slow is not wrong.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The address of a lab's server, which also runs the operator of a lived-in lab.
const SERVER_ADDRESS: &str = "172.30.0.11";
const CLIENT_ADDRESS: &str = "172.30.0.100";

/// A running lab, taken down when dropped.
#[derive(Debug)]
pub struct Lab {
    name: String,
    scratch: tempfile::TempDir,
    lived_in: Option<LivedIn>,
    _guard: LabGuard,
}

/// A command's output and exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    pub out: String,
    pub err: String,
    pub ok: bool,
}

impl CommandOutput {
    /// Trimmed standard output; panics if the command failed.
    #[track_caller]
    pub fn text(&self) -> &str {
        assert!(self.ok, "failed: {self:?}");
        self.out.trim()
    }

    /// Whether `curl -S` ran and was refused or timed out. Any other failure says nothing about the network.
    pub fn is_unreachable(&self) -> bool {
        !self.ok
            && ["curl: (7)", "curl: (28)"]
                .iter()
                .any(|error| self.err.contains(error))
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
            ok: output.status.success(),
        }
    }
}

/// The svcnet under test: `SVCNET_BIN`, or the binary in the test's own target directory.
///
/// # Panics
/// If it does not exist: a skipped test would hide failures.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("SVCNET_BIN") {
        return path.into();
    }

    let test_executable = std::env::current_exe().unwrap_or_default();
    // Cargo puts a test into PROFILE/build/PACKAGE/HASH/out.
    let path = test_executable
        .ancestors()
        .nth(5)
        .map(|dir| dir.join("svcnet"))
        .unwrap_or_default();
    assert!(
        path.is_file(),
        "no svcnet at {}: build it (cargo build) or set SVCNET_BIN",
        path.display()
    );
    path
}

/// The svcnet under test, without the settings of the host's own svcnet.
pub fn command() -> Command {
    without_host_settings(Command::new(binary()))
}

fn without_host_settings(mut command: Command) -> Command {
    command.env("SVCNET_CONFIG", "/dev/null").env_remove("KUBECONFIG");
    command
}

/// A shell command for a private mount namespace. A role that cannot see process 1 does not count as the
/// host's own svcnet, and so does not record its directories in /var/lib/svcnet.
pub const HIDE_INIT: &str = "mount -t tmpfs tmpfs /proc/1";

/// [`command`] for a role that runs in the host's network namespace.
pub fn role_command() -> Command {
    // Other users cannot write to /var/lib.
    if !nix::unistd::geteuid().is_root() {
        return command();
    }

    let mut command = Command::new("unshare");
    let script = format!(r#"{HIDE_INIT} && exec "$@""#);
    command
        .args(["--mount", "--", "sh", "-c", &script, "sh"])
        .arg(binary());
    without_host_settings(command)
}

/// Covers what the host's own svcnet, if there is one, has stored. Labs, which are in /run, stay visible.
const WITHOUT_HOST_STATE: &str = r#"
for dir in /etc/svcnet /var/lib/svcnet; do
  [ ! -d "$dir" ] || mount -t tmpfs tmpfs "$dir" || exit
done
exec "$@""#;

/// Runs svcnet as on a host without one: tests neither read nor change the state of the host's own svcnet.
pub fn svcnet(args: &[&str]) -> CommandOutput {
    // These commands read nothing of it, and labs need the host's mounts.
    if args.first() == Some(&"lab") {
        return run(Command::new(binary()).args(args));
    }

    let mut command = Command::new("unshare");
    command.args(["--mount", "--", "sh", "-c", WITHOUT_HOST_STATE, "sh"]);
    run(command.arg(binary()).args(args).env_remove("KUBECONFIG"))
}

fn run(command: &mut Command) -> CommandOutput {
    match command.stdin(Stdio::null()).output() {
        Ok(output) => output.into(),
        Err(error) => CommandOutput {
            out: String::new(),
            err: format!("{command:?}: {error}"),
            ok: false,
        },
    }
}

/// Polls `probe` until it returns a value; `what` names the condition in the panic message.
///
/// # Panics
/// After a timeout.
#[track_caller]
pub fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    until_ok(what, || probe().ok_or_else(String::new))
}

/// Like [`until`], but the panic message ends with the probe's last error.
#[track_caller]
pub(crate) fn until_ok<T>(what: &str, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        let error = match probe() {
            Ok(found) => return found,
            Err(error) => error,
        };
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?}, waiting until {what}\n{error}"
        );

        // Most probes start programs, which would slow down what they wait for.
        let pause = (started.elapsed() / 8).clamp(Duration::from_millis(50), Duration::from_millis(500));
        std::thread::sleep(pause);
    }
}

/// Polls `condition` until it holds; `what` names it in the panic message.
///
/// # Panics
/// After a timeout.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || condition().then_some(()));
}

/// The default proxy mode for labs in this run: `SVCNET_E2E_PROXY_MODE`.
pub fn proxy_mode() -> Option<String> {
    std::env::var("SVCNET_E2E_PROXY_MODE")
        .ok()
        .filter(|mode| !mode.is_empty())
}

/// With `SVCNET_E2E_FAST_PATH=1`, labs cache every connection from its first packet on, unless a test
/// decides.
fn fast_path_args(args: &[&str]) -> &'static [&'static str] {
    let is_enabled = std::env::var_os("SVCNET_E2E_FAST_PATH").is_some_and(|value| value == "1");
    if is_enabled && !args.iter().any(|arg| arg.contains("--fast-path")) {
        &["--agent-arg=--fast-path", "--agent-arg=--fast-path-threshold=1"]
    } else {
        &[]
    }
}

impl Lab {
    /// Brings up a lab with a unique name; `args` are additional arguments to `svcnet lab up`.
    ///
    /// # Panics
    /// If the lab does not come up.
    #[track_caller]
    pub fn up(args: &[&str]) -> Self {
        match proxy_mode() {
            Some(mode) => Self::up_with_proxy_mode(&mode, args),
            None => Self::up_with_default_mode(args),
        }
    }

    /// Like [`Self::up`], with this proxy mode on all nodes.
    ///
    /// # Panics
    /// If the lab does not come up.
    #[track_caller]
    pub fn up_with_proxy_mode(mode: &str, args: &[&str]) -> Self {
        let server = format!("--server-arg=--proxy-mode={mode}");
        let agent = format!("--agent-arg=--proxy-mode={mode}");
        Self::up_with_default_mode(&[args, &[server.as_str(), agent.as_str()]].concat())
    }

    #[track_caller]
    fn up_with_default_mode(args: &[&str]) -> Self {
        Self::up_with_runner(args, run)
    }

    /// Like [`Self::up`], but `run` runs the command, for example with variables of its own.
    ///
    /// # Panics
    /// If the lab does not come up.
    #[track_caller]
    pub fn up_with_runner(args: &[&str], run: impl FnOnce(&mut Command) -> CommandOutput) -> Self {
        let Some(variant) = Variant::from_environment() else {
            return Self::start(args, run);
        };

        // Tests expect addresses from their pools. The fixture still has a Service on the nodes' addresses.
        let mut args = args.to_vec();
        if !args.iter().any(|arg| arg.contains("--node-load-balancer")) {
            args.push("--server-arg=--node-load-balancer=false");
        }
        Self::start_lived_in(variant, &args, run)
    }

    /// Brings up a lived-in lab. A flag in `args` replaces the fixture's flag with the same name.
    ///
    /// # Panics
    /// If the lab does not come up.
    #[track_caller]
    pub fn lived_in(variant: Variant, args: &[&str]) -> Self {
        let mode = proxy_mode().map(|mode| format!("--agent-arg=--proxy-mode={mode}"));
        let mut args = args.to_vec();
        if let Some(mode) = &mode {
            args.push(mode);
        }
        Self::start_lived_in(variant, &args, run)
    }

    /// The fixture of a lived-in lab.
    pub fn fixture(&self) -> Option<&LivedIn> {
        self.lived_in.as_ref()
    }

    #[track_caller]
    fn start_lived_in(
        variant: Variant,
        args: &[&str],
        run: impl FnOnce(&mut Command) -> CommandOutput,
    ) -> Self {
        let mut fixture = LivedIn::prepare(variant, SERVER_ADDRESS);
        let mut all_args: Vec<String> = args.iter().map(ToString::to_string).collect();
        for (role, flags) in [
            ("server", fixture.server_flags()),
            ("agent", fixture.agent_flags()),
        ] {
            for flag in flags {
                let name = flag.split('=').next().unwrap_or_default();
                if !args.iter().any(|arg| arg.split('=').any(|part| part == name)) {
                    all_args.push(format!("--{role}-arg={flag}"));
                }
            }
        }

        let mut install = fixture.install_command();
        install.push("--image=pause".to_string());
        // These are not among the fixture's flags, because upgrade tests pass those to an earlier release.
        all_args.push("--server-arg=--acme-dns-domains=sites.lived-in.test".to_string());
        all_args.push("--server-arg=--acme-allow=*=*".to_string());
        install.push("--dns-01".to_string());
        // A test with `--bgp` has its own sessions with the router, and nodes behind NAT cannot have one.
        let skips_router = args
            .iter()
            .any(|arg| *arg == "--bgp" || arg.starts_with("--site"));
        if !skips_router {
            all_args.push("--bgp".to_string());
            install.push(format!("--router={CLIENT_ADDRESS}"));
        }

        let all_args: Vec<&str> = all_args.iter().map(String::as_str).collect();
        let mut lab = Self::start(&all_args, run);
        let server = NetNs::open(&lab.namespace("n1")).unwrap_or_else(|error| panic!("n1: {error}"));
        fixture.start_operator(&server);
        lab.lived_in = Some(fixture);

        let install: Vec<&str> = install.iter().map(String::as_str).collect();
        lab.exec("n1", &install).text();
        lab
    }

    #[track_caller]
    fn start(args: &[&str], run: impl FnOnce(&mut Command) -> CommandOutput) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "t{}x{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        let scratch =
            tempfile::tempdir().unwrap_or_else(|error| panic!("no directory for the test: {error}"));
        let lab = Self {
            _guard: LabGuard::new(&name),
            name,
            scratch,
            lived_in: None,
        };

        let up = run(Command::new(binary())
            .args(["lab", "up", "--name", &lab.name])
            .args(args)
            .args(fast_path_args(args)));
        assert!(up.ok, "lab up failed: {}\n{}", up.out, up.err);
        lab
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The network namespace of a member.
    pub fn namespace(&self, member: &str) -> String {
        format!("{}-{member}", self.name)
    }

    /// `svcnet lab VERB… --name LAB ARGS…`
    pub fn lab(&self, verb: &[&str], args: &[&str]) -> CommandOutput {
        svcnet(&[&["lab"], verb, &["--name", &self.name], args].concat())
    }

    /// Runs a command in a member's namespace, as a user would.
    pub fn exec(&self, member: &str, command: &[&str]) -> CommandOutput {
        run(&mut self.exec_command(member, command))
    }

    /// Like [`Self::exec`], but does not start the command.
    pub fn exec_command(&self, member: &str, command: &[&str]) -> Command {
        let mut exec = Command::new(binary());
        exec.args(["lab", "exec", "--name", &self.name, member, "--"])
            .args(command);
        exec
    }

    /// Runs kubectl on the server's node, with a discovery cache for this test.
    pub fn kubectl(&self, args: &[&str]) -> CommandOutput {
        let cache = self.scratch.path().join("kubectl-cache");
        let cache = cache.to_string_lossy().into_owned();
        self.exec("n1", &[&["kubectl", "--cache-dir", &cache], args].concat())
    }

    /// The value at a JSONPath of an object, if it is set. It is `None` also if kubectl fails, which suits
    /// polling: to assert that a field is absent, use [`Self::assert_unset`].
    pub fn value(&self, object: &str, path: &str) -> Option<String> {
        let output = self.kubectl(&["get", object, "-o", &format!("jsonpath={path}")]);
        let value = output.out.trim();
        if !output.ok || value.is_empty() {
            return None;
        }
        Some(value.to_string())
    }

    /// Asserts that an object exists and has no value at a JSONPath.
    #[track_caller]
    pub fn assert_unset(&self, object: &str, path: &str) {
        let output = self.kubectl(&["get", object, "-o", &format!("jsonpath={path}")]);
        assert_eq!(output.text(), "", "{path} of {object} is set");
    }

    /// Whether the API server reports that an object does not exist.
    pub fn is_gone(&self, object: &str) -> bool {
        let output = self.kubectl(&["get", object, "--ignore-not-found", "-o", "name"]);
        output.ok && output.out.trim().is_empty()
    }

    /// `kubectl apply -f -`; the manifest may be rejected.
    pub fn try_apply(&self, manifest: &str) -> CommandOutput {
        let path = self.scratch.path().join("manifest.yaml");
        std::fs::write(&path, manifest).unwrap_or_else(|error| panic!("cannot write the manifest: {error}"));
        self.kubectl(&["apply", "-f", &path.to_string_lossy()])
    }

    /// `kubectl apply -f -`; panics if the manifest is rejected.
    #[track_caller]
    pub fn apply(&self, manifest: &str) {
        let applied = self.try_apply(manifest);
        assert!(applied.ok, "apply failed: {}{}", applied.out, applied.err);
    }

    /// `lab pod run` of a pod that answers on port 80 with its name.
    #[track_caller]
    pub fn pod(&self, name: &str, node: &str, label: &str) {
        self.pod_with(name, node, label, &["--container-port", "80"]);
    }

    /// `lab pod run` with additional arguments.
    #[track_caller]
    pub fn pod_with(&self, name: &str, node: &str, label: &str, args: &[&str]) {
        let ran = self.lab(
            &["pod", "run"],
            &[&[name, "--node", node, "--label", label], args].concat(),
        );
        assert!(ran.ok, "pod run {name} failed: {}{}", ran.out, ran.err);
    }

    /// Starts two pods `web1` and `web2` labelled `app=nginx`, on the second and third node.
    #[track_caller]
    pub fn web(&self) {
        self.pod("web1", "n2", "app=nginx");
        self.pod("web2", "n3", "app=nginx");
    }

    #[track_caller]
    pub fn pod_ip(&self, pod: &str) -> String {
        until(&format!("{pod} has an address"), || {
            self.value(&format!("pod/{pod}"), "{.status.podIP}")
        })
    }

    /// A Service's first ClusterIP.
    #[track_caller]
    pub fn cluster_ip(&self, service: &str) -> String {
        until(&format!("{service} has an address"), || {
            self.value(&format!("svc/{service}"), "{.spec.clusterIP}")
        })
    }

    /// Requests a URL from a member; each call opens a new connection.
    pub fn curl(&self, member: &str, url: &str) -> CommandOutput {
        self.exec(member, &["curl", "-sS", "--max-time", "5", "--noproxy", "*", url])
    }

    /// Waits until each of `names` has answered a request from `member`, then checks that no other pod
    /// answers.
    #[track_caller]
    pub fn reaches(&self, member: &str, url: &str, names: &[&str]) {
        let mut missing: Vec<&str> = names.to_vec();
        wait_until(
            &format!("{url} is answered from {member} by all of {names:?} (still missing: some)"),
            || {
                let response = self.curl(member, url);
                missing.retain(|name| response.out.trim() != *name);
                missing.is_empty()
            },
        );

        for _ in 0..10 {
            let response = self.curl(member, url);
            assert!(
                names.contains(&response.text()),
                "{url} from {member}: {response:?} is not one of {names:?}"
            );
        }
    }

    /// Edits the ConfigMap `kube-proxy` as `kubectl edit` would, which switches the mode on every node.
    #[track_caller]
    pub fn set_proxy_mode(&self, mode: &str) {
        let config = format!("kind: KubeProxyConfiguration\nmode: \"{mode}\"\n");
        let patch = serde_json::json!({ "data": { "config.conf": config } }).to_string();
        let map = ["-n", "kube-system", "patch", "configmap", "kube-proxy"];
        let patched = self.kubectl(&[&map[..], &["--type=merge", "-p", &patch]].concat());
        assert!(patched.ok, "{patched:?}");
    }

    /// `dig +short` against the cluster DNS from a member; returns the sorted lines.
    pub fn dig(&self, member: &str, args: &[&str]) -> Vec<String> {
        let base = ["dig", "@10.96.0.10", "+short", "+time=2", "+tries=2"];
        let output = self.exec(member, &[&base[..], args].concat());
        let mut lines: Vec<String> = output.out.lines().map(str::trim).map(str::to_string).collect();
        lines.sort();
        lines
    }

    /// Resolves a Service in the namespace `default` by name.
    pub fn resolve_service(&self, member: &str, service: &str) -> String {
        self.dig(member, &[&format!("{service}.default.svc.cluster.local")])
            .concat()
    }

    /// The status of a DNS response, such as `NOERROR`.
    pub fn dig_status(&self, member: &str, args: &[&str]) -> String {
        let output = self.exec(
            member,
            &[&["dig", "@10.96.0.10", "+time=2", "+tries=2"], args].concat(),
        );

        for line in output.out.lines() {
            if let Some((_, rest)) = line.split_once("status: ")
                && let Some((status, _)) = rest.split_once(',')
            {
                return status.to_string();
            }
        }
        String::new()
    }

    /// This lab's entry in `svcnet lab list -o json`.
    #[track_caller]
    pub fn state(&self) -> serde_json::Value {
        let list = svcnet(&["lab", "list", "-o", "json"]);
        let labs: serde_json::Value = serde_json::from_str(list.text()).unwrap_or_default();
        let labs = labs.as_array().cloned().unwrap_or_default();
        labs.into_iter()
            .find(|lab| lab["name"] == *self.name)
            .unwrap_or_default()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in ["n1", "n2", "n3"] {
                let logs = self.lab(&["logs"], &[node]);
                eprintln!("--- {node} of {}:\n{}", self.name, tail(&logs.out, 15));
            }
        }

        let down = self.lab(&["down"], &[]);
        if !down.ok && !std::thread::panicking() {
            panic!("lab down failed: {}{}", down.out, down.err);
        }
    }
}

fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
