//! A host: its processes, and its state for comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use svcnet_e2e::{CommandOutput, binary};
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::OwnedNetNs;

/// A host: a network namespace with its own directories.
pub(crate) struct Host {
    pub(crate) name: &'static str,
    pub(crate) ns: OwnedNetNs,
    pub(crate) dir: PathBuf,
    /// The svcnet that runs this host's roles and commands. Pods always use the full build.
    pub(crate) binary: PathBuf,
    processes: Vec<(&'static str, Child)>,
}

/// A line of [`Host::snapshot`].
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Item {
    pub(crate) kind: ItemKind,
    line: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ItemKind {
    Link,
    Address,
    Neighbour,
    Rule,
    Ipv4Route,
    Ipv6Route,
    ForwardingEntry,
    Nftables,
    Sysctl,
    File,
}

impl Host {
    pub(crate) fn new(name: &'static str, root: &Path) -> Self {
        let dir = root.join(name);
        for part in ["net.d", "bin", "home"] {
            fs::create_dir_all(dir.join(part)).unwrap();
        }

        // Shield the test from the machine's own settings.
        fs::write(dir.join("home/config.yaml"), "{}").unwrap();

        let ns = OwnedNetNs::unique(&format!("cln-{name}")).unwrap();
        Rtnl::open_in(&ns).unwrap().set_loopback_up().unwrap();

        Self {
            name,
            ns,
            dir,
            binary: binary(),
            processes: Vec::new(),
        }
    }

    pub(crate) fn path(&self, part: &str) -> String {
        self.dir.join(part).to_string_lossy().into_owned()
    }

    /// Runs a command in the host's network namespace and returns its output.
    pub(crate) fn run(&self, program: &str, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .env("HOME", self.path("home"));
        self.ns.run(|| command.output().unwrap()).unwrap().into()
    }

    pub(crate) fn ip(&self, arguments: &str) -> String {
        let words: Vec<&str> = arguments.split(' ').collect();
        self.run("ip", &words).text().to_string()
    }

    /// Replaces the address on the host's link.
    pub(crate) fn change_address(&self, from: &str, to: &str) {
        self.ip(&format!("address add {to}/24 dev eth0"));
        // Deleting a primary address also deletes the secondary ones, unless the kernel is configured to
        // promote them.
        self.ip(&format!("address del {from}/24 dev eth0"));
        let again = format!("{to}/24");
        self.run("ip", &["address", "add", &again, "dev", "eth0"]);
    }

    pub(crate) fn svcnet(&self, arguments: &[&str]) -> CommandOutput {
        self.run(&self.binary.to_string_lossy(), arguments)
    }

    /// Arguments common to all roles.
    pub(crate) fn directory_flags(&self) -> Vec<String> {
        vec![
            "--data-dir".to_string(),
            self.path("data"),
            "--run-dir".to_string(),
            self.path("run"),
            "--config".to_string(),
            self.path("home/config.yaml"),
        ]
    }

    pub(crate) fn start(&mut self, what: &'static str, arguments: &[String]) {
        let log = fs::File::create(self.dir.join(format!("{what}.log"))).unwrap();
        let is_pod = arguments.first().is_some_and(|command| command == "pod");
        let program = if is_pod { binary() } else { self.binary.clone() };

        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .env("HOME", self.path("home"));
        command.stdout(log.try_clone().unwrap()).stderr(log);

        let child = self.ns.run(|| command.spawn().unwrap()).unwrap();
        self.processes.push((what, child));
    }

    /// Starts a role. Without `ips`, it detects the host's address.
    pub(crate) fn start_node(&mut self, role: &'static str, ips: &[&str], extra_flags: &[&str]) {
        let mut arguments = vec![role.to_string()];
        arguments.extend(self.directory_flags());

        let conf_dir = self.path("net.d");
        let bin_dir = self.path("bin");
        let ips = ips.join(",");
        let ip_flags: &[&str] = if ips.is_empty() { &[] } else { &["--node-ip", &ips] };

        let fixed = [
            "--node-name",
            self.name,
            "--cni-conf-dir",
            &conf_dir,
            "--cni-bin-dir",
            &bin_dir,
        ];

        arguments.extend(
            fixed
                .iter()
                .chain(ip_flags)
                .chain(extra_flags)
                .map(|word| (*word).to_string()),
        );
        self.start(role, &arguments);
    }

    /// Starts a pod that answers on port 80.
    pub(crate) fn start_pod(&mut self, name: &'static str, ip: &str, kubeconfig: &str) {
        let run = self.path("run");
        let netns = format!("{}-{name}", self.ns.name());

        let words = [
            "pod",
            "run",
            name,
            "--label",
            "app=web",
            "--container-port",
            "80",
            "--node-name",
            self.name,
            "--node-ip",
            ip,
            "--netns",
            &netns,
            "--run-dir",
            &run,
            "--kubeconfig",
            kubeconfig,
        ];
        self.start(name, &words.map(str::to_string));
    }

    /// Signals the processes with this name, and waits for their exit.
    pub(crate) fn stop(&mut self, what: &str, signal: Signal) {
        for (_, mut child) in self.processes.extract_if(.., |(name, _)| *name == what) {
            kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
            child.wait().unwrap();
        }
    }

    /// Calls the plugin with the network configuration that the agent wrote for runtimes.
    pub(crate) fn plugin(&self, verb: &str, container: &OwnedNetNs) -> CommandOutput {
        let list: Value =
            serde_json::from_slice(&fs::read(self.dir.join("net.d/10-svcnet.conflist")).unwrap()).unwrap();
        let mut config = list["plugins"][0].clone();
        config["cniVersion"] = list["cniVersion"].clone();
        config["name"] = list["name"].clone();
        config["runtimeConfig"] =
            json!({ "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }] });

        let mut command = Command::new(self.dir.join("bin/svcnet-cni"));
        command.env_clear().envs([
            ("CNI_COMMAND", verb),
            ("CNI_CONTAINERID", "cleanup"),
            ("CNI_NETNS", &container.path().to_string_lossy()),
            ("CNI_IFNAME", "eth0"),
            ("CNI_PATH", &self.path("bin")),
        ]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let mut child = self.ns.run(|| command.spawn().unwrap()).unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(config.to_string().as_bytes())
            .unwrap();
        child.wait_with_output().unwrap().into()
    }

    /// Runs `svcnet cleanup` with the settings the host ran with, or with changed ones: then svcnet must rely
    /// on the locations it recorded.
    pub(crate) fn try_cleanup(&self, settings_changed: bool) -> CommandOutput {
        self.cleanup_with(settings_changed, |words| self.svcnet(words))
    }

    fn cleanup_with(
        &self,
        settings_changed: bool,
        start: impl FnOnce(&[&str]) -> CommandOutput,
    ) -> CommandOutput {
        let path = |part: &str| self.path(if settings_changed { "elsewhere" } else { part });
        let dns = if settings_changed {
            "10.43.0.10"
        } else {
            "10.96.0.10,fd00:10:96::a"
        };

        start(&[
            "cleanup",
            "--data",
            "--data-dir",
            &self.path("data"),
            "--run-dir",
            &path("run"),
            "--cni-conf-dir",
            &path("net.d"),
            "--cni-bin-dir",
            &path("bin"),
            "--kubeconfig-out",
            &path("kubeconfig.yaml"),
            "--cluster-dns",
            dns,
        ])
    }

    /// The reader closes the pipe early, which must not stop the cleanup.
    pub(crate) fn cleanup(&self, settings_changed: bool) {
        let cleaned = self.cleanup_with(settings_changed, |words| {
            let script = r#""$0" "$@" | head -n 1"#;
            self.run(
                "sh",
                &[&["-c", script, &self.binary.to_string_lossy()], words].concat(),
            )
        });
        assert!(cleaned.ok, "{cleaned:?}");

        let again = self.try_cleanup(settings_changed);
        assert!(again.text().contains("no traces of svcnet remain"), "{again:?}");
    }

    /// The host's whole network state.
    pub(crate) fn snapshot(&self) -> BTreeSet<Item> {
        let link_list: Value = serde_json::from_str(&self.ip("-j -d link")).unwrap();
        let address_list: Value = serde_json::from_str(&self.ip("-j address")).unwrap();
        let listings = [
            (ItemKind::Link, links(&link_list)),
            (ItemKind::Address, addresses(&address_list)),
            // Learned neighbours expire by themselves.
            (ItemKind::Neighbour, self.ip("-4 neighbour show nud permanent")),
            (ItemKind::Neighbour, self.ip("-6 neighbour show nud permanent")),
            (ItemKind::Rule, self.ip("-4 rule")),
            (ItemKind::Rule, self.ip("-6 rule")),
            (ItemKind::Ipv4Route, self.ip("-4 route show table all")),
            (ItemKind::Ipv6Route, self.ip("-6 route show table all")),
            (
                ItemKind::ForwardingEntry,
                self.run("bridge", &["fdb"]).text().to_string(),
            ),
            (
                ItemKind::Nftables,
                self.run("nft", &["list", "ruleset"]).text().to_string(),
            ),
            (ItemKind::Sysctl, self.ns.run(sysctls).unwrap()),
            (ItemKind::File, files(&self.dir)),
        ];

        let mut items = BTreeSet::new();
        for (kind, text) in listings {
            for line in text.lines() {
                let line = line.trim_end().to_string();
                items.insert(Item { kind, line });
            }
        }
        items
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        for (what, child) in &mut self.processes {
            if std::thread::panicking() {
                let log = fs::read_to_string(self.dir.join(format!("{what}.log"))).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!(
                    "--- {what} of {}:\n{}",
                    self.name,
                    lines[lines.len().saturating_sub(15)..].join("\n")
                );
            }

            // A pod's supervisor deletes the pod when it ends.
            let pid = Pid::from_raw(i32::try_from(child.id()).unwrap_or_default());
            let _ = kill(pid, Signal::SIGTERM);
            let _ = child.wait();
        }
    }
}

/// The stable attributes of a link: neither its index nor its counters.
fn links(links: &Value) -> String {
    let mut text = String::new();
    for link in links.as_array().unwrap() {
        let kept = [
            "ifname",
            "flags",
            "mtu",
            "qdisc",
            "operstate",
            "link_type",
            "address",
            "master",
            "promiscuity",
        ];
        let attributes: BTreeMap<&str, &Value> = kept.iter().map(|key| (*key, &link[*key])).collect();
        text += &format!(
            "{} {}\n",
            serde_json::to_string(&attributes).unwrap(),
            link["linkinfo"]["info_kind"]
        );
    }
    text
}

fn addresses(links: &Value) -> String {
    let mut text = String::new();
    for link in links.as_array().unwrap() {
        for address in link["addr_info"].as_array().unwrap() {
            text += &format!(
                "{} {}/{} {}\n",
                link["ifname"], address["local"], address["prefixlen"], address["scope"]
            );
        }
    }
    text
}

/// All network sysctls that are settings rather than counters.
fn sysctls() -> String {
    fn visit(dir: &Path, text: &mut String) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                visit(&path, text);
            } else if !path.ends_with("nf_conntrack_count")
                && let Ok(value) = fs::read_to_string(&path)
            {
                *text += &format!("{} = {}\n", path.display(), value.trim().replace('\n', " "));
            }
        }
    }

    let mut text = String::new();
    visit(Path::new("/proc/sys/net"), &mut text);
    text
}

/// Names of files and directories, except those the test created itself.
fn files(dir: &Path) -> String {
    fn visit(dir: &Path, text: &mut String) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_test_file = path.ends_with("home") || path.extension().is_some_and(|end| end == "log");
            if !is_test_file {
                *text += &format!("{}\n", path.display());
                if path.is_dir() {
                    visit(&path, text);
                }
            }
        }
    }

    let mut text = String::new();
    visit(dir, &mut text);
    text
}
