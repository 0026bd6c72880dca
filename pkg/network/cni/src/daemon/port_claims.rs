//! Claims the host ports of sandboxes at the node's arbiter. Only the ports that a sandbox holds are mapped.

use std::collections::BTreeSet;
use std::sync::Arc;

use svcnet_ports::{Claim, Entry, Holder, Ledger, Port, Reach, Role};
use tokio::task::spawn_blocking;

use super::serve::Server;
use crate::hostport::{self, EmptyTables};
use crate::ipam::Lease;
use crate::protocol::{Attachment, CniError, HostIp, PortMapping, code};

impl Server {
    /// Claims the ports of all leases except that of `excluded`, and returns the ports to map.
    pub(super) fn claim_host_ports(&self, excluded: Option<&Attachment>) -> hostport::Desired {
        let mut leases = Vec::new();
        for lease in self.ipam().leases() {
            if !lease.runtime.port_mappings.is_empty() && Some(&lease.attachment) != excluded {
                leases.push(lease.clone());
            }
        }

        if let Some(arbiter) = self.arbiter.get() {
            let claims: BTreeSet<Claim> = leases
                .iter()
                .flat_map(|lease| claims(lease, self.has_kubelet))
                .collect();
            let ledger = arbiter.claim_blocking(Role::Cni, claims.into_iter().collect());
            let pending: BTreeSet<&Claim> = pending_entries(&ledger).map(|entry| &entry.claim).collect();

            for lease in &mut leases {
                let holder = holder(lease, self.has_kubelet);
                let mappings = &mut lease.runtime.port_mappings;
                mappings.retain(|mapping| !pending.contains(&claim(&holder, mapping)));
            }
        }

        hostport::desired(leases.iter())
    }

    /// Fails if the lease lacks one of the ports that have just been claimed for it.
    pub(super) fn check_ports_granted(&self, lease: &Lease) -> Result<(), CniError> {
        let Some(arbiter) = self.arbiter.get() else {
            return Ok(());
        };

        let ledger = arbiter.ledger();
        let holder = holder(lease, self.has_kubelet);
        for mapping in &lease.runtime.port_mappings {
            let claim = claim(&holder, mapping);
            let entry = pending_entries(&ledger).find(|entry| entry.claim == claim);
            if let Some(refusal) = entry.and_then(|entry| entry.refusal.as_ref()) {
                let error = CniError::new(code::PORT_TAKEN, format!("host port {mapping} is already in use"));
                return Err(error.because(refusal));
            }
        }

        Ok(())
    }
}

/// Unmaps a port when a program takes it, and maps it again when it is released.
pub(super) async fn watch_arbiter(server: Arc<Server>) {
    let Some(mut decisions) = server.arbiter.get().map(svcnet_ports::Arbiter::subscribe) else {
        return;
    };

    let mut previous = decisions.borrow().entries_of(Role::Cni).to_vec();
    while decisions.changed().await.is_ok() {
        let entries = decisions.borrow_and_update().entries_of(Role::Cni).to_vec();
        // ADD and DEL map and unmap their own ports.
        let has_pending = previous
            .iter()
            .chain(&entries)
            .any(|entry| entry.refusal.is_some());
        if has_pending && entries != previous && server.network().is_some() {
            let server = Arc::clone(&server);
            if let Ok(Err(error)) = spawn_blocking(move || server.verify_host_ports(EmptyTables::Keep)).await
            {
                tracing::warn!(%error, "cannot update the host ports: retrying within a minute");
            }
        }

        previous = entries;
    }
}

fn pending_entries(ledger: &Ledger) -> impl Iterator<Item = &Entry> {
    ledger
        .entries_of(Role::Cni)
        .iter()
        .filter(|entry| entry.held.is_empty())
}

fn claims(lease: &Lease, has_kubelet: bool) -> impl Iterator<Item = Claim> {
    let holder = holder(lease, has_kubelet);
    lease
        .runtime
        .port_mappings
        .iter()
        .map(move |mapping| claim(&holder, mapping))
}

/// The holder of a lease's ports. The lease of a kubelet's pod lacks the UID if the Pod was missing from the
/// API. Podman passes neither a UID nor a namespace, which is then `default`.
fn holder(lease: &Lease, has_kubelet: bool) -> Holder {
    match &lease.pod {
        Some(pod)
            if pod.uid.is_some()
                || lease.runtime.by_kubelet
                || (has_kubelet && pod.namespace != "default") =>
        {
            Holder::Pod(format!("{}/{}", pod.namespace, pod.name))
        }
        Some(pod) => Holder::Container(pod.name.clone()),
        None => Holder::Container(lease.attachment.to_string()),
    }
}

fn claim(holder: &Holder, mapping: &PortMapping) -> Claim {
    let reach = match mapping.host_ip {
        Some(HostIp::One(address)) => Reach::One(address),
        Some(HostIp::All4 | HostIp::All6) | None => Reach::HostPort,
    };
    Claim::new(
        holder.clone(),
        reach,
        [Port(mapping.host_port.get(), mapping.protocol)],
    )
}
