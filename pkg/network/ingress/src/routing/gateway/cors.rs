//! The CORS filter: which web origins may read the responses of a rule.

use anyhow::{Result, anyhow};
use http::{HeaderMap, HeaderValue, Method, header};
use svcnet_model::read::gateway as read;

use crate::routing::request::Request;

#[derive(Debug, Clone, PartialEq)]
pub struct Cors {
    /// The allowed origins, such as `https://*.a.test`, in lower case and without default ports.
    origins: Vec<String>,
    credentials: bool,
    methods: Option<Names>,
    headers: Option<Names>,
    exposed: Option<Names>,
    max_age: HeaderValue,
}

#[derive(Debug, Clone, PartialEq)]
enum Names {
    Any,
    Listed(HeaderValue),
}

impl Cors {
    pub(crate) fn of(spec: read::Cors<'_>) -> Result<Self> {
        Ok(Self {
            origins: spec.allowed_origins().map(without_default_port).collect(),
            credentials: spec.allows_credentials(),
            methods: Names::of("allowMethods", spec.allowed_methods())?,
            headers: Names::of("allowHeaders", spec.allowed_headers())?,
            exposed: Names::of("exposeHeaders", spec.exposed_headers())?,
            max_age: spec.max_age_seconds().into(),
        })
    }

    /// Adds the CORS headers to a response.
    pub fn add(&self, headers: &mut HeaderMap, request: &Request<'_>) {
        // Caches must know that the response differs by origin.
        headers.append(header::VARY, HeaderValue::from_static("origin"));
        let Some(origin) = request.headers.get(header::ORIGIN) else {
            return;
        };

        let allowed = origin.to_str().is_ok_and(|origin| self.allows(origin));
        if !allowed {
            return;
        }

        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        if self.credentials {
            headers.insert(
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }

        // Browsers do not treat `*` as a wildcard for requests with credentials.
        let any = if self.credentials {
            None
        } else {
            Some(HeaderValue::from_static("*"))
        };
        if let Some(exposed) = Names::value(&self.exposed, any) {
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
        }

        if is_preflight(request) {
            self.add_preflight(headers, request);
        }
    }

    fn add_preflight(&self, headers: &mut HeaderMap, request: &Request<'_>) {
        let requested = request
            .headers
            .get(header::ACCESS_CONTROL_REQUEST_METHOD)
            .cloned();
        if let Some(methods) = Names::value(&self.methods, requested) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        }

        let requested = request
            .headers
            .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
            .cloned();
        if let Some(names) = Names::value(&self.headers, requested) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
        }

        headers.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
    }

    fn allows(&self, origin: &str) -> bool {
        let origin = without_default_port(origin);
        self.origins.iter().any(|allowed| match allowed.split_once('*') {
            Some(("", "")) => true,
            Some((start, end)) => {
                let host = origin.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
                host.is_some_and(|host| !host.is_empty() && !host.contains([':', '/']))
            }
            None => *allowed == origin,
        })
    }
}

/// Whether it is a CORS preflight request.
pub(crate) fn is_preflight(request: &Request<'_>) -> bool {
    request.method == Method::OPTIONS
        && request.headers.contains_key(header::ORIGIN)
        && request
            .headers
            .contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

impl Names {
    /// `field` is for the error message.
    fn of<'a>(field: &str, names: impl Iterator<Item = &'a str>) -> Result<Option<Self>> {
        let names: Vec<&str> = names.collect();
        if names.is_empty() {
            return Ok(None);
        }
        if names.contains(&"*") {
            return Ok(Some(Self::Any));
        }

        let value = names
            .join(", ")
            .into_bytes()
            .try_into()
            .map_err(|_| anyhow!("cors.{field} has an invalid name"))?;
        Ok(Some(Self::Listed(value)))
    }

    /// The header value for a list of names. `any` is the value for the wildcard.
    fn value(names: &Option<Self>, any: Option<HeaderValue>) -> Option<HeaderValue> {
        match names.as_ref()? {
            Self::Any => any,
            Self::Listed(names) => Some(names.clone()),
        }
    }
}

fn without_default_port(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let port = if origin.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    origin.strip_suffix(port).unwrap_or(&origin).to_string()
}
