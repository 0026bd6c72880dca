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
        let unknown = || vec![None; NAME_LENGTH];
        let value = match name {
            "payload" => {
                let header = header(&skb.packet, attributes.number(2)?);
                let (start, length) = (attributes.number(3)? as usize, attributes.number(4)? as usize);
                let bytes = (start..).take(length.min(super::REGISTER_BYTES));
                bytes.map(|index| header.get(index).copied().flatten()).collect()
            }
            "meta" => {
                let key = attributes.number(2)?;
                // In the bridge family, the links are ports.
                let is_port = self.table.table.family == NfFamily::Bridge && (4..=9).contains(&key);
                meta(skb, key)
                    .filter(|_| !is_port)
                    .map_or_else(unknown, |value| known(&value))
            }
            _ => match (attributes.number(2)?, skb.tracking) {
                (0, tracking) => known(&connection_state(tracking).to_ne_bytes()),
                (_, Tracking::Invalid | Tracking::Untracked) => return Some(Step::Break),
                (19 | 20, _) if skb.packet.to.is_ipv6() => return Some(Step::Break),
                (21 | 22, _) if skb.packet.to.is_ipv4() => return Some(Step::Break),
                (key, tracking) => {
                    let of_reply = attributes.bytes(3) == Some(&[1]);
                    connection(tracking, key, of_reply).map_or_else(unknown, |value| known(&value))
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
                let found = hop.filter(|hop| !hop.local).map(|hop| hop.link);
                let found =
                    found.filter(|link| flags & IIF == 0 || in_link.is_some_and(|own| own.index == *link));
                let found = in_link
                    .filter(|link| link.loopback)
                    .map(|link| link.index)
                    .or(found);
                Some(match flags & PRESENT {
                    0 => found.unwrap_or(0).to_ne_bytes().to_vec(),
                    _ => vec![u8::from(found.is_some())],
                })
            }
            _ => None,
        };
        let value = value.map_or_else(|| vec![None; NAME_LENGTH], |value| known(&value));
        self.store(attributes.number(1), &value)
            .context("the expression fib has an unknown form")
    }
}

/// The link-layer (0), network (1) or transport header (2), as far as it is the same for every such packet.
fn header(packet: &Packet, base: u32) -> Bytes {
    let mut header = vec![None; 40];
    let mut put = |start: usize, bytes: &[u8]| {
        header.splice(start..start + bytes.len(), known(bytes));
    };
    match base {
        0 => put(12, &ether_type(packet)),
        1 => {
            let (source, destination, _) = address_fields(packet);
            put(source, &octets(packet.from.ip()));
            put(destination, &octets(packet.to.ip()));
            if packet.to.is_ipv6() {
                put(0, &[0x60]);
                put(6, &[packet.protocol]);
            } else {
                // Version and header length, TOS; "don't fragment" without an offset.
                put(0, &[0x45, 0]);
                put(6, &[0x40, 0]);
                put(9, &[packet.protocol]);
            }
        }
        2 => {
            put(0, &packet.from.port().to_be_bytes());
            put(2, &packet.to.port().to_be_bytes());
            if packet.protocol == TCP {
                put(13, &[tcp_flags(packet)]);
            }
        }
        _ => {}
    }
    header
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
    let index = |link: &Option<Link>| link.as_ref().map_or(0, |link| link.index).to_ne_bytes().to_vec();
    let name = |link: &Option<Link>| {
        let mut name = link
            .as_ref()
            .map(|link| link.name.clone().into_bytes())
            .unwrap_or_default();
        name.resize(NAME_LENGTH, 0);
        name
    };
    // ARPHRD_LOOPBACK, ARPHRD_ETHER
    let kind = |link: &Option<Link>| match link.as_ref()? {
        link if link.loopback => Some(772u16.to_ne_bytes().to_vec()),
        link => link.mac.map(|_| 1u16.to_ne_bytes().to_vec()),
    };
    Some(match key {
        1 => ether_type(&skb.packet).to_vec(),
        2 => skb.priority.to_ne_bytes().to_vec(),
        3 => skb.mark.to_ne_bytes().to_vec(),
        4 => index(&skb.in_link),
        5 => index(&skb.out_link),
        6 => name(&skb.in_link),
        7 => name(&skb.out_link),
        8 => kind(&skb.in_link)?,
        9 => kind(&skb.out_link)?,
        15 => vec![family(&skb.packet)],
        16 => vec![skb.packet.protocol],
        // PACKET_HOST
        19 => vec![0],
        _ => return None,
    })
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
            let bits = [
                (is_reply, SEEN_REPLY_AND_CONFIRMED),
                (tracked.has_snat(), SRC_NAT),
                (tracked.has_dnat(), DST_NAT),
            ];
            let status: u32 = bits
                .iter()
                .filter(|(is_set, _)| *is_set)
                .map(|(_, bit)| bit)
                .sum();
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
