//! `svcnet server` without an agent, on loopback, in a memory cgroup without swap.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use tempfile::TempDir;

use crate::bounds::client::Client;
use crate::etcd::port;

const CGROUPS: &str = "/sys/fs/cgroup";
/// Waits for the end of its input, which only the test holds open, and then removes the cgroup `$0` with its
/// processes and the directory `$1`.
const CLEANUP: &str = r#"
read -r _
for _ in $(seq 100); do
  xargs -r kill -9 <"$0/cgroup.procs"
  rmdir "$0" && break
  sleep 0.1
done
rm -rf "$1""#;

pub(super) struct Server {
    pub(super) cgroup: Cgroup,
    address: SocketAddr,
    directory: TempDir,
    process: Mutex<Child>,
    cleanup: Child,
}

pub(super) struct Cgroup {
    path: PathBuf,
    is_v2: bool,
}

impl Server {
    pub(super) fn start(memory_bytes_max: usize) -> Self {
        // /tmp may be a tmpfs, whose files would count as the server's memory.
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let cgroup = Cgroup::locate();
        let cleanup = Command::new("sh")
            .args(["-c", CLEANUP])
            .arg(&cgroup.path)
            .arg(directory.path())
            // Test runners and terminals send their signals to the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        cgroup.create(memory_bytes_max);

        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port::reserve().unwrap()));
        let process = cgroup
            .wrap(&svcnet_e2e::role_command())
            .args(["server", "--disable-agent", "--node-name=server"])
            .args(["--node-ip=127.0.0.1", "--bind-address=127.0.0.1"])
            .args(["--metrics-bind-address=127.0.0.1:0", "--restart-grace-period=0s"])
            .arg(format!("--secure-port={}", address.port()))
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            .arg("--run-dir")
            .arg(directory.path().join("run"))
            .arg("--kubeconfig-out")
            .arg(directory.path().join("admin.yaml"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(directory.path().join("log")).unwrap())
            .spawn()
            .unwrap();

        Self {
            cgroup,
            address,
            directory,
            process: Mutex::new(process),
            cleanup,
        }
    }

    /// Fails until the server has written its kubeconfig.
    pub(super) fn administrator(&self) -> anyhow::Result<Client> {
        Client::from_kubeconfig(&self.directory.path().join("admin.yaml"), self.address)
    }

    pub(super) fn exit_status(&self) -> Option<std::process::ExitStatus> {
        self.process.lock().unwrap().try_wait().unwrap()
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Ok(process) = self.process.get_mut() {
            _ = process.kill();
            _ = process.wait();
        }
        // `wait` closes the input first.
        _ = self.cleanup.wait();
    }
}

impl Cgroup {
    fn locate() -> Self {
        let name = format!("svcnet-overload-{}", std::process::id());
        let root = Path::new(CGROUPS);
        // In version 2, a group with processes, such as the test's own, cannot limit groups below it.
        if root.join("cgroup.controllers").exists() {
            return Self {
                path: root.join(name),
                is_v2: true,
            };
        }

        let groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let own_group = groups.lines().find_map(|line| line.split_once(":memory:/"));
        let (_, own_group) = own_group.expect("this kernel has no memory controller");
        Self {
            path: root.join("memory").join(own_group).join(name),
            is_v2: false,
        }
    }

    fn create(&self, bytes_max: usize) {
        fs::create_dir(&self.path).unwrap_or_else(|error| panic!("{}: {error}", self.path.display()));
        if self.is_v2 {
            self.write("memory.max", bytes_max);
            // A kernel without swap lacks the file.
            if self.path.join("memory.swap.max").exists() {
                self.write("memory.swap.max", 0);
            }
        } else {
            self.write("memory.limit_in_bytes", bytes_max);
            self.write("memory.swappiness", 0);
        }
    }

    fn write(&self, file: &str, value: usize) {
        let path = self.path.join(file);
        fs::write(&path, value.to_string()).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }

    /// A command that joins this group and then executes `inner`, so that all of its memory counts.
    fn wrap(&self, inner: &Command) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#]);
        command.arg(&self.path);
        command.arg(inner.get_program()).args(inner.get_args());
        for (name, value) in inner.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
    }

    pub(super) fn anonymous_bytes(&self) -> usize {
        self.read("memory.stat", if self.is_v2 { "anon" } else { "total_rss" })
    }

    pub(super) fn oom_kills(&self) -> usize {
        let file = if self.is_v2 {
            "memory.events"
        } else {
            "memory.oom_control"
        };
        self.read(file, "oom_kill")
    }

    fn read(&self, file: &str, key: &str) -> usize {
        let text = fs::read_to_string(self.path.join(file)).unwrap();
        let mut pairs = text.lines().filter_map(|line| line.split_once(' '));
        let (_, value) = pairs.find(|(name, _)| *name == key).expect(key);
        value.parse().unwrap()
    }
}
