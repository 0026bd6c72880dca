//! CHECK: whether a container's network is still as ADD created it.

use std::path::Path;

use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::NetNs;

use super::attach::pod_link;
use super::serve::{Server, not_ready_error};
use crate::ipam::Lease;
use crate::link::{self, PodLink};
use crate::protocol::{AddResult, Attachment, CniError, Context, Request, code};
use crate::{bandwidth, hostport};

impl Server {
    pub(super) fn check(&self, attachment: &Attachment, request: &Request) -> Result<(), CniError> {
        let previous = request
            .config
            .prev_result
            .clone()
            .map(serde_json::from_value::<AddResult>)
            .transpose()
            .context(code::DECODE, "failed to decode prevResult")?;
        let network = self.network().ok_or_else(|| not_ready_error(code::RETRY))?;

        let _lock = self.container_locks.lock(attachment.container());
        let Some(lease) = self.ipam().get(attachment).cloned() else {
            return Err(changed_error(format!("{attachment} has no address")));
        };

        let mut desired = pod_link(&lease, &network);
        // Runtimes must pass the result of ADD. Without it only the lease is checked.
        if let Some(previous) = &previous {
            for address in &lease.addresses {
                if !previous.ips.iter().any(|ip| ip.address.addr() == *address) {
                    return Err(changed_error(format!("prevResult lacks the address {address}")));
                }
            }

            // A later plugin, such as the reference plugin `tuning`, may have changed the MAC address.
            let container_interface = previous
                .interfaces
                .iter()
                .find(|interface| interface.sandbox.is_some() && interface.name == attachment.ifname());
            if let Some(mac) = container_interface.and_then(|interface| interface.mac.parse().ok()) {
                desired.mac = mac;
            }
        }

        let path = request.netns.as_deref().unwrap_or(Path::new(""));
        let netns = NetNs::open_path(path).context(code::CONTAINER_GONE, "failed to open netns")?;
        let mut mismatches = link_mismatches(&lease, &netns, &desired)
            .context(code::KERNEL, "failed to read the container's network")?;
        mismatches.extend(self.port_mismatches(&lease)?);

        if mismatches.is_empty() {
            Ok(())
        } else {
            Err(changed_error(mismatches.join("; ")))
        }
    }

    /// Describes the host ports that are not mapped to the container.
    fn port_mismatches(&self, lease: &Lease) -> Result<Vec<String>, CniError> {
        if lease.runtime.port_mappings.is_empty() {
            return Ok(Vec::new());
        }

        let missing = hostport::missing(std::iter::once(lease), &self.cluster_dns)
            .context(code::KERNEL, "failed to read the host ports")?;
        Ok(missing
            .iter()
            .map(|(port, to)| format!("host port {port} is not mapped to {to}"))
            .collect())
    }
}

/// Describes how the container's link and its rate limits differ from the desired ones.
fn link_mismatches(lease: &Lease, netns: &NetNs, desired: &PodLink) -> Result<Vec<String>, link::Error> {
    let mut rt = Rtnl::open()?;
    let mismatches = link::check(&mut rt, netns, desired)?;
    let limits = bandwidth::check(&mut rt, &lease.attachment, &lease.runtime.bandwidth, desired.mtu)?;

    Ok(mismatches.iter().map(ToString::to_string).chain(limits).collect())
}

fn changed_error(details: String) -> CniError {
    CniError::new(code::CHECK, "the container's network has changed since ADD").because(details)
}
