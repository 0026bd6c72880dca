//! The typed settings that annotations configure.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};
use ipnet::IpNet;
use svcnet_model::types::ObjectKey;

use crate::routing::regex::Regex;
use crate::routing::rules::Rules;
use crate::routing::template::Template;

/// The settings of an Ingress. `None` means the value of the ConfigMap, or its default.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// Additional names for the hosts of the Ingress.
    pub aliases: Vec<String>,
    pub from_to_www_redirect: bool,
    pub use_regex: bool,
    pub rewrite_target: Option<Template>,

    pub app_root: Option<Template>,
    pub permanent_redirect: Redirect,
    /// Whether redirects to a path omit the scheme and host.
    pub relative_redirects: bool,
    pub temporal_redirect: Redirect,
    pub ssl_redirect: Option<bool>,
    pub force_ssl_redirect: Option<bool>,
    pub cors: Cors,

    pub limits: Limits,
    /// Clients outside these networks get 403. If empty, the ConfigMap applies.
    pub allowed: Vec<IpNet>,
    pub denied: Vec<IpNet>,
    /// The rules of the server snippet and of the path snippet.
    pub server_rules: Arc<Rules>,
    pub path_rules: Arc<Rules>,
    /// Whether any one check is sufficient: source range, password or authentication service.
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
    /// A ConfigMap with additional response headers.
    pub response_headers_from: Option<ObjectKey>,
    /// The header changes of `server-snippet`, which apply to the responses of all paths of the host.
    pub server_headers: Vec<HeaderChange>,
    pub backend_urls: Option<Box<BackendUrls>>,
    /// The maximum request body size in bytes; 0 means unlimited.
    pub body_max: Option<u64>,
    pub timeouts: Timeouts,
    pub retries: Retries,
    /// `None` means the value of the ConfigMap.
    pub rate: Option<Rate>,
    /// A Service for requests without an endpoint, and for the errors in `custom_errors`.
    pub default_backend: Option<String>,
    /// Errors that the default backend replaces. If empty, the ConfigMap applies.
    pub custom_errors: Vec<StatusCode>,
    /// Whether the backend's own error responses are passed on.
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
    /// The URL prefix to replace.
    pub redirect_from: Option<Template>,
    pub redirect_to: Option<Template>,
    /// The old and the new value.
    pub cookie_domain: Option<(Template, Template)>,
    pub cookie_path: Option<(Template, Template)>,
}

/// A server that receives copies of requests.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Mirror {
    pub target: Option<Template>,
    /// The `Host` header of the copy; by default, the target's host.
    pub host: Option<Template>,
    pub without_body: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Redirect {
    pub target: Option<Template>,
    pub code: Option<StatusCode>,
}

/// The bandwidth limit of a response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rate {
    /// The limit in kilobytes per second.
    pub kilobytes: Option<u32>,
    /// Kilobytes that are sent at full speed.
    pub after: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Cors {
    pub enabled: bool,
    /// The allowed origins: `None` allows any, and an empty list allows none.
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
                "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,\
                 Range,Authorization",
            ),
            exposed: None,
            credentials: true,
            max_age: 1_728_000,
        }
    }
}

/// Limits per client, Ingress and node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Limits {
    pub per_second: Option<u32>,
    pub per_minute: Option<u32>,
    pub connections: Option<u32>,
    /// The burst size, as a multiple of the rate.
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

/// Settings for client certificate authentication.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientAuthSettings {
    /// A Secret with the CA certificate, `ca.crt`. If empty, clients need no certificate.
    pub secret: String,
    pub mode: ClientCertificates,
    /// Matches the subject, as in `CN=ann`.
    pub match_subject: Option<Regex>,
    /// Where clients without a valid certificate are sent.
    pub error_page: Option<String>,
    /// Whether the certificate is passed to the backend.
    pub pass_certificate: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    #[default]
    Required,
    Optional,
    /// Any certificate is accepted, and the backend is told whether it is valid.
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
    /// A ConfigMap with additional request headers.
    pub request_headers_from: Option<ObjectKey>,
    /// Responses are cached under this key, if set.
    pub cache_key: Option<Template>,
    /// Cache durations by status; `None` matches any status. The first match applies.
    pub cache_durations: Option<Vec<(Option<StatusCode>, Duration)>>,
    /// Returns the cookies of the authentication service also with error responses.
    pub always_set_cookie: bool,
    /// Headers for the backend, each with the authentication response header that supplies its value
    /// (`auth_request_set` in a snippet).
    pub copied_headers: Vec<(HeaderName, HeaderName)>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Canary {
    pub enabled: bool,
    pub header: Option<HeaderName>,
    pub value: Option<String>,
    pub pattern: Option<Regex>,
    /// If set, requests with the header go to the main backend, regardless of their cookies.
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
    /// Uses the same scheme as the client's connection.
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
    /// The timeout between two writes.
    pub send: Option<Duration>,
    /// The timeout between two reads.
    pub read: Option<Duration>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Retries {
    /// The retry conditions; by default, errors and timeouts.
    pub on: Option<RetryOn>,
    pub tries: Option<u32>,
    pub timeout: Option<Duration>,
    /// The delay between attempts. If set, the same endpoint may be retried, and `timeout` also aborts an
    /// attempt.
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
    /// The default conditions, unless an annotation or the ConfigMap overrides them.
    pub fn usual() -> Self {
        Self {
            error: true,
            timeout: true,
            ..Self::default()
        }
    }
}
