//! The kubeconfigs that the server writes: the administrator's, and those of the roles on its own host. Their
//! certificates are renewed before they expire; clients reread the file for each connection.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::auth::{CONTROLLER_USER, CertificateSubject, GROUP_CONTROLLERS, NODE_PREFIX};
use crate::pki::{ClientName, LOCAL_AGENT, write_kubeconfig};
use crate::server::Server;

/// Upper bound between checks for certificate expiry.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(12 * 60 * 60);

/// Delay after a failed renewal.
const RETRY: Duration = Duration::from_secs(10);

/// Where the kubeconfigs are, and the addresses that they may contain.
#[derive(Debug, Clone)]
pub(crate) struct Kubeconfigs {
    pub(crate) admin: PathBuf,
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
        let here = match local {
            Some(SocketAddr::V4(local)) => format!("127.0.0.1:{}", local.port()),
            Some(SocketAddr::V6(local)) => format!("[::1]:{}", local.port()),
            None => advertised.to_string(),
        };

        let node = format!("system:node:{}", config.node_name);
        let advertised =
            SocketAddr::new(self.virtual_address.unwrap_or(advertised.ip()), self.port()).to_string();

        let files = [
            (
                "admin",
                "svcnet-admin",
                "system:masters",
                &self.admin,
                &advertised,
            ),
            (
                "controller",
                CONTROLLER_USER,
                GROUP_CONTROLLERS,
                &self.controller,
                &here,
            ),
            (LOCAL_AGENT, node.as_str(), "system:nodes", &self.agent, &here),
        ];

        let authority = &server.authority;
        for (file, user, group, path, address) in files {
            let name = ClientName::new(user, group);
            let subject = match user.strip_prefix(NODE_PREFIX) {
                Some(node) => CertificateSubject::Node(node),
                None => CertificateSubject::User(user),
            };
            let (cert, key) = authority.client_pair(file, name, server.tokens.revoked_until(subject))?;
            write_kubeconfig(path, &format!("https://{address}"), authority, (&cert, &key))?;
        }
        Ok(())
    }

    /// Renews the certificates of the server and its clients until shutdown.
    pub(crate) async fn run(self, server: Arc<Server>) {
        let every =
            (server.config.certificates_last / 12).clamp(Duration::from_millis(200), CHECK_INTERVAL_MAX);
        let mut failing = false;
        let mut revocations = server.tokens.changes();
        let mut advertised = server.registry.servers.advertised.subscribe();

        loop {
            let revoked = async {
                match &mut revocations {
                    Some(changes) => _ = changes.changed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = tokio::time::sleep(if failing { every.min(RETRY) } else { every }) => {}
                () = revoked => {}
                () = server.authority.clock_changed() => {}
                Ok(()) = advertised.changed() => {}
                () = server.shutdown.cancelled() => return,
            }

            let done = server
                .serving
                .renew(server.config.sans(server.registry.servers.address()))
                .and_then(|()| self.write(&server));
            match done {
                Ok(()) => failing = false,
                Err(_) if failing => {}
                Err(error) => {
                    failing = true;
                    tracing::warn!(reason = %error, "cannot renew certificates");
                }
            }
        }
    }
}
