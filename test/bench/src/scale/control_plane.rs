//! The two control planes, and the credentials of their nodes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, bail};
use http::Method;
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::api::{Api, until};
use crate::etcd::port;
use crate::kube_apiserver::KubeApiserver;
use crate::{cpu, memory};

const CLUSTER_CIDR: &str = "--cluster-cidr=10.244.0.0/16";
/// The flags of both Kubernetes controllers. With the default rate limits, they would be idle most of the
/// time.
const CONTROLLER_FLAGS: [&str; 3] = ["--secure-port=0", "--kube-api-qps=1000", "--kube-api-burst=2000"];

pub(super) struct ControlPlane {
    /// The processes, apart from those of `api_server`.
    children: Vec<Child>,
    api_server: Option<KubeApiserver>,
    kubeconfig: PathBuf,
    url: String,
    /// The certificate that verifies the server.
    server_ca: PathBuf,
    /// The folder with `ca.crt` and `ca.key`, which sign the certificates of clients.
    client_ca: PathBuf,
    directory: TempDir,
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        for child in &mut self.children {
            _ = child.kill();
            _ = child.wait();
        }
    }
}

impl ControlPlane {
    pub(super) async fn svcnet() -> Result<Self> {
        Self::svcnet_from(&svcnet_e2e::binary()).await
    }

    pub(super) async fn svcnet_from(binary: &Path) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let port = port::reserve()?;
        let pki = directory.path().join("data/pki");
        let mut control_plane = Self {
            children: Vec::new(),
            api_server: None,
            kubeconfig: directory.path().join("kubeconfig.yaml"),
            url: format!("https://127.0.0.1:{port}"),
            server_ca: pki.join("ca.crt"),
            client_ca: pki,
            directory,
        };

        let script = format!(r#"{} && exec "$@""#, svcnet_e2e::HIDE_INIT);
        let mut server = Command::new("unshare");
        server
            .args(["--mount", "--", "sh", "-c", &script, "sh"])
            .arg(binary)
            .env("SVCNET_CONFIG", "/dev/null")
            .env_remove("KUBECONFIG")
            .args(["server", "--disable-agent", "--node-name=server", CLUSTER_CIDR])
            .args(["--node-ip=127.0.0.1", "--metrics-bind-address=127.0.0.1:0"])
            .arg(format!("--secure-port={port}"))
            .arg("--data-dir")
            .arg(control_plane.directory.path().join("data"))
            .arg("--run-dir")
            .arg(control_plane.directory.path().join("run"))
            .arg("--kubeconfig-out")
            .arg(&control_plane.kubeconfig);

        control_plane.spawn("svcnet", &mut server)?;
        control_plane.wait_until_ready().await?;
        Ok(control_plane)
    }

    pub(super) async fn kubernetes() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = directory.path().join("ca.crt");
        fs::write(&certificate, authority.self_signed(&key)?.pem())?;
        fs::write(directory.path().join("ca.key"), key.serialize_pem())?;

        let api_server = KubeApiserver::start_with(&[
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            // With this feature, watches that begin with the existing objects fail unless etcd is 3.4.31 or
            // later.
            "--feature-gates=WatchList=false",
            &format!("--client-ca-file={}", certificate.display()),
        ])
        .await?;
        let mut control_plane = Self {
            children: Vec::new(),
            kubeconfig: api_server.kubeconfig().to_path_buf(),
            url: api_server.url(),
            server_ca: api_server.ca_file(),
            api_server: Some(api_server),
            client_ca: directory.path().to_path_buf(),
            directory,
        };

        for (program, flags) in [
            (
                "kube-controller-manager",
                &["--allocate-node-cidrs", CLUSTER_CIDR][..],
            ),
            ("kube-scheduler", &[]),
        ] {
            let mut command = Command::new(program);
            command.arg("--kubeconfig").arg(&control_plane.kubeconfig);
            control_plane.spawn(program, command.args(CONTROLLER_FLAGS).args(flags))?;
        }

        control_plane.wait_until_ready().await?;
        Ok(control_plane)
    }

    fn spawn(&mut self, name: &str, command: &mut Command) -> Result<()> {
        let log = File::options().append(true).create(true).open(self.log())?;
        let child = command.stdout(Stdio::null()).stderr(log).spawn();
        self.children
            .push(child.with_context(|| format!("start {name}"))?);
        Ok(())
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Waits until the controllers have created the default ServiceAccount.
    async fn wait_until_ready(&mut self) -> Result<()> {
        until("the control plane is ready", async || {
            let log = self.log();
            for child in &mut self.children {
                if let Some(status) = child.try_wait()? {
                    bail!("a process has exited with {status}: {}", fs::read_to_string(log)?);
                }
            }

            let Ok(admin) = self.admin().await else {
                return Ok(false);
            };

            let account = "/api/v1/namespaces/default/serviceaccounts/default";
            Ok(admin.call(Method::GET, account, &Value::Null).await.is_ok())
        })
        .await
    }

    pub(super) async fn admin(&self) -> Result<Api> {
        Api::connect(&self.kubeconfig, "kubectl/v1.34.0").await
    }

    /// A connection with the identity of a node.
    pub(super) async fn kubelet(&self, node: &str) -> Result<Api> {
        let ca_key = KeyPair::from_pem(&fs::read_to_string(self.client_ca.join("ca.key"))?)?;
        let issuer = Issuer::from_ca_cert_pem(&fs::read_to_string(self.client_ca.join("ca.crt"))?, ca_key)?;

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let subject = &mut params.distinguished_name;
        subject.push(DnType::CommonName, format!("system:node:{node}"));
        subject.push(DnType::OrganizationName, "system:nodes");

        let base = self.directory.path().join(node);
        fs::write(base.with_extension("crt"), params.signed_by(&key, &issuer)?.pem())?;
        fs::write(base.with_extension("key"), key.serialize_pem())?;

        let user = json!({
            "client-certificate": base.with_extension("crt"),
            "client-key": base.with_extension("key"),
        });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "bench",
            "clusters": [{
                "name": "bench",
                "cluster": {"server": self.url, "certificate-authority": self.server_ca},
            }],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "users": [{"name": "bench", "user": user}],
        });

        let kubeconfig = base.with_extension("json");
        fs::write(&kubeconfig, config.to_string())?;
        Api::connect(&kubeconfig, "kubelet/v1.34.0").await
    }

    /// The CPU time of all processes.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        self.pids().map(cpu::of_process).sum()
    }

    /// The anonymous memory of all processes.
    pub(super) fn anonymous_mb(&self) -> Result<f64> {
        self.pids().map(memory::anonymous_mb).sum()
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        let api_server_pids = self.api_server.iter().flat_map(KubeApiserver::pids);
        self.children.iter().map(Child::id).chain(api_server_pids)
    }
}
