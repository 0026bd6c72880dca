//! Rules of routes: their matches, filters and backends. Everything is compiled when a route changes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::StatusCode;
use svcnet_model::read::gateway::{self as read, FilterConfig, Timeouts};

use super::RouteKind;
use super::backend_ref::{BackendRef, Filter, MirrorRef};
use super::cors::Cors;
use super::redirect::{PathChange, Redirect};
use crate::routing::defaults::Defaults;
use crate::routing::gateway::auth_filter::AuthFilter;
use crate::routing::path::PathMatch;
use crate::routing::settings::{BackendProtocol, Retries, RetryOn, Settings};
use crate::routing::template::Template;

pub use crate::routing::gateway::matches::{Match, TextMatch};

/// The value used for disabled timeouts.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);
/// The default of `retry.attempts`: three tries in total, as for Ingresses.
const DEFAULT_RETRIES: u32 = 2;
/// The cap on retries, so that one request cannot monopolize a backend.
const RETRIES_MAX: u32 = 100;
/// The default of `retry.backoff`, as in Envoy.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(25);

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
    pub(super) fn of(kind: RouteKind, rule: read::Rule<'_>) -> Self {
        let mut parsed = Self {
            matches: Vec::new(),
            settings: Arc::default(),
            redirect: None,
            rewrite: None,
            cors: None,
            backends: rule
                .backends()
                .map(|backend| BackendRef::of(backend.reference()))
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

        if let Err(error) = parsed.read(kind, rule, &mut settings) {
            parsed.unsupported = Some(format!("{error:#}"));
            if declares_auth_filter(rule) {
                settings.external_auth.url = Some(Template::default());
            }
        }

        let timeouts = rule.timeouts();
        set_timeouts(&timeouts, &mut settings);
        if let Some(retry) = rule.retry() {
            settings.retries = retries(retry, &timeouts);
        }

        parsed.settings = Arc::new(settings);
        parsed
    }

    pub(crate) fn auth_filter(&self) -> Option<&Arc<AuthFilter>> {
        self.settings.external_auth.url.as_ref()?.auth_filter()
    }

    /// The Service of the rule's ExternalAuth filter.
    pub fn auth_service(&self) -> Option<&BackendRef> {
        Some(&self.auth_filter()?.backend)
    }

    /// The service of the ExternalAuth filter, and the backends.
    pub(crate) fn required_backends(&self) -> impl Iterator<Item = &BackendRef> {
        self.auth_service().into_iter().chain(&self.backends)
    }

    /// The backends of the mirrors of the rule and of its backends.
    pub(crate) fn mirror_backends(&self) -> impl Iterator<Item = &BackendRef> {
        self.mirrors
            .iter()
            .chain(self.backends.iter().flat_map(BackendRef::mirrors))
            .map(|mirror| &mirror.backend)
    }

    /// Whether the rule has an ExternalAuth filter, even if the filter or the rule is invalid. A rule with
    /// an invalid match and another filter that may protect its backend counts too.
    pub(crate) fn requires_auth(&self) -> bool {
        self.settings.external_auth.url.is_some()
    }

    fn read(&mut self, kind: RouteKind, rule: read::Rule<'_>, settings: &mut Settings) -> Result<()> {
        self.read_matches(kind, rule, settings)?;
        self.read_filters(rule, settings)?;

        let prefix = self.prefix();
        for (backend, spec) in self.backends.iter_mut().zip(rule.backends()) {
            backend.read_filters(spec, &prefix)?;
        }
        Ok(())
    }

    fn read_matches(&mut self, kind: RouteKind, rule: read::Rule<'_>, settings: &mut Settings) -> Result<()> {
        let parse = if kind == RouteKind::Grpc {
            Match::grpc
        } else {
            Match::http
        };
        let mut outcome = Ok(());
        for spec in rule.matches() {
            match parse(spec) {
                Ok(parsed) => self.matches.push(parsed),
                Err(reason) => {
                    // Its requests must not fall through to a rule without the filter.
                    if filters(rule).any(may_protect_backend) {
                        settings.external_auth.url = Some(Template::default());
                        self.matches.push(Match::widened(spec));
                    }
                    outcome = Err(reason);
                }
            }
        }

        if rule.matches().len() == 0 {
            self.matches.push(Match::any());
        }

        outcome
    }

    /// The matched prefix, which filters may replace.
    fn prefix(&self) -> String {
        match self.matches.first().map(|first| &first.matcher) {
            Some(PathMatch::Prefix(prefix)) => prefix.clone(),
            _ => String::new(),
        }
    }

    fn read_filters(&mut self, rule: read::Rule<'_>, settings: &mut Settings) -> Result<()> {
        let prefix = self.prefix();
        let mut request_headers = Vec::new();
        let mut response_headers = Vec::new();
        let mut auth_filter: Option<AuthFilter> = None;

        for filter in rule.filters() {
            match Filter::parse(filter, &prefix)? {
                Filter::RequestHeaders(headers) => match &mut auth_filter {
                    Some(earlier) => earlier.later_changes = headers,
                    None => request_headers = headers,
                },
                Filter::ResponseHeaders(headers) => response_headers = headers,
                Filter::Redirect(redirect) => self.redirect = Some(Arc::new(redirect)),
                Filter::Rewrite { host, path } => {
                    settings.host_header = host;
                    self.rewrite = path;
                }
                Filter::Mirror(mirror) => self.mirrors.push(mirror),
                Filter::Cors(cors) => self.cors = Some(Arc::new(cors)),
                Filter::ExternalAuth(filter) => {
                    ensure!(
                        auth_filter.is_none(),
                        "a rule can have only one ExternalAuth filter"
                    );
                    auth_filter = Some(filter);
                }
            }
        }

        settings.external_auth.url = auth_filter.map(Template::of_auth_filter);
        settings.request_headers = request_headers;
        settings.response_headers = response_headers;
        Ok(())
    }
}

/// The filters of a rule and of its backends.
fn filters(rule: read::Rule<'_>) -> impl Iterator<Item = read::Filter<'_>> {
    rule.filters()
        .chain(rule.backends().flat_map(|backend| backend.filters()))
}

fn declares_auth_filter(rule: read::Rule<'_>) -> bool {
    filters(rule).any(|filter| matches!(filter.config(), Some(FilterConfig::ExternalAuth(_))))
}

/// Whether a filter may reject requests or replace the client's headers. An unknown one may do both.
fn may_protect_backend(filter: read::Filter<'_>) -> bool {
    !matches!(
        filter.config(),
        Some(
            FilterConfig::ResponseHeaders(_)
                | FilterConfig::Redirect(_)
                | FilterConfig::Rewrite(_)
                | FilterConfig::Mirror(_)
                | FilterConfig::Cors(_)
        )
    )
}

/// Applies `timeouts.request` and `timeouts.backendRequest`; the former includes the latter. Without `retry`,
/// a request that timed out is not retried.
fn set_timeouts(timeouts: &Timeouts, settings: &mut Settings) {
    let limit = [timeouts.request, timeouts.backend_request]
        .into_iter()
        .flatten()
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

/// Parses the `retry` field of a rule.
fn retries(retry: read::Retry<'_>, timeouts: &Timeouts) -> Retries {
    Retries {
        on: Some(RetryOn {
            error: true,
            timeout: timeouts.backend_request.is_some_and(|limit| !limit.is_zero()),
            non_idempotent: false,
            statuses: retry
                .codes()
                .filter_map(|code| StatusCode::from_u16(code).ok())
                .collect(),
        }),
        tries: Some(1 + retry.attempts().unwrap_or(DEFAULT_RETRIES).min(RETRIES_MAX)),
        timeout: timeouts.request.filter(|limit| !limit.is_zero()),
        backoff: Some(retry.backoff().unwrap_or(DEFAULT_BACKOFF)),
    }
}
