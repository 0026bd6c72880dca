//! Rules of routes: their matches, filters and backends. Everything is compiled when a route changes.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::gateway::duration;

use super::RouteKind;
use super::backend_ref::{BackendRef, HeaderChanges, MirrorRef};
use super::cors::Cors;
use super::redirect::{PathChange, Redirect};
use crate::defaults::Defaults;
use crate::path::PathMatch;
use crate::regex::Regex;
use crate::request::Request;
use crate::settings::{BackendProtocol, Retries, RetryOn, Settings};
use crate::template::Template;

/// For timeouts that are turned off.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);
/// Without `retry.attempts`: three tries in all, as for Ingresses.
const RETRIES: u32 = 2;
/// Keeps one request from occupying a backend.
const RETRIES_MAX: u32 = 100;
/// Without `retry.backoff`, as in Envoy.
const BACKOFF: Duration = Duration::from_millis(25);

#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// One is enough.
    pub matches: Vec<Match>,
    pub settings: Arc<Settings>,
    pub redirect: Option<Arc<Redirect>>,
    pub rewrite: Option<PathChange>,
    pub cors: Option<Arc<Cors>>,
    pub backends: Vec<BackendRef>,
    pub mirrors: Vec<MirrorRef>,
    /// Why the rule cannot be served. Requests that match it get an error: a filter must not be skipped.
    pub unsupported: Option<String>,
}

/// All parts must match.
#[derive(Debug, Clone, PartialEq)]
pub struct Match {
    /// As written in the route, for messages.
    pub path: String,
    pub matcher: PathMatch,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, TextMatch)>,
    pub query: Vec<(String, TextMatch)>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum TextMatch {
    Exact(String),
    Regex(Regex),
}

impl Rule {
    pub(super) fn of(kind: RouteKind, rule: &Value, namespace: &str) -> Self {
        let mut found = Self {
            matches: Vec::new(),
            settings: Arc::default(),
            redirect: None,
            rewrite: None,
            cors: None,
            backends: rule
                .list("backendRefs")
                .iter()
                .map(|backend| BackendRef::of(backend, namespace))
                .collect(),
            mirrors: Vec::new(),
            unsupported: None,
        };
        let mut settings = Settings {
            protocol: if kind == RouteKind::Grpc {
                BackendProtocol::Grpc
            } else {
                BackendProtocol::Http
            },
            ..Settings::default()
        };
        let read = found
            .read_matches(kind, rule)
            .and_then(|()| found.read_filters(rule, namespace, &mut settings));
        let prefix = found.prefix();
        let mut backends = found.backends.iter_mut().zip(rule.list("backendRefs"));
        let read = read.and_then(|()| {
            backends.try_for_each(|(backend, given)| backend.read_filters(given, &prefix, namespace))
        });
        found.unsupported = read.err();
        set_timeouts(&rule["timeouts"], &mut settings);
        if rule["retry"].is_object() {
            settings.retries = retries(&rule["retry"], &rule["timeouts"]);
        }
        found.settings = Arc::new(settings);
        found
    }

    fn read_matches(&mut self, kind: RouteKind, rule: &Value) -> Result<(), String> {
        let of = if kind == RouteKind::Grpc {
            Match::grpc
        } else {
            Match::http
        };
        let mut outcome = Ok(());
        for given in rule.list("matches") {
            match of(given) {
                Ok(one) => self.matches.push(one),
                Err(reason) => outcome = Err(reason),
            }
        }
        if rule.list("matches").is_empty() {
            self.matches.push(Match::any());
        }
        outcome
    }

    /// The matched prefix, which filters may replace.
    fn prefix(&self) -> String {
        match self.matches.first().map(|one| &one.matcher) {
            Some(PathMatch::Prefix(prefix)) => prefix.clone(),
            _ => String::new(),
        }
    }

    fn read_filters(&mut self, rule: &Value, namespace: &str, settings: &mut Settings) -> Result<(), String> {
        let prefix = self.prefix();
        let mut changes = HeaderChanges::default();
        for filter in rule.list("filters") {
            if changes.read(filter)? {
                continue;
            }
            match filter.text("type") {
                "RequestRedirect" => {
                    let redirect = Redirect::of(&filter["requestRedirect"], &prefix)?;
                    self.redirect = Some(Arc::new(redirect));
                }
                "URLRewrite" => {
                    let rewrite = &filter["urlRewrite"];
                    settings.host_header = rewrite["hostname"].as_str().map(Template::literal);
                    self.rewrite = PathChange::of(&rewrite["path"], &prefix);
                }
                "RequestMirror" => self
                    .mirrors
                    .push(MirrorRef::of(&filter["requestMirror"], namespace)),
                "CORS" => self.cors = Some(Arc::new(Cors::of(&filter["cors"])?)),
                other => return Err(format!("the filter {other} is not supported")),
            }
        }
        (settings.request_headers, settings.response_headers) = (changes.request, changes.response);
        Ok(())
    }
}

/// The first limit includes the second one. Without `retry`, a backend that timed out once is not tried again.
fn set_timeouts(timeouts: &Value, settings: &mut Settings) {
    let given = ["request", "backendRequest"].map(|name| duration(timeouts.text(name)));
    // Zero is no limit.
    let unlimited = |limit: Duration| if limit.is_zero() { UNLIMITED } else { limit };
    let limit = given.into_iter().flatten().map(unlimited).min();
    settings.timeouts.read = limit;
    settings.timeouts.send = limit;
    settings.timeouts.connect = limit.filter(|limit| *limit < Defaults::default().connect_timeout);
    settings.retries.on = Some(RetryOn {
        error: true,
        ..RetryOn::default()
    });
}

/// `timeouts.backendRequest` limits each attempt, and `timeouts.request` all of them.
fn retries(retry: &Value, timeouts: &Value) -> Retries {
    let limit = |name: &str| duration(timeouts.text(name)).filter(|limit| !limit.is_zero());
    let codes = retry.list("codes").iter().filter_map(Value::as_u64);
    let attempts = retry["attempts"]
        .as_u64()
        .and_then(|attempts| u32::try_from(attempts).ok());
    Retries {
        on: Some(RetryOn {
            error: true,
            timeout: limit("backendRequest").is_some(),
            non_idempotent: false,
            statuses: codes
                .filter_map(|code| StatusCode::from_u16(code.try_into().ok()?).ok())
                .collect(),
        }),
        tries: Some(1 + attempts.unwrap_or(RETRIES).min(RETRIES_MAX)),
        timeout: limit("request"),
        backoff: Some(duration(retry.text("backoff")).unwrap_or(BACKOFF)),
    }
}

impl Match {
    fn any() -> Self {
        Self {
            path: "/".to_string(),
            matcher: PathMatch::Prefix(String::new()),
            method: None,
            headers: Vec::new(),
            query: Vec::new(),
        }
    }

    fn http(given: &Value) -> Result<Self, String> {
        let path = given["path"]["value"].as_str().unwrap_or("/");
        let matcher = match given["path"].text("type") {
            "Exact" => PathMatch::Exact(path.to_string()),
            "RegularExpression" => PathMatch::Regex(whole(path)?),
            _ => PathMatch::Prefix(path.trim_end_matches('/').to_string()),
        };
        let mut query: Vec<(String, TextMatch)> = Vec::new();
        for parameter in given.list("queryParams") {
            // Of several entries for one name, the first one counts.
            if query.iter().all(|(name, _)| name != parameter.text("name")) {
                query.push((parameter.text("name").to_string(), TextMatch::of(parameter)?));
            }
        }
        Ok(Self {
            path: path.to_string(),
            matcher,
            method: given["method"].as_str().and_then(|method| method.parse().ok()),
            headers: headers(given)?,
            query,
        })
    }

    fn grpc(given: &Value) -> Result<Self, String> {
        let method = &given["method"];
        let (service, name) = (method.text("service"), method.text("method"));
        let shown = format!("/{service}/{name}");
        let pattern = |text: &str| {
            if text.is_empty() {
                "[^/]+".to_string()
            } else {
                text.to_string()
            }
        };
        let is_regex = method.text("type") == "RegularExpression";
        let matcher = match (service, name) {
            ("", "") => PathMatch::Prefix(String::new()),
            _ if is_regex => PathMatch::Regex(whole(&format!(
                "/(?:{})/(?:{})",
                pattern(service),
                pattern(name)
            ))?),
            ("", name) => PathMatch::Regex(whole(&format!("/[^/]+/{name}"))?),
            (service, "") => PathMatch::Prefix(format!("/{service}")),
            _ => PathMatch::Exact(shown.clone()),
        };
        Ok(Self {
            path: shown,
            matcher,
            headers: headers(given)?,
            ..Self::any()
        })
    }

    /// `path` is the normalised one, which the matcher has accepted already.
    pub fn accepts(&self, request: &Request<'_>) -> bool {
        let method = self.method.as_ref().is_none_or(|method| method == request.method);
        let header = |(name, wanted): &(HeaderName, TextMatch)| {
            let values: Vec<&str> = request
                .headers
                .get_all(name)
                .iter()
                .filter_map(|value| value.to_str().ok())
                .collect();
            !values.is_empty() && wanted.accepts(&values.join(","))
        };
        let parameter = |(name, wanted): &(String, TextMatch)| {
            let decoded = |text: &str| {
                let text = text.replace('+', " ");
                percent_decode_str(&text).decode_utf8_lossy().into_owned()
            };
            let mut pairs = request.query().unwrap_or_default().split('&');
            let value = pairs.find_map(|pair| {
                let (given, value) = pair.split_once('=').unwrap_or((pair, ""));
                (decoded(given) == *name).then(|| decoded(value))
            });
            value.is_some_and(|value| wanted.accepts(&value))
        };
        method && self.headers.iter().all(header) && self.query.iter().all(parameter)
    }
}

fn headers(given: &Value) -> Result<Vec<(HeaderName, TextMatch)>, String> {
    let mut found: Vec<(HeaderName, TextMatch)> = Vec::new();
    for header in given.list("headers") {
        let text = header.text("name");
        let name: HeaderName = text
            .parse()
            .map_err(|_| format!("{text:?} is not the name of a header"))?;
        // Names that differ in case only are the same. The first one counts.
        if found.iter().all(|(known, _)| *known != name) {
            found.push((name, TextMatch::of(header)?));
        }
    }
    Ok(found)
}

/// A pattern for a whole text.
fn whole(pattern: &str) -> Result<Regex, String> {
    // Compiled separately first, so that an unbalanced parenthesis cannot close the group.
    Regex::new(pattern, false)?;
    Regex::new(&format!("^(?:{pattern})$"), false)
}

impl TextMatch {
    fn of(given: &Value) -> Result<Self, String> {
        Ok(match given.text("type") {
            "RegularExpression" => Self::Regex(whole(given.text("value"))?),
            _ => Self::Exact(given.text("value").to_string()),
        })
    }

    fn accepts(&self, text: &str) -> bool {
        match self {
            Self::Exact(wanted) => wanted == text,
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}
