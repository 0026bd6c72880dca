//! Settings for all Ingresses, which annotations override. They come from the ConfigMap of ingress-nginx.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use ipnet::IpNet;
use svcnet_api::types::ObjectKey;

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
    /// `None` for all.
    pub trusted: Option<Vec<IpNet>>,
    pub use_proxy_protocol: bool,
    /// Accepts headers with `_` in their names.
    pub underscores: bool,
    pub ssl_redirect: bool,
    pub force_ssl_redirect: bool,
    pub hsts: Hsts,
    /// In bytes; 0 is no limit.
    pub body_max: u64,
    pub connect_timeout: Duration,
    pub send_timeout: Duration,
    pub read_timeout: Duration,
    pub limit_status: StatusCode,
    /// Responses that the default backend replaces.
    pub custom_errors: Vec<StatusCode>,
    /// `ssl-passthrough` has an effect. A flag of ingress-nginx, and off there too.
    pub ssl_passthrough: bool,
    /// The headers that `custom-headers` may set.
    pub allowed_response_headers: Vec<HeaderName>,
    /// For Ingresses without an `auth-url`.
    pub global_auth: ExternalAuth,
    /// Why `global_auth` cannot be served. The paths that need it are closed.
    pub global_auth_error: Option<String>,
    pub restrictions: Restrictions,
    pub headers: Headers,
    pub redirect_status: StatusCode,
    /// Beginnings of paths without authentication, and without redirects to HTTPS.
    pub no_auth: Vec<String>,
    pub no_https_redirect: Vec<String>,
    pub limit_connections_status: StatusCode,
    /// Annotations may have snippets.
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
    /// Their contents.
    pub response: Arc<[HeaderChange]>,
    pub request: Arc<[HeaderChange]>,
    /// Removed from responses of backends.
    pub hidden: Vec<HeaderName>,
    /// The header `Server` of backends is passed on.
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
    /// Besides `text/html`; `*` for all.
    pub types: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TlsOptions {
    /// Not TLS 1.2.
    pub only_latest: bool,
    pub http2: bool,
    /// Clients that ask for an unknown host get no certificate.
    pub refuses_unknown: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientTimeouts {
    /// For the head of a request.
    pub head: Duration,
    /// Between two reads of a body.
    pub body: Duration,
    /// Between two requests. Zero closes connections after one.
    pub idle: Duration,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct AccessLogOptions {
    pub disabled: bool,
    /// URIs that are not logged.
    pub skipped: Vec<Pattern>,
    /// `None` for the format of ingress-nginx.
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
const COMPRESSED_TYPES: &str = "application/atom+xml application/javascript application/x-javascript application/json \
    application/rss+xml application/vnd.ms-fontobject application/x-font-ttf application/x-web-app-manifest+json \
    application/xhtml+xml application/xml font/opentype image/svg+xml image/x-icon text/css text/javascript text/plain \
    text/x-component";

/// Certificate authorities request these over HTTP and without a password.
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
        let trusted = self.trusted.as_ref();
        trusted.is_none_or(|networks| networks.iter().any(|network| network.contains(&proxy)))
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
            types: words(COMPRESSED_TYPES),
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
        let subdomains = if self.subdomains {
            "; includeSubDomains"
        } else {
            ""
        };
        let preload = if self.preload { "; preload" } else { "" };
        let value = format!("max-age={}{subdomains}{preload}", self.max_age);
        self.enabled.then(|| value.parse().ok()).flatten()
    }
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_string).collect()
}
