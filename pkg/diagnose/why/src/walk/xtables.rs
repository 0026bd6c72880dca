//! The common matches of iptables, which iptables-nft embeds in its rules. Layouts are those of
//! `linux/netfilter/xt_*.h`.

use std::net::IpAddr;

use svcnet_netlink::nft::Attributes;

use super::Packet;
use super::hooks::{ConntrackState, Skb};
use super::routing::Routing;

const NFTA_MATCH_NAME: u16 = 1;
const NFTA_MATCH_REV: u16 = 2;
const NFTA_MATCH_INFO: u16 = 3;

/// Whether the packet matches. `None` for unsupported extensions, revisions and options.
pub(super) fn matches(attributes: &Attributes<'_>, skb: &Skb, routing: &mut Routing) -> Option<bool> {
    let info = attributes.bytes(NFTA_MATCH_INFO)?;
    let name = attributes.text(NFTA_MATCH_NAME)?;
    let revision = attributes.number(NFTA_MATCH_REV)?;
    let packet = &skb.packet;

    match (name, revision) {
        ("comment", _) => Some(true),
        ("conntrack", 2 | 3) => conntrack(info, skb.ct_state),
        ("udp", 0) => {
            let inverted = *info.get(8)?;
            ports(info, inverted, packet)
        }
        ("tcp", 0) => {
            let &[option, mask, expected, inverted] = info.get(8..)?.first_chunk()?;
            let has_flags = (tcp_flags(packet) & mask == expected) != (inverted & 4 != 0);
            let matches = ports(info, inverted, packet)? && has_flags;
            // The packet's TCP options are unknown.
            if matches && option != 0 {
                None
            } else {
                Some(matches)
            }
        }
        ("multiport", 1) => multiport(info, packet),
        ("addrtype", 1) => address_types(info, packet, routing),
        _ => None,
    }
}

/// The TCP flags of the packet: SYN for a request, and SYN and ACK for a reply.
pub(super) fn tcp_flags(packet: &Packet) -> u8 {
    if packet.is_reply { 0x12 } else { 0x02 }
}

/// The bit of `ct state`.
pub(super) fn connection_state(ct_state: ConntrackState) -> u32 {
    match ct_state {
        ConntrackState::Invalid => 1,
        ConntrackState::Reply(_) => 2,
        ConntrackState::Original(entry) if entry.is_established => 2,
        ConntrackState::Original(_) => 8,
        ConntrackState::Untracked => 64,
    }
}

fn read_u16(info: &[u8], offset: usize) -> Option<u16> {
    let bytes: &[u8; 2] = info.get(offset..)?.first_chunk()?;
    Some(u16::from_ne_bytes(*bytes))
}

fn conntrack(info: &[u8], ct_state: ConntrackState) -> Option<bool> {
    const STATE: u16 = 1;
    const STATE_ALIAS: u16 = 1 << 13;
    const STATE_SNAT: u32 = 1 << 6;
    const STATE_DNAT: u32 = 1 << 7;

    let options = read_u16(info, 146)?;
    let inverted = read_u16(info, 148)?;
    let expected = read_u16(info, 150)?;
    if options & !STATE_ALIAS != STATE {
        return None;
    }

    let state = match ct_state {
        ConntrackState::Untracked => 1 << 8,
        ConntrackState::Invalid => 1,
        ConntrackState::Original(entry) | ConntrackState::Reply(entry) => {
            let mut state = connection_state(ct_state);
            if entry.has_snat() {
                state |= STATE_SNAT;
            }
            if entry.has_dnat() {
                state |= STATE_DNAT;
            }
            state
        }
    };
    Some((state & u32::from(expected) != 0) != (inverted & STATE != 0))
}

fn ports(info: &[u8], inverted: u8, packet: &Packet) -> Option<bool> {
    let source = (read_u16(info, 0)?..=read_u16(info, 2)?).contains(&packet.from.port());
    let destination = (read_u16(info, 4)?..=read_u16(info, 6)?).contains(&packet.to.port());
    Some(source != (inverted & 1 != 0) && destination != (inverted & 2 != 0))
}

fn multiport(info: &[u8], packet: &Packet) -> Option<bool> {
    let &[side, count] = info.first_chunk()?;
    let ports = match side {
        0 => vec![packet.from.port()],
        1 => vec![packet.to.port()],
        _ => vec![packet.from.port(), packet.to.port()],
    };

    let mut index = 0;
    let mut is_listed = false;
    while index < usize::from(count) {
        // A flag marks the first port of a range.
        let is_range = *info.get(32 + index)? != 0;
        let last = if is_range { index + 1 } else { index };
        let range = read_u16(info, 2 + 2 * index)?..=read_u16(info, 2 + 2 * last)?;
        is_listed |= ports.iter().any(|port| range.contains(port));
        index = last + 1;
    }

    let is_inverted = *info.get(47)? != 0;
    Some(is_listed != is_inverted)
}

fn address_types(info: &[u8], packet: &Packet, routing: &mut Routing) -> Option<bool> {
    let bytes: &[u8; 4] = info.get(4..)?.first_chunk()?;
    let flags = u32::from_ne_bytes(*bytes);
    // Higher bits limit the lookup to a link.
    if flags >= 4 {
        return None;
    }

    let source_types = read_u16(info, 0)?;
    if !has_address_type(routing, packet.from.ip(), source_types, flags & 1 != 0)? {
        return Some(false);
    }

    let destination_types = read_u16(info, 2)?;
    has_address_type(routing, packet.to.ip(), destination_types, flags & 2 != 0)
}

fn has_address_type(
    routing: &mut Routing,
    address: IpAddr,
    expected: u16,
    is_inverted: bool,
) -> Option<bool> {
    const UNICAST: u16 = 1 << 1;
    const LOCAL: u16 = 1 << 2;

    let kind = if routing.is_local(address).ok()? {
        LOCAL
    } else {
        UNICAST
    };
    Some(expected == 0 || (expected & kind != 0) != is_inverted)
}
