//! The CORS filter: which web origins may read the responses of a rule.

use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use serde_json::Value;
use svcnet_api::Fields;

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
    These(HeaderValue),
}

impl Cors {
    pub(crate) fn of(given: &Value) -> Result<Self, String> {
        let origins = given.list("allowOrigins").iter().filter_map(Value::as_str);
        Ok(Self {
            origins: origins.map(without_default_port).collect(),
            credentials: given["allowCredentials"] == true,
            methods: Names::of(given, "allowMethods")?,
            headers: Names::of(given, "allowHeaders")?,
            exposed: Names::of(given, "exposeHeaders")?,
            max_age: given["maxAge"].as_u64().unwrap_or(5).into(),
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
        let mut set = |name: HeaderName, value: Option<HeaderValue>| {
            value.map(|value| headers.insert(name, value));
        };
        set(header::ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin.clone()));
        let credentials = self.credentials.then(|| HeaderValue::from_static("true"));
        set(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials);
        let any = (!self.credentials).then(|| HeaderValue::from_static("*"));
        set(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            Names::value(&self.exposed, any),
        );
        if is_preflight(request) {
            let asked = |name: HeaderName| request.headers.get(name).cloned();
            let method = asked(header::ACCESS_CONTROL_REQUEST_METHOD);
            set(
                header::ACCESS_CONTROL_ALLOW_METHODS,
                Names::value(&self.methods, method),
            );
            let names = asked(header::ACCESS_CONTROL_REQUEST_HEADERS);
            set(
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                Names::value(&self.headers, names),
            );
            set(header::ACCESS_CONTROL_MAX_AGE, Some(self.max_age.clone()));
        }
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
    let asks = [header::ORIGIN, header::ACCESS_CONTROL_REQUEST_METHOD];
    request.method == Method::OPTIONS && asks.iter().all(|name| request.headers.contains_key(name))
}

impl Names {
    fn of(given: &Value, field: &str) -> Result<Option<Self>, String> {
        let names: Vec<&str> = given.list(field).iter().filter_map(Value::as_str).collect();
        if names.contains(&"*") {
            return Ok(Some(Self::Any));
        }
        let value = names.join(", ").parse();
        let value = value.map_err(|_| format!("cors.{field} has an invalid name"))?;
        Ok((!names.is_empty()).then_some(Self::These(value)))
    }

    /// The header value for a list of names. `any` is the value for the wildcard.
    fn value(names: &Option<Self>, any: Option<HeaderValue>) -> Option<HeaderValue> {
        match names.as_ref()? {
            Self::Any => any,
            Self::These(names) => Some(names.clone()),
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
