//! The RequestRedirect and URLRewrite filters, which change the URL of a request.

use anyhow::{Context as _, Result};
use http::StatusCode;
use serde_json::Value;
use svcnet_model::Fields;

use super::fields::OptionalFields as _;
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
    pub(crate) fn of(spec: &Value, prefix: &str) -> Result<Self> {
        let status = spec.optional_u64("statusCode").unwrap_or(302);
        let status = u16::try_from(status)
            .ok()
            .and_then(|status| StatusCode::from_u16(status).ok())
            .context("requestRedirect.statusCode is not a valid status code")?;

        Ok(Self {
            scheme: match spec.text("scheme") {
                "http" => Some(Scheme::Http),
                "https" => Some(Scheme::Https),
                _ => None,
            },
            host: spec.optional_text("hostname").map(str::to_string),
            port: spec
                .optional_u64("port")
                .and_then(|port| u16::try_from(port).ok()),
            path: PathChange::of(spec.child("path"), prefix),
            status,
        })
    }

    /// The value of `Location`. `path` is the normalised path, and `port` is the listener's port.
    pub fn location(&self, request: &Request<'_>, path: &str, port: u16) -> String {
        let scheme = self.scheme.unwrap_or(request.scheme);
        let host = self
            .host
            .as_deref()
            .unwrap_or_else(|| without_port(request.public_host()));

        let port = match self.port {
            Some(port) => port,
            // Use the scheme's default port if only the scheme changes, or if a proxy terminates TLS.
            None if self.scheme.is_some() || [80, 443].contains(&port) => scheme.port(),
            None => port,
        };
        let port = if port == scheme.port() {
            String::new()
        } else {
            format!(":{port}")
        };

        let uri = match &self.path {
            Some(change) => change.apply(path, request.query()),
            None => request.uri.to_string(),
        };
        format!("{scheme}://{host}{port}{uri}")
    }
}

impl PathChange {
    pub(crate) fn of(spec: &Value, prefix: &str) -> Option<Self> {
        match spec.text("type") {
            "ReplaceFullPath" => Some(Self::Full(spec.text("replaceFullPath").to_string())),
            "ReplacePrefixMatch" => Some(Self::Prefix {
                from: prefix.to_string(),
                to: spec.text("replacePrefixMatch").to_string(),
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
