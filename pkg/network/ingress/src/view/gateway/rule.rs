//! Rules of routes: their matches, filters and backends. Everything is compiled when a route changes.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::gateway::duration;

use super::RouteKind;
use super::backend_ref::{BackendRef, HeaderChanges, MirrorRef};
use super::cors::Cors;
use super::redirect::{PathChange, Redirect};
use crate::routing::defaults::Defaults;
use crate::routing::path::PathMatch;
use crate::routing::settings::{BackendProtocol, Retries, RetryOn, Settings};
use crate::routing::template::Template;

pub use crate::routing::gateway::matches::{Match, TextMatch};

/// The value used for disabled timeouts.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);
/// The default of `retry.attempts`: three tries in total, as for Ingresses.
const RETRIES: u32 = 2;
/// The cap on retries, so that one request cannot monopolize a backend.
const RETRIES_MAX: u32 = 100;
/// The default of `retry.backoff`, as in Envoy.
const BACKOFF: Duration = Duration::from_millis(25);

#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// The rule applies if any of these matches.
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

/// Applies `timeouts.request` and `timeouts.backendRequest`; the former includes the latter. Without `retry`,
/// a request that timed out is not retried.
fn set_timeouts(timeouts: &Value, settings: &mut Settings) {
    let given = ["request", "backendRequest"].map(|name| duration(timeouts.text(name)));
    // Zero means unlimited.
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
