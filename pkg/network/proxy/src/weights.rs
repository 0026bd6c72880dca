//! The annotation `svcnet.io/weights` of a Service: the weight of each endpoint.
//!
//! `web-0=3, node/n1=2, zone/a=0` gives the pod `web-0` (or the endpoint with that address) weight 3, other
//! endpoints on the node `n1` weight 2, others in the zone `a` weight 0, and all others weight 1.
//!
//! `weights.svcnet.io/PORT` has the same syntax, and replaces that annotation for the port with this name.

use std::fmt;
use std::net::SocketAddr;

/// The maximum weight in IPVS.
const WEIGHT_MAX: u16 = u16::MAX;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Weights {
    /// The first match in the order of [`WeightScope`] applies.
    entries: Box<[(WeightScope, u16)]>,
    /// Overrides, by port name.
    ports: Vec<(Box<str>, Self)>,
}

/// The endpoints that a weight applies to, most specific first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum WeightScope {
    /// By address and target port.
    Socket(SocketAddr),
    /// By pod name or address.
    Endpoint(Box<str>),
    Node(Box<str>),
    Zone(Box<str>),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadWeights {
    #[error("{0:?} is not POD=NUMBER, ADDRESS=NUMBER, node/NAME=NUMBER or zone/NAME=NUMBER")]
    Form(String),
    #[error("{0:?} is not a weight: use an integer from 0 to {WEIGHT_MAX}")]
    Number(String),
    #[error("{0} has two weights")]
    Twice(String),
}

impl Weights {
    /// Parses the annotation. Any invalid part invalidates all of it, since applying only the rest could have
    /// unintended effects.
    pub fn parse(text: &str) -> Result<Self, BadWeights> {
        let mut entries: Vec<(WeightScope, u16)> = Vec::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let Some((scope, number)) = part.split_once('=') else {
                return Err(BadWeights::Form(part.into()));
            };

            let number = number.trim();
            let weight = number.parse().map_err(|_| BadWeights::Number(number.into()))?;
            let scope = WeightScope::parse(scope.trim()).ok_or_else(|| BadWeights::Form(part.into()))?;
            entries.push((scope, weight));
        }

        entries.sort();
        for pair in entries.windows(2) {
            if let [(scope, _), (next, _)] = pair
                && scope == next
            {
                return Err(BadWeights::Twice(scope.to_string()));
            }
        }

        Ok(Self {
            entries: entries.into(),
            ports: Vec::new(),
        })
    }

    pub(crate) fn set_port(&mut self, name: &str, weights: Self) {
        self.ports.push((name.into(), weights));
    }

    /// The weights that apply to the Service port with this name.
    pub(crate) fn of_port(&self, name: &str) -> &Self {
        self.ports
            .iter()
            .find(|(port, _)| **port == *name)
            .map_or(self, |(_, weights)| weights)
    }

    /// The weight of an `ADDRESS:PORT` entry, which takes precedence over [`Self::of`].
    pub(crate) fn of_socket(&self, socket: SocketAddr) -> Option<u16> {
        let target = WeightScope::Socket(socket);
        let index = self
            .entries
            .binary_search_by(|(scope, _)| scope.cmp(&target))
            .ok()?;
        let (_, weight) = &self.entries[index];
        Some(*weight)
    }

    pub fn of(&self, pod: Option<&str>, address: &str, node: Option<&str>, zone: Option<&str>) -> u16 {
        self.entries
            .iter()
            .find(|(scope, _)| match scope {
                WeightScope::Socket(_) => false,
                WeightScope::Endpoint(name) => Some(&**name) == pod || **name == *address,
                WeightScope::Node(name) => Some(&**name) == node,
                WeightScope::Zone(name) => Some(&**name) == zone,
            })
            .map_or(1, |(_, weight)| *weight)
    }
}

impl WeightScope {
    fn parse(text: &str) -> Option<Self> {
        match text.split_once('/') {
            None if text.is_empty() => None,
            None => match text.parse() {
                Ok(socket) => Some(Self::Socket(socket)),
                Err(_) => Some(Self::Endpoint(text.into())),
            },
            Some((_, "")) => None,
            Some(("node", name)) => Some(Self::Node(name.into())),
            Some(("zone", name)) => Some(Self::Zone(name.into())),
            Some(_) => None,
        }
    }
}

impl fmt::Display for WeightScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(socket) => socket.fmt(f),
            Self::Endpoint(name) => f.write_str(name),
            Self::Node(name) => write!(f, "node/{name}"),
            Self::Zone(name) => write!(f, "zone/{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_weight_applies() {
        let weights = Weights::parse(" zone/a=0, node/n1=2,web-0=3,10.0.0.7=65535,").unwrap();
        assert_eq!(weights.of(Some("web-0"), "10.0.0.1", Some("n1"), Some("a")), 3);
        assert_eq!(weights.of(Some("web-1"), "10.0.0.2", Some("n1"), Some("a")), 2);
        assert_eq!(weights.of(Some("web-2"), "10.0.0.3", Some("n2"), Some("a")), 0);
        assert_eq!(weights.of(Some("web-3"), "10.0.0.4", Some("n3"), Some("b")), 1);
        assert_eq!(weights.of(None, "10.0.0.7", None, None), 65535);
    }

    #[test]
    fn errors_name_valid_weights() {
        for (text, expected) in [
            (
                "web",
                "\"web\" is not POD=NUMBER, ADDRESS=NUMBER, node/NAME=NUMBER or zone/NAME=NUMBER",
            ),
            (
                "a=1,b=many",
                "\"many\" is not a weight: use an integer from 0 to 65535",
            ),
            ("a=-1", "\"-1\" is not a weight: use an integer from 0 to 65535"),
            ("node/n1=1, node/n1=2", "node/n1 has two weights"),
            (
                "rack/x=1",
                "\"rack/x=1\" is not POD=NUMBER, ADDRESS=NUMBER, node/NAME=NUMBER or zone/NAME=NUMBER",
            ),
            (
                "=1",
                "\"=1\" is not POD=NUMBER, ADDRESS=NUMBER, node/NAME=NUMBER or zone/NAME=NUMBER",
            ),
        ] {
            assert_eq!(Weights::parse(text).unwrap_err().to_string(), expected);
        }
    }
}
