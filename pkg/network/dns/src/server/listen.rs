//! Opens the sockets of an address: takes them over from the previous process, binds new ones, or binds
//! another port and redirects to it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::anyhow;
use svcnet_dns_transport::Sockets;
use svcnet_runtime::backoff::Backoff;
use tokio_util::sync::CancellationToken;

use super::redirect;
use crate::handover::Inherited;
use crate::readiness::{Readiness, Step};
use crate::sockets::{BindError, bind};

pub(super) struct Binder {
    /// The cluster DNS addresses. Only their port can be redirected.
    pub(super) cluster: Vec<IpAddr>,
    pub(super) threads: usize,
    pub(super) inherited: Inherited,
    pub(super) readiness: Readiness,
    pub(super) shutdown: CancellationToken,
}

impl Binder {
    /// Opens the sockets, retrying until it succeeds. Returns `None` on shutdown.
    pub(super) async fn listen(self: &Arc<Self>, address: SocketAddr) -> Option<Sockets> {
        let mut backoff = Backoff::default();
        loop {
            let this = self.clone();
            // This blocks while the previous process's keeper responds.
            let result = tokio::task::spawn_blocking(move || this.try_listen(address)).await;
            let reason = match result {
                Ok(Ok(sockets)) => {
                    self.maintain_redirect(address, &sockets);
                    return Some(sockets);
                }
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };

            let delay = backoff.failed(&format!("cannot listen on {address}, retrying"), &reason);
            self.readiness.mark_failed(Step::Listen(address), reason);
            tokio::select! {
                () = self.shutdown.cancelled() => return None,
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Claims the sockets of an address if they were inherited along with those of another address.
    pub(super) fn claim_remaining(&self, address: SocketAddr) -> Option<Sockets> {
        self.inherited.claim_taken(|bound| *bound == address).or_else(|| {
            // The port may be redirected.
            self.inherited.claim_taken(|bound| bound.ip() == address.ip())
        })
    }

    /// Maintains the redirect until shutdown, if the sockets are bound to a different port than the address
    /// has.
    fn maintain_redirect(&self, address: SocketAddr, sockets: &Sockets) {
        let port = sockets
            .tcp
            .local_addr()
            .map_or(address.port(), |bound| bound.port());
        if address.port() != 0 && port != address.port() {
            tokio::spawn(
                self.shutdown
                    .clone()
                    .run_until_cancelled_owned(redirect::maintain(address, port)),
            );
        }
    }

    fn try_listen(&self, address: SocketAddr) -> anyhow::Result<Sockets> {
        if let Some(sockets) = self.inherited.claim(|bound| *bound == address) {
            return Ok(sockets);
        }

        let is_cluster = self.cluster.contains(&address.ip());
        let error = match bind(address, self.threads) {
            Ok(sockets) => {
                if is_cluster {
                    remove_redirect(address.ip());
                    clear_stale_connections(address, address.port());
                }
                return Ok(sockets);
            }
            Err(error) => error,
        };

        match &error {
            BindError::Busy { processes, .. }
                if is_cluster && !processes.iter().any(|process| process.is_this_program()) =>
            {
                let (sockets, port) = self.listen_redirected(address).map_err(|reason| {
                    anyhow!(
                        "{error}; port {} cannot be redirected either: {reason}",
                        address.port()
                    )
                })?;
                tracing::info!(
                    src.addr = %address, port,
                    "{error}: listening on another port, to which the kernel redirects"
                );
                Ok(sockets)
            }
            _ => Err(error.into()),
        }
    }

    /// Listens on another port of the address and redirects the configured one to it.
    fn listen_redirected(&self, address: SocketAddr) -> anyhow::Result<(Sockets, u16)> {
        let inherited = self
            .inherited
            .claim(|bound| bound.ip() == address.ip() && bound.port() != address.port());
        let sockets = match inherited {
            Some(sockets) => sockets,
            None => bind(SocketAddr::new(address.ip(), 0), self.threads)?,
        };

        let port = sockets.tcp.local_addr()?.port();
        redirect::install(address, port)?;
        clear_stale_connections(address, port);
        Ok((sockets, port))
    }
}

/// Deletes stale conntrack entries, so that clients that kept their socket while this server was down reach
/// it again.
fn clear_stale_connections(address: SocketAddr, port: u16) {
    match redirect::delete_conntrack_entries(address, port) {
        Ok(0) => {}
        Ok(count) => {
            tracing::info!(
                src.addr = %address,
                count,
                "deleted conntrack entries that pointed to another program or port"
            );
        }
        // A kernel without connection tracking has no entries.
        Err(error) => {
            tracing::debug!(src.addr = %address, %error, "cannot delete stale conntrack entries")
        }
    }
}

/// Removes the redirect, now that this server holds the port itself.
fn remove_redirect(address: IpAddr) {
    match redirect::remove(address) {
        Ok(true) => tracing::info!(%address, "port 53 is free again and no longer redirected"),
        Ok(false) => {}
        // A kernel without nf_tables has no redirects.
        Err(error) => tracing::debug!(%error, "cannot remove the redirect"),
    }
}
