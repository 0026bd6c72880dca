//! Rules of routes: their matches, filters and backends. Everything is compiled when a route changes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use http::StatusCode;
use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::gateway::duration;

use super::RouteKind;
use super::backend_ref::{BackendRef, HeaderChanges, MirrorRef};
use super::cors::Cors;
use super::redirect::{PathChange, Redirect};
use crate::routing::defaults::Defaults;
use crate::routing::gateway::fields::OptionalFields as _;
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

        if let Err(error) = found.read(kind, rule, namespace, &mut settings) {
            found.unsupported = Some(error.to_string());
        }

        set_timeouts(rule.child("timeouts"), &mut settings);
        if rule.child("retry").is_object() {
            settings.retries = retries(rule.child("retry"), rule.child("timeouts"));
        }

        found.settings = Arc::new(settings);
        found
    }

    fn read(
        &mut self,
        kind: RouteKind,
        rule: &Value,
        namespace: &str,
        settings: &mut Settings,
    ) -> Result<()> {
        self.read_matches(kind, rule)?;
        self.read_filters(rule, namespace, settings)?;

        let prefix = self.prefix();
        for (backend, given) in self.backends.iter_mut().zip(rule.list("backendRefs")) {
            backend.read_filters(given, &prefix, namespace)?;
        }
        Ok(())
    }

    fn read_matches(&mut self, kind: RouteKind, rule: &Value) -> Result<()> {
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

    fn read_filters(&mut self, rule: &Value, namespace: &str, settings: &mut Settings) -> Result<()> {
        let prefix = self.prefix();
        let mut changes = HeaderChanges::default();

        for filter in rule.list("filters") {
            if changes.read(filter)? {
                continue;
            }
            match filter.text("type") {
                "RequestRedirect" => {
                    let redirect = Redirect::of(filter.child("requestRedirect"), &prefix)?;
                    self.redirect = Some(Arc::new(redirect));
                }
                "URLRewrite" => {
                    let rewrite = filter.child("urlRewrite");
                    settings.host_header = rewrite.optional_text("hostname").map(Template::literal);
                    self.rewrite = PathChange::of(rewrite.child("path"), &prefix);
                }
                "RequestMirror" => self
                    .mirrors
                    .push(MirrorRef::of(filter.child("requestMirror"), namespace)),
                "CORS" => self.cors = Some(Arc::new(Cors::of(filter.child("cors"))?)),
                other => bail!("the filter {other} is not supported"),
            }
        }

        settings.request_headers = changes.request;
        settings.response_headers = changes.response;
        Ok(())
    }
}

/// Applies `timeouts.request` and `timeouts.backendRequest`; the former includes the latter. Without `retry`,
/// a request that timed out is not retried.
fn set_timeouts(timeouts: &Value, settings: &mut Settings) {
    let limit = ["request", "backendRequest"]
        .into_iter()
        .filter_map(|name| duration(timeouts.text(name)))
        // Zero means unlimited.
        .map(|limit| if limit.is_zero() { UNLIMITED } else { limit })
        .min();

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
    let attempt_timeout = duration(timeouts.text("backendRequest"));
    let codes = retry.list("codes").iter().filter_map(Value::as_u64);
    let attempts = retry
        .optional_u64("attempts")
        .and_then(|attempts| u32::try_from(attempts).ok());

    Retries {
        on: Some(RetryOn {
            error: true,
            timeout: attempt_timeout.is_some_and(|limit| !limit.is_zero()),
            non_idempotent: false,
            statuses: codes
                .filter_map(|code| StatusCode::from_u16(code.try_into().ok()?).ok())
                .collect(),
        }),
        tries: Some(1 + attempts.unwrap_or(RETRIES).min(RETRIES_MAX)),
        timeout: duration(timeouts.text("request")).filter(|limit| !limit.is_zero()),
        backoff: Some(duration(retry.text("backoff")).unwrap_or(BACKOFF)),
    }
}
