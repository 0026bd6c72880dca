//! Headers that Ingresses take from ConfigMaps: `custom-headers` and `auth-proxy-set-headers`.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderName, HeaderValue};
use svcnet_api::types::ObjectKey;

use super::Builder;
use crate::desired::problem::Problem;
use crate::nginx::annotations::{Effect, Finding};
use crate::routing::defaults::Defaults;
use crate::routing::settings::{HeaderAction, HeaderChange, Settings};
use crate::routing::template::Template;
use crate::view::View;

type Data = BTreeMap<String, String>;
type Changes = Result<Vec<HeaderChange>, String>;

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
        let allowed = &self.view.defaults.allowed_response_headers;
        // `None` means that the Ingress refers to a ConfigMap that has not been loaded yet.
        let mut read = |name: Option<&ObjectKey>, read: &dyn Fn(Option<&Data>) -> Changes| {
            let Some(name) = name else { return Vec::new() };
            let changes = match self.view.config_maps.get(name) {
                Some(None) => Err("it does not exist".to_string()),
                Some(Some(data)) => read(Some(data)),
                None => read(None),
            };
            changes.unwrap_or_else(|reason| {
                let config_map = name.clone();
                let problem = Problem::ConfigMap { config_map, reason };
                closed.get_or_insert(problem.to_string());
                self.problems.entry(key.clone()).or_default().push(problem);
                Vec::new()
            })
        };
        // Changes from snippets come last, and take precedence.
        let changes = read(for_responses, &|data| {
            data.map_or(Ok(Vec::new()), |data| response_headers(data, allowed))
        });
        settings.response_headers.splice(..0, changes);
        // Without these headers, the service could admit clients that it would otherwise reject.
        let changes = read(for_requests, &|data| {
            request_headers(data.ok_or("it has not been loaded yet")?)
        });
        settings.external_auth.request_headers.splice(..0, changes);
        Arc::new(settings)
    }
}

/// The ConfigMap's options, including the headers that `add-headers` and `proxy-set-headers` refer to.
pub(super) fn with_headers_for_all(view: &View) -> Defaults {
    let mut defaults = view.defaults.clone();
    let read = |name: &Option<ObjectKey>| {
        let data = name
            .as_ref()
            .and_then(|name| view.config_maps.get(name)?.as_ref());
        data.map_or(Vec::new(), valid_headers).into()
    };
    defaults.headers.response = read(&defaults.headers.response_from);
    defaults.headers.request = read(&defaults.headers.request_from);
    defaults
}

/// Reports global request and response headers whose ConfigMap is missing or whose value is invalid.
pub(crate) fn missing_headers(view: &View) -> Vec<Finding> {
    let headers = &view.defaults.headers;
    let named = [
        ("add-headers", &headers.response_from),
        ("proxy-set-headers", &headers.request_from),
    ];
    let missing = named.into_iter().filter_map(|(option, name)| {
        let name = name.as_ref()?;
        let reason = match view.config_maps.get(name)? {
            None => "it does not exist".to_string(),
            Some(data) => request_headers(data).err()?,
        };
        Some(Finding {
            name: option.to_string(),
            effect: Effect::refused(format!("ConfigMap {name}: {reason}"), false),
        })
    });
    missing.collect()
}

fn valid_headers(data: &Data) -> Vec<HeaderChange> {
    let one = |(name, value): (&String, &String)| {
        let data = Data::from([(name.clone(), value.clone())]);
        request_headers(&data).unwrap_or_default()
    };
    data.iter().flat_map(one).collect()
}

/// Parses response headers. `$` has no special meaning in their values.
fn response_headers(data: &Data, allowed: &[HeaderName]) -> Changes {
    let change = |(name, value): (&String, &String)| {
        let name = header_name(name)?;
        if !allowed.contains(&name) {
            return Err(format!(
                "global-allowed-response-headers of the controller's ConfigMap does not list {name}"
            ));
        }
        if value.is_empty() || HeaderValue::from_str(value).is_err() {
            return Err(format!("{name}: {value:?} is not a header value"));
        }
        let action = HeaderAction::Set(Template::literal(value));
        Ok(HeaderChange { name, action })
    };
    data.iter().map(change).collect()
}

fn request_headers(data: &Data) -> Changes {
    let change = |(name, value): (&String, &String)| {
        let value = Template::parse(value).map_err(|error| format!("{name}: {error}"))?;
        Ok(HeaderChange {
            name: header_name(name)?,
            action: HeaderAction::Set(value),
        })
    };
    data.iter().map(change).collect()
}

fn header_name(text: &str) -> Result<HeaderName, String> {
    text.parse().map_err(|_| format!("{text:?} is not a header name"))
}
