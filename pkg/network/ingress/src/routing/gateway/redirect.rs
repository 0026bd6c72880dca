//! The RequestRedirect and URLRewrite filters, which change the URL of a request.

use anyhow::{Context as _, Result};
use http::StatusCode;
use svcnet_model::read::gateway::{self as read, PathModifier};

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
    pub(crate) fn of(spec: read::Redirect<'_>, prefix: &str) -> Result<Self> {
        let status = u16::try_from(spec.status_code)
            .ok()
            .and_then(|status| StatusCode::from_u16(status).ok())
            .context("requestRedirect.statusCode is not a valid status code")?;

        Ok(Self {
            scheme: match spec.scheme {
                Some(read::Scheme::Http) => Some(Scheme::Http),
                Some(read::Scheme::Https) => Some(Scheme::Https),
                _ => None,
            },
            host: spec.hostname.map(str::to_string),
            port: spec.port,
            path: PathChange::of(spec.path, prefix),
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
    pub(crate) fn of(modifier: Option<PathModifier<'_>>, prefix: &str) -> Option<Self> {
        match modifier? {
            PathModifier::Full(path) => Some(Self::Full(path.to_string())),
            PathModifier::Prefix(replacement) => Some(Self::Prefix {
                from: prefix.to_string(),
                to: replacement.to_string(),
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
