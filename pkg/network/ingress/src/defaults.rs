//! The ConfigMap `ingress-nginx/ingress-nginx-controller`: defaults for all Ingresses, which annotations override.

mod options;
mod restrictions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use ipnet::IpNet;
use svcnet_api::types::ObjectKey;

use crate::annotations::keys::{auth_snippet, set_cache_durations};
use crate::annotations::values::{
    boolean, cookie, errors, header_name, limit, list, method, networks, number, object, owned,
    redirect_code, retry_on, seconds, size, target, template,
};
use crate::annotations::{Effect, Finding, service_url};
use crate::log_format::{Escaping, LogFormat};
use crate::settings::{ExternalAuth, HeaderChange, Rate, Retries, RetryOn};

pub use restrictions::{Pattern, Restrictions};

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

/// The types that ingress-nginx compresses by default.
const COMPRESSED_TYPES: &str = "application/atom+xml application/javascript application/x-javascript application/json \
    application/rss+xml application/vnd.ms-fontobject application/x-font-ttf application/x-web-app-manifest+json \
    application/xhtml+xml application/xml font/opentype image/svg+xml image/x-icon text/css text/javascript text/plain \
    text/x-component";
/// Certificate authorities request these over HTTP and without a password.
const ACME: &str = "/.well-known/acme-challenge";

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

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_string).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hsts {
    pub enabled: bool,
    pub max_age: u64,
    pub subdomains: bool,
    pub preload: bool,
}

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
    /// Reads the ConfigMap.
    pub fn parse(data: &BTreeMap<String, String>) -> Self {
        let mut defaults = Self::default();
        for (key, value) in data {
            let value = value.trim();
            let set = match key.strip_prefix("global-auth-") {
                Some(name) => defaults.set_global_auth(name, value).map(|()| Effect::Served),
                None => match defaults.restrictions.set(key, value) {
                    Some(restriction) => restriction.map(|()| Effect::Served),
                    None => defaults.set(key, value, data),
                },
            };
            let effect = set.unwrap_or_else(|reason| {
                // Without a cache, each request is authorized by the service.
                if key.starts_with("global-auth-") && !key.starts_with("global-auth-cache-") {
                    defaults.global_auth_error = Some(format!("{key}: {reason}"));
                    defaults.refuse(key, format!("{reason}; paths that need it get 503"));
                }
                if key == "proxy-real-ip-cidr" {
                    defaults.refuse(key, format!("{reason}; no proxy is trusted"));
                }
                let restriction = defaults
                    .restrictions
                    .refused
                    .iter()
                    .find(|finding| finding.name == *key);
                restriction.map_or_else(
                    || Effect::refused(reason, false),
                    |finding| finding.effect.clone(),
                )
            });
            if effect != Effect::Served {
                let name = key.clone();
                defaults.findings.push(Finding { name, effect });
            }
        }
        defaults
    }

    /// Reports an unsupported option whose absence may give clients more access than intended.
    fn refuse(&mut self, key: &str, reason: String) {
        self.restrictions.refused.push(Finding {
            name: key.to_string(),
            effect: Effect::refused(reason, false),
        });
    }

    /// Keys of the same names as annotations, after `auth-`.
    fn set_global_auth(&mut self, name: &str, value: &str) -> Result<(), String> {
        let auth = &mut self.global_auth;
        if value.is_empty() {
            return Ok(());
        }
        match name {
            "url" => {
                auth.url = target(value)?;
                auth.url.as_ref().map_or(Ok(()), service_url)?;
            }
            "method" => auth.method = Some(method(value)?),
            "signin" => auth.signin = target(value)?,
            "signin-redirect-param" => auth.signin_redirect_param = cookie(value)?,
            "response-headers" => auth.response_headers = list(value, header_name)?,
            "request-redirect" => auth.request_redirect = template(value)?,
            "snippet" => auth.request_headers = auth_snippet(value)?,
            "always-set-cookie" => auth.always_set_cookie = boolean(value)?,
            "cache-key" => auth.cache_key = template(value)?,
            "cache-duration" => set_cache_durations(auth, value)?,
            _ => return Err("not supported".to_string()),
        }
        Ok(())
    }

    /// `data` are all options, some of which belong together.
    fn set(&mut self, key: &str, value: &str, data: &BTreeMap<String, String>) -> Result<Effect, String> {
        match key {
            "use-forwarded-headers" => self.use_forwarded_headers = boolean(value)?,
            "enable-real-ip" => self.enable_real_ip = boolean(value)?,
            "forwarded-for-header" => self.forwarded_for = header_name(value)?,
            "proxy-real-ip-cidr" => {
                // An invalid value must not let clients pass as proxies.
                self.trusted = Some(Vec::new());
                self.trusted = Some(networks(value)?).filter(|networks| !networks.is_empty());
            }
            "use-proxy-protocol" => self.use_proxy_protocol = boolean(value)?,
            "enable-underscores-in-headers" => self.underscores = boolean(value)?,
            "ssl-redirect" => self.ssl_redirect = boolean(value)?,
            "force-ssl-redirect" => self.force_ssl_redirect = boolean(value)?,
            "http-redirect-code" => {
                self.redirect_status = redirect_code(value)?.unwrap_or(self.redirect_status);
            }
            "no-auth-locations" => self.no_auth = list(value, path_start)?,
            "no-tls-redirect-locations" => self.no_https_redirect = list(value, path_start)?,
            "hsts" => self.hsts.enabled = boolean(value)?,
            "hsts-max-age" => self.hsts.max_age = number(value)?,
            "hsts-include-subdomains" => self.hsts.subdomains = boolean(value)?,
            "hsts-preload" => self.hsts.preload = boolean(value)?,
            "proxy-body-size" => self.body_max = size(value)?,
            "proxy-connect-timeout" => self.connect_timeout = seconds(value)?,
            "proxy-send-timeout" => self.send_timeout = seconds(value)?,
            "proxy-read-timeout" => self.read_timeout = seconds(value)?,
            "client-header-timeout" => self.client_timeouts.head = seconds(value)?,
            "client-body-timeout" => self.client_timeouts.body = seconds(value)?,
            "keep-alive" => self.client_timeouts.idle = seconds(value)?,
            "limit-rate" => self.rate.kilobytes = limit(value)?,
            "limit-rate-after" => self.rate.after = number(value)?,
            "global-allowed-response-headers" => self.allowed_response_headers = list(value, header_name)?,
            "enable-ssl-passthrough" => self.ssl_passthrough = boolean(value)?,
            "allow-snippet-annotations" => self.snippets = boolean(value)?,
            "custom-http-errors" => self.custom_errors = errors(value)?,
            "limit-req-status-code" => self.limit_status = error(value)?,
            "limit-conn-status-code" => self.limit_connections_status = error(value)?,
            _ => return self.set_transfer(key, value, data),
        }
        Ok(Effect::Served)
    }

    /// Options about headers, retries, compression, TLS and the access log.
    fn set_transfer(
        &mut self,
        key: &str,
        value: &str,
        data: &BTreeMap<String, String>,
    ) -> Result<Effect, String> {
        match key {
            "add-headers" => self.headers.response_from = config_map(value)?,
            "proxy-set-headers" => self.headers.request_from = config_map(value)?,
            "hide-headers" => self.headers.hidden = list(value, header_name)?,
            "allow-backend-server-header" => self.headers.keeps_server = boolean(value)?,
            "compute-full-forwarded-for" => self.headers.appends_forwarded_for = boolean(value)?,
            "proxy-add-original-uri-header" => self.headers.original_uri = boolean(value)?,
            "generate-request-id" => self.headers.generates_id = boolean(value)?,
            "proxy-next-upstream" => {
                let repeats = self.retries.on.as_ref().is_some_and(|on| on.non_idempotent);
                self.retries.on = retry_on(value)?;
                self.retries
                    .on
                    .iter_mut()
                    .for_each(|on| on.non_idempotent |= repeats);
            }
            "proxy-next-upstream-timeout" => {
                self.retries.timeout = Some(seconds(value)?).filter(|timeout| !timeout.is_zero());
            }
            "proxy-next-upstream-tries" => self.retries.tries = Some(number(value)?),
            "retry-non-idempotent" => {
                let on = self.retries.on.get_or_insert_with(RetryOn::usual);
                on.non_idempotent |= boolean(value)?;
            }
            "use-gzip" => self.gzip.enabled = boolean(value)?,
            "gzip-level" => self.gzip.level = number::<u32>(value)?.clamp(1, 9),
            "gzip-min-length" => self.gzip.min_length = number(value)?,
            "gzip-types" => self.gzip.types = words(value),
            "gzip-disable" => return Ok(Effect::WithoutEffect("current browsers read gzip".to_string())),
            "enable-brotli" => self.brotli.enabled = boolean(value)?,
            "brotli-level" => self.brotli.level = number::<u32>(value)?.min(11),
            "brotli-min-length" => self.brotli.min_length = number(value)?,
            "brotli-types" => self.brotli.types = words(value),
            "use-http2" => self.tls.http2 = boolean(value)?,
            "ssl-reject-handshake" => self.tls.refuses_unknown = boolean(value)?,
            "ssl-protocols" => return self.set_protocols(value),
            "disable-access-log" | "disable-http-access-log" => self.access_log.disabled |= boolean(value)?,
            "skip-access-log-urls" => self.access_log.skipped = list(value, Pattern::parse)?,
            "log-format-escape-json" | "log-format-escape-none" => _ = boolean(value)?,
            "log-format-upstream" => {
                let is_set = |key: &str| {
                    data.get(key)
                        .is_some_and(|value| boolean(value.trim()) == Ok(true))
                };
                let escaping = if is_set("log-format-escape-none") {
                    Escaping::None
                } else if is_set("log-format-escape-json") {
                    Escaping::Json
                } else {
                    Escaping::Default
                };
                let format = LogFormat::parse(value, escaping)?;
                self.access_log.format = (!value.is_empty()).then(|| Arc::new(format));
            }
            "bind-address" if !value.is_empty() => {
                let reason = "nodes listen on all of their addresses";
                self.refuse(key, reason.to_string());
                return Err(reason.to_string());
            }
            _ => return Ok(options::other(key, value)),
        }
        Ok(Effect::Served)
    }

    fn set_protocols(&mut self, value: &str) -> Result<Effect, String> {
        let names = words(value);
        let has = |name: &str| names.iter().any(|given| given == name);
        if !has("TLSv1.2") && !has("TLSv1.3") {
            return Err("TLS 1.2 and 1.3 are served".to_string());
        }
        self.tls.only_latest = !has("TLSv1.2");
        match names
            .iter()
            .find(|name| !["TLSv1.2", "TLSv1.3"].contains(&name.as_str()))
        {
            Some(old) => Err(format!("{old} is not secure: only TLS 1.2 and 1.3 are served")),
            None if !has("TLSv1.3") => Ok(Effect::WithoutEffect("TLS 1.3 is always served".to_string())),
            None => Ok(Effect::Served),
        }
    }

    pub fn trusts(&self, proxy: std::net::IpAddr) -> bool {
        let trusted = self.trusted.as_ref();
        trusted.is_none_or(|networks| networks.iter().any(|network| network.contains(&proxy)))
    }
}

fn error(value: &str) -> Result<StatusCode, String> {
    let status = value
        .parse()
        .ok()
        .filter(|status: &StatusCode| status.as_u16() >= 400);
    status.ok_or_else(|| format!("{value:?} is not a status of an error"))
}

/// `NAMESPACE/NAME`
fn config_map(value: &str) -> Result<Option<ObjectKey>, String> {
    if value.is_empty() {
        return Ok(None);
    }
    let key = object(value)?;
    if key.namespace.is_empty() {
        return Err(format!("{value:?} is not a name like NAMESPACE/NAME"));
    }
    Ok(Some(key))
}

fn path_start(value: &str) -> Result<String, String> {
    if value.starts_with('/') {
        owned(value.trim_end_matches('/'))
    } else {
        Err(format!("{value:?} is not an absolute path"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_and_unknown_keys_leave_the_defaults() {
        let data = [
            ("hsts-max-age", "60"),
            ("proxy-body-size", "8 MB"),
            ("worker-processes", "4"),
        ];
        let data = data.map(|(key, value)| (key.to_string(), value.to_string()));
        let defaults = Defaults::parse(&data.into());
        assert_eq!(defaults.hsts.header().unwrap(), "max-age=60; includeSubDomains");
        assert_eq!(defaults.body_max, 0);
        let findings: Vec<String> = defaults.findings.iter().map(ToString::to_string).collect();
        assert_eq!(
            findings,
            [
                "proxy-body-size: refused: \"8 MB\" is not a size like 8m",
                "worker-processes: without effect: --ingress-threads sets the number of threads",
            ]
        );
    }
}
