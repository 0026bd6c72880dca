//! Neighbour solicitations and advertisements of IPv6.

use std::net::Ipv6Addr;

use super::{ETHERNET_LENGTH, ICMPV6, Mac, icmpv6_checksum};
use crate::attr::bytes_at;

const ETHERTYPE: u16 = 0x86dd;
const IPV6_LENGTH: usize = 40;
/// Type, code, checksum, flags and target address of both messages.
const MESSAGE_LENGTH: usize = 24;
/// A link address option: type, length in units of 8 bytes, address.
const OPTION_LENGTH: usize = 8;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOURCE_LINK_ADDRESS: u8 = 1;
const TARGET_LINK_ADDRESS: u8 = 2;
/// Proves to the receiver that no router has forwarded the message (RFC 4861, 7.1.1).
const HOP_LIMIT: u8 = 255;
const ICMP_AT: usize = ETHERNET_LENGTH + IPV6_LENGTH;
const FLAG_SOLICITED: u8 = 0x40;
const FLAG_OVERRIDE: u8 = 0x20;

pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// From the unspecified address it is a probe, which claims nothing.
    Solicitation,
    Advertisement {
        solicited: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ndp {
    pub source_mac: Mac,
    pub destination_mac: Mac,
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
    pub message: Message,
    pub target: Ipv6Addr,
    /// The link address option: that of the source in a solicitation, of the target in an advertisement.
    pub link_address: Option<Mac>,
}

impl Ndp {
    /// A duplicate address detection probe, which tests whether the address is in use without claiming it
    /// (RFC 4862, section 5.4.2).
    pub fn probe(address: Ipv6Addr, mac: Mac) -> Self {
        let group = solicited_node(address);
        Self {
            source_mac: mac,
            destination_mac: multicast_mac(group),
            source: Ipv6Addr::UNSPECIFIED,
            destination: group,
            message: Message::Solicitation,
            target: address,
            link_address: None,
        }
    }

    /// Announces an address to all hosts, overriding their caches.
    pub fn unsolicited(address: Ipv6Addr, mac: Mac) -> Self {
        Self {
            source_mac: mac,
            destination_mac: multicast_mac(ALL_NODES),
            source: address,
            destination: ALL_NODES,
            message: Message::Advertisement { solicited: false },
            target: address,
            link_address: Some(mac),
        }
    }

    /// The reply to this solicitation. A probe has no source address, so its reply goes to all hosts (RFC
    /// 4861, 7.2.4).
    pub fn answer(&self, mac: Mac) -> Self {
        let announcement = Self::unsolicited(self.target, mac);
        if self.source.is_unspecified() {
            return announcement;
        }
        Self {
            destination_mac: self.link_address.unwrap_or(self.source_mac),
            destination: self.source,
            message: Message::Advertisement { solicited: true },
            ..announcement
        }
    }

    /// None unless the frame is a valid solicitation or advertisement.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let length = usize::from(u16::from_be_bytes(bytes_at(frame, 18)?));
        let icmp = frame.get(ICMP_AT..ICMP_AT + length)?;
        let is_valid = bytes_at(frame, 12)? == ETHERTYPE.to_be_bytes()
            && frame[14] >> 4 == 6
            && frame[20] == ICMPV6
            && frame[21] == HOP_LIMIT
            && length >= MESSAGE_LENGTH
            && icmp[1] == 0;

        let source = Ipv6Addr::from(bytes_at::<16>(frame, 22)?);
        let destination = Ipv6Addr::from(bytes_at::<16>(frame, 38)?);
        if !is_valid || icmpv6_checksum(source, destination, icmp) != 0 {
            return None;
        }

        let (message, option) = match icmp[0] {
            SOLICITATION => (Message::Solicitation, SOURCE_LINK_ADDRESS),
            ADVERTISEMENT => {
                let solicited = icmp[4] & FLAG_SOLICITED != 0;
                (Message::Advertisement { solicited }, TARGET_LINK_ADDRESS)
            }
            _ => return None,
        };

        Some(Self {
            source_mac: bytes_at(frame, 6)?,
            destination_mac: bytes_at(frame, 0)?,
            source,
            destination,
            message,
            target: Ipv6Addr::from(bytes_at::<16>(icmp, 8)?),
            link_address: link_address(&icmp[MESSAGE_LENGTH..], option),
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        let (kind, option) = match self.message {
            Message::Solicitation => (SOLICITATION, SOURCE_LINK_ADDRESS),
            Message::Advertisement { .. } => (ADVERTISEMENT, TARGET_LINK_ADDRESS),
        };
        let flags = match self.message {
            Message::Solicitation => 0,
            Message::Advertisement { solicited: true } => FLAG_SOLICITED | FLAG_OVERRIDE,
            Message::Advertisement { solicited: false } => FLAG_OVERRIDE,
        };

        let mut icmp = vec![kind, 0, 0, 0, flags, 0, 0, 0];
        icmp.extend(self.target.octets());
        if let Some(mac) = self.link_address {
            icmp.extend([option, 1]);
            icmp.extend(mac);
        }

        let sum = icmpv6_checksum(self.source, self.destination, &icmp).to_be_bytes();
        icmp[2..4].copy_from_slice(&sum);

        let mut frame = Vec::with_capacity(ICMP_AT + icmp.len());
        frame.extend(self.destination_mac);
        frame.extend(self.source_mac);
        frame.extend(ETHERTYPE.to_be_bytes());
        frame.extend([0x60, 0, 0, 0, 0]);
        // At most 32 bytes: a message and one option.
        frame.push(u8::try_from(icmp.len()).unwrap_or(u8::MAX));
        frame.extend([ICMPV6, HOP_LIMIT]);
        frame.extend(self.source.octets());
        frame.extend(self.destination.octets());
        frame.extend(icmp);
        frame
    }
}

/// The multicast group for solicitations of an address: ff02::1:ff00:0 with its last 24 bits (RFC 4291,
/// 2.7.1).
pub fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | (a & 0xff), b)
}

/// The Ethernet address of a multicast group (RFC 2464, section 7).
pub fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

fn link_address(mut options: &[u8], wanted: u8) -> Option<Mac> {
    loop {
        let &[kind, units, ..] = options else { return None };
        let length = usize::from(units) * OPTION_LENGTH;
        if length == 0 || length > options.len() {
            return None;
        }
        if kind == wanted {
            return bytes_at(options, 2);
        }
        options = &options[length..];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];

    fn address() -> Ipv6Addr {
        "2001:db8::12:3456".parse().unwrap()
    }

    #[test]
    fn multicast_groups_have_ethernet_addresses() {
        let group = solicited_node(address());
        assert_eq!(group, "ff02::1:ff12:3456".parse::<Ipv6Addr>().unwrap());
        assert_eq!(multicast_mac(group), [0x33, 0x33, 0xff, 0x12, 0x34, 0x56]);
    }

    #[test]
    fn answers_go_to_the_source_and_those_to_probes_to_all() {
        let solicitation = Ndp {
            source: "fe80::9".parse().unwrap(),
            link_address: Some([2, 0, 0, 0, 0, 9]),
            ..Ndp::probe(address(), [2, 0, 0, 0, 0, 8])
        };

        let advertisement = solicitation.answer(MAC);
        assert_eq!(advertisement.destination, solicitation.source);
        assert_eq!(advertisement.destination_mac, [2, 0, 0, 0, 0, 9]);
        assert_eq!(advertisement.message, Message::Advertisement { solicited: true });

        let probe_reply = Ndp::probe(address(), [2, 0, 0, 0, 0, 8]).answer(MAC);
        assert_eq!(probe_reply, Ndp::unsolicited(address(), MAC));
    }

    proptest! {
        #[test]
        fn frames_survive_the_wire(
            target: u128,
            source_address: u128,
            mac: Mac,
            length in 0usize..78,
            at in 14usize..78,
        ) {
            let probe = Ndp::probe(target.into(), mac);
            let solicitation = Ndp {
                source: source_address.into(),
                link_address: Some(mac),
                ..probe
            };

            for ndp in [probe, solicitation, solicitation.answer(MAC), Ndp::unsolicited(target.into(), MAC)] {
                let mut frame = ndp.encode();
                prop_assert_eq!(Ndp::parse(&frame), Some(ndp));
                if length < frame.len() {
                    prop_assert_eq!(Ndp::parse(&frame[..length]), None);
                }
                // The checksum finds any single changed byte of the message.
                if (ICMP_AT..frame.len()).contains(&at) {
                    frame[at] ^= 0x5a;
                    prop_assert_eq!(Ndp::parse(&frame), None);
                }
            }
        }

        #[test]
        fn noise_does_not_panic(mut noise in proptest::collection::vec(any::<u8>(), 0..120)) {
            _ = Ndp::parse(&noise);
            if noise.len() > 60 {
                noise[12] = 0x86;
                noise[13] = 0xdd;
                _ = Ndp::parse(&noise);
            }
            _ = link_address(&noise, 1);
        }
    }
}
