//! Parses `/etc/resolv.conf` as leniently as the C library (resolv.conf(5)).

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::Path;

const PORT: u16 = 53;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    pub servers: Vec<Server>,
    /// Domains that are appended to short names.
    pub search: Vec<String>,
    /// The host's own domain, which is used if `search` is empty.
    pub domain: Option<String>,
    /// `options ndots:N`
    pub ndots: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    pub address: IpAddr,
    /// The link of a link-local address, by name or index.
    pub link: Option<String>,
}

impl Server {
    fn parse(word: &str) -> Option<Self> {
        let (address, link) = match word.split_once('%') {
            Some((address, link)) => (address, Some(link.to_string())),
            None => (word, None),
        };
        Some(Self {
            address: address.parse().ok()?,
            link,
        })
    }

    /// `index` returns the index of a link by its name. `None` if there is no such link.
    pub fn socket(&self, index: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
        match self.address {
            IpAddr::V4(ip) => Some((ip, PORT).into()),
            IpAddr::V6(ip) => {
                let scope = match &self.link {
                    Some(link) => link.parse().ok().or_else(|| index(link))?,
                    None => 0,
                };
                Some(SocketAddrV6::new(ip, PORT, 0, scope).into())
            }
        }
    }
}

impl ResolvConf {
    pub fn read(path: &Path) -> io::Result<Self> {
        svcnet_text::read_lossy(path).map(|text| Self::parse(&text))
    }

    /// Ignores invalid lines, like the C library.
    pub fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    if let Some(server) = words.next().and_then(Server::parse) {
                        conf.servers.push(server);
                    }
                }
                // The last one applies.
                Some("search") => conf.search = words.filter_map(parse_domain).collect(),
                Some("domain") => conf.domain = words.next().and_then(parse_domain),
                Some("options") => {
                    let ndots = words
                        .filter_map(|word| word.strip_prefix("ndots:")?.parse().ok())
                        .next_back();
                    conf.ndots = ndots.or(conf.ndots);
                }
                _ => {}
            }
        }
        conf
    }
}

/// Returns a search domain without its trailing dot. systemd-resolved also writes `~.`, which only routes
/// queries, and `.`.
fn parse_domain(word: &str) -> Option<String> {
    let name = word.trim_end_matches('.');
    if !name.split('.').all(is_label) {
        return None;
    }
    Some(name.to_string())
}

fn is_label(label: &str) -> bool {
    label.chars().all(|c| c.is_alphanumeric() || c == '-' || c == '_')
        && label.chars().any(char::is_alphanumeric)
        && label.len() <= 63
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link_index(name: &str) -> Option<u32> {
        if name == "eth0" { Some(2) } else { None }
    }

    fn servers(text: &str) -> Vec<SocketAddr> {
        let servers = ResolvConf::parse(text).servers;
        servers
            .iter()
            .filter_map(|server| server.socket(link_index))
            .collect()
    }

    #[test]
    fn servers_keep_their_order_and_their_links() {
        let text = "# comment\nnameserver\t192.0.2.1 # first\n  nameserver 2001:db8::1\n\
                    ;nameserver 192.0.2.2\nnameserver nonsense\nnameserver\nnameserver fe80::1%3\n\
                    nameserver fe80::1%eth0\nnameserver fe80::1%wlan7\n";
        let expected: [SocketAddr; 4] = [
            "192.0.2.1:53".parse().unwrap(),
            "[2001:db8::1]:53".parse().unwrap(),
            "[fe80::1%3]:53".parse().unwrap(),
            "[fe80::1%2]:53".parse().unwrap(),
        ];

        assert_eq!(servers(text), expected, "wlan7 does not exist");
        assert!(servers("").is_empty());
    }

    #[test]
    fn only_domains_are_searched() {
        let conf = ResolvConf::parse(
            "search old\nsearch ~. . lan corp.example.com. -- ~vpn\noptions edns0 ndots:2\n",
        );
        assert_eq!(conf.search, ["lan", "corp.example.com"]);
        assert_eq!(conf.ndots, Some(2));
        assert_eq!(conf.domain, None);

        assert_eq!(ResolvConf::parse("domain lan\n").domain.as_deref(), Some("lan"));
    }
}
