//! kube-apiserver with an etcd of its own, on loopback ports.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use svcnet_runtime::connect;

use crate::etcd::{Etcd, port};
use crate::memory::resident_mb;
use crate::store::drain;

const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct KubeApiserver {
    child: Child,
    kubeconfig: PathBuf,
    port: u16,
    etcd: Etcd,
}

impl Drop for KubeApiserver {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl KubeApiserver {
    pub(crate) async fn start() -> Result<Self> {
        Self::start_with(&["--authorization-mode=RBAC"]).await
    }

    /// `flags` must set the authorization mode.
    pub(crate) async fn start_with(flags: &[&str]) -> Result<Self> {
        let etcd = Etcd::start().await;
        let port = port::reserve()?;

        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        fs::write(etcd.file("accounts.key"), key.serialize_pem())?;
        fs::write(etcd.file("accounts.pub"), key.public_key_pem())?;

        // It serves with etcd's certificate, and the administrator authenticates with a token.
        let token = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?
            .public_key_raw()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>();
        fs::write(
            etcd.file("tokens.csv"),
            format!("{token},admin,1,system:masters\n"),
        )?;

        let kubeconfig = etcd.file("kubeconfig.json");
        let cluster = json!({
            "server": format!("https://127.0.0.1:{port}"),
            "certificate-authority": etcd.file("ca.crt"),
        });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "bench",
            "clusters": [{"name": "bench", "cluster": cluster}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "users": [{"name": "bench", "user": {"token": token}}],
        });
        fs::write(&kubeconfig, config.to_string())?;

        let child = command(&etcd, port)?.args(flags).spawn();
        let mut server = Self {
            child: child.context("start kube-apiserver")?,
            kubeconfig,
            port,
            etcd,
        };

        let deadline = Instant::now() + START_TIMEOUT;
        while !server.is_ready().await {
            let is_starting = server.child.try_wait()?.is_none() && Instant::now() < deadline;
            let log = server.etcd.file("kube-apiserver.log");
            ensure!(
                is_starting,
                "kube-apiserver does not start: {}",
                fs::read_to_string(log)?
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(server)
    }

    async fn is_ready(&self) -> bool {
        let Ok(client) = self.client().await else {
            return false;
        };
        drain(&client, "/readyz").await.is_ok() && drain(&client, "/api/v1/namespaces/default").await.is_ok()
    }

    pub(crate) async fn client(&self) -> Result<kube::Client> {
        Ok(connect::client(&self.kubeconfig).await?)
    }

    pub(crate) fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    pub(crate) fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// The certificate that verifies the server.
    pub(crate) fn ca_file(&self) -> PathBuf {
        self.etcd.file("ca.crt")
    }

    pub(crate) fn pids(&self) -> [u32; 2] {
        [self.child.id(), self.etcd.pid()]
    }

    /// Of both processes.
    pub(crate) fn resident_mb(&self) -> Result<f64> {
        Ok(resident_mb(self.child.id())? + resident_mb(self.etcd.pid())?)
    }
}

fn command(etcd: &Etcd, port: u16) -> Result<Command> {
    let mut command = Command::new("kube-apiserver");
    for (flag, file) in [
        ("--etcd-cafile", "ca.crt"),
        ("--etcd-certfile", "client.crt"),
        ("--etcd-keyfile", "client.key"),
        ("--tls-cert-file", "server.crt"),
        ("--tls-private-key-file", "server.key"),
        ("--token-auth-file", "tokens.csv"),
        ("--service-account-key-file", "accounts.pub"),
        ("--service-account-signing-key-file", "accounts.key"),
    ] {
        command.arg(flag).arg(etcd.file(file));
    }

    command
        .args(["--etcd-servers", &etcd.url(), "--secure-port", &port.to_string()])
        .args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            // Endpoints cannot have a loopback address.
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/16",
            "--service-account-issuer=https://kubernetes.default.svc",
        ])
        .stdout(Stdio::null())
        .stderr(File::create(etcd.file("kube-apiserver.log"))?);
    Ok(command)
}
