//! The configuration of a client, in the format of `wg-quick(8)` and WireGuard's apps.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use qrcodegen::{QrCode, QrCodeEcc};
use svcnet_model::read::node;
use svcnet_model::wireguard::{Announcement, ClusterNetwork, PublicKey};
use svcnet_wireguard::PrivateKey;

/// The light border that scanners need, in modules (ISO/IEC 18004).
const QUIET_ZONE: i32 = 4;

/// A name or address, with or without a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The host; an IPv6 address includes its brackets.
    host: String,
    port: Option<u16>,
}

impl Endpoint {
    /// Guesses the public endpoint of a relay.
    pub(crate) fn of_relay(node: &Node, announcement: &Announcement) -> Self {
        let address = match announcement.endpoint {
            Some(endpoint) => endpoint.ip(),
            // External addresses follow the internal ones.
            None => node::addresses(node)
                .nth(node::internal_ips(node).count())
                .unwrap_or(announcement.address),
        };
        Self::address(address, None)
    }

    fn parse(text: &str) -> Option<Self> {
        if let Ok(socket) = text.parse::<SocketAddr>() {
            return Some(Self::address(socket.ip(), Some(socket.port())));
        }
        if let Ok(address) = text.parse() {
            return Some(Self::address(address, None));
        }

        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None => (text, None),
        };
        if !is_domain(host) {
            return None;
        }
        Some(Self {
            host: host.to_string(),
            port,
        })
    }

    fn address(address: IpAddr, port: Option<u16>) -> Self {
        let host = match address {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        };
        Self { host, port }
    }

    pub(crate) fn with_default_port(self, port: u16) -> String {
        format!("{}:{}", self.host, self.port.unwrap_or(port))
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match Self::parse(text) {
            Some(endpoint) if endpoint.port != Some(0) => Ok(endpoint),
            _ => Err("expected HOST or HOST:PORT, as in vpn.example.com:51822".to_string()),
        }
    }
}

fn is_domain(text: &str) -> bool {
    (1..=253).contains(&text.len())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-.".contains(c))
}

#[derive(Debug)]
pub struct ClientConfig {
    /// The private key; `None` if the client keeps its own.
    pub private_key: Option<PrivateKey>,
    pub addresses: Vec<IpAddr>,
    /// The name of the relay's node.
    pub relay: String,
    pub relay_key: PublicKey,
    /// The relay's endpoint, such as `192.0.2.1:51822`.
    pub endpoint: String,
    pub network: ClusterNetwork,
}

fn comma_separated<T: ToString>(items: impl Iterator<Item = T>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

impl fmt::Display for ClientConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClusterNetwork {
            pods,
            services,
            dns,
            domain,
        } = &self.network;

        writeln!(f, "[Interface]")?;
        match &self.private_key {
            Some(key) => writeln!(f, "PrivateKey = {}", key.reveal())?,
            None => writeln!(f, "# PrivateKey = the client's own")?,
        }
        writeln!(
            f,
            "Address = {}",
            comma_separated(self.addresses.iter().copied().map(IpNet::from))
        )?;
        if !dns.is_empty() {
            let mut entries: Vec<String> = dns.iter().map(ToString::to_string).collect();
            // Validate the domain: a node wrote it, and wg-quick would run commands from an injected line.
            if is_domain(domain) {
                entries.push(format!("svc.{domain}"));
            }
            writeln!(f, "DNS = {}", entries.join(", "))?;
        }

        writeln!(f)?;
        writeln!(f, "[Peer]")?;
        writeln!(f, "PublicKey = {}", self.relay_key)?;
        writeln!(f, "Endpoint = {}", self.endpoint)?;

        let external_dns = dns
            .iter()
            .filter(|dns| !services.iter().any(|net| net.contains(*dns)));
        let allowed = services
            .iter()
            .chain(pods)
            .copied()
            .chain(external_dns.copied().map(IpNet::from));
        writeln!(f, "AllowedIPs = {}", comma_separated(allowed))?;
        writeln!(f, "PersistentKeepalive = 25")
    }
}

/// A QR code for a terminal: black on white whatever its colours, with two modules in each character.
pub fn qr_code(text: &str) -> anyhow::Result<String> {
    let code = QrCode::encode_text(text, QrCodeEcc::Low)?;
    let range = -QUIET_ZONE..code.size() + QUIET_ZONE;

    let mut output = String::new();
    for y in range.clone().step_by(2) {
        output += "\x1b[30;107m";
        for x in range.clone() {
            output.push(match (code.get_module(x, y), code.get_module(x, y + 1)) {
                (true, true) => '█',
                (true, false) => '▀',
                (false, true) => '▄',
                (false, false) => ' ',
            });
        }
        output += "\x1b[0m\n";
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_endpoint(text: &str) -> Option<String> {
        let endpoint: Endpoint = text.parse().ok()?;
        Some(endpoint.with_default_port(7))
    }

    #[test]
    fn endpoints_are_names_or_addresses() {
        for (text, expected) in [
            ("vpn.example.com", "vpn.example.com:7"),
            ("vpn.example.com:9", "vpn.example.com:9"),
            ("192.0.2.1", "192.0.2.1:7"),
            ("2001:db8::1", "[2001:db8::1]:7"),
            ("[2001:db8::1]:9", "[2001:db8::1]:9"),
        ] {
            assert_eq!(parse_endpoint(text).as_deref(), Some(expected));
        }

        for invalid in ["", "a:0", "a:70000", "a b", "a\nPostUp = true"] {
            assert_eq!(parse_endpoint(invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn text_of_a_node_cannot_add_a_line() {
        let config = ClientConfig {
            private_key: None,
            addresses: vec![[10, 244, 255, 254].into()],
            relay: "n1".to_string(),
            relay_key: PublicKey([1; 32]),
            endpoint: "192.0.2.1:51822".to_string(),
            network: ClusterNetwork {
                dns: vec![[10, 96, 0, 10].into()],
                domain: "local\nPostUp = true".to_string(),
                ..ClusterNetwork::default()
            },
        };

        assert!(
            config.to_string().contains("DNS = 10.96.0.10\n\n[Peer]"),
            "{config}"
        );
    }
}
