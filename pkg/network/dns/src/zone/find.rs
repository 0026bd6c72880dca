//! Looks up names of the zone (Kubernetes DNS specification 1.1.0, section 2).

use std::net::IpAddr;

use svcnet_model::types::Protocol;

use super::facts::{Kind, protocol_of_label};
use super::{PodEntry, ServiceEntry, Zone};
use crate::config::PodRecords;
use crate::name::{Labels, Name};
use crate::zone::table::Entry;

/// Labels below the apex in the longest names: `_port._protocol.service.namespace.svc`.
const DEPTH: usize = 5;

#[derive(Debug)]
pub(super) enum Node<'z> {
    Apex,
    /// `ns.dns`
    Server,
    /// `dns-version`
    Version,
    /// A name without records that has names below it.
    EmptyNonTerminal,
    Service(&'z ServiceEntry),
    /// The target of an ExternalName Service.
    Alias(&'z Name),
    /// The addresses of the endpoints with a hostname, or of a pod.
    Addresses(Vec<IpAddr>),
    /// A named port of a Service.
    Port(&'z ServiceEntry, &'z str, Protocol),
}

/// Why a name does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// The specification has no such name.
    NotInSchema,
    Namespace,
    Service,
    /// A headless Service without ready endpoints.
    NoReadyEndpoint,
    /// No ready endpoint has that name.
    Endpoint,
    /// The Service has no port of that name and protocol.
    Port,
    /// No pod of the namespace has that address.
    Pod,
    /// No names exist below an ExternalName Service.
    BelowAlias,
    /// A Service with an invalid `externalName`.
    BrokenAlias,
}

impl Zone {
    /// Looks up a name; `None` for names outside the zone.
    pub(super) fn find(&self, name: &[u8]) -> Option<Result<Node<'_>, Missing>> {
        let apex = self.apex().wire();
        let below = name.strip_suffix(apex)?.len();

        let mut labels: [&[u8]; DEPTH + 1] = [&[]; DEPTH + 1];
        let mut count = 0;
        let mut at = 0;
        while at < below {
            let end = at + 1 + usize::from(name[at]);
            if count <= DEPTH {
                labels[count] = name.get(at + 1..end)?;
            }
            count += 1;
            at = end;
        }

        if at != below {
            // The apex matched in the middle of a label.
            return None;
        }
        if count > DEPTH {
            return Some(Err(Missing::NotInSchema));
        }

        Some(match labels[..count] {
            [] => Ok(Node::Apex),
            [.., b"svc"] => self.find_service(name, &labels[..count - 1]),
            [.., b"pod"] => self.find_pod(&labels[..count - 1]),
            [b"ns", b"dns"] => Ok(Node::Server),
            [b"dns"] => Ok(Node::EmptyNonTerminal),
            [b"dns-version"] => Ok(Node::Version),
            _ => Err(Missing::NotInSchema),
        })
    }

    fn find_service(&self, name: &[u8], labels: &[&[u8]]) -> Result<Node<'_>, Missing> {
        // The number of labels in front of the Service's name.
        let before = match labels {
            [] => return Ok(Node::EmptyNonTerminal),
            [namespace] => return self.find_namespace(namespace),
            _ => labels.len() - 2,
        };

        let start: usize = labels[..before].iter().map(|label| label.len() + 1).sum();
        let length: usize = labels[before..].iter().map(|label| label.len() + 1).sum();
        let key = name.get(start..start + length).unwrap_or_default();
        let Some(entry) = self.services.get(key) else {
            let namespace = labels.last().copied().unwrap_or_default();
            return Err(self.find_namespace(namespace).err().unwrap_or(Missing::Service));
        };

        match (&entry.facts.kind, &labels[..before]) {
            (Kind::Unusable, _) => Err(Missing::BrokenAlias),
            (Kind::ExternalName(target), []) => Ok(Node::Alias(target)),
            (Kind::ExternalName(_), _) => Err(Missing::BelowAlias),
            (Kind::Headless, []) if entry.v4.is_empty() && entry.v6.is_empty() => {
                Err(Missing::NoReadyEndpoint)
            }
            (_, []) => Ok(Node::Service(entry)),
            (_, [label]) if label.starts_with(b"_") => entry.find_protocol(label),
            (_, [label]) => entry.find_endpoint(label),
            (_, [port, protocol]) => entry.find_port(port, protocol),
            _ => Err(Missing::NotInSchema),
        }
    }

    fn find_pod(&self, labels: &[&[u8]]) -> Result<Node<'_>, Missing> {
        match labels {
            [] => Ok(Node::EmptyNonTerminal),
            [namespace] => self.find_namespace(namespace),
            [address, namespace] => {
                if self.settings.pods == PodRecords::Disabled {
                    return Err(Missing::NotInSchema);
                }

                self.find_namespace(namespace)?;
                let address = parse_dashed(address).ok_or(Missing::Pod)?;
                if self.settings.pods == PodRecords::Insecure {
                    return Ok(Node::Addresses(vec![address]));
                }

                let key = namespace_key(namespace).ok_or(Missing::Namespace)?;
                match self.pods.get(PodEntry::new(&key, address).key()) {
                    Some(_) => Ok(Node::Addresses(vec![address])),
                    None => Err(Missing::Pod),
                }
            }
            _ => Err(Missing::NotInSchema),
        }
    }

    fn find_namespace(&self, label: &[u8]) -> Result<Node<'_>, Missing> {
        let mut buffer = [0; 64];
        let wire = buffer.get_mut(..=label.len()).ok_or(Missing::Namespace)?;
        wire[0] = label.len() as u8;
        wire[1..].copy_from_slice(label);

        if self.namespaces.get(wire).is_some() {
            Ok(Node::EmptyNonTerminal)
        } else {
            Err(Missing::Namespace)
        }
    }

    /// The address of a name below `in-addr.arpa` or `ip6.arpa`.
    pub(super) fn reverse_address(name: &[u8]) -> Option<IpAddr> {
        const V4: &[u8] = b"\x07in-addr\x04arpa\x00";
        const V6: &[u8] = b"\x03ip6\x04arpa\x00";

        if let Some(rest) = name.strip_suffix(V4) {
            let mut octets = [0_u8; 4];
            let mut labels = Labels::new(rest);
            for octet in octets.iter_mut().rev() {
                let text = std::str::from_utf8(labels.next()?).ok()?;
                if text != "0" && text.starts_with(['0', '+']) {
                    return None;
                }
                *octet = text.parse().ok()?;
            }
            if labels.next().is_some() {
                return None;
            }
            return Some(octets.into());
        }

        let rest = name.strip_suffix(V6)?;
        let mut bytes = [0_u8; 16];
        let mut labels = Labels::new(rest);
        for nibble in (0..32).rev() {
            let [digit] = labels.next()? else { return None };
            let value = char::from(*digit).to_digit(16)? as u8;
            let shift = if nibble % 2 == 0 { 4 } else { 0 };
            bytes[nibble / 2] |= value << shift;
        }
        if labels.next().is_some() {
            return None;
        }

        Some(bytes.into())
    }
}

impl ServiceEntry {
    /// `_tcp.SERVICE` exists if the Service has a named TCP port.
    fn find_protocol(&self, label: &[u8]) -> Result<Node<'_>, Missing> {
        let protocol = protocol_of_label(label).ok_or(Missing::Port)?;
        match self.srv_port(|port| port.protocol == protocol && !port.name.is_empty()) {
            Some(_) => Ok(Node::EmptyNonTerminal),
            None => Err(Missing::Port),
        }
    }

    fn find_port(&self, port: &[u8], protocol: &[u8]) -> Result<Node<'_>, Missing> {
        let name = port
            .strip_prefix(b"_")
            .filter(|name| !name.is_empty())
            .ok_or(Missing::NotInSchema)?;
        let protocol = protocol_of_label(protocol).ok_or(Missing::NotInSchema)?;

        let port = self
            .srv_port(|port| port.protocol == protocol && port.name.as_bytes() == name)
            .ok_or(Missing::Port)?;
        Ok(Node::Port(self, &port.name, protocol))
    }

    fn find_endpoint(&self, label: &[u8]) -> Result<Node<'_>, Missing> {
        let dashed = parse_dashed(label);
        let mut addresses: Vec<IpAddr> = self
            .published()
            .filter(|(endpoint, _)| match &endpoint.hostname {
                Some(hostname) => hostname.as_bytes() == label,
                None => Some(endpoint.address) == dashed,
            })
            .map(|(endpoint, _)| endpoint.address)
            .collect();
        addresses.sort_unstable();
        addresses.dedup();

        if addresses.is_empty() {
            Err(Missing::Endpoint)
        } else {
            Ok(Node::Addresses(addresses))
        }
    }

    /// The first matching port among those with SRV records: the Service's own, or for a headless Service the
    /// ports of its ready endpoints.
    fn srv_port(&self, matches: impl Fn(&super::Port) -> bool) -> Option<&super::Port> {
        if self.facts.kind == Kind::Headless {
            self.published()
                .flat_map(|(_, ports)| ports)
                .find(|port| matches(port))
        } else {
            self.facts.ports.iter().find(|port| matches(port))
        }
    }
}

fn namespace_key(label: &[u8]) -> Option<super::Key> {
    super::Key::namespace(std::str::from_utf8(label).ok()?)
}

/// Parses an address in a label: `172-0-0-2` or `2001-db8--1`.
fn parse_dashed(label: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(label).ok()?;
    if let Ok(ip) = text.replace('-', ".").parse() {
        return Some(IpAddr::V4(ip));
    }
    text.replace('-', ":").parse().ok().map(IpAddr::V6)
}
