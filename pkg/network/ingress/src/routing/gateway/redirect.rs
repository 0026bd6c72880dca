//! The RequestRedirect and URLRewrite filters, which change the URL of a request.

use http::StatusCode;
use serde_json::Value;
use svcnet_api::Fields;

use crate::routing::path::escape;
use crate::routing::request::{Request, Scheme, without_port};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    pub scheme: Option<Scheme>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub path: Option<PathChange>,
    pub status: StatusCode,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathChange {
    Full(String),
    /// Replaces the matched prefix, which has no trailing slash.
    Prefix {
        from: String,
        to: String,
    },
}

impl Redirect {
    pub(crate) fn of(given: &Value, prefix: &str) -> Result<Self, String> {
        let status = given["statusCode"].as_u64().unwrap_or(302);
        let status = u16::try_from(status)
            .ok()
            .and_then(|status| StatusCode::from_u16(status).ok());
        Ok(Self {
            scheme: match given.text("scheme") {
                "http" => Some(Scheme::Http),
                "https" => Some(Scheme::Https),
                _ => None,
            },
            host: given["hostname"].as_str().map(str::to_string),
            port: given["port"].as_u64().and_then(|port| u16::try_from(port).ok()),
            path: PathChange::of(&given["path"], prefix),
            status: status.ok_or("requestRedirect.statusCode is not a valid status code")?,
        })
    }

    /// The value of `Location`. `path` is the normalised path, and `port` is the listener's port.
    pub fn location(&self, request: &Request<'_>, path: &str, port: u16) -> String {
        let scheme = self.scheme.unwrap_or(request.scheme);
        let host = self
            .host
            .as_deref()
            .unwrap_or_else(|| without_port(request.public_host()));
        // Use the scheme's default port if only the scheme changes, or if a proxy terminates TLS.
        let own = Some(port).filter(|port| self.scheme.is_none() && ![80, 443].contains(port));
        let port = self.port.or(own);
        let port = port.filter(|port| *port != scheme.port());
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        let uri = match &self.path {
            Some(change) => change.apply(path, request.query()),
            None => request.uri.to_string(),
        };
        format!("{scheme}://{host}{port}{uri}")
    }
}

impl PathChange {
    pub(crate) fn of(given: &Value, prefix: &str) -> Option<Self> {
        match given.text("type") {
            "ReplaceFullPath" => Some(Self::Full(given.text("replaceFullPath").to_string())),
            "ReplacePrefixMatch" => Some(Self::Prefix {
                from: prefix.to_string(),
                to: given.text("replacePrefixMatch").to_string(),
            }),
            _ => None,
        }
    }

    /// Path and query after the change.
    pub fn apply(&self, path: &str, query: Option<&str>) -> String {
        let changed = match self {
            Self::Full(path) => path.clone(),
            Self::Prefix { from, to } => {
                let rest = path.strip_prefix(from.as_str()).unwrap_or(path);
                if rest.is_empty() {
                    to.clone()
                } else {
                    format!("{}{}", to.trim_end_matches('/'), escape(rest))
                }
            }
        };
        let slash = if changed.starts_with('/') { "" } else { "/" };
        match query {
            Some(query) => format!("{slash}{changed}?{query}"),
            None => format!("{slash}{changed}"),
        }
    }
}
