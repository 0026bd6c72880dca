//! Expressions that load a register from the packet, its metadata, its connection or the routing tables.

use anyhow::Context as _;
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::link::Link;
use svcnet_netlink::nft::{Attributes, NfFamily};

use super::expression::Load;
use super::uapi::*;
use super::{Bytes, Interpreter, Step, address_fields, known, octets};
use crate::walk::Packet;
use crate::walk::hooks::{ConntrackState, Skb};
use crate::walk::xtables::{connection_state, tcp_flags};

/// `IFNAMSIZ`, also the size of the largest value.
const NAME_LENGTH: usize = 16;
const RTN_UNICAST: u32 = 1;
const RTN_LOCAL: u32 = 2;

impl Interpreter<'_> {
    pub(super) fn load(&mut self, source: Load, attributes: &Attributes<'_>, skb: &Skb) -> Option<Step> {
        let value = match source {
            Load::Payload => {
                let base = attributes.number(NFTA_PAYLOAD_BASE)?;
                let header = header(&skb.packet, base);
                let start = attributes.number(NFTA_PAYLOAD_OFFSET)? as usize;
                let length = attributes.number(NFTA_PAYLOAD_LEN)? as usize;
                let bytes = (start..).take(length.min(super::REGISTER_BYTES));
                bytes.map(|index| header.get(index).copied().flatten()).collect()
            }

            Load::Meta => {
                let key = attributes.number(NFTA_META_KEY)?;
                // In the bridge family, the links are ports.
                let is_port = self.table.table.family == NfFamily::Bridge
                    && (NFT_META_IIF..=NFT_META_OIFTYPE).contains(&key);
                known_or_unknown(if is_port { None } else { meta(skb, key) })
            }

            Load::Conntrack => match (attributes.number(NFTA_CT_KEY)?, skb.ct_state) {
                (NFT_CT_STATE, ct_state) => known(&connection_state(ct_state).to_ne_bytes()),
                (_, ConntrackState::Invalid | ConntrackState::Untracked) => return Some(Step::Break),
                (NFT_CT_SRC_IP | NFT_CT_DST_IP, _) if skb.packet.to.is_ipv6() => return Some(Step::Break),
                (NFT_CT_SRC_IP6 | NFT_CT_DST_IP6, _) if skb.packet.to.is_ipv4() => return Some(Step::Break),
                (key, ct_state) => {
                    let use_reply_tuple = attributes.bytes(NFTA_CT_DIRECTION) == Some(&[IP_CT_DIR_REPLY]);
                    known_or_unknown(conntrack_value(ct_state, key, use_reply_tuple))
                }
            },
        };

        self.store(attributes.number(NFTA_LOAD_DREG), &value)
    }

    pub(super) fn fib(&mut self, attributes: &Attributes<'_>, skb: &Skb) -> anyhow::Result<Step> {
        const SADDR: u32 = 1;
        const MARK: u32 = 4;
        const IIF: u32 = 8;
        const OIF: u32 = 16;
        const PRESENT: u32 = 32;

        let flags = attributes.number(NFTA_FIB_FLAGS).unwrap_or_default();
        let address = if flags & SADDR == 0 {
            skb.packet.to
        } else {
            skb.packet.from
        };
        let hop = self.routing.route_to(address.ip())?;
        let in_link = skb.in_link.as_ref();

        let value = match attributes.number(NFTA_FIB_RESULT) {
            _ if flags & OIF != 0 || (flags & MARK != 0 && skb.mark != 0) => None,
            Some(NFT_FIB_RESULT_ADDRTYPE) if flags & IIF == 0 => {
                let kind = if hop.is_some_and(|hop| hop.local) {
                    RTN_LOCAL
                } else {
                    RTN_UNICAST
                };
                Some(kind.to_ne_bytes().to_vec())
            }

            // Reverse path filters use this result. Packets on loopback always pass them.
            Some(NFT_FIB_RESULT_OIF) => {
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

        self.store(attributes.number(NFTA_FIB_DREG), &known_or_unknown(value))
            .context("the expression fib has an unknown form")
    }
}

fn known_or_unknown(value: Option<Vec<u8>>) -> Bytes {
    match value {
        Some(value) => known(&value),
        None => vec![None; NAME_LENGTH],
    }
}

/// The bytes of a header, as far as they are the same for every such packet.
fn header(packet: &Packet, base: u32) -> Bytes {
    let mut header = vec![None; 40];
    match base {
        NFT_PAYLOAD_LL_HEADER => write_bytes(&mut header, 12, &ether_type(packet)),

        NFT_PAYLOAD_NETWORK_HEADER => {
            let fields = address_fields(packet);
            write_bytes(&mut header, fields.source, &octets(packet.from.ip()));
            write_bytes(&mut header, fields.destination, &octets(packet.to.ip()));

            if packet.to.is_ipv6() {
                write_bytes(&mut header, 0, &[0x60]);
                write_bytes(&mut header, 6, &[packet.protocol]);
            } else {
                // These fields are the version and header length, the TOS, and "don't fragment" without an
                // offset.
                write_bytes(&mut header, 0, &[0x45, 0]);
                write_bytes(&mut header, 6, &[0x40, 0]);
                write_bytes(&mut header, 9, &[packet.protocol]);
            }
        }

        NFT_PAYLOAD_TRANSPORT_HEADER => {
            write_bytes(&mut header, 0, &packet.from.port().to_be_bytes());
            write_bytes(&mut header, 2, &packet.to.port().to_be_bytes());
            if packet.protocol == TCP {
                write_bytes(&mut header, 13, &[tcp_flags(packet)]);
            }
        }

        _ => {}
    }

    header
}

fn write_bytes(header: &mut Bytes, start: usize, bytes: &[u8]) {
    header.splice(start..start + bytes.len(), known(bytes));
}

fn ether_type(packet: &Packet) -> [u8; 2] {
    if packet.to.is_ipv6() {
        [0x86, 0xdd]
    } else {
        [0x08, 0x00]
    }
}

fn family(packet: &Packet) -> u8 {
    if packet.to.is_ipv6() {
        NFPROTO_IPV6
    } else {
        NFPROTO_IPV4
    }
}

fn meta(skb: &Skb, key: u32) -> Option<Vec<u8>> {
    Some(match key {
        NFT_META_PROTOCOL => ether_type(&skb.packet).to_vec(),
        NFT_META_PRIORITY => skb.priority.to_ne_bytes().to_vec(),
        NFT_META_MARK => skb.mark.to_ne_bytes().to_vec(),
        NFT_META_IIF => link_index(skb.in_link.as_ref()),
        NFT_META_OIF => link_index(skb.out_link.as_ref()),
        NFT_META_IIFNAME => link_name(skb.in_link.as_ref()),
        NFT_META_OIFNAME => link_name(skb.out_link.as_ref()),
        NFT_META_IIFTYPE => skb.in_link.as_ref().and_then(link_type)?,
        NFT_META_OIFTYPE => skb.out_link.as_ref().and_then(link_type)?,
        NFT_META_NFPROTO => vec![family(&skb.packet)],
        NFT_META_L4PROTO => vec![skb.packet.protocol],
        NFT_META_PKTTYPE => vec![PACKET_HOST],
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

/// The value of a conntrack key other than the state.
fn conntrack_value(ct_state: ConntrackState, key: u32, use_reply_tuple: bool) -> Option<Vec<u8>> {
    const SEEN_REPLY_AND_CONFIRMED: u32 = 0x2 | 0x8;
    const SRC_NAT: u32 = 0x10;
    const DST_NAT: u32 = 0x20;

    let (ConntrackState::Original(entry) | ConntrackState::Reply(entry)) = ct_state else {
        return None;
    };

    let is_reply = matches!(ct_state, ConntrackState::Reply(_));
    let tuple = if use_reply_tuple {
        entry.reply
    } else {
        entry.original
    };

    Some(match key {
        NFT_CT_DIRECTION => vec![u8::from(is_reply)],
        NFT_CT_STATUS => {
            let mut status = 0;
            if is_reply {
                status |= SEEN_REPLY_AND_CONFIRMED;
            }
            if entry.has_snat() {
                status |= SRC_NAT;
            }
            if entry.has_dnat() {
                status |= DST_NAT;
            }

            status.to_ne_bytes().to_vec()
        }
        NFT_CT_MARK => entry.mark.to_ne_bytes().to_vec(),
        // Labels are not simulated, and a new connection has none.
        NFT_CT_LABELS => vec![0; 16],
        NFT_CT_L3PROTOCOL => vec![family(&tuple)],
        NFT_CT_SRC | NFT_CT_SRC_IP | NFT_CT_SRC_IP6 => octets(tuple.from.ip()),
        NFT_CT_DST | NFT_CT_DST_IP | NFT_CT_DST_IP6 => octets(tuple.to.ip()),
        NFT_CT_PROTOCOL => vec![tuple.protocol],
        NFT_CT_PROTO_SRC => tuple.from.port().to_be_bytes().to_vec(),
        NFT_CT_PROTO_DST => tuple.to.port().to_be_bytes().to_vec(),
        _ => return None,
    })
}
