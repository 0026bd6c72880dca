//! The address of a registry or mirror, with the defaults that k3s and containerd apply.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU16;

/// The name of Docker Hub in image names, and the host that serves it.
pub(super) const DOCKER_HUB: &str = "docker.io";
pub(super) const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
const API_ROOT: &str = "/v2";
/// The limit of a DNS name with a port, which also keeps a directory name valid.
const HOST_BYTES_MAX: usize = 255;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "http",
            Self::Https => "https",
        })
    }
}

/// The part of an endpoint that is invalid. It does not repeat the text, which may have a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InvalidEndpoint {
    Scheme,
    Credentials,
    Host,
    Path,
}

impl InvalidEndpoint {
    /// The rule that the endpoint breaks, as it follows the field's name in a message.
    pub(super) fn requirement(self) -> &'static str {
        match self {
            Self::Scheme => "must start with https:// or http://",
            Self::Credentials => "must not contain credentials: put them under configs.HOST.auth",
            Self::Host => {
                "must have a host name or address and an optional port, such as registry.example.com:5000"
            }
            Self::Path => "must have only letters, digits and /-._~ in its path",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// `None` if the user left it out.
    scheme: Option<Scheme>,
    /// The host and the optional port.
    pub(super) host: String,
    /// The root of the registry API.
    path: String,
}

impl Endpoint {
    /// Parses `[SCHEME://]HOST[:PORT][/PATH]`.
    pub(super) fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        let (scheme, rest) = match text.split_once("://") {
            Some(("https", rest)) => (Some(Scheme::Https), rest),
            Some(("http", rest)) => (Some(Scheme::Http), rest),
            Some(_) => return Err(InvalidEndpoint::Scheme),
            None => (None, text),
        };
        if rest.contains('@') {
            return Err(InvalidEndpoint::Credentials);
        }

        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if split_host(host).is_none() {
            return Err(InvalidEndpoint::Host);
        }
        if !path
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte))
        {
            return Err(InvalidEndpoint::Path);
        }

        let path = path.trim_end_matches('/');
        Ok(Self {
            scheme,
            host: host.to_string(),
            path: if path.is_empty() { API_ROOT } else { path }.to_string(),
        })
    }

    /// Whether the path replaces the standard root of the API.
    pub(super) fn overrides_path(&self) -> bool {
        self.path != API_ROOT
    }

    /// The URL. Without a scheme or TLS settings, a loopback host with a port other than 443 uses HTTP.
    pub(super) fn url(&self, has_tls_settings: bool) -> impl fmt::Display {
        let (name, port) = split_host(&self.host).unwrap_or_default();
        let is_loopback = name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let is_plain = is_loopback && port.is_some_and(|port| port != 443) && !has_tls_settings;
        let default_scheme = if is_plain { Scheme::Http } else { Scheme::Https };
        let scheme = self.scheme.unwrap_or(default_scheme);

        let host = if self.host == DOCKER_HUB {
            DOCKER_HUB_HOST
        } else {
            &self.host
        };
        format!("{scheme}://{host}{}", self.path)
    }
}

/// Splits a valid `HOST[:PORT]`. An IPv6 address is returned without its brackets.
fn split_host(text: &str) -> Option<(&str, Option<u16>)> {
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) if !text.ends_with(']') => {
            if !port.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            let port: NonZeroU16 = port.parse().ok()?;
            (name, Some(port.get()))
        }
        _ => (text, None),
    };

    if let Some(address) = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        let is_valid = address.parse::<Ipv6Addr>().is_ok();
        return if is_valid { Some((address, port)) } else { None };
    }

    let is_valid = text.len() <= HOST_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    if !is_valid {
        return None;
    }
    Some((name, port))
}
