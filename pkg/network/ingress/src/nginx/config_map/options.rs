//! Options of ingress-nginx that svcnet does not need, by group, and those that it does not support.

use super::restrictions::NO_WAF;
use crate::nginx::annotations::Effect;
use crate::nginx::annotations::values::boolean;

/// Why options have no meaning here, and their names. A name that ends with `*` stands for all that start with it.
static NEEDLESS: &[(&str, &[&str])] = &[
    (
        "--ingress-threads sets the number of threads",
        &["worker-processes", "worker-cpu-affinity"],
    ),
    (
        "there are no tables, sockets and shared memory of nginx to tune",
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
        "bodies are streamed and never stored, and heads may have 64 kB",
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
        "TLS 1.2 and 1.3 are served, with the ciphers that are considered safe",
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
        "--ingress-access-log names the access log, and errors are in the log of svcnet",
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
        "the kernel forwards TCP and UDP, without a process in between",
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
        "a change of endpoints needs no reload and closes no connection",
        &["enable-serial-reloads", "service-upstream"],
    ),
    (
        "the protocol is negotiated with each backend",
        &["proxy-http-version"],
    ),
    (
        "redirects keep the URL as requested",
        &["preserve-trailing-slash"],
    ),
    ("there are no geographic data", &["geoip2-autoreload-in-minutes"]),
    (
        "the header of the PROXY protocol is read directly, within 60 s",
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
        "backends name the type of their responses, and svcnet does not name itself",
        &["default-type", "server-tokens"],
    ),
    (
        "nodes listen on all of their addresses of both families",
        &["disable-ipv6", "disable-ipv6-dns"],
    ),
];

const ANNOTATION: &str = "set the annotation of this name";
const NO_NGINX: &str = "there is no nginx that could run it";

/// Options whose default alone is served, with that value and the reason.
static DEFAULT_ONLY: &[(&str, &[&str], &str)] = &[
    ("bind-address", &[], "nodes listen on all of their addresses"),
    ("disable-proxy-intercept-errors", &["false"], ANNOTATION),
    ("enable-modsecurity", &["false"], NO_WAF),
    ("enable-ocsp", &["false"], "responses of OCSP are not stapled"),
    ("enable-opentelemetry", &["false"], "requests are not traced"),
    ("enable-opentracing", &["false"], "requests are not traced"),
    ("enable-owasp-modsecurity-crs", &["false"], NO_WAF),
    (
        "limit-conn-zone-variable",
        &["$binary_remote_addr", "$remote_addr"],
        "limits count by the address of the client",
    ),
    ("load-balance", &["round_robin"], "requests are spread evenly"),
    ("main-snippet", &[], NO_NGINX),
    ("modsecurity-snippet", &[], NO_WAF),
    ("plugins", &[], NO_NGINX),
    ("proxy-cookie-domain", &["off"], ANNOTATION),
    ("proxy-cookie-path", &["off"], ANNOTATION),
    ("proxy-redirect-from", &["off"], ANNOTATION),
    ("proxy-redirect-to", &["off"], ANNOTATION),
    ("relative-redirects", &["false"], ANNOTATION),
    ("stream-snippet", &[], NO_NGINX),
    ("use-geoip", &["false"], "there are no geographic data"),
    ("use-geoip2", &["false"], "there are no geographic data"),
    (
        "use-port-in-redirects",
        &["false"],
        "redirects to HTTPS lead to port 443",
    ),
];

/// How svcnet treats an option that [`Defaults`](super::Defaults) does not have.
pub(super) fn other(key: &str, value: &str) -> Effect {
    let is = |name: &&str| match name.strip_suffix('*') {
        Some(start) => key.starts_with(start),
        None => key == *name,
    };
    if let Some((reason, _)) = NEEDLESS.iter().find(|(_, names)| names.iter().any(is)) {
        return Effect::WithoutEffect((*reason).to_string());
    }
    let known = DEFAULT_ONLY.iter().find(|(name, ..)| *name == key);
    match known {
        Some((_, served, reason)) => {
            let is_off = served == &["false"] && boolean(value) == Ok(false);
            if is_off || value.is_empty() || served.contains(&value) {
                Effect::Served
            } else {
                Effect::refused(*reason, false)
            }
        }
        None => Effect::refused(unknown(key), false),
    }
}

/// Suggests the nearest served option, because a typo may have removed a restriction.
fn unknown(key: &str) -> String {
    let near = SERVED
        .iter()
        .map(|name| (strsim::levenshtein(key, name), name))
        .min();
    match near.filter(|(distance, _)| *distance <= 1 + key.len() / 8) {
        Some((_, near)) => format!("unknown option: did you mean {near}?"),
        None => "unknown option".to_string(),
    }
}

/// Those that users change most, for suggestions.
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
            other("jaeger-service-name", "x"),
            Effect::WithoutEffect(_)
        ));
        assert!(matches!(
            other("variables-hash-max-size", "1"),
            Effect::WithoutEffect(_)
        ));
        for key in ["enable-opentelemetry", "enable-modsecurity", "relative-redirects"] {
            assert_eq!(other(key, "false"), Effect::Served, "{key}");
        }
        assert_eq!(
            other("load-balance", "ewma"),
            Effect::refused("requests are spread evenly", false)
        );
        let typo = Effect::refused("unknown option: did you mean whitelist-source-range?", false);
        assert_eq!(other("whitelist-source-rnge", "10.0.0.0/8"), typo);
        assert_eq!(other("made-up", ""), Effect::refused("unknown option", false));
    }
}
