//! The parsed arguments of the command: the source and target of a connection.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use svcnet_proxy::Protocol;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArgError {
    #[error(
        "the source is empty: specify a pod (NAME or NAMESPACE/NAME), a workload (deploy/NAME), a node, \
         an address, or `outside`"
    )]
    NoSource,
    #[error("{0:?} is not NAME:PORT, as in web:80, shop/web:http, 10.96.0.10:53/udp or n2:30080")]
    NoName(String),
    #[error("{port:?} in {target:?} is not a port: use a number from 1 to 65535 or a port name")]
    Port { target: String, port: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceArg {
    Outside,
    Address(IpAddr),
    /// A pod or a node.
    Named {
        /// The pod's namespace, if given.
        namespace: Option<String>,
        name: String,
    },
}

impl FromStr for SourceArg {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(ArgError::NoSource);
        }
        if text == "outside" {
            return Ok(Self::Outside);
        }
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }

        let (namespace, name) = split_name(text.strip_prefix("pod/").unwrap_or(text));
        Ok(Self::Named { namespace, name })
    }
}

impl fmt::Display for SourceArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outside => f.write_str("outside"),
            Self::Address(address) => address.fmt(f),
            Self::Named { namespace, name } => write_name(f, namespace.as_deref(), name),
        }
    }
}

/// The parsed target argument.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Destination {
    /// A name or address with a port. It may also turn out to be the host of an Ingress.
    Connection(TargetArg),
    /// A URL: it has a scheme, or a host and a path.
    Url(String),
}

impl FromStr for Destination {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        let text = text.trim();
        // The name of a namespace has no dots, and a protocol is not a path.
        let (without_protocol, _) = split_protocol(text);
        let has_path = without_protocol
            .split_once('/')
            .is_some_and(|(host, _)| host.contains('.'));
        if has_path || text.starts_with("http://") || text.starts_with("https://") {
            return Ok(Self::Url(text.to_string()));
        }

        text.parse().map(Self::Connection)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetArg {
    pub host: Host,
    /// The port, which is optional for a Service with one port.
    pub port: Option<PortArg>,
    /// The protocol. It defaults to TCP if the Service has the port in several protocols.
    pub protocol: Option<Protocol>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    Address(IpAddr),
    /// A Service, node, pod or DNS name.
    Named {
        /// The namespace, if given with a slash.
        namespace: Option<String>,
        name: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortArg {
    Number(u16),
    Name(String),
}

impl FromStr for TargetArg {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        let target = text.trim();
        let (rest, protocol) = split_protocol(target);
        if let Ok(at) = rest.parse::<SocketAddr>() {
            let port = parse_port(target, &at.port().to_string())?;
            return Ok(Self {
                host: Host::Address(at.ip()),
                port: Some(port),
                protocol,
            });
        }

        // An IPv6 address without brackets has no port.
        if let Ok(address) = rest.trim_matches(['[', ']']).parse() {
            return Ok(Self {
                host: Host::Address(address),
                port: None,
                protocol,
            });
        }

        let (name, requested_port) = match rest.rsplit_once(':') {
            Some((name, text)) => (name, Some(parse_port(target, text)?)),
            None => (rest, None),
        };
        if name.is_empty() || name.ends_with('/') {
            return Err(ArgError::NoName(target.to_string()));
        }

        let host = match name.parse() {
            Ok(address) => Host::Address(address),
            Err(_) => {
                let (namespace, name) = split_name(name.strip_prefix("svc/").unwrap_or(name));
                Host::Named { namespace, name }
            }
        };

        Ok(Self {
            host,
            port: requested_port,
            protocol,
        })
    }
}

/// A reference of the form `[NAMESPACE/]KIND/NAME`.
pub(crate) struct ObjectRef<'a> {
    pub(crate) namespace: Option<&'a str>,
    pub(crate) kind: &'a str,
    pub(crate) name: &'a str,
}

impl<'a> ObjectRef<'a> {
    /// Parses an argument that was split at its first slash. Returns `None` if it has no slash.
    pub(crate) fn parse(first: Option<&'a str>, rest: &'a str) -> Option<Self> {
        if let Some((kind, name)) = rest.split_once('/') {
            return Some(Self {
                namespace: first,
                kind,
                name,
            });
        }

        let kind = first?;
        Some(Self {
            namespace: None,
            kind,
            name: rest,
        })
    }
}

fn split_protocol(text: &str) -> (&str, Option<Protocol>) {
    let split = text.rsplit_once('/').and_then(|(rest, word)| {
        let protocol = Protocol::ALL
            .into_iter()
            .find(|p| p.to_string().eq_ignore_ascii_case(word))?;
        Some((rest, protocol))
    });

    // `shop/tcp` is a Service named tcp: a protocol must follow a port or an address.
    match split {
        Some((rest, protocol)) if rest.contains(':') || rest.parse::<IpAddr>().is_ok() => {
            (rest, Some(protocol))
        }
        _ => (text, None),
    }
}

fn parse_port(target: &str, text: &str) -> Result<PortArg, ArgError> {
    let port = match text.parse::<u32>() {
        Ok(number @ 1..) => u16::try_from(number).ok().map(PortArg::Number),
        Err(_) if svcnet_model::names::dns_label(text).is_empty() => Some(PortArg::Name(text.to_string())),
        _ => None,
    };

    port.ok_or_else(|| ArgError::Port {
        target: target.to_string(),
        port: text.to_string(),
    })
}

fn split_name(text: &str) -> (Option<String>, String) {
    match text.split_once('/') {
        Some((namespace, name)) => (Some(namespace.to_string()), name.to_string()),
        None => (None, text.to_string()),
    }
}

fn write_name(f: &mut fmt::Formatter<'_>, namespace: Option<&str>, name: &str) -> fmt::Result {
    match namespace {
        Some(namespace) => write!(f, "{namespace}/{name}"),
        None => f.write_str(name),
    }
}

impl fmt::Display for TargetArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Address(IpAddr::V6(address)) if self.port.is_some() => write!(f, "[{address}]")?,
            Host::Address(address) => address.fmt(f)?,
            Host::Named { namespace, name } => write_name(f, namespace.as_deref(), name)?,
        }

        if let Some(port) = &self.port {
            write!(f, ":{port}")?;
        }
        if let Some(protocol) = self.protocol {
            write!(f, "/{protocol}")?;
        }

        Ok(())
    }
}

impl fmt::Display for PortArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_print_as_given() {
        for text in [
            "web:80",
            "web",
            "shop/web:http",
            "web.shop.svc.cluster.local:53/udp",
            "10.96.0.10:53/udp",
            "[fd00::1]:80",
            "fd00::1",
            "n2:30080/tcp",
        ] {
            let target: TargetArg = text.parse().unwrap();
            assert_eq!(target.to_string(), text);
        }

        let target: TargetArg = "shop/tcp".parse().unwrap();
        assert_eq!(target.protocol, None);
    }

    fn target_error(text: &str) -> String {
        text.parse::<TargetArg>().unwrap_err().to_string()
    }

    #[test]
    fn unsupported_targets_are_refused_with_the_supported_ones() {
        assert!(
            target_error(":80").contains("NAME:PORT"),
            "{}",
            target_error(":80")
        );
        assert!(target_error("web:0").contains("1 to 65535"));
        assert!(target_error("web:70000").contains("\"70000\""));
        assert!(target_error("web:a b").contains("port name"));
        assert!("".parse::<SourceArg>().is_err());
    }

    fn is_url(text: &str) -> bool {
        matches!(text.parse(), Ok(Destination::Url(_)))
    }

    #[test]
    fn hosts_with_a_path_are_urls() {
        for text in [
            "http://web",
            "https://shop.test/",
            "shop.test/api",
            "shop.test:8443/",
        ] {
            assert!(is_url(text), "{text}");
        }

        for text in [
            "shop.test",
            "shop/web:80",
            "web.shop:53/udp",
            "10.96.0.10/udp",
            "gateway/db:5432",
        ] {
            assert!(!is_url(text), "{text}");
        }
    }

    #[test]
    fn sources_are_pods_nodes_addresses_or_outside() {
        assert_eq!("outside".parse(), Ok(SourceArg::Outside));
        assert_eq!(
            "10.244.1.2".parse(),
            Ok(SourceArg::Address([10, 244, 1, 2].into()))
        );

        for text in ["web1", "shop/web1"] {
            assert_eq!(text.parse::<SourceArg>().unwrap().to_string(), text);
        }
    }
}
