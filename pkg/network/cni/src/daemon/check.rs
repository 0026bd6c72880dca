//! CHECK: whether a container's network is still as ADD created it.

use std::net::IpAddr;
use std::path::Path;

use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::NetNs;

use super::attach::pod_link;
use super::serve::{Server, not_ready_error};
use crate::ipam::Lease;
use crate::protocol::{AddResult, Attachment, CniError, Context, Request, code};
use crate::{bandwidth, hostport, link};

impl Server {
    pub(super) fn check(&self, attachment: &Attachment, request: &Request) -> Result<(), CniError> {
        let differs = |why: String| {
            CniError::new(code::CHECK, "the container's network has changed since ADD").because(why)
        };
        let previous = request
            .config
            .prev_result
            .clone()
            .map(serde_json::from_value::<AddResult>);
        let previous = previous
            .transpose()
            .context(code::DECODE, "failed to decode prevResult")?;
        let network = self.network().ok_or_else(|| not_ready_error(code::RETRY))?;
        let _lock = self.container_locks.lock(attachment.container());
        let lease = self.ipam().get(attachment).cloned();
        let lease = lease.ok_or_else(|| differs(format!("{attachment} has no address")))?;
        // Runtimes must pass the result of ADD. Without it only the lease is checked.
        let unreported = |previous: &AddResult| {
            let is_reported = |a: &IpAddr| previous.ips.iter().any(|ip| ip.address.addr() == *a);
            lease.addresses.iter().find(|a| !is_reported(a)).copied()
        };
        if let Some(address) = previous.as_ref().and_then(unreported) {
            return Err(differs(format!("prevResult lacks the address {address}")));
        }
        let path = request.netns.as_deref().unwrap_or(Path::new(""));
        let netns = NetNs::open_path(path).context(code::CONTAINER_GONE, "failed to open netns")?;
        let mut wanted = pod_link(&lease, &network);
        // A later plugin, such as the reference plugin `tuning`, may have changed the MAC address.
        let interfaces = previous.iter().flat_map(|previous| &previous.interfaces);
        let mut own = interfaces.filter(|i| i.sandbox.is_some() && i.name == attachment.ifname());
        if let Some(mac) = own.next().and_then(|i| i.mac.parse().ok()) {
            wanted.mac = mac;
        }
        let failed =
            |e: link::Error| CniError::new(code::KERNEL, "failed to read the container's network").because(e);
        let mut rt = Rtnl::open().map_err(|e| failed(e.into()))?;
        let wrong = link::check(&mut rt, &netns, &wanted).map_err(failed)?;
        let mut wrong: Vec<String> = wrong.iter().map(ToString::to_string).collect();
        let limits = bandwidth::check(&mut rt, attachment, &lease.runtime.bandwidth, wanted.mtu);
        wrong.extend(limits.map_err(|e| failed(e.into()))?);
        wrong.extend(self.wrong_ports(&lease)?);
        if wrong.is_empty() {
            Ok(())
        } else {
            Err(differs(wrong.join("; ")))
        }
    }

    /// Describes the host ports that are not mapped to the container.
    fn wrong_ports(&self, lease: &Lease) -> Result<Vec<String>, CniError> {
        if lease.runtime.port_mappings.is_empty() {
            return Ok(Vec::new());
        }
        let missing = hostport::missing(std::iter::once(lease), &self.cluster_dns)
            .context(code::KERNEL, "failed to read the host ports")?;
        let text = |(port, to): &_| format!("host port {port} is not mapped to {to}");
        Ok(missing.iter().map(text).collect())
    }
}
