//! The holder's heartbeat, as an Ethernet broadcast.
//!
//! The servers share a link anyway, and a raw frame needs neither the other servers' addresses nor a firewall
//! rule. It is not authenticated: a host that can send it can also take the address with ARP.
//!
//! Layout after the Ethernet header: magic, address (16 bytes, IPv4 mapped), term (4), whether the API works
//! (1), length of the name (1), name. Further bytes are padding.

use std::net::{IpAddr, Ipv6Addr};

use svcnet_netlink::packet::{BROADCAST, Mac};

/// "Local Experimental EtherType 1" of IEEE 802.
pub(crate) const ETHERTYPE: u16 = 0x88b5;
const MAGIC: [u8; 8] = *b"svcnet\0\x01";
const NAME_BYTES_MAX: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    pub(crate) mac: Mac,
    pub(crate) address: IpAddr,
    /// Counts the takeovers, so that a holder that was suspended yields to its successor.
    pub(crate) term: u32,
    /// False asks another server to take over.
    pub(crate) is_healthy: bool,
    pub(crate) name: String,
}

impl Heartbeat {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let address = match self.address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let name = &self.name.as_bytes()[..self.name.len().min(NAME_BYTES_MAX)];
        let header = [&BROADCAST[..], &self.mac, &ETHERTYPE.to_be_bytes(), &MAGIC].concat();
        [
            &header[..],
            &address.octets(),
            &self.term.to_be_bytes(),
            &[self.is_healthy.into(), name.len() as u8],
            name,
        ]
        .concat()
    }

    pub(crate) fn parse(frame: &[u8]) -> Option<Self> {
        let (mac, rest) = frame.get(6..)?.split_first_chunk()?;
        let rest = rest
            .strip_prefix(&ETHERTYPE.to_be_bytes())?
            .strip_prefix(&MAGIC)?;
        let (address, rest) = rest.split_first_chunk::<16>()?;
        let (term, rest) = rest.split_first_chunk()?;
        let (&[is_healthy, length], rest) = rest.split_first_chunk()?;
        let name = rest
            .get(..length.into())
            .filter(|name| name.len() <= NAME_BYTES_MAX)?;
        Some(Self {
            mac: *mac,
            address: Ipv6Addr::from(*address).to_canonical(),
            term: u32::from_be_bytes(*term),
            is_healthy: is_healthy != 0,
            // The name appears in logs and terminals.
            name: name
                .iter()
                .map(|&byte| if byte.is_ascii_graphic() { byte.into() } else { '?' })
                .collect(),
        })
    }
}
