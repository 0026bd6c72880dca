//! `svcnet server` without an agent, on loopback ports and in its own directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_runtime::{connect, servers};

use crate::etcd::{Etcd, SOON, port};

pub(crate) struct Server {
    dir: PathBuf,
    name: String,
    port: u16,
    args: Vec<String>,
    detects_address: bool,
    controllers: bool,
    child: Option<Child>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Server {
    /// A server that is not yet started; `args` are additional arguments.
    pub(crate) fn new(dir: &Path, name: &str, args: &[String]) -> Self {
        fs::create_dir_all(dir).unwrap();
        Self {
            dir: dir.to_path_buf(),
            name: name.to_string(),
            port: port::reserve().unwrap(),
            args: args.to_vec(),
            detects_address: false,
            controllers: true,
            child: None,
        }
    }

    /// Lets the server detect its address from a link, and follow changes.
    pub(crate) fn with_address_detection(mut self) -> Self {
        self.detects_address = true;
        self
    }

    /// Only serves the API: no controller changes objects.
    pub(crate) fn without_controllers(mut self) -> Self {
        self.controllers = false;
        self
    }

    /// Arguments of a server that uses a shared etcd.
    pub(crate) fn etcd_args(etcd: &Etcd, token: &str) -> Vec<String> {
        let args = [
            ("--datastore-endpoint", etcd.url()),
            ("--datastore-cafile", etcd.file("ca.crt").display().to_string()),
            (
                "--datastore-certfile",
                etcd.file("client.crt").display().to_string(),
            ),
            (
                "--datastore-keyfile",
                etcd.file("client.key").display().to_string(),
            ),
            ("--token", token.to_string()),
        ];
        args.into_iter()
            .flat_map(|(flag, value)| [flag.to_string(), value])
            .collect()
    }

    pub(crate) fn spawn(&mut self) {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("log"))
            .unwrap();

        let port = self.port.to_string();
        let node_ip: &[&str] = if self.detects_address {
            &[]
        } else {
            &["--node-ip", "127.0.0.1"]
        };
        let role: &[&str] = if self.controllers {
            &[
                "server",
                "--disable-agent",
                "--disable",
                "ingress",
                "--metrics-bind-address",
                "127.0.0.1:0",
            ]
        } else {
            &["apiserver"]
        };

        let child = svcnet_e2e::role_command()
            .args(role)
            .args(["--node-name", &self.name])
            .args(node_ip)
            .args(["--bind-address", "127.0.0.1", "--secure-port", &port])
            .args(["--service-node-port-range", "30000-32767"])
            .arg("--data-dir")
            .arg(self.dir.join("data"))
            .arg("--run-dir")
            .arg(self.dir.join("run"))
            .arg("--kubeconfig-out")
            .arg(self.kubeconfig())
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    /// Starts it, and waits until it answers.
    pub(crate) async fn start(&mut self) -> kube::Client {
        self.spawn();

        let deadline = Instant::now() + SOON;
        loop {
            if let Ok(client) = connect::client(&self.kubeconfig()).await
                && client.apiserver_version().await.is_ok()
            {
                return client;
            }

            let exit_status = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(
                exit_status.is_none() && Instant::now() < deadline,
                "{exit_status:?}: {}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops it cleanly.
    pub(crate) fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
            kill(pid, Signal::SIGTERM).unwrap();
            assert!(child.wait().unwrap().success(), "{}", self.log());
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.pid()).unwrap()), signal).unwrap();
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            _ = child.kill();
            _ = child.wait();
        }
    }

    /// Waits until a server that must fail to start has exited, and returns its log.
    pub(crate) fn await_startup_failure(&mut self) -> String {
        let status = self.child.take().unwrap().wait().unwrap();
        assert!(!status.success());
        self.log()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap()
    }

    pub(crate) fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.yaml")
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub(crate) fn token(&self) -> String {
        fs::read_to_string(self.dir.join("data/token"))
            .unwrap()
            .trim()
            .to_string()
    }

    /// An administrator's client for this server that fails over to the other one.
    pub(crate) async fn failover_client(&self, other: &Self) -> kube::Client {
        let own = fs::read_to_string(self.kubeconfig()).unwrap();
        let line = servers::lines(&self.url());
        let both = servers::lines(&format!("{},{}", self.url(), other.url()));
        assert!(own.contains(&line), "{own}");

        let path = self.dir.join("both.yaml");
        fs::write(&path, own.replace(&line, &both)).unwrap();
        connect::client(&path).await.unwrap()
    }
}
