//! DEL and GC, and cleanup after containers that exited without DEL.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::SystemTime;

use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::Link;
use svcnet_netlink::netns::NetNs;

use super::serve::Server;
use crate::ipam::Lease;
use crate::isolation::IsolatedContainer;
use crate::protocol::{Attachment, CniError, Context, Request, code};
use crate::{bandwidth, hostport, ipam, link};

impl Server {
    /// Detaches a container by its ID, even if only parts of it remain.
    pub(super) fn del(&self, attachment: &Attachment, request: &Request) -> Result<(), CniError> {
        let _lock = self.container_locks.lock(attachment.container());
        let mut rt = Rtnl::open().context(code::KERNEL, "failed to detach the container")?;
        let lease = self.detach(&mut rt, attachment)?;

        let pod = lease.as_ref().and_then(|l| l.pod.as_ref());
        if let Some(pod) = pod.or(request.pod.as_ref()) {
            self.registrar.unregister(pod);
        }
        if let Some(lease) = lease {
            tracing::info!(%attachment, address = ?lease.addresses, "container detached");
        }

        Ok(())
    }

    /// Reverts ADD in reverse order, and returns the old lease. The address is freed last, so that no other
    /// container gets it earlier.
    pub(super) fn detach(&self, rt: &mut Rtnl, attachment: &Attachment) -> Result<Option<Lease>, CniError> {
        link::delete(rt, attachment).context(code::KERNEL, "failed to delete the link")?;

        let lease = self.ipam().get(attachment).cloned();
        // Without a lease it is unknown whether there were limits.
        if lease.as_ref().is_none_or(|l| !l.runtime.bandwidth.is_unlimited()) {
            bandwidth::delete(rt, attachment).context(code::KERNEL, "failed to delete the link")?;
        }
        if let Some(isolation) = &self.isolation
            && let Some(lease) = &lease
        {
            isolation.release(IsolatedContainer::from(lease));
        }

        self.unmap_and_release(attachment, lease.as_ref())?;
        self.repaired.lock().remove(attachment);
        Ok(lease)
    }

    /// Cleans up after containers that no longer exist. It ignores the caller's list of valid attachments:
    /// several runtimes may share the network, so a container that is not listed may belong to another
    /// runtime.
    pub(super) fn gc(&self) -> Result<(), CniError> {
        self.collect_garbage().context(
            code::KERNEL,
            "failed to clean up after containers that no longer exist",
        )
    }

    /// Removes leases without containers, and links without leases.
    pub(super) fn collect_garbage(&self) -> anyhow::Result<()> {
        self.release_stale_leases()?;
        self.delete_orphaned_links()
    }

    /// Releases the leases of containers whose namespace and link are gone, as after a reboot, or after a
    /// runtime has lost a container. Returns their number.
    pub(super) fn release_stale_leases(&self) -> anyhow::Result<usize> {
        let mut rt = Rtnl::open()?;
        let links: HashSet<String> = rt.links()?.into_iter().map(|l| l.name).collect();
        let leases: Vec<Lease> = self.ipam().leases().cloned().collect();

        let mut count = 0;
        for lease in leases {
            let attachment = &lease.attachment;
            if links.contains(&link::host_name(attachment)) {
                continue;
            }
            let written = self.ipam().written_at(attachment);
            let is_stale =
                is_netns_gone(&lease) || written.is_some_and(|written| is_from_earlier_boot(&lease, written));
            if !is_stale {
                continue;
            }

            // A request in progress handles the container itself.
            let Some(_lock) = self.container_locks.try_lock(attachment.container()) else {
                continue;
            };
            let is_unchanged = self.ipam().get(attachment) == Some(&lease);
            if !is_unchanged || rt.link(&link::host_name(attachment))?.is_some() {
                continue;
            }

            match self.detach(&mut rt, attachment) {
                Ok(_) => {
                    count += 1;
                    tracing::info!(%attachment, address = ?lease.addresses, "released the address of a \
                        container that no longer exists");
                    if let Some(pod) = &lease.pod {
                        self.registrar.unregister(pod);
                    }
                }
                Err(error) => {
                    tracing::warn!(%attachment, %error, "cannot release the address of a container that no \
                        longer exists");
                }
            }
        }

        Ok(count)
    }

    /// Reports the attached containers to the policy role, which started with this process.
    pub(super) fn restore_isolation(&self) {
        let Some(isolation) = &self.isolation else { return };
        let leases: Vec<Lease> = self.ipam().leases().cloned().collect();
        let all: Vec<IsolatedContainer<'_>> = leases.iter().map(IsolatedContainer::from).collect();
        isolation.restore(&all);
    }

    /// Deletes our links that have no lease: ADD writes the lease first, so they are orphaned. The link of a
    /// running container is kept: it has no address from which to rebuild its lease.
    fn delete_orphaned_links(&self) -> anyhow::Result<()> {
        let mut rt = Rtnl::open()?;
        let links = rt.links()?;
        let bridge = links.iter().find(|l| l.name == BRIDGE_NAME).map(|l| l.index);

        let live: Vec<&Link> = links
            .iter()
            .filter(|link| is_container_port(link, bridge) && link.lower_up)
            .collect();
        for link in live.iter().map(|l| &l.name) {
            let has_lease = self.ipam().leases().any(|l| has_link(l, link));
            if has_lease {
                continue;
            }

            let is_new = self.unleased_links.lock().insert(link.clone());
            if is_new {
                tracing::warn!(%link, "the link of a running container has neither a lease nor an address");
            }
        }

        for link in &links {
            let suffix = link::hash_in(&link.name);
            let is_dead_port = is_container_port(link, bridge) && !link.lower_up;
            let is_unused_ifb =
                bandwidth::is_ifb_name(&link.name) && !live.iter().any(|live| live.name.ends_with(suffix));
            if !is_dead_port && !is_unused_ifb {
                continue;
            }

            // While we hold the leases, no ADD can reserve an address and create a link of that name.
            let ipam = self.ipam();
            if ipam.leases().any(|l| has_link(l, &link.name)) {
                continue;
            }
            tracing::info!(link = %link.name, "deleting the link of a container that no longer exists");
            rt.delete_link(link.index)?;
        }

        Ok(())
    }
}

/// `bridge` is the index of the bridge.
fn is_container_port(link: &Link, bridge: Option<u32>) -> bool {
    link::is_host_name(&link.name) && bridge.is_some() && link.master == bridge
}

fn has_link(lease: &Lease, name: &str) -> bool {
    link::host_name(&lease.attachment) == name || bandwidth::ifb_name(&lease.attachment) == name
}

/// Whether a container's namespace no longer exists. If it exists without the link, the container is still
/// running, and its DEL will follow. But a path in `/proc` may now belong to another process, so for such
/// paths the link's existence decides.
fn is_netns_gone(lease: &Lease) -> bool {
    match NetNs::open_path(&lease.netns) {
        Ok(netns) if lease.netns.starts_with(Path::new("/proc")) => {
            let found = Rtnl::open_in(&netns).and_then(|mut rt| rt.link(lease.attachment.ifname()));
            found.is_ok_and(|link| link.is_none())
        }
        Ok(_) => false,
        Err(error) => error.is_gone(),
    }
}

/// Whether the lease predates this boot, and its namespace path now belongs to a newer namespace. Both are
/// checked, because the clock of a host without a battery jumps after the boot.
fn is_from_earlier_boot(lease: &Lease, written: SystemTime) -> bool {
    let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let uptime_s: Option<f64> = uptime.split(' ').next().and_then(|seconds| seconds.parse().ok());
    let age = written.elapsed().unwrap_or_default();
    let created = fs::metadata(&lease.netns).and_then(|file| file.modified());

    uptime_s.is_some_and(|uptime_s| age.as_secs_f64() > uptime_s)
        && created.is_ok_and(|created| created > written)
}

pub(crate) fn delete_links(rt: &mut Rtnl, attachment: &Attachment) -> Result<(), CniError> {
    link::delete(rt, attachment).context(code::KERNEL, "failed to delete the link")?;
    bandwidth::delete(rt, attachment).context(code::KERNEL, "failed to delete the link")
}

/// [`Server::detach`] for a plugin without the daemon: it skips the state that only the agent has.
pub(crate) fn detach_without_daemon(
    rt: &mut Rtnl,
    leases: Option<&mut ipam::Ipam>,
    attachment: &Attachment,
) -> Result<(), CniError> {
    delete_links(rt, attachment)?;
    let Some(leases) = leases else { return Ok(()) };

    let lease = leases
        .release(&leases.resolve(attachment))
        .context(code::IO, "failed to release the address")?;

    match lease {
        Some(lease) if !lease.runtime.port_mappings.is_empty() => {
            hostport::forget(&lease.addresses).context(code::KERNEL, "failed to unmap host ports")
        }
        _ => Ok(()),
    }
}
