//! The ExternalAuth filter (GEP-1494): a service authorizes each request before it is forwarded.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use http::HeaderName;
use http::uri::PathAndQuery;
use svcnet_model::read::gateway as read;

use super::backend_ref::{BackendRef, header_name};
use crate::routing::backend_tls::BackendTls;
use crate::routing::settings::{HeaderChange, Settings};
use crate::routing::table::Backend;

/// The filter as a rule declares it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AuthFilter {
    pub(crate) backend: BackendRef,
    pub(crate) protocol: AuthProtocol,
    /// The request headers that the service receives. An empty list means all for gRPC, and only the
    /// mandatory ones for HTTP.
    pub(crate) request_headers: Vec<HeaderName>,
    /// The size limit of a forwarded body; 0 if the service receives no body.
    pub(crate) body_bytes_max: usize,
    /// The changes of a RequestHeaderModifier that follows this filter.
    pub(crate) later_changes: Vec<HeaderChange>,
}

/// Equality is reflexive, because the backend has no mirrors, whose shares are floating-point numbers.
impl Eq for AuthFilter {}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AuthProtocol {
    Http {
        /// The prefix is empty, or starts with a slash and does not end with one.
        path_prefix: String,
        /// The response headers that the backend receives; empty for all.
        response_headers: Vec<HeaderName>,
    },
    Grpc,
}

/// The filter with its resolved service.
#[derive(Debug, PartialEq)]
pub(crate) struct Authorizer {
    pub(crate) filter: Arc<AuthFilter>,
    pub(crate) backend: Arc<Backend>,
    /// The TLS settings from a BackendTLSPolicy.
    pub(crate) tls: Option<BackendTls>,
    /// The protocol of connections to the service.
    pub(crate) settings: Settings,
}

impl AuthFilter {
    pub(crate) fn of(spec: read::ExternalAuth<'_>) -> Result<Self> {
        let protocol = match spec.protocol() {
            Some(read::AuthProtocol::Http) => AuthProtocol::Http {
                path_prefix: path_prefix(spec.path_prefix())?,
                response_headers: header_names(spec.allowed_response_headers())
                    .context("externalAuth.http.allowedResponseHeaders")?,
            },
            Some(read::AuthProtocol::Grpc) => AuthProtocol::Grpc,
            _ => bail!("externalAuth.protocol must be HTTP or GRPC"),
        };

        let request_headers = header_names(spec.allowed_headers()).context("externalAuth: allowedHeaders")?;
        let body_bytes_max = spec
            .body_bytes_max()
            .context("externalAuth.forwardBody.maxSize must be from 0 to 65535")?;

        Ok(Self {
            backend: BackendRef::of(spec.backend()),
            protocol,
            request_headers,
            body_bytes_max: body_bytes_max.into(),
            later_changes: Vec::new(),
        })
    }
}

fn header_names<'a>(names: impl Iterator<Item = &'a str>) -> Result<Vec<HeaderName>> {
    names.map(header_name).collect()
}

fn path_prefix(text: &str) -> Result<String> {
    let trimmed = text.trim_matches('/');
    if trimmed.is_empty() {
        return Ok(String::new());
    }

    let prefix = format!("/{trimmed}");
    let is_path = prefix.parse::<PathAndQuery>().is_ok() && !prefix.contains(['?', '#']);
    ensure!(is_path, "externalAuth.http.path: {text:?} is not a path");
    Ok(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_joins_a_path_with_one_slash() {
        for (text, expected) in [("", ""), ("/", ""), ("auth", "/auth"), ("/a/b/", "/a/b")] {
            assert_eq!(path_prefix(text).unwrap(), expected);
        }
        for text in ["/a b", "/a?b", "/a#b", "/a\r\nHost: b"] {
            assert!(path_prefix(text).is_err(), "{text}");
        }
    }
}
