//! Headers that Ingresses take from ConfigMaps: `custom-headers` and `auth-proxy-set-headers`.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use http::{HeaderName, HeaderValue};
use svcnet_model::types::ObjectKey;

use super::Builder;
use crate::desired::problem::Problem;
use crate::nginx::annotations::{Effect, Finding};
use crate::routing::defaults::Defaults;
use crate::routing::headers::is_generated;
use crate::routing::settings::{HeaderAction, HeaderChange, Settings};
use crate::routing::template::Template;
use crate::view::View;

type Data = BTreeMap<String, String>;

impl Builder<'_> {
    /// Adds these headers to the settings of an Ingress. As in ingress-nginx, an unusable ConfigMap closes
    /// the paths.
    pub(super) fn with_headers(
        &mut self,
        key: &ObjectKey,
        settings: &Arc<Settings>,
        closed: &mut Option<String>,
    ) -> Arc<Settings> {
        let for_responses = settings.response_headers_from.as_ref();
        let for_requests = settings.external_auth.request_headers_from.as_ref();
        if for_responses.is_none() && for_requests.is_none() {
            return settings.clone();
        }

        let mut settings = Settings::clone(settings);
        let view = self.view;

        // A ConfigMap that has not been loaded yet has no entry in the view.
        if let Some(name) = for_responses {
            let changes = match view.config_maps.get(name) {
                Some(Some(data)) => response_headers(data, &view.defaults.allowed_response_headers),
                Some(None) => Err(anyhow!("it does not exist, or cannot be read")),
                None => Ok(Vec::new()),
            };
            match changes {
                // Changes from snippets come last, and take precedence.
                Ok(changes) => {
                    settings.response_headers.splice(..0, changes);
                }
                Err(error) => self.close_for_config_map(key, name, &error, closed),
            }
        }

        if let Some(name) = for_requests {
            let changes = match view.config_maps.get(name) {
                Some(Some(data)) => request_headers(data),
                Some(None) => Err(anyhow!("it does not exist, or cannot be read")),
                // Without these headers, the service could admit clients that it would otherwise reject.
                None => Err(anyhow!("it has not been loaded yet")),
            };
            match changes {
                Ok(changes) => {
                    settings.external_auth.request_headers.splice(..0, changes);
                }
                Err(error) => self.close_for_config_map(key, name, &error, closed),
            }
        }

        Arc::new(settings)
    }

    fn close_for_config_map(
        &mut self,
        ingress: &ObjectKey,
        config_map: &ObjectKey,
        error: &anyhow::Error,
        closed: &mut Option<String>,
    ) {
        let problem = Problem::ConfigMap {
            config_map: config_map.clone(),
            reason: error.to_string(),
        };
        closed.get_or_insert(problem.to_string());
        self.report(ingress, problem);
    }
}

/// The ConfigMap's options, including the headers that `add-headers` and `proxy-set-headers` refer to.
pub(super) fn defaults_with_global_headers(view: &View) -> Defaults {
    let mut defaults = view.defaults.clone();
    let headers = &mut defaults.headers;
    headers.response = entries(view, headers.response_from.as_ref())
        .filter_map(|(name, value)| request_header(name, value).ok())
        .collect();
    // The changes of `location-snippet` come last.
    headers.request = entries(view, headers.request_from.as_ref())
        .filter_map(|(name, value)| request_header(name, value).ok().or_else(|| removal(name)))
        .chain(headers.request.iter().cloned())
        .collect();
    defaults
}

/// Reports global request and response headers whose ConfigMap is missing or whose value is invalid.
pub(crate) fn missing_headers(view: &View) -> Vec<Finding> {
    let headers = &view.defaults.headers;
    let options = [
        ("add-headers", &headers.response_from),
        ("proxy-set-headers", &headers.request_from),
    ];

    let mut findings = Vec::new();
    for (option, name) in options {
        let Some(name) = name else { continue };
        let reason = match view.config_maps.get(name) {
            None => continue,
            Some(None) => "it does not exist".to_string(),
            Some(Some(data)) => match request_headers(data) {
                Ok(_) => continue,
                Err(error) => error.to_string(),
            },
        };
        findings.push(Finding {
            name: option.to_string(),
            effect: Effect::refused(format!("ConfigMap {name}: {reason}"), false),
        });
    }

    findings
}

fn entries<'v>(
    view: &'v View,
    config_map: Option<&ObjectKey>,
) -> impl Iterator<Item = (&'v String, &'v String)> {
    let data = config_map.and_then(|name| view.config_maps.get(name)?.as_ref());
    data.into_iter().flatten()
}

/// Removes a request header that cannot be set, so that the client's value does not take its place.
pub(super) fn removal(name: &str) -> Option<HeaderChange> {
    let name = header_name(name).ok().filter(|name| !is_generated(name))?;
    Some(HeaderChange {
        name,
        action: HeaderAction::Remove,
    })
}

/// Parses response headers. `$` has no special meaning in their values.
fn response_headers(data: &Data, allowed: &[HeaderName]) -> Result<Vec<HeaderChange>> {
    let mut changes = Vec::new();
    for (name, value) in data {
        let name = header_name(name)?;
        if !allowed.contains(&name) {
            bail!("global-allowed-response-headers of the controller's ConfigMap does not list {name}");
        }
        if value.is_empty() || HeaderValue::from_bytes(value.as_bytes()).is_err() {
            bail!("{name}: {value:?} is not a header value");
        }

        let action = HeaderAction::Set(Template::literal(value));
        changes.push(HeaderChange { name, action });
    }

    Ok(changes)
}

fn request_headers(data: &Data) -> Result<Vec<HeaderChange>> {
    data.iter()
        .map(|(name, value)| request_header(name, value))
        .collect()
}

fn request_header(name: &str, value: &str) -> Result<HeaderChange> {
    let value = Template::parse(value).map_err(|error| anyhow!("{name}: {error}"))?;
    Ok(HeaderChange {
        name: header_name(name)?,
        action: HeaderAction::Set(value),
    })
}

fn header_name(text: &str) -> Result<HeaderName> {
    text.parse().map_err(|_| anyhow!("{text:?} is not a header name"))
}
