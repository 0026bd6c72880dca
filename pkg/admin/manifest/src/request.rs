//! The user's settings.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use svcnet_api::types::CidrList;

use crate::distribution::Distribution;
use crate::role::Roles;

/// The user's settings. `None` selects the cluster's value or the distribution's default.
#[derive(Debug, Clone, Default)]
pub struct Request {
    pub roles: Roles,
    pub distribution: Option<Distribution>,
    pub image: ImageRef,
    /// The API servers' URLs for nodes.
    pub servers: Vec<ServerUrl>,
    pub pods: Option<CidrList>,
    pub services: Option<CidrList>,
    pub dns: Vec<IpAddr>,
    pub domain: Option<String>,
}

/// A container image, as in `registry.example.com/svcnet:0.1.0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRef(String);

impl Default for ImageRef {
    /// The name under which `images/build` packs this version.
    fn default() -> Self {
        Self(concat!("docker.io/library/svcnet:", env!("CARGO_PKG_VERSION")).to_string())
    }
}

impl FromStr for ImageRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.split('/').all(is_image_part) {
            Ok(Self(text.to_string()))
        } else {
            Err(format!(
                "{text:?} is not an image like registry.example.com/svcnet:{}",
                env!("CARGO_PKG_VERSION")
            ))
        }
    }
}

fn is_image_part(part: &str) -> bool {
    part.starts_with(|c: char| c.is_ascii_alphanumeric())
        && part
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-:@".contains(c))
}

impl fmt::Display for ImageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The address of an API server, as in `https://10.0.0.1:6443`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerUrl(String);

impl FromStr for ServerUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_server = text.parse::<http::Uri>().is_ok_and(|uri| {
            let has_host = uri.host().is_some_and(|host| !host.is_empty());
            uri.scheme_str() == Some("https") && has_host && uri.path() == "/" && uri.query().is_none()
        });
        if is_server {
            Ok(Self(text.trim_end_matches('/').to_string()))
        } else {
            Err(format!("{text:?} is not an address like https://10.0.0.1:6443"))
        }
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_and_servers_are_accepted() {
        for valid in [
            "svcnet",
            "localhost:5000/a/svcnet:v1",
            "docker.io/library/svcnet@sha256:0123",
        ] {
            assert_eq!(valid.parse::<ImageRef>().unwrap().to_string(), valid);
        }
        for invalid in ["", "a b", "a\nb: c", "/svcnet", "a//b", "-x", "\"x\""] {
            assert!(invalid.parse::<ImageRef>().is_err(), "{invalid:?}");
        }

        let url: ServerUrl = "https://[fd00::1]:6443/".parse().unwrap();
        assert_eq!(url.to_string(), "https://[fd00::1]:6443");
        for invalid in [
            "10.0.0.1:6443",
            "http://a",
            "https://a/b",
            "https://",
            "https://a?b",
            "https://a b",
        ] {
            assert!(invalid.parse::<ServerUrl>().is_err(), "{invalid:?}");
        }
    }
}
