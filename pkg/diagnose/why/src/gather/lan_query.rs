//! Resolves a name from a node as a host on its network would: with mDNS, or from the node's LAN zone.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use hickory_proto::rr::RecordType;
use serde::{Deserialize, Serialize};
use svcnet_model::wellknown::{LAN_ZONE_PORT, component};
use svcnet_netlink::addr::Address;
use svcnet_runtime::Status;

use super::dns;
use super::host_addresses::{own_addresses, uplink_addresses};

/// The path of the agent's handler for [`LanQuery::send`].
pub const LAN_NAME: &str = "/inspect/why/lan-name";

/// RFC 6762, section 3.
pub(super) const MDNS_PORT: u16 = 5353;
const MDNS_GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const MDNS_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// How long to wait for the first response. Responders delay theirs by at most 500 ms.
const MDNS_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for further responses.
const MDNS_LINGER: Duration = Duration::from_millis(200);
const MDNS_POLL: Duration = Duration::from_millis(10);
/// The maximum number of own addresses that are tried.
const SOURCES_MAX: usize = 16;
const RECORD_TYPES: [RecordType; 2] = [RecordType::A, RecordType::AAAA];

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LanQuery {
    /// The name in lower case, without a trailing dot.
    pub(super) name: String,
}

impl LanQuery {
    pub(super) fn is_multicast(&self) -> bool {
        self.name.ends_with(".local")
    }

    /// The component of an agent that serves such names.
    pub(super) fn component(&self) -> &'static str {
        if self.is_multicast() {
            component::MDNS
        } else {
            component::LAN_ZONE
        }
    }

    /// Returns the name's addresses, or `None` if it is outside the node's zone. Blocks for a few seconds.
    ///
    /// Other nodes may call this, so it sends nothing unless `roles`, this agent's status, has the feature.
    pub fn send(&self, roles: &Status) -> anyhow::Result<Option<BTreeSet<IpAddr>>> {
        let component = self.component();
        ensure!(
            roles.contains_key(component),
            "this node runs without --{component}"
        );

        if self.is_multicast() {
            return self.send_multicast(None).map(Some);
        }

        // The zone is only served on the addresses of the Node.
        let mut failure = anyhow!("this host has no address");
        for address in own_addresses()?.into_iter().take(SOURCES_MAX) {
            match self.send_to(SocketAddr::new(address, LAN_ZONE_PORT)) {
                Ok(addresses) => return Ok(Some(addresses)),
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(None),
                Err(error) => failure = error.into(),
            }
        }

        Err(failure.context("query the LAN zone"))
    }

    fn send_to(&self, server: SocketAddr) -> io::Result<BTreeSet<IpAddr>> {
        let mut addresses = BTreeSet::new();
        for kind in RECORD_TYPES {
            let records = dns::query_records(server, &self.name, kind)?;
            addresses.extend(records);
        }
        Ok(addresses)
    }

    /// Sends a one-shot query on each link (RFC 6762, section 5.1), which responders answer by unicast.
    /// With `family_of`, only the address family of that address is used.
    pub(super) fn send_multicast(&self, family_of: Option<IpAddr>) -> anyhow::Result<BTreeSet<IpAddr>> {
        let mut sources = uplink_addresses()?;
        // One link-local address for each link is enough for IPv6.
        sources.retain(|source| match source.net.addr() {
            IpAddr::V4(_) => true,
            IpAddr::V6(address) => address.is_unicast_link_local(),
        });
        if let Some(address) = family_of {
            sources.retain(|source| source.net.addr().is_ipv4() == address.is_ipv4());
        }

        let sockets: Vec<UdpSocket> = sources
            .iter()
            .take(SOURCES_MAX)
            .filter_map(|source| self.send_from(source).ok())
            .collect();
        ensure!(!sockets.is_empty(), "cannot send an mDNS query on any link");

        let mut addresses = BTreeSet::new();
        let mut buffer = [0; dns::RESPONSE_BYTES_MAX];
        let mut deadline = Instant::now() + MDNS_TIMEOUT;
        while Instant::now() < deadline {
            for socket in &sockets {
                if let Ok(length) = socket.recv(&mut buffer) {
                    addresses.extend(dns::parse_response(&buffer[..length]).unwrap_or_default());
                }
            }
            if !addresses.is_empty() {
                deadline = deadline.min(Instant::now() + MDNS_LINGER);
            }
            std::thread::sleep(MDNS_POLL);
        }

        Ok(addresses)
    }

    fn send_from(&self, source: &Address) -> io::Result<UdpSocket> {
        // The source address or its scope selects the link.
        let (from, group): (SocketAddr, SocketAddr) = match source.net.addr() {
            IpAddr::V4(address) => ((address, 0).into(), (MDNS_GROUP_V4, MDNS_PORT).into()),
            IpAddr::V6(address) => (
                SocketAddrV6::new(address, 0, 0, source.link).into(),
                SocketAddrV6::new(MDNS_GROUP_V6, MDNS_PORT, 0, source.link).into(),
            ),
        };

        let socket = UdpSocket::bind(from)?;
        socket.set_nonblocking(true)?;
        for kind in RECORD_TYPES {
            let query = dns::encode_query(&self.name, kind)?;
            socket.send_to(&query, group)?;
        }
        Ok(socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_the_feature_sends_no_query() {
        // These names do not encode, so the test sends nothing even if the check is missing.
        for (name, other_feature, expected) in [
            ("a..local", component::LAN_ZONE, "this node runs without --mdns"),
            ("a..test", component::MDNS, "this node runs without --lan-zone"),
        ] {
            let roles = Status::from([(other_feature.to_string(), Default::default())]);
            let query = LanQuery {
                name: name.to_string(),
            };
            assert_eq!(query.send(&roles).unwrap_err().to_string(), expected);
        }
    }
}
