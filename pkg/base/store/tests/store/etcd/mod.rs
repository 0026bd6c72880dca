//! A real etcd with mutual TLS on loopback ports, in its own directory. Deleted on drop.
#![allow(dead_code, unreachable_pub, reason = "each test binary uses a part of it")]

pub mod port;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use svcnet_store::{EtcdConfig, MANAGED_ETCD_HOST, SharedValues};

/// The timeout for events that should happen immediately.
pub const SOON: Duration = Duration::from_secs(60);

pub struct Etcd {
    pub dir: tempfile::TempDir,
    client_port: u16,
    peer_port: u16,
    child: Child,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl Etcd {
    /// Starts an etcd and waits until it responds.
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_certificates(dir.path());
        let client_port = port::reserve().unwrap();
        let peer_port = port::reserve().unwrap();
        let child = spawn(dir.path(), client_port, peer_port);

        let mut etcd = Self {
            dir,
            client_port,
            peer_port,
            child,
        };

        assert!(
            etcd.wait_until_ready().await,
            "etcd does not start: {}",
            etcd.log()
        );
        etcd
    }

    /// Kills it, and starts it again with the data on its disk.
    pub async fn restart(&mut self) {
        self.kill();
        self.child = spawn(self.dir.path(), self.client_port, self.peer_port);
        assert!(
            self.wait_until_ready().await,
            "etcd does not start again: {}",
            self.log()
        );
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.file("log")).unwrap_or_default()
    }

    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.client_port)
    }

    pub fn address(&self) -> SocketAddr {
        ([127, 0, 0, 1], self.client_port).into()
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The configuration for a store with this prefix.
    pub fn config(&self, prefix: &str) -> EtcdConfig {
        EtcdConfig {
            endpoints: vec![self.url().parse().unwrap()],
            ca_file: Some(self.file("ca.crt")),
            client_files: Some((self.file("client.crt"), self.file("client.key"))),
            prefix: prefix.to_string(),
            resolve: None,
        }
    }

    async fn wait_until_ready(&mut self) -> bool {
        let values = SharedValues::new(&self.config("/probe")).unwrap();
        let deadline = Instant::now() + SOON;
        while Instant::now() < deadline {
            if values.get("x").await.is_ok() {
                return true;
            }
            if self.child.try_wait().unwrap().is_some() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        false
    }
}

fn spawn(dir: &Path, client_port: u16, peer_port: u16) -> Child {
    let client_url = format!("https://127.0.0.1:{client_port}");
    let peer_url = format!("http://127.0.0.1:{peer_port}");
    let log = fs::File::create(dir.join("log")).unwrap();

    Command::new("etcd")
        .arg("--data-dir")
        .arg(dir.join("data"))
        .args([
            "--listen-client-urls",
            &client_url,
            "--advertise-client-urls",
            &client_url,
        ])
        .args([
            "--listen-peer-urls",
            &peer_url,
            "--initial-advertise-peer-urls",
            &peer_url,
        ])
        .args([
            "--initial-cluster",
            &format!("default={peer_url}"),
            "--client-cert-auth",
        ])
        .args(["--logger", "zap", "--log-level", "warn"])
        .arg("--trusted-ca-file")
        .arg(dir.join("ca.crt"))
        .arg("--cert-file")
        .arg(dir.join("server.crt"))
        .arg("--key-file")
        .arg(dir.join("server.key"))
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("etcd on the PATH (Debian: etcd-server)")
}

fn write_certificates(dir: &Path) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(dir.join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();

    let issuer = Issuer::new(params, key);
    for name in ["server", "client"] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![
            SanType::IpAddress("127.0.0.1".parse().unwrap()),
            SanType::DnsName(MANAGED_ETCD_HOST.try_into().unwrap()),
        ];
        let certificate = params.signed_by(&key, &issuer).unwrap();
        fs::write(dir.join(format!("{name}.crt")), certificate.pem()).unwrap();
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}
