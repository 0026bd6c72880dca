//! The settings that annotations can make, as typed values.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};
use ipnet::IpNet;
use svcnet_api::types::ObjectKey;

use crate::routing::regex::Regex;
use crate::routing::rules::Rules;
use crate::routing::template::Template;

/// The settings of an Ingress. `None` means the value of the ConfigMap, or its default.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// More names for the hosts of the Ingress.
    pub aliases: Vec<String>,
    pub from_to_www_redirect: bool,
    pub use_regex: bool,
    pub rewrite_target: Option<Template>,

    pub app_root: Option<Template>,
    pub permanent_redirect: Redirect,
    /// Redirects to a path stay without scheme and host.
    pub relative_redirects: bool,
    pub temporal_redirect: Redirect,
    pub ssl_redirect: Option<bool>,
    pub force_ssl_redirect: Option<bool>,
    pub cors: Cors,

    pub limits: Limits,
    /// Clients outside these networks get 403. If empty, the ConfigMap applies.
    pub allowed: Vec<IpNet>,
    pub denied: Vec<IpNet>,
    /// Of the snippets for the server and for the paths.
    pub server_rules: Arc<Rules>,
    pub path_rules: Arc<Rules>,
    /// One of these checks is enough: networks, password, authentication service.
    pub satisfy_any: bool,
    pub basic_auth: BasicAuth,
    pub external_auth: ExternalAuth,
    pub client_auth: ClientAuthSettings,
    /// `enable-global-auth: "false"`
    pub no_global_auth: bool,

    pub canary: Canary,
    pub affinity: Affinity,
    pub hash_by: Option<Template>,

    pub protocol: BackendProtocol,
    /// The server name for TLS to the backend.
    pub backend_tls_name: Option<String>,
    /// A Secret with the client certificate for backends, and the CA of their certificates.
    pub backend_secret: String,
    pub verify_backend: bool,
    pub host_header: Option<Template>,
    pub request_headers: Vec<HeaderChange>,
    pub response_headers: Vec<HeaderChange>,
    /// A ConfigMap with more of them.
    pub response_headers_from: Option<ObjectKey>,
    /// Of `server-snippet`: changes to the responses of all paths of the host.
    pub server_headers: Vec<HeaderChange>,
    pub backend_urls: Option<Box<BackendUrls>>,
    /// In bytes; 0 is no limit.
    pub body_max: Option<u64>,
    pub timeouts: Timeouts,
    pub retries: Retries,
    /// `None` means the value of the ConfigMap.
    pub rate: Option<Rate>,
    /// A Service for requests without an endpoint, and for the errors in `custom_errors`.
    pub default_backend: Option<String>,
    /// Errors that the default backend replaces. If empty, the ConfigMap applies.
    pub custom_errors: Vec<StatusCode>,
    /// Errors of the backend itself are passed on.
    pub keeps_errors: bool,
    /// `enable-modsecurity`, which only matters for its rules.
    pub waf: bool,
    /// TLS connections are passed through to the backend.
    pub ssl_passthrough: bool,
    pub mirror: Mirror,
    pub no_access_log: bool,
}

/// Replacements in the redirects and cookies of a backend.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BackendUrls {
    /// The beginning of a URL.
    pub redirect_from: Option<Template>,
    pub redirect_to: Option<Template>,
    /// Both from and to.
    pub cookie_domain: Option<(Template, Template)>,
    pub cookie_path: Option<(Template, Template)>,
}

/// Copies of requests for another server.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Mirror {
    pub target: Option<Template>,
    /// `Host` of the copy, by default that of the target.
    pub host: Option<Template>,
    pub without_body: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Redirect {
    pub target: Option<Template>,
    pub code: Option<StatusCode>,
}

/// How fast a response is sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rate {
    /// Per second.
    pub kilobytes: Option<u32>,
    /// Kilobytes that are sent at full speed.
    pub after: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Cors {
    pub enabled: bool,
    /// `None` for any, and empty for none.
    pub origins: Option<Vec<String>>,
    pub methods: HeaderValue,
    pub headers: HeaderValue,
    pub exposed: Option<HeaderValue>,
    pub credentials: bool,
    pub max_age: u32,
}

impl Default for Cors {
    fn default() -> Self {
        Self {
            enabled: false,
            origins: None,
            methods: HeaderValue::from_static("GET, PUT, POST, DELETE, PATCH, OPTIONS"),
            headers: HeaderValue::from_static(
                "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization",
            ),
            exposed: None,
            credentials: true,
            max_age: 1_728_000,
        }
    }
}

/// Per client, Ingress and node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Limits {
    pub per_second: Option<u32>,
    pub per_minute: Option<u32>,
    pub connections: Option<u32>,
    /// Requests beyond the rate that may arrive at once, as a multiple of it.
    pub burst: Option<u32>,
    /// Clients without limits.
    pub exempt: Vec<IpNet>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct BasicAuth {
    pub enabled: bool,
    /// A Secret in the namespace of the Ingress.
    pub secret: String,
    pub format: AuthFormat,
    pub realm: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AuthFormat {
    /// The key `auth` holds an htpasswd file.
    #[default]
    File,
    /// Each key is a user, its value the hash.
    Map,
}

/// Certificates of clients.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientAuthSettings {
    /// A Secret with the CA certificate, `ca.crt`. If empty, clients need no certificate.
    pub secret: String,
    pub mode: ClientCertificates,
    /// Matches the subject, as in `CN=ann`.
    pub match_subject: Option<Regex>,
    /// Where clients without a valid certificate are sent.
    pub error_page: Option<String>,
    /// The backend gets the certificate.
    pub pass_certificate: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    #[default]
    Required,
    Optional,
    /// Any certificate is accepted; the backend learns whether it is valid.
    Unverified,
    Off,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ExternalAuth {
    pub url: Option<Template>,
    pub method: Option<Method>,
    pub signin: Option<Template>,
    pub signin_redirect_param: Option<String>,
    pub response_headers: Vec<HeaderName>,
    pub request_redirect: Option<Template>,
    pub request_headers: Vec<HeaderChange>,
    /// A ConfigMap with more of them.
    pub request_headers_from: Option<ObjectKey>,
    /// Responses are cached under this key, if set.
    pub cache_key: Option<Template>,
    /// By status; `None` stands for any. The first match applies.
    pub cache_durations: Option<Vec<(Option<StatusCode>, Duration)>>,
    /// Returns the cookies of the authentication service also with error responses.
    pub always_set_cookie: bool,
    /// Headers for the backend, and those of the service's response that have their values (`auth_request_set` in a snippet).
    pub copied_headers: Vec<(HeaderName, HeaderName)>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Canary {
    pub enabled: bool,
    pub header: Option<HeaderName>,
    pub value: Option<String>,
    pub pattern: Option<Regex>,
    /// Requests with the header go to the main backend, whatever their cookies say.
    pub pattern_is_invalid: bool,
    pub cookie: Option<String>,
    pub weight: u32,
    pub weight_total: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Affinity {
    pub enabled: bool,
    pub cookie: Option<String>,
    pub path: Option<String>,
    pub domain: Option<String>,
    pub same_site: Option<String>,
    pub secure: Option<bool>,
    pub max_age: Option<u64>,
    pub expires: Option<u64>,
    /// The cookie does not pin a client to a canary.
    pub ignores_canary: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum BackendProtocol {
    #[default]
    Http,
    Https,
    Grpc,
    Grpcs,
    /// The same as the client's connection.
    Auto,
}

#[derive(Debug, Clone, PartialEq)]
pub struct HeaderChange {
    pub name: HeaderName,
    pub action: HeaderAction,
}

#[derive(Debug, Clone, PartialEq)]
pub enum HeaderAction {
    Set(Template),
    /// Only for successful responses and redirects, as nginx's `add_header` without `always`.
    AddOnSuccess(Template),
    Add(Template),
    Remove,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Timeouts {
    pub connect: Option<Duration>,
    /// Between two writes.
    pub send: Option<Duration>,
    /// Between two reads.
    pub read: Option<Duration>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Retries {
    /// Default: errors and timeouts.
    pub on: Option<RetryOn>,
    pub tries: Option<u32>,
    pub timeout: Option<Duration>,
    /// The pause between attempts. With it, an endpoint may be tried again, and `timeout` also ends an attempt.
    pub backoff: Option<Duration>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct RetryOn {
    pub error: bool,
    pub timeout: bool,
    pub non_idempotent: bool,
    pub statuses: Vec<StatusCode>,
}

impl RetryOn {
    /// Where neither an annotation nor the ConfigMap says otherwise.
    pub fn usual() -> Self {
        Self {
            error: true,
            timeout: true,
            ..Self::default()
        }
    }
}
