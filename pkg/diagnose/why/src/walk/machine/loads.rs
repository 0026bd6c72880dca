//! Expressions that load a register from the packet, its metadata, its connection or the routing tables.

use anyhow::Context as _;
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::link::Link;
use svcnet_netlink::nft::{Attributes, NfFamily};

use super::{Bytes, Machine, Step, address_fields, known, octets};
use crate::walk::Packet;
use crate::walk::hooks::{Skb, Tracking};
use crate::walk::xtables::{connection_state, tcp_flags};

/// `IFNAMSIZ`, also the size of the largest value.
const NAME_LENGTH: usize = 16;
const RTN_UNICAST: u32 = 1;
const RTN_LOCAL: u32 = 2;

impl Machine<'_> {
    pub(super) fn load(&mut self, name: &str, attributes: &Attributes<'_>, skb: &Skb) -> Option<Step> {
        let value = match name {
            "payload" => {
                let header = header(&skb.packet, attributes.number(2)?);
                let start = attributes.number(3)? as usize;
                let length = attributes.number(4)? as usize;
                let bytes = (start..).take(length.min(super::REGISTER_BYTES));
                bytes.map(|index| header.get(index).copied().flatten()).collect()
            }
            "meta" => {
                let key = attributes.number(2)?;
                // In the bridge family, the links are ports.
                let is_port = self.table.table.family == NfFamily::Bridge && (4..=9).contains(&key);
                known_or_unknown(if is_port { None } else { meta(skb, key) })
            }
            _ => match (attributes.number(2)?, skb.tracking) {
                (0, tracking) => known(&connection_state(tracking).to_ne_bytes()),
                (_, Tracking::Invalid | Tracking::Untracked) => return Some(Step::Break),
                (19 | 20, _) if skb.packet.to.is_ipv6() => return Some(Step::Break),
                (21 | 22, _) if skb.packet.to.is_ipv4() => return Some(Step::Break),
                (key, tracking) => {
                    let of_reply = attributes.bytes(3) == Some(&[1]);
                    known_or_unknown(connection(tracking, key, of_reply))
                }
            },
        };

        self.store(attributes.number(1), &value)
    }

    pub(super) fn fib(&mut self, attributes: &Attributes<'_>, skb: &Skb) -> anyhow::Result<Step> {
        const SADDR: u32 = 1;
        const MARK: u32 = 4;
        const IIF: u32 = 8;
        const OIF: u32 = 16;
        const PRESENT: u32 = 32;

        let flags = attributes.number(3).unwrap_or_default();
        let address = if flags & SADDR == 0 {
            skb.packet.to
        } else {
            skb.packet.from
        };
        let hop = self.routing.route_to(address.ip())?;
        let in_link = skb.in_link.as_ref();

        let value = match attributes.number(2) {
            _ if flags & OIF != 0 || flags & MARK != 0 && skb.mark != 0 => None,
            // NFT_FIB_RESULT_ADDRTYPE
            Some(3) if flags & IIF == 0 => {
                let kind = if hop.is_some_and(|hop| hop.local) {
                    RTN_LOCAL
                } else {
                    RTN_UNICAST
                };
                Some(kind.to_ne_bytes().to_vec())
            }
            // NFT_FIB_RESULT_OIF, as in reverse path filters. Packets on loopback always pass them.
            Some(1) => {
                let found = match (in_link, hop) {
                    (Some(link), _) if link.loopback => Some(link.index),
                    (_, Some(hop)) if !hop.local => {
                        let is_allowed =
                            flags & IIF == 0 || in_link.is_some_and(|link| link.index == hop.link);
                        if is_allowed { Some(hop.link) } else { None }
                    }
                    _ => None,
                };
                Some(match flags & PRESENT {
                    0 => found.unwrap_or(0).to_ne_bytes().to_vec(),
                    _ => vec![u8::from(found.is_some())],
                })
            }
            _ => None,
        };
        self.store(attributes.number(1), &known_or_unknown(value))
            .context("the expression fib has an unknown form")
    }
}

fn known_or_unknown(value: Option<Vec<u8>>) -> Bytes {
    match value {
        Some(value) => known(&value),
        None => vec![None; NAME_LENGTH],
    }
}

/// The link-layer (0), network (1) or transport header (2), as far as it is the same for every such packet.
fn header(packet: &Packet, base: u32) -> Bytes {
    let mut header = vec![None; 40];
    match base {
        0 => put(&mut header, 12, &ether_type(packet)),
        1 => {
            let (source, destination, _) = address_fields(packet);
            put(&mut header, source, &octets(packet.from.ip()));
            put(&mut header, destination, &octets(packet.to.ip()));
            if packet.to.is_ipv6() {
                put(&mut header, 0, &[0x60]);
                put(&mut header, 6, &[packet.protocol]);
            } else {
                // Version and header length, TOS; "don't fragment" without an offset.
                put(&mut header, 0, &[0x45, 0]);
                put(&mut header, 6, &[0x40, 0]);
                put(&mut header, 9, &[packet.protocol]);
            }
        }
        2 => {
            put(&mut header, 0, &packet.from.port().to_be_bytes());
            put(&mut header, 2, &packet.to.port().to_be_bytes());
            if packet.protocol == TCP {
                put(&mut header, 13, &[tcp_flags(packet)]);
            }
        }
        _ => {}
    }

    header
}

fn put(header: &mut Bytes, start: usize, bytes: &[u8]) {
    header.splice(start..start + bytes.len(), known(bytes));
}

fn ether_type(packet: &Packet) -> [u8; 2] {
    if packet.to.is_ipv6() {
        [0x86, 0xdd]
    } else {
        [0x08, 0x00]
    }
}

/// `NFPROTO_IPV4` or `NFPROTO_IPV6`
fn family(packet: &Packet) -> u8 {
    if packet.to.is_ipv6() { 10 } else { 2 }
}

/// `NFT_META_…`
fn meta(skb: &Skb, key: u32) -> Option<Vec<u8>> {
    Some(match key {
        1 => ether_type(&skb.packet).to_vec(),
        2 => skb.priority.to_ne_bytes().to_vec(),
        3 => skb.mark.to_ne_bytes().to_vec(),
        4 => link_index(skb.in_link.as_ref()),
        5 => link_index(skb.out_link.as_ref()),
        6 => link_name(skb.in_link.as_ref()),
        7 => link_name(skb.out_link.as_ref()),
        8 => link_type(skb.in_link.as_ref()?)?,
        9 => link_type(skb.out_link.as_ref()?)?,
        15 => vec![family(&skb.packet)],
        16 => vec![skb.packet.protocol],
        // PACKET_HOST
        19 => vec![0],
        _ => return None,
    })
}

fn link_index(link: Option<&Link>) -> Vec<u8> {
    link.map_or(0, |link| link.index).to_ne_bytes().to_vec()
}

fn link_name(link: Option<&Link>) -> Vec<u8> {
    let mut name = link
        .map(|link| link.name.clone().into_bytes())
        .unwrap_or_default();
    name.resize(NAME_LENGTH, 0);
    name
}

fn link_type(link: &Link) -> Option<Vec<u8>> {
    const ARPHRD_ETHER: u16 = 1;
    const ARPHRD_LOOPBACK: u16 = 772;

    if link.loopback {
        Some(ARPHRD_LOOPBACK.to_ne_bytes().to_vec())
    } else if link.mac.is_some() {
        Some(ARPHRD_ETHER.to_ne_bytes().to_vec())
    } else {
        None
    }
}

/// `NFT_CT_…`, except the state.
fn connection(tracking: Tracking, key: u32, of_reply: bool) -> Option<Vec<u8>> {
    const SEEN_REPLY_AND_CONFIRMED: u32 = 0x2 | 0x8;
    const SRC_NAT: u32 = 0x10;
    const DST_NAT: u32 = 0x20;

    let (Tracking::Original(tracked) | Tracking::Reply(tracked)) = tracking else {
        return None;
    };

    let is_reply = matches!(tracking, Tracking::Reply(_));
    let tuple = if of_reply { tracked.reply } else { tracked.original };

    Some(match key {
        1 => vec![u8::from(is_reply)],
        2 => {
            let mut status = 0;
            if is_reply {
                status |= SEEN_REPLY_AND_CONFIRMED;
            }
            if tracked.has_snat() {
                status |= SRC_NAT;
            }
            if tracked.has_dnat() {
                status |= DST_NAT;
            }
            status.to_ne_bytes().to_vec()
        }
        3 => tracked.mark.to_ne_bytes().to_vec(),
        7 => vec![family(&tuple)],
        8 | 19 | 21 => octets(tuple.from.ip()),
        9 | 20 | 22 => octets(tuple.to.ip()),
        10 => vec![tuple.protocol],
        11 => tuple.from.port().to_be_bytes().to_vec(),
        12 => tuple.to.port().to_be_bytes().to_vec(),
        _ => return None,
    })
}
