//! The destinations that are reached without a proxy, with the rules of golang.org/x/net/http/httpproxy.
//!
//! As in curl, a leading dot has no meaning. It is removed, so that Go programs agree with svcnet.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use svcnet_model::types::legacy;

/// A set of destinations. It is displayed as a value of `NO_PROXY`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NoProxy(BTreeSet<Entry>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Entry {
    All,
    Network(IpNet),
    Socket(SocketAddr),
    /// A domain and its subdomains.
    Domain {
        name: String,
        port: Option<u16>,
    },
    /// One name without its subdomains, which `NO_PROXY` cannot express.
    Host(String),
}

impl NoProxy {
    /// Adds the entries of a value of `NO_PROXY`. As for curl, spaces separate them too.
    pub fn add_list(&mut self, list: &str) {
        let entries = list.split(',').flat_map(str::split_whitespace);
        self.0.extend(entries.filter_map(Entry::parse));
    }

    /// Adds exactly one address or name, and ignores any other text.
    pub fn add_host(&mut self, host: &str) {
        let is_name = host.starts_with(|c: char| c.is_ascii_alphanumeric())
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if let Some(address) = parse_address(host) {
            self.0.insert(Entry::Network(address.into()));
        } else if is_name {
            self.0.insert(Entry::Host(host.to_ascii_lowercase()));
        }
    }

    /// Whether this set has all networks and domains of the other. The names of single hosts do not count.
    pub fn covers(&self, other: &Self) -> bool {
        self.0.contains(&Entry::All)
            || other.0.iter().all(|entry| match entry {
                Entry::Host(_) => true,
                _ => self.0.contains(entry) || self.has_wider_network(entry),
            })
    }

    fn has_wider_network(&self, entry: &Entry) -> bool {
        let Entry::Network(network) = entry else {
            return false;
        };
        std::iter::successors(network.supernet(), IpNet::supernet)
            .any(|wider| self.0.contains(&Entry::Network(wider)))
    }

    pub(super) fn contains(&self, host: &str, port: u16) -> bool {
        let host = host.to_ascii_lowercase();
        let address = parse_address(&host);
        self.0.iter().any(|entry| match (entry, address) {
            (Entry::All, _) => true,
            (Entry::Network(network), Some(address)) => network.contains(&address),
            (Entry::Socket(socket), Some(address)) => *socket == SocketAddr::new(address, port),
            (Entry::Domain { name, port: only }, None) => {
                is_in_domain(&host, name) && only.is_none_or(|only| only == port)
            }
            (Entry::Host(name), None) => *name == host,
            _ => false,
        })
    }
}

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        if text == "*" {
            return Some(Self::All);
        }
        if let Some(network) = legacy::configured_network(text) {
            return Some(Self::Network(network.trunc()));
        }
        if let Some(address) = parse_address(text) {
            return Some(Self::Network(address.into()));
        }
        if let Ok(socket) = text.parse() {
            return Some(Self::Socket(socket));
        }

        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) => (name, Some(port.parse().ok()?)),
            None => (text, None),
        };
        let name = name.trim_start_matches(['*', '.']).to_lowercase();
        (!name.is_empty()).then_some(Self::Domain { name, port })
    }
}

fn parse_address(text: &str) -> Option<IpAddr> {
    let address: IpAddr = text.trim_matches(['[', ']']).parse().ok()?;
    Some(address.to_canonical())
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

impl fmt::Display for NoProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut texts = Vec::new();
        for entry in self.0.iter().filter(|entry| !self.has_wider_network(entry)) {
            texts.push(match entry {
                Entry::All => return f.write_str("*"),
                Entry::Network(network) => network.to_string(),
                Entry::Socket(socket) => socket.to_string(),
                Entry::Domain {
                    name,
                    port: Some(port),
                } => format!("{name}:{port}"),
                // It may be a top-level domain: a node named `dev` must not exempt pkg.dev.
                Entry::Host(name) if name.bytes().all(|byte| byte.is_ascii_alphabetic()) => continue,
                Entry::Domain { name, port: None } | Entry::Host(name) => name.clone(),
            });
        }
        f.write_str(&texts.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> NoProxy {
        let mut list = NoProxy::default();
        list.add_list(text);
        list
    }

    #[test]
    fn entries_match_domains_addresses_and_networks() {
        for (text, host, expected) in [
            ("", "dl.example", false),
            ("a.test,*", "dl.example", true),
            ("a.test, .EXAMPLE", "DL.example", true),
            ("a.test example", "dl.example", true),
            ("dl.example", "dl.example", true),
            (".dl.example", "dl.example", true),
            ("*.dl.example", "dl.example", true),
            ("*.dl.example", "a.dl.example", true),
            ("l.example", "dl.example", false),
            ("dl.example:443", "dl.example", true),
            ("dl.example:8443", "dl.example", false),
            (":443", "dl.example", false),
            ("192.0.2.1/24", "192.0.2.7", true),
            ("192.0.2.0/24", "::ffff:192.0.2.7", true),
            ("192.0.2.0/30", "192.0.2.7", false),
            ("192.0.2.7:80", "192.0.2.7", false),
            ("2.7", "192.0.2.7", false),
            ("2001:db8::1", "2001:db8:0::1", true),
            ("[2001:db8::1]:443", "2001:db8::1", true),
        ] {
            let list = parse(text);
            assert_eq!(list.contains(host, 443), expected, "{text} {host}");
            assert_eq!(
                parse(&list.to_string()).contains(host, 443),
                expected,
                "{list} {host}"
            );
        }
    }

    #[test]
    fn the_name_of_a_node_exempts_no_top_level_domain() {
        let mut list = parse("192.0.2.0/24");
        for host in [
            "dev",
            "pi-2",
            "*",
            ".io",
            "a,*",
            "0.0.0.0/0",
            "192.0.2.7",
            "198.51.100.1",
        ] {
            list.add_host(host);
        }

        assert!(list.contains("dev", 443));
        assert!(!list.contains("pkg.dev", 443));
        assert_eq!(list.to_string(), "192.0.2.0/24,198.51.100.1/32,pi-2");
    }

    #[test]
    fn a_network_covers_its_addresses() {
        let list = parse("192.0.2.0/24,.svc");
        assert!(list.covers(&parse("192.0.2.7,192.0.2.0/25,.svc")));
        assert!(!list.covers(&parse("192.0.2.0/23")));
        assert!(!list.covers(&parse(".cluster.local")));
    }
}
