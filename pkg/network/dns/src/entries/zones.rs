//! Zones as Corefiles write them, and the forms of names that rules compare.

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::types::legacy;

use super::syntax::{Diagnostic, Directive};
use crate::name::{Labels, NAME_MAX, Name};

/// The name and all its ancestors, in wire format, ending with the root.
pub(super) fn ancestors(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(name), |name| match name.first()? {
        0 => None,
        length => name.get(1 + usize::from(*length)..),
    })
}

pub(super) fn is_within(name: &[u8], zone: &Name) -> bool {
    name.ends_with(zone.wire()) && ancestors(name).any(|ancestor| ancestor.len() == zone.wire().len())
}

/// The longest of the zones that contains the name.
pub(super) fn longest_match<'a>(zones: &'a [Name], name: &[u8]) -> Option<&'a Name> {
    zones
        .iter()
        .filter(|zone| is_within(name, zone))
        .max_by_key(|zone| zone.wire().len())
}

/// Parses names and networks. A network is converted to its reverse zones.
pub(super) fn parse<'a>(
    directive: &Directive,
    words: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<Name>, Diagnostic> {
    let mut zones = Vec::new();
    for word in words {
        match legacy::configured_network(word) {
            Some(network) => zones.extend(reverse_zones(network)),
            None => zones.push(name(directive, word)?),
        }
    }

    Ok(zones)
}

/// The zones of a `fallthrough` option. Without any, it applies to all names.
pub(super) fn fallthrough(option: &Directive) -> Result<Vec<Name>, Diagnostic> {
    if option.args.is_empty() {
        return Ok(vec![Name::root()]);
    }
    parse(option, option.args.iter().map(String::as_str))
}

pub(super) fn name(directive: &Directive, word: &str) -> Result<Name, Diagnostic> {
    if word.contains('*') {
        return Err(directive.diagnostic(format_args!(
            "{word:?}: wildcards are not supported here; use `template` for all names of a zone"
        )));
    }

    if !word
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        return Err(directive.diagnostic(format_args!(
            "{word:?} is not a domain name: use letters, digits, hyphens and dots"
        )));
    }

    word.parse().map_err(|error| directive.diagnostic(error))
}

fn reverse_zones(network: IpNet) -> Vec<Name> {
    let label_bits = if network.addr().is_ipv4() { 8 } else { 4 };
    let length = network.prefix_len().next_multiple_of(label_bits);
    let subnets = network.trunc().subnets(length).into_iter().flatten();
    let labels = usize::from(length / label_bits);
    subnets.map(|subnet| reverse(subnet.addr(), labels)).collect()
}

/// The name of an address's PTR record, limited to the given number of leading octets or nibbles.
pub(super) fn reverse(address: IpAddr, labels: usize) -> Name {
    let (mut parts, suffix): (Vec<String>, _) = match address {
        IpAddr::V4(ip) => (ip.octets().iter().map(u8::to_string).collect(), "in-addr.arpa"),
        IpAddr::V6(ip) => {
            let nibbles = ip.octets().into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
            (nibbles.map(|nibble| format!("{nibble:x}")).collect(), "ip6.arpa")
        }
    };

    parts.truncate(labels);
    parts.reverse();
    parts.push(suffix.to_string());
    parts.join(".").parse().unwrap_or_else(|_| Name::root())
}

/// A name as text with a trailing dot, without an allocation.
pub(super) struct NameText {
    bytes: [u8; NAME_MAX],
    len: usize,
}

impl NameText {
    /// Converts a wire-format name. Bytes that could change the structure of a rendered record or name are
    /// replaced with `?`.
    pub(super) fn of(name: &[u8]) -> Self {
        let mut text = Self {
            bytes: [b'.'; NAME_MAX],
            len: 0,
        };
        for label in Labels::new(name) {
            for (target, &byte) in text.bytes[text.len..].iter_mut().zip(label) {
                *target = if byte.is_ascii_graphic() && byte != b'.' {
                    byte
                } else {
                    b'?'
                };
            }
            text.len += label.len() + 1;
        }

        text
    }

    pub(super) fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..self.len.max(1)]).unwrap_or(".")
    }
}
