//! The configuration of the API server, filled in by the command line.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use ipnet::IpNet;
use svcnet_api::{Admission, ApiError};
use svcnet_apiserver_auth::IngressSecrets;
use svcnet_apiserver_budget::Limits;
use svcnet_join::install;
use svcnet_store::EtcdConfig;

/// Renders the process's metrics in Prometheus' text format.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// Serves the dashboard at `/ui/`.
pub trait Page: Send + Sync + 'static {
    /// Handles a request. `path` is the part after `/ui/`. `client` has the caller's identity and
    /// permissions.
    fn respond(&self, client: kube::Client, path: String, request: Request) -> BoxFuture<'static, Response>;
}

impl<F> Page for F
where
    F: Fn(kube::Client, String, Request) -> BoxFuture<'static, Response> + Send + Sync + 'static,
{
    fn respond(&self, client: kube::Client, path: String, request: Request) -> BoxFuture<'static, Response> {
        self(client, path, request)
    }
}

impl fmt::Debug for dyn Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Page")
    }
}

/// Serves svcnet's binary and runtime to hosts that join or upgrade.
pub trait Installer: Send + Sync + 'static {
    fn respond(&self, request: install::Request) -> BoxFuture<'static, Result<Response, ApiError>>;
}

impl<F> Installer for F
where
    F: Fn(install::Request) -> BoxFuture<'static, Result<Response, ApiError>> + Send + Sync + 'static,
{
    fn respond(&self, request: install::Request) -> BoxFuture<'static, Result<Response, ApiError>> {
        self(request)
    }
}

impl fmt::Debug for dyn Installer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Installer")
    }
}

#[derive(Clone)]
pub struct Config {
    /// Addresses to serve HTTPS on. Port 0 binds any free port (tests).
    pub listen: Vec<SocketAddr>,
    /// A loopback address to serve plain HTTP on, where every caller is the administrator. For tests only.
    pub listen_plain: Option<SocketAddr>,
    /// The address at which others reach this server: the endpoint of the Service `kubernetes`. It may change
    /// later ([`crate::Advertiser`]).
    pub advertise_address: IpAddr,
    /// `--data-dir`: `store/` (unless there is a datastore), `pki/`, `token`, `controller/`, `agent/`.
    pub data_dir: PathBuf,
    /// An etcd that this server shares with others, instead of a store in `data_dir`.
    pub datastore: Option<EtcdConfig>,
    /// The token that the cluster's servers share, or its secret (`--token`). By default the one in
    /// `data_dir`, or a new one.
    pub token: Option<String>,
    /// Where to write the administrator's kubeconfig (`--kubeconfig-out`).
    pub admin_kubeconfig: PathBuf,
    /// Name of this host's node, for the serving certificate and the local agent.
    pub node_name: String,
    /// Service ranges, one per address family. The Service `kubernetes` has the first address of the first
    /// range.
    pub service_cidrs: Vec<IpNet>,
    /// `--cluster-cidr`, passed on to nodes that join.
    pub cluster_cidr: String,
    /// Addresses of the Service `kube-dns`.
    pub cluster_dns: Vec<IpAddr>,
    /// `--cluster-domain`.
    pub cluster_domain: String,
    /// More names and addresses for the serving certificate (`--tls-san`).
    pub tls_sans: Vec<String>,
    /// Admission hooks, in the order of their calls.
    pub admissions: Vec<Arc<dyn Admission>>,
    pub limits: Limits,
    /// The audit log, if there is one.
    pub audit: Option<AuditConfig>,
    /// Lifetime of the certificates that the server issues (`--cluster-signing-duration`). Certificates in
    /// use are renewed when a third of it is left. The CA certificate is valid for twenty years.
    pub certificates_last: Duration,
    pub ingress_secrets: IngressSecrets,
    /// Serves `/metrics`.
    pub metrics: Option<RenderMetrics>,
}

/// Settings of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditConfig {
    /// `--audit-log-path`
    pub path: PathBuf,
    /// Size in bytes at which the file is rotated (`--audit-log-maxsize`).
    pub bytes_max: u64,
    /// Rotated files to keep, as `PATH.1` (the newest), `PATH.2`, … (`--audit-log-maxbackup`).
    pub backups_max: usize,
}

impl Config {
    /// All names and addresses by which clients may reach the server.
    pub(crate) fn sans(&self, advertised: IpAddr) -> BTreeSet<String> {
        let mut sans: BTreeSet<String> = [
            "127.0.0.1",
            "::1",
            "localhost",
            "kubernetes",
            "kubernetes.default",
            "kubernetes.default.svc",
        ]
        .map(str::to_string)
        .into();

        sans.insert(format!("kubernetes.default.svc.{}", self.cluster_domain));
        sans.insert(self.node_name.clone());
        sans.insert(advertised.to_string());

        for address in &self.listen {
            if !address.ip().is_unspecified() {
                sans.insert(address.ip().to_string());
            }
        }
        for cidr in &self.service_cidrs {
            if let Some(ip) = first_host(*cidr) {
                sans.insert(ip.to_string());
            }
        }
        for name in &self.tls_sans {
            if !name.trim().is_empty() {
                sans.insert(name.trim().to_string());
            }
        }

        sans
    }
}

/// The first address of a Service range, which the Service `kubernetes` has.
pub(crate) fn first_host(cidr: IpNet) -> Option<IpAddr> {
    svcnet_api::types::nth_host(cidr, 1)
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("listen", &self.listen)
            .field("advertise_address", &self.advertise_address)
            .field("data_dir", &self.data_dir)
            .field("node_name", &self.node_name)
            .field("service_cidrs", &self.service_cidrs)
            .finish_non_exhaustive()
    }
}
