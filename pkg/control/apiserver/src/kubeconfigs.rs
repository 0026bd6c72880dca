//! The kubeconfigs that the server writes: the administrator's, and those of the roles on its own host. Their
//! certificates are renewed before they expire; clients reread the file for each connection.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;

use crate::admin_kubeconfig::{self, Document, Merge};
use crate::auth::{CONTROLLER_USER, CertificateSubject, GROUP_CONTROLLERS, NODE_PREFIX};
use crate::kubeconfig_access::KubeconfigAccess;
use crate::pki::{ClientName, LOCAL_AGENT, write_kubeconfig};
use crate::server::Server;

/// Upper bound between checks for certificate expiry.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(12 * 60 * 60);

/// Delay after a failed renewal.
const RETRY: Duration = Duration::from_secs(10);

/// Writes the kubeconfig at `path` with the client certificate that is stored under the name `file`.
fn write_one(
    server: &Server,
    file: &str,
    name: ClientName<'_>,
    subject: CertificateSubject<'_>,
    path: &Path,
    address: &str,
) -> anyhow::Result<()> {
    let authority = &server.authority;
    let (cert, key) = authority.client_pair(file, name, server.tokens.revocation_number(subject))?;
    write_kubeconfig(path, &format!("https://{address}"), authority, (&cert, &key))
}

/// Where the kubeconfigs are, and the addresses that they may contain.
#[derive(Debug, Clone)]
pub(crate) struct Kubeconfigs {
    pub(crate) admin: PathBuf,
    pub(crate) access: KubeconfigAccess,
    pub(crate) private_admin: PathBuf,
    /// Whether it has been logged that `admin` is not a kubeconfig.
    pub(crate) has_warned: Arc<AtomicBool>,
    pub(crate) controller: PathBuf,
    pub(crate) agent: PathBuf,
    /// The server's addresses, with the ports that were bound.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) virtual_address: Option<IpAddr>,
}

impl Kubeconfigs {
    pub(crate) fn port(&self) -> u16 {
        self.addresses
            .first()
            .map_or(svcnet_api::wellknown::API_PORT, SocketAddr::port)
    }

    /// Writes each kubeconfig that is missing, about to expire, or outdated.
    ///
    /// The administrator may be on another host, and gets the virtual or the advertised address. The roles on
    /// this host get loopback, if it is served: that stays valid when the host's address changes.
    pub(crate) fn write(&self, server: &Server) -> anyhow::Result<()> {
        let config = &server.config;
        let local = self
            .addresses
            .iter()
            .find(|address| address.ip().is_loopback() || address.ip().is_unspecified());
        let advertised = SocketAddr::new(server.registry.servers.address(), self.port());
        let local_address = match local {
            Some(SocketAddr::V4(local)) => format!("127.0.0.1:{}", local.port()),
            Some(SocketAddr::V6(local)) => format!("[::1]:{}", local.port()),
            None => advertised.to_string(),
        };

        let node = format!("{NODE_PREFIX}{}", config.node_name);
        let advertised =
            SocketAddr::new(self.virtual_address.unwrap_or(advertised.ip()), self.port()).to_string();

        let admin = ClientName::new("svcnet-admin", "system:masters");
        let subject = CertificateSubject::User("svcnet-admin");
        let previous = Document::read(&self.private_admin);
        write_one(server, "admin", admin, subject, &self.private_admin, &advertised)?;

        let controller = ClientName::new(CONTROLLER_USER, GROUP_CONTROLLERS);
        let subject = CertificateSubject::User(CONTROLLER_USER);
        write_one(
            server,
            "controller",
            controller,
            subject,
            &self.controller,
            &local_address,
        )?;

        let agent = ClientName::new(&node, "system:nodes");
        let subject = CertificateSubject::Node(&config.node_name);
        write_one(server, LOCAL_AGENT, agent, subject, &self.agent, &local_address)?;

        // The user's file is last: a failure there must not keep the roles' certificates from being renewed.
        self.merge_admin(previous.as_ref())
    }

    fn merge_admin(&self, previous: Option<&Document>) -> anyhow::Result<()> {
        let merge = admin_kubeconfig::merge(&self.private_admin, previous, &self.admin)
            .with_context(|| format!("cannot use {}", self.admin.display()))?;

        let is_skipped = merge == Merge::NotAKubeconfig;
        let has_warned = self.has_warned.swap(is_skipped, Ordering::Relaxed);
        if is_skipped && !has_warned {
            tracing::warn!(
                "{} (--kubeconfig-out) is not a valid kubeconfig, and is left unchanged: repair or remove it \
                 and restart the server, or use {}",
                self.admin.display(),
                self.private_admin.display()
            );
        }

        self.share_admin();
        Ok(())
    }

    /// A failure, such as a deleted group, must not stop the server.
    pub(crate) fn share_admin(&self) {
        let is_kubeconfig = !self.has_warned.load(Ordering::Relaxed);
        if is_kubeconfig && let Err(error) = self.access.apply(&self.admin) {
            tracing::warn!("cannot give access to {}: {error:#}", self.admin.display());
        }
    }

    /// Renews the certificates of the server and its clients until shutdown.
    pub(crate) async fn run(self, server: Arc<Server>) {
        let interval =
            (server.config.certificates_last / 12).clamp(Duration::from_millis(200), CHECK_INTERVAL_MAX);
        let mut is_failing = false;
        let mut revocations = server.tokens.changes();
        let mut advertised = server.registry.servers.advertised.subscribe();

        loop {
            let revoked = async {
                match &mut revocations {
                    Some(changes) => {
                        _ = changes.changed().await;
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = tokio::time::sleep(if is_failing { interval.min(RETRY) } else { interval }) => {}
                () = revoked => {}
                () = server.authority.clock_changed() => {}
                Ok(()) = advertised.changed() => {}
                () = server.shutdown.cancelled() => return,
            }

            let result = server
                .serving
                .renew(server.config.sans(server.registry.servers.address()))
                .and_then(|()| self.write(&server));
            match result {
                Ok(()) => is_failing = false,
                Err(_) if is_failing => {}
                Err(error) => {
                    is_failing = true;
                    tracing::warn!(reason = %error, "cannot renew certificates");
                }
            }
        }
    }
}
