//! Parses the subset of nginx configuration that nearly all snippets use: header changes and access
//! restrictions. Snippets are never executed or inserted as text.

pub(crate) mod restriction;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use http::HeaderName;
use svcnet_nginx::Directive;

use super::values::{size, time};
use crate::routing::rules::{AccessRule, Location, Rules};
use crate::routing::settings::{HeaderAction, HeaderChange, Timeouts};
use crate::routing::template::Template;
use restriction::{conditional_reply, location, restricts, rule};

/// The effect of a snippet: changes to requests and responses, and the requests that it blocks.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Snippet {
    pub request: Vec<HeaderChange>,
    pub response: Vec<HeaderChange>,
    pub rules: Rules,
    pub satisfy_any: Option<bool>,
    pub timeouts: Timeouts,
    pub body_max: Option<u64>,
    /// See [`ExternalAuth::copied_headers`](crate::routing::settings::ExternalAuth::copied_headers).
    pub copied_headers: Vec<(HeaderName, HeaderName)>,
    /// The variables of `auth_request_set`, each with the authentication response header that supplies its
    /// value.
    auth_variables: BTreeMap<String, HeaderName>,
    /// Why a directive that does not restrict access is unsupported. In that case no header changes apply,
    /// because applying only some could invert the intent.
    pub refused: Option<String>,
}

/// The context in which nginx reads a snippet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnippetContext {
    Http,
    Server,
    Path,
}

/// Connection and logging directives, which do not affect responses and are ignored.
const IGNORED: [&str; 29] = [
    "chunked_transfer_encoding",
    "client_body_buffer_size",
    "client_header_buffer_size",
    "gzip_vary",
    "http2_push_preload",
    "keepalive_requests",
    "keepalive_timeout",
    "large_client_header_buffers",
    "proxy_ignore_client_abort",
    "proxy_pass_request_headers",
    "proxy_socket_keepalive",
    "proxy_ssl_server_name",
    "proxy_ssl_session_reuse",
    "send_timeout",
    "server_tokens",
    "tcp_nodelay",
    "proxy_http_version",
    "proxy_cache_bypass",
    "proxy_no_cache",
    "proxy_buffering",
    "proxy_request_buffering",
    "proxy_buffer_size",
    "proxy_buffers",
    "proxy_busy_buffers_size",
    "proxy_max_temp_file_size",
    "access_log",
    "error_log",
    "log_not_found",
    "rewrite_log",
];

/// Parses changes to headers. Rejects the whole snippet if it contains anything else.
pub(super) fn headers(text: &str) -> Result<Snippet> {
    let snippet = read(text, SnippetContext::Path);
    let has_other_directives = !snippet.rules.is_empty()
        || snippet.satisfy_any.is_some()
        || snippet.timeouts != Timeouts::default()
        || snippet.body_max.is_some()
        || !snippet.auth_variables.is_empty();

    match snippet.rules.closed.clone().or(snippet.refused.clone()) {
        Some(reason) => Err(anyhow!(reason)),
        None if has_other_directives => Err(anyhow!("only changes to headers are supported")),
        None => Ok(snippet),
    }
}

/// Parses a snippet. An access restriction that cannot be enforced closes the paths that it protects.
pub(crate) fn read(text: &str, context: SnippetContext) -> Snippet {
    let mut snippet = Snippet::default();
    match svcnet_nginx::parse(text) {
        Ok(directives) => {
            for directive in &directives {
                snippet.add(directive, context);
            }
        }
        Err(error) if restriction::may_restrict(text) => snippet.rules.closed = Some(error.to_string()),
        Err(error) => snippet.refused = Some(error.to_string()),
    }

    if snippet.refused.is_some() {
        snippet.request.clear();
        snippet.response.clear();
        snippet.copied_headers.clear();
    }

    snippet
}

impl Snippet {
    fn add(&mut self, directive: &Directive, context: SnippetContext) {
        if let Err(error) = self.try_add(directive, context) {
            // Servers and maps of the http block do not apply to Ingresses.
            let is_nested_block = context == SnippetContext::Http && !directive.inner().is_empty();
            let reason = if restricts(directive) && !is_nested_block {
                &mut self.rules.closed
            } else {
                &mut self.refused
            };
            reason.get_or_insert(error.to_string());
        }
    }

    fn try_add(&mut self, directive: &Directive, context: SnippetContext) -> Result<()> {
        let words: Vec<&str> = directive.words.iter().map(String::as_str).collect();
        match words.as_slice() {
            [name, ..] if IGNORED.contains(name) => {}
            [action @ ("allow" | "deny"), source] => {
                if let Some(rule) = rule(*action == "allow", source)? {
                    self.rules.access.push(rule);
                }
            }
            ["return" | "if", ..] if context != SnippetContext::Http => {
                self.rules.replies.push(conditional_reply(directive)?)
            }
            ["satisfy", checks @ ("any" | "all")] if context == SnippetContext::Path => {
                self.satisfy_any = Some(*checks == "any");
            }

            ["location", matcher @ ..] if context == SnippetContext::Server => {
                let inner = read_location(directive)?;
                let matcher = location(matcher)?;

                // The rest of the host is unaffected.
                let closed = inner
                    .rules
                    .closed
                    .as_ref()
                    .map(|reason| format!("requests to {matcher} get 503: {reason}"));

                self.refused = self.refused.take().or(closed).or(inner.refused);
                self.rules.locations.push(Location {
                    matcher,
                    rules: inner.rules,
                });
            }

            ["proxy_connect_timeout", timeout] if context == SnippetContext::Path => {
                self.timeouts.connect = Some(duration(timeout)?);
            }
            ["proxy_send_timeout", timeout] if context == SnippetContext::Path => {
                self.timeouts.send = Some(duration(timeout)?);
            }
            ["proxy_read_timeout", timeout] if context == SnippetContext::Path => {
                self.timeouts.read = Some(duration(timeout)?);
            }
            ["client_max_body_size", max] if context == SnippetContext::Path => {
                self.body_max = Some(size(max)?);
            }

            ["auth_request_set", variable, value] if context == SnippetContext::Path => {
                let name = variable.strip_prefix('$');
                let header = value
                    .strip_prefix("$upstream_http_")
                    .and_then(|header| header.replace('_', "-").parse().ok());
                let (Some(name), Some(header)) = (name, header) else {
                    bail!("`auth_request_set` only reads headers, not {value}");
                };

                self.auth_variables.insert(name.to_string(), header);
            }

            words if context == SnippetContext::Path => self.change_headers(words)?,
            // Paths inherit these directives, except `proxy_set_header`: each path has its own, which
            // overrides the server's.
            [
                "more_set_headers" | "more_clear_headers" | "add_header" | "proxy_hide_header",
                ..,
            ] if context == SnippetContext::Server => {
                self.change_headers(&words)?;
            }
            _ => return Err(unsupported(directive)),
        }

        Ok(())
    }

    fn change_headers(&mut self, words: &[&str]) -> Result<()> {
        match words {
            ["more_set_headers", headers @ ..] if has_no_options(headers) => {
                for header in headers {
                    self.response.push(set_or_remove(header)?);
                }
            }
            ["more_set_input_headers", headers @ ..] if has_no_options(headers) => {
                for header in headers {
                    self.request.push(set_or_remove(header)?);
                }
            }
            ["more_clear_headers", names @ ..] if has_no_options(names) => {
                for name in names {
                    self.response.push(change(name, HeaderAction::Remove)?);
                }
            }

            ["add_header", name, value] => {
                let action = HeaderAction::AddOnSuccess(template(value)?);
                self.response.push(change(name, action)?);
            }
            ["add_header", name, value, "always"] => {
                let action = HeaderAction::Add(template(value)?);
                self.response.push(change(name, action)?);
            }

            // svcnet negotiates the connection to the backend itself.
            ["proxy_set_header", name, _]
                if name.eq_ignore_ascii_case("connection") || name.eq_ignore_ascii_case("upgrade") => {}
            ["proxy_set_header" | "grpc_set_header", name, ""] => {
                self.request.push(change(name, HeaderAction::Remove)?);
            }

            ["proxy_set_header" | "grpc_set_header", name, value] => {
                let variable = value
                    .strip_prefix('$')
                    .and_then(|name| self.auth_variables.get(name));
                match variable {
                    Some(header) => {
                        let HeaderChange { name, .. } = change(name, HeaderAction::Remove)?;
                        self.copied_headers.push((name, header.clone()));
                    }
                    None => {
                        let action = HeaderAction::Set(template(value)?);
                        self.request.push(change(name, action)?);
                    }
                }
            }

            ["proxy_hide_header", name] => self.response.push(change(name, HeaderAction::Remove)?),

            words => {
                let directive = words.first().unwrap_or(&"");
                bail!("only header changes and access restrictions are supported, not `{directive}`");
            }
        }

        Ok(())
    }
}

/// Parses a location that restricts access or sends its own response. Other locations are rejected, and their
/// paths keep the Ingress's backend.
fn read_location(directive: &Directive) -> Result<Snippet> {
    let mut inner = Snippet::default();
    for nested in directive.inner() {
        match nested.name() {
            "internal" => inner.rules.replies.push(restriction::not_found()),
            // This only sets the content type of a body that is text anyway.
            "default_type" => {}
            // The rules of a nested location would not be enforced, so fail closed.
            "location" => inner.rules.closed = Some("nested locations are not supported".to_string()),
            _ => inner.add(nested, SnippetContext::Server),
        }
    }

    if !inner.response.is_empty() {
        let reason = "changes to headers are not supported in a location";
        inner.refused.get_or_insert(reason.to_string());
    }
    if inner.rules.is_empty() {
        return Err(unsupported(directive));
    }

    let always_replies = inner.rules.replies.iter().any(|reply| reply.condition.is_none());
    let denies_all = inner.rules.access.first() == Some(&AccessRule::DENY_ALL);
    if !always_replies && !denies_all {
        // In nginx, the admitted clients would get the location's own backend or file, so fail closed.
        inner.rules.closed = inner.rules.closed.or(inner.refused.take());
    }

    Ok(inner)
}

fn unsupported(directive: &Directive) -> anyhow::Error {
    anyhow!("`{}` is not supported here", directive.name())
}

/// Whether the arguments are only headers, without options such as `-s 404`.
fn has_no_options(arguments: &[&str]) -> bool {
    !arguments.is_empty() && arguments.iter().all(|argument| !argument.starts_with('-'))
}

/// Parses `Name: value`. Without a value, the header is removed.
fn set_or_remove(header: &str) -> Result<HeaderChange> {
    let (name, value) = header.split_once(':').unwrap_or((header, ""));
    match value.trim() {
        "" => change(name, HeaderAction::Remove),
        value => change(name, HeaderAction::Set(template(value)?)),
    }
}

fn change(name: &str, action: HeaderAction) -> Result<HeaderChange> {
    let name: HeaderName = name
        .trim()
        .parse()
        .map_err(|_| anyhow!("{name:?} is not a header name"))?;
    Ok(HeaderChange { name, action })
}

/// Parses a time with nginx's units, by default seconds.
fn duration(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => time(text).ok_or_else(|| anyhow!("{text:?} is not a time")),
    }
}

fn template(value: &str) -> Result<Template> {
    Ok(Template::parse(value)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &'static str, action: HeaderAction) -> HeaderChange {
        HeaderChange {
            name: HeaderName::from_static(name),
            action,
        }
    }

    fn set(name: &'static str, value: &str) -> HeaderChange {
        header(name, HeaderAction::Set(Template::parse(value).unwrap()))
    }

    fn remove(name: &'static str) -> HeaderChange {
        header(name, HeaderAction::Remove)
    }

    #[test]
    fn header_lines_become_typed_changes() {
        for (text, expected) in [
            (
                "# why\n  proxy_set_header X-Scheme https; # again\n",
                set("x-scheme", "https"),
            ),
            (
                "proxy_set_header Accept-Encoding \"\";",
                remove("accept-encoding"),
            ),
            (
                "proxy_http_version 1.1; proxy_set_header Connection 'upgrade'; grpc_set_header A b;",
                set("a", "b"),
            ),
        ] {
            let snippet = headers(text).unwrap();
            assert_eq!(snippet.request, [expected], "{text}");
            assert!(snippet.response.is_empty(), "{text}");
        }

        for (text, expected) in [
            ("more_set_headers \"X-A: b\";", vec![set("x-a", "b")]),
            (
                "more_set_headers 'A: 1' \"B: \\\"q\\\"\";",
                vec![set("a", "1"), set("b", "\"q\"")],
            ),
            (
                "add_header A ${host}x always; add_header B $uri;",
                vec![
                    header("a", HeaderAction::Add(Template::parse("${host}x").unwrap())),
                    header("b", HeaderAction::AddOnSuccess(Template::parse("$uri").unwrap())),
                ],
            ),
            (
                "proxy_hide_header Server;more_clear_headers X-B;",
                vec![remove("server"), remove("x-b")],
            ),
            (
                "proxy_ssl_server_name on; more_set_headers \"Request-Id: $req_id\";",
                vec![set("request-id", "$req_id")],
            ),
            ("", Vec::new()),
        ] {
            let snippet = headers(text).unwrap();
            assert_eq!(snippet.response, expected, "{text}");
            assert!(snippet.request.is_empty(), "{text}");
        }
    }

    #[test]
    fn one_other_line_refuses_all_changes_to_headers() {
        for (text, reason) in [
            (
                "more_set_headers \"A: b\";\nproxy_pass http://x;",
                "not `proxy_pass`",
            ),
            (
                "content_by_lua_block { ngx.say(1) }",
                "not `content_by_lua_block`",
            ),
            ("more_set_headers -s 404 \"A: b\";", "not `more_set_headers`"),
            ("add_header A $document_root;", "$document_root"),
            ("add_header A \"b;", "quote"),
            ("add_header A b", "semicolon"),
        ] {
            let error = headers(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");

            let snippet = read(text, SnippetContext::Path);
            assert!(snippet.response.is_empty(), "{text}");
            assert!(snippet.rules.is_empty(), "{text}");
        }
    }

    /// Whether a snippet for the server closes the host.
    fn closes_host(text: &str) -> bool {
        read(text, SnippetContext::Server).rules.closed.is_some()
    }

    #[test]
    fn only_what_restricts_access_closes_paths() {
        for text in [
            "auth_basic on; auth_basic_user_file /x;",
            "auth_request /auth;",
            "limit_req zone=a burst=5;",
            "limit_except GET { deny all; }",
            "satisfy any;",
            "if ($unknown) { return 403; }",
            "if ($host = a) { deny all; }",
            "if (-f $request_filename) { return 403; }",
            "return 301 https://$unknown;",
            "deny nobody;",
            "access_by_lua_block { if x then ngx.exit(403) end }",
            r#"access_by_lua_block { if ngx.var.x ~= "y" then require("gate").check() end }"#,
            r#"access_by_lua_block { ngx.header["A"] = '"' ngx.redirect(ngx.var.x) '"' }"#,
            "if ($request_method = OPTIONS) { add_header A b; return 403; }",
            "if ($http_x = OPTIONS) { add_header A b; return 204; }",
            "ssl_verify_client on;",
            "modsecurity_rules 'SecRuleEngine On';",
            "deny all",
            "location /x { deny all; ",
        ] {
            assert!(closes_host(text), "{text}");
        }

        for text in [
            "auth_basic off;",
            "limit_rate 100k;",
            "limit_req_status 429;",
            "if ($host = a) { set $x 1; }",
            "rewrite ^/a$ /b last;",
            "location /x { proxy_pass http://y; }",
            "location /x { auth_basic on; }",
            "client_max_body_size 1m;",
            "log_by_lua_block { x() }",
            r#"access_by_lua_block { if ngx.var.x ~= "" then ngx.header["A"] = "b=" .. ngx.var.x end }"#,
            "if ($request_method = 'OPTIONS') { add_header A b; return 204; }",
            "add_header A b",
        ] {
            assert!(!closes_host(text), "{text}");
        }

        let http = read(
            "limit_req_zone $a zone=b:1m rate=1r/s; server { deny all; } deny 10.0.0.1;",
            SnippetContext::Http,
        );
        assert!(http.rules.closed.is_none());
        assert_eq!(http.rules.access.len(), 1);
    }
}
