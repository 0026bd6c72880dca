//! `svcnet server` as a child process on loopback, with its own directories.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use svcnet_e2e::{role_command, until};

use crate::port;

/// A server that is killed when dropped, and its directories deleted.
#[derive(Debug)]
pub struct Server {
    dir: tempfile::TempDir,
    port: u16,
    flags: Vec<String>,
    process: Option<Child>,
}

impl Server {
    /// Starts a server with additional flags, and waits until it is ready.
    ///
    /// # Panics
    /// If it does not become ready.
    #[track_caller]
    pub fn start(flags: &[String]) -> Self {
        let dir = tempfile::tempdir().unwrap_or_else(|error| panic!("no directory for the server: {error}"));
        let mut server = Self {
            dir,
            port: port::reserve().unwrap_or_else(|error| panic!("no port on loopback: {error}")),
            flags: flags.to_vec(),
            process: None,
        };
        server.begin();
        server
    }

    /// (Re)starts it on the same port and data directory, and waits until it is ready.
    ///
    /// # Panics
    /// If it is already running, or does not become ready.
    #[track_caller]
    pub fn begin(&mut self) {
        assert!(self.process.is_none(), "it is already running");
        self.process = Some(self.spawn());

        until("the server is ready", || {
            let exit_status = self
                .process
                .as_mut()
                .and_then(|child| child.try_wait().ok().flatten());
            assert!(exit_status.is_none(), "the server has ended: {}", self.log());

            if self.is_ready() { Some(()) } else { None }
        });
    }

    fn is_ready(&self) -> bool {
        let output = Command::new("kubectl")
            .arg("--kubeconfig")
            .arg(self.kubeconfig())
            .arg("--cache-dir")
            .arg(self.path("kubectl-cache"))
            .args(["get", "--raw", "/readyz"])
            .env("HOME", self.dir.path())
            .stdin(Stdio::null())
            .output();
        output.is_ok_and(|output| output.stdout == b"ok")
    }

    fn spawn(&self) -> Child {
        let log = File::options().create(true).append(true).open(self.path("log"));
        let log = log.unwrap_or_else(|error| panic!("no log for the server: {error}"));

        let mut command = role_command();
        command
            .args(["server", "--disable-agent"])
            .args(["--disable", "ingress"])
            .args(["--node-name", "n1"])
            .args(["--node-ip", "127.0.0.1"])
            .args(["--bind-address", "127.0.0.1"])
            .args(["--secure-port", &self.port.to_string()])
            .args(["--metrics-bind-address", "127.0.0.1:0"])
            .args(["--log-level", "warn"])
            .args(["--config", "/dev/null"])
            .arg("--data-dir")
            .arg(self.path("data"))
            .arg("--run-dir")
            .arg(self.path("run"))
            .arg("--kubeconfig-out")
            .arg(self.kubeconfig())
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);

        command
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Kills it with SIGKILL, as abrupt as a power cut: no handler runs.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Only fails if it has already exited.
            _ = process.kill();
            _ = process.wait();
        }
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.path("kubeconfig.yaml")
    }

    /// A path in the server's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("the server's log:\n{}", self.log());
        }
    }
}
