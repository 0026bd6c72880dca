//! Settings for all Ingresses, which annotations override. They come from the ConfigMap of ingress-nginx.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use ipnet::IpNet;
use svcnet_model::types::ObjectKey;

use crate::routing::finding::Finding;
use crate::routing::log_format::LogFormat;
use crate::routing::settings::{ExternalAuth, HeaderChange, Rate, Retries};

pub use crate::routing::restrictions::{Pattern, Restrictions};

#[derive(Debug, Clone, PartialEq)]
pub struct Defaults {
    /// Trusts `X-Forwarded-*` headers from `trusted` proxies.
    pub use_forwarded_headers: bool,
    /// Takes the client's address from the header `forwarded_for` of `trusted` proxies.
    pub enable_real_ip: bool,
    pub forwarded_for: HeaderName,
    /// The networks of trusted proxies; `None` trusts all.
    pub trusted: Option<Vec<IpNet>>,
    pub use_proxy_protocol: bool,
    /// Accepts headers with `_` in their names.
    pub underscores: bool,
    pub ssl_redirect: bool,
    pub force_ssl_redirect: bool,
    pub hsts: Hsts,
    /// The maximum request body size in bytes; 0 means unlimited.
    pub body_max: u64,
    pub connect_timeout: Duration,
    pub send_timeout: Duration,
    pub read_timeout: Duration,
    pub limit_status: StatusCode,
    /// Responses that the default backend replaces.
    pub custom_errors: Vec<StatusCode>,
    /// Whether `ssl-passthrough` is enabled. In ingress-nginx this is a flag, which is also off by default.
    pub ssl_passthrough: bool,
    /// The headers that `custom-headers` may set.
    pub allowed_response_headers: Vec<HeaderName>,
    /// The authentication service for Ingresses without an `auth-url`.
    pub global_auth: ExternalAuth,
    /// Why `global_auth` cannot be served. The paths that need it are closed.
    pub global_auth_error: Option<String>,
    pub restrictions: Restrictions,
    pub headers: Headers,
    pub redirect_status: StatusCode,
    /// Path prefixes that are exempt from authentication, and from HTTPS redirects.
    pub no_auth: Vec<String>,
    pub no_https_redirect: Vec<String>,
    pub limit_connections_status: StatusCode,
    /// Whether snippet annotations are allowed.
    pub snippets: bool,
    pub retries: Retries,
    pub rate: Rate,
    pub gzip: Compression,
    pub brotli: Compression,
    pub tls: TlsOptions,
    pub client_timeouts: ClientTimeouts,
    pub access_log: AccessLogOptions,
    /// The options that are not served, and how svcnet treats them.
    pub findings: Vec<Finding>,
}

/// Changes to the headers of all requests and responses.
#[derive(Debug, Clone, PartialEq)]
pub struct Headers {
    /// ConfigMaps with headers for responses and for requests to backends.
    pub response_from: Option<ObjectKey>,
    pub request_from: Option<ObjectKey>,
    /// The contents of these ConfigMaps.
    pub response: Arc<[HeaderChange]>,
    pub request: Arc<[HeaderChange]>,
    /// Headers to remove from backend responses.
    pub hidden: Vec<HeaderName>,
    /// Whether the backend's `Server` header is passed on.
    pub keeps_server: bool,
    /// `X-Forwarded-For` starts with the addresses that the client sent.
    pub appends_forwarded_for: bool,
    /// Backends get `X-Original-Uri`.
    pub original_uri: bool,
    /// Requests without `X-Request-ID` get one.
    pub generates_id: bool,
}

/// Compression of responses, as nginx does it.
#[derive(Debug, Clone, PartialEq)]
pub struct Compression {
    pub enabled: bool,
    pub level: u32,
    /// Shorter responses are not compressed.
    pub min_length: u64,
    /// The content types to compress in addition to `text/html`; `*` for all.
    pub types: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TlsOptions {
    /// Whether only TLS 1.3 is accepted.
    pub only_latest: bool,
    pub http2: bool,
    /// Whether handshakes for unknown hosts are rejected.
    pub refuses_unknown: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientTimeouts {
    /// The timeout for the request head.
    pub head: Duration,
    /// The timeout between two reads of a body.
    pub body: Duration,
    /// The idle timeout between requests. Zero disables keep-alive.
    pub idle: Duration,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct AccessLogOptions {
    pub disabled: bool,
    /// URIs that are not logged.
    pub skipped: Vec<Pattern>,
    /// A custom format; `None` for the default of ingress-nginx.
    pub format: Option<Arc<LogFormat>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hsts {
    pub enabled: bool,
    pub max_age: u64,
    pub subdomains: bool,
    pub preload: bool,
}

/// The types that ingress-nginx compresses by default.
const COMPRESSED_TYPES: &[&str] = &[
    "application/atom+xml",
    "application/javascript",
    "application/x-javascript",
    "application/json",
    "application/rss+xml",
    "application/vnd.ms-fontobject",
    "application/x-font-ttf",
    "application/x-web-app-manifest+json",
    "application/xhtml+xml",
    "application/xml",
    "font/opentype",
    "image/svg+xml",
    "image/x-icon",
    "text/css",
    "text/javascript",
    "text/plain",
    "text/x-component",
];

/// The path of ACME challenges, which certificate authorities fetch over HTTP and without a password.
const ACME: &str = "/.well-known/acme-challenge";

impl Default for Defaults {
    fn default() -> Self {
        Self {
            use_forwarded_headers: false,
            enable_real_ip: false,
            forwarded_for: HeaderName::from_static("x-forwarded-for"),
            trusted: None,
            use_proxy_protocol: false,
            underscores: false,
            ssl_redirect: true,
            force_ssl_redirect: false,
            hsts: Hsts {
                enabled: true,
                max_age: 31_536_000,
                subdomains: true,
                preload: false,
            },
            body_max: 0,
            connect_timeout: Duration::from_secs(5),
            send_timeout: Duration::from_secs(60),
            read_timeout: Duration::from_secs(60),
            limit_status: StatusCode::SERVICE_UNAVAILABLE,
            custom_errors: Vec::new(),
            ssl_passthrough: false,
            allowed_response_headers: Vec::new(),
            global_auth: ExternalAuth::default(),
            global_auth_error: None,
            restrictions: Restrictions::default(),
            headers: Headers::default(),
            redirect_status: StatusCode::PERMANENT_REDIRECT,
            no_auth: vec![ACME.to_string()],
            no_https_redirect: vec![ACME.to_string()],
            limit_connections_status: StatusCode::SERVICE_UNAVAILABLE,
            snippets: true,
            retries: Retries::default(),
            rate: Rate::default(),
            gzip: Compression::off(1, 256),
            brotli: Compression::off(4, 20),
            tls: TlsOptions::default(),
            client_timeouts: ClientTimeouts::default(),
            access_log: AccessLogOptions::default(),
            findings: Vec::new(),
        }
    }
}

impl Defaults {
    pub fn trusts(&self, proxy: std::net::IpAddr) -> bool {
        self.trusted
            .as_ref()
            .is_none_or(|networks| networks.iter().any(|network| network.contains(&proxy)))
    }
}

impl Default for Headers {
    fn default() -> Self {
        Self {
            response_from: None,
            request_from: None,
            response: Arc::default(),
            request: Arc::default(),
            hidden: Vec::new(),
            keeps_server: false,
            appends_forwarded_for: false,
            original_uri: false,
            generates_id: true,
        }
    }
}

impl Compression {
    fn off(level: u32, min_length: u64) -> Self {
        Self {
            enabled: false,
            level,
            min_length,
            types: COMPRESSED_TYPES.iter().copied().map(String::from).collect(),
        }
    }
}

impl Default for TlsOptions {
    fn default() -> Self {
        Self {
            only_latest: false,
            http2: true,
            refuses_unknown: false,
        }
    }
}

impl Default for ClientTimeouts {
    fn default() -> Self {
        Self {
            head: Duration::from_secs(60),
            body: Duration::from_secs(60),
            idle: Duration::from_secs(75),
        }
    }
}

impl Hsts {
    /// The value of `Strict-Transport-Security`.
    pub fn header(self) -> Option<HeaderValue> {
        if !self.enabled {
            return None;
        }

        let subdomains = if self.subdomains {
            "; includeSubDomains"
        } else {
            ""
        };
        let preload = if self.preload { "; preload" } else { "" };
        format!("max-age={}{subdomains}{preload}", self.max_age)
            .parse()
            .ok()
    }
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_string).collect()
}
