//! Raw frames on a link: ARP (RFC 826, RFC 5227) and IPv6 neighbour discovery (RFC 4861), for programs that
//! answer in place of the kernel, and echo requests. Sockets deliver only frames of their protocol that are
//! addressed to this host.

pub mod arp;
pub mod echo;
pub mod ndp;
mod socket;

use std::net::Ipv6Addr;

use crate::ip_protocol::ICMPV6;
pub use socket::{Error, LinkSocket, Protocol};

pub type Mac = [u8; 6];

pub const BROADCAST: Mac = [0xff; 6];

/// Length of an Ethernet header.
const ETHERNET_LENGTH: usize = 14;

/// The Internet checksum (RFC 1071) over several parts; all but the last must have even lengths.
fn checksum(parts: &[&[u8]]) -> u16 {
    let mut sum = 0u32;
    for part in parts {
        for pair in part.chunks(2) {
            sum += u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
        }
    }

    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap_or_default()
}

/// The checksum of an ICMPv6 message with its pseudo-header (RFC 8200, section 8.1); 0 if the message holds a
/// valid one.
pub(crate) fn icmpv6_checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    let addresses = [source.octets(), destination.octets()];
    checksum(&[addresses.as_flattened(), &length, &[0, 0, 0, ICMPV6], message])
}
