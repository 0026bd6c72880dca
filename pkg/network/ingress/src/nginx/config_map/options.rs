//! Options of ingress-nginx that svcnet does not need, by group, and those that it does not support.

use super::restrictions::NO_WAF;
use crate::nginx::annotations::values::boolean;
use crate::nginx::annotations::{Effect, closest_name};

/// Options that do not apply to svcnet, grouped by reason. A name that ends with `*` matches by prefix.
static IGNORED: &[(&str, &[&str])] = &[
    (
        "--ingress-threads sets the number of threads",
        &["worker-processes", "worker-cpu-affinity"],
    ),
    (
        "svcnet has no nginx hash tables, sockets or shared memory to tune",
        &[
            "enable-aio-write",
            "enable-multi-accept",
            "lua-shared-dicts",
            "map-hash-bucket-size",
            "max-worker-connections",
            "max-worker-open-files",
            "proxy-headers-hash-*",
            "reuse-port",
            "server-name-hash-*",
            "variables-hash-*",
        ],
    ),
    (
        "bodies are streamed and never buffered, and headers are limited to 64 kB",
        &[
            "client-body-buffer-size",
            "client-header-buffer-size",
            "grpc-buffer-size-kb",
            "http2-max-field-size",
            "http2-max-header-size",
            "large-client-header-buffers",
            "proxy-buffer-size",
            "proxy-buffering",
            "proxy-buffers-number",
            "proxy-busy-buffers-size",
            "proxy-max-temp-file-size",
            "proxy-request-buffering",
            "ssl-buffer-size",
        ],
    ),
    (
        "connections serve any number of requests, and requests have 30 s to complete when svcnet stops",
        &[
            "http2-max-concurrent-streams",
            "http2-max-requests",
            "keep-alive-requests",
            "upstream-keepalive-*",
            "worker-shutdown-timeout",
        ],
    ),
    (
        "svcnet supports TLS 1.2 and 1.3 with a fixed set of secure ciphers",
        &[
            "ssl-ciphers",
            "ssl-dh-param",
            "ssl-early-data",
            "ssl-ecdh-curve",
            "ssl-session-*",
            "proxy-ssl-location-only",
        ],
    ),
    (
        "--ingress-access-log sets the access log, and errors go to the svcnet log",
        &[
            "access-log-params",
            "access-log-path",
            "debug-connections",
            "enable-access-log-for-default-backend",
            "enable-auth-access-log",
            "enable-syslog",
            "error-log-level",
            "error-log-path",
            "http-access-log-path",
            "syslog-*",
        ],
    ),
    (
        "the kernel forwards TCP and UDP directly",
        &[
            "disable-stream-access-log",
            "log-format-stream",
            "proxy-stream-*",
            "stream-access-log-path",
        ],
    ),
    (
        "requests are not traced",
        &[
            "datadog-*",
            "jaeger-*",
            "opentelemetry-*",
            "opentracing-*",
            "otel-*",
            "otlp-*",
            "zipkin-*",
        ],
    ),
    (
        "metrics are at /metrics of the agent",
        &["nginx-status-ipv4-whitelist", "nginx-status-ipv6-whitelist"],
    ),
    (
        "endpoint changes cause no reload and close no connections",
        &["enable-serial-reloads", "service-upstream"],
    ),
    (
        "the protocol is negotiated with each backend",
        &["proxy-http-version"],
    ),
    (
        "redirects preserve the requested URL",
        &["preserve-trailing-slash"],
    ),
    ("svcnet has no GeoIP database", &["geoip2-autoreload-in-minutes"]),
    (
        "the PROXY protocol header is read directly, with a timeout of 60 s",
        &[
            "forwarded-for-proxy-protocol-header",
            "proxy-protocol-header-timeout",
        ],
    ),
    (
        "annotations never become configuration text, and refer to objects of their own namespace only",
        &[
            "allow-cross-namespace-resources",
            "annotations-risk-level",
            "strict-validate-path-type",
        ],
    ),
    (
        "requests with invalid headers get 400",
        &["ignore-invalid-headers"],
    ),
    (
        "backends set the content type, and svcnet sends no Server header",
        &["default-type", "server-tokens"],
    ),
    (
        "nodes listen on all of their IPv4 and IPv6 addresses",
        &["disable-ipv6", "disable-ipv6-dns"],
    ),
];

const USE_ANNOTATION: &str = "use the annotation with the same name";
const NO_NGINX: &str = "svcnet does not run nginx";

/// An option for which only the default is supported.
struct DefaultOnly {
    name: &'static str,
    /// The values that select the default.
    values: &'static [&'static str],
    /// Why other values are not supported.
    reason: &'static str,
}

const fn default_only(
    name: &'static str,
    values: &'static [&'static str],
    reason: &'static str,
) -> DefaultOnly {
    DefaultOnly { name, values, reason }
}

static DEFAULT_ONLY: &[DefaultOnly] = &[
    default_only("bind-address", &[], "nodes listen on all of their addresses"),
    default_only("disable-proxy-intercept-errors", &["false"], USE_ANNOTATION),
    default_only("enable-modsecurity", &["false"], NO_WAF),
    default_only("enable-ocsp", &["false"], "OCSP stapling is not supported"),
    default_only("enable-opentelemetry", &["false"], "requests are not traced"),
    default_only("enable-opentracing", &["false"], "requests are not traced"),
    default_only("enable-owasp-modsecurity-crs", &["false"], NO_WAF),
    default_only(
        "limit-conn-zone-variable",
        &["$binary_remote_addr", "$remote_addr"],
        "limits always apply per client address",
    ),
    default_only(
        "load-balance",
        &["round_robin"],
        "load balancing is always round-robin",
    ),
    default_only("main-snippet", &[], NO_NGINX),
    default_only("modsecurity-snippet", &[], NO_WAF),
    default_only("plugins", &[], NO_NGINX),
    default_only("proxy-cookie-domain", &["off"], USE_ANNOTATION),
    default_only("proxy-cookie-path", &["off"], USE_ANNOTATION),
    default_only("proxy-redirect-from", &["off"], USE_ANNOTATION),
    default_only("proxy-redirect-to", &["off"], USE_ANNOTATION),
    default_only("relative-redirects", &["false"], USE_ANNOTATION),
    default_only("stream-snippet", &[], NO_NGINX),
    default_only("use-geoip", &["false"], "svcnet has no GeoIP database"),
    default_only("use-geoip2", &["false"], "svcnet has no GeoIP database"),
    default_only(
        "use-port-in-redirects",
        &["false"],
        "HTTPS redirects always use port 443",
    ),
];

/// How svcnet treats an option that [`Defaults`](super::Defaults) does not have.
pub(super) fn classify(key: &str, value: &str) -> Effect {
    let ignored = IGNORED
        .iter()
        .find(|(_, names)| names.iter().any(|name| matches_option(name, key)));
    if let Some((reason, _)) = ignored {
        return Effect::WithoutEffect((*reason).to_string());
    }

    let Some(option) = DEFAULT_ONLY.iter().find(|option| option.name == key) else {
        return Effect::refused(unknown_option_message(key), false);
    };

    let is_off = option.values == ["false"] && matches!(boolean(value), Ok(false));
    if is_off || value.is_empty() || option.values.contains(&value) {
        Effect::Served
    } else {
        Effect::refused(option.reason, false)
    }
}

fn matches_option(pattern: &str, key: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => key.starts_with(prefix),
        None => key == pattern,
    }
}

/// Suggests the nearest served option, because a typo may have removed a restriction.
fn unknown_option_message(key: &str) -> String {
    match closest_name(key, SERVED.iter().copied()) {
        Some(suggestion) => format!("unknown option: did you mean {suggestion}?"),
        None => "unknown option".to_string(),
    }
}

/// The most commonly used supported options, for suggestions.
static SERVED: &[&str] = &[
    "add-headers",
    "allow-snippet-annotations",
    "block-cidrs",
    "block-referers",
    "block-user-agents",
    "custom-http-errors",
    "denylist-source-range",
    "enable-real-ip",
    "force-ssl-redirect",
    "forwarded-for-header",
    "global-auth-url",
    "hide-headers",
    "hsts",
    "log-format-upstream",
    "proxy-body-size",
    "proxy-read-timeout",
    "proxy-real-ip-cidr",
    "proxy-set-headers",
    "ssl-protocols",
    "ssl-redirect",
    "use-forwarded-headers",
    "use-gzip",
    "use-proxy-protocol",
    "whitelist-source-range",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_needless_known_or_unknown() {
        assert!(matches!(
            classify("jaeger-service-name", "x"),
            Effect::WithoutEffect(_)
        ));
        assert!(matches!(
            classify("variables-hash-max-size", "1"),
            Effect::WithoutEffect(_)
        ));

        for key in ["enable-opentelemetry", "enable-modsecurity", "relative-redirects"] {
            assert_eq!(classify(key, "false"), Effect::Served, "{key}");
        }

        assert_eq!(
            classify("load-balance", "ewma"),
            Effect::refused("load balancing is always round-robin", false)
        );

        let typo = Effect::refused("unknown option: did you mean whitelist-source-range?", false);
        assert_eq!(classify("whitelist-source-rnge", "10.0.0.0/8"), typo);
        assert_eq!(classify("made-up", ""), Effect::refused("unknown option", false));
    }
}
