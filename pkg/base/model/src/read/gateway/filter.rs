//! The filters of rules and of their backends.

use serde_json::Value;

use super::BackendRef;
use crate::fields::Fields as _;

#[derive(Debug, Clone, Copy)]
pub struct Filter<'a> {
    json: &'a Value,
    namespace: &'a str,
}

/// The configuration that the `type` of a filter selects.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum FilterConfig<'a> {
    RequestHeaders(HeaderModifier<'a>),
    ResponseHeaders(HeaderModifier<'a>),
    Redirect(Redirect<'a>),
    Rewrite(Rewrite<'a>),
    Mirror(Mirror<'a>),
    Cors(Cors<'a>),
    ExternalAuth(ExternalAuth<'a>),
}

/// A RequestHeaderModifier or ResponseHeaderModifier filter.
#[derive(Debug, Clone, Copy)]
pub struct HeaderModifier<'a> {
    json: &'a Value,
}

/// A RequestRedirect filter. The parts of the URL that are `None` come from the request.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Redirect<'a> {
    pub scheme: Option<Scheme>,
    pub hostname: Option<&'a str>,
    pub port: Option<u16>,
    pub path: Option<PathModifier<'a>>,
    pub status_code: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scheme {
    Http,
    Https,
}

/// A URLRewrite filter.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Rewrite<'a> {
    pub hostname: Option<&'a str>,
    pub path: Option<PathModifier<'a>>,
}

/// The replacement for a path, or for its matched prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PathModifier<'a> {
    Full(&'a str),
    Prefix(&'a str),
}

/// A RequestMirror filter.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Mirror<'a> {
    pub backend: BackendRef<'a>,
    /// The fraction of requests to mirror, from 0 to 1.
    pub share: f64,
}

#[derive(Debug, Clone, Copy)]
pub struct Cors<'a> {
    json: &'a Value,
}

/// An ExternalAuth filter (GEP-1494).
#[derive(Debug, Clone, Copy)]
pub struct ExternalAuth<'a> {
    json: &'a Value,
    namespace: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum AuthProtocol {
    Http,
    /// Envoy's ext_authz.
    Grpc,
}

impl<'a> Filter<'a> {
    pub(super) fn new(json: &'a Value, namespace: &'a str) -> Self {
        Self { json, namespace }
    }

    /// The type as written, for messages.
    pub fn type_(self) -> &'a str {
        self.json.text("type")
    }

    /// `None` for another type, such as `ExtensionRef`.
    pub fn config(self) -> Option<FilterConfig<'a>> {
        let json = self.json;
        Some(match self.type_() {
            "RequestHeaderModifier" => FilterConfig::RequestHeaders(HeaderModifier {
                json: &json["requestHeaderModifier"],
            }),
            "ResponseHeaderModifier" => FilterConfig::ResponseHeaders(HeaderModifier {
                json: &json["responseHeaderModifier"],
            }),
            "RequestRedirect" => FilterConfig::Redirect(Redirect::new(&json["requestRedirect"])),
            "URLRewrite" => FilterConfig::Rewrite(Rewrite::new(&json["urlRewrite"])),
            "RequestMirror" => FilterConfig::Mirror(Mirror::new(&json["requestMirror"], self.namespace)),
            "CORS" => FilterConfig::Cors(Cors { json: &json["cors"] }),
            "ExternalAuth" => FilterConfig::ExternalAuth(ExternalAuth {
                json: &json["externalAuth"],
                namespace: self.namespace,
            }),
            _ => return None,
        })
    }
}

impl<'a> ExternalAuth<'a> {
    /// `None` for an unknown protocol.
    pub fn protocol(self) -> Option<AuthProtocol> {
        match self.json.text("protocol") {
            "HTTP" => Some(AuthProtocol::Http),
            "GRPC" => Some(AuthProtocol::Grpc),
            _ => None,
        }
    }

    pub fn backend(self) -> BackendRef<'a> {
        BackendRef::new(&self.json["backendRef"], self.namespace)
    }

    /// The prefix for the path of an HTTP request to the service; empty for none.
    pub fn path_prefix(self) -> &'a str {
        self.json["http"].text("path")
    }

    /// The request headers that the service receives.
    pub fn allowed_headers(self) -> impl Iterator<Item = &'a str> {
        let config = match self.protocol() {
            Some(AuthProtocol::Grpc) => &self.json["grpc"],
            Some(AuthProtocol::Http) | None => &self.json["http"],
        };
        config.list("allowedHeaders").iter().filter_map(Value::as_str)
    }

    /// The headers of an HTTP service's response that the backend receives.
    pub fn allowed_response_headers(self) -> impl Iterator<Item = &'a str> {
        let names = self.json["http"].list("allowedResponseHeaders");
        names.iter().filter_map(Value::as_str)
    }

    /// `forwardBody.maxSize` in bytes, which is 0 if the service receives no body. `None` if it is not a
    /// 16-bit number, as in the Go type: the CRD has no bounds.
    pub fn body_bytes_max(self) -> Option<u16> {
        let size = &self.json["forwardBody"]["maxSize"];
        if size.is_null() {
            return Some(0);
        }
        u16::try_from(size.as_u64()?).ok()
    }
}

impl<'a> HeaderModifier<'a> {
    /// The names and values of the headers to overwrite.
    pub fn to_set(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.json.list("set").iter().map(header)
    }

    /// The names and values of the headers to append.
    pub fn to_add(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.json.list("add").iter().map(header)
    }

    pub fn to_remove(self) -> impl Iterator<Item = &'a str> {
        self.json.list("remove").iter().filter_map(Value::as_str)
    }
}

fn header(json: &Value) -> (&str, &str) {
    (json.text("name"), json.text("value"))
}

impl<'a> Redirect<'a> {
    fn new(json: &'a Value) -> Self {
        Self {
            scheme: match json.text("scheme") {
                "http" => Some(Scheme::Http),
                "https" => Some(Scheme::Https),
                _ => None,
            },
            hostname: json["hostname"].as_str(),
            port: json["port"].as_u64().and_then(|port| u16::try_from(port).ok()),
            path: PathModifier::parse(&json["path"]),
            status_code: json["statusCode"].as_u64().unwrap_or(302),
        }
    }
}

impl<'a> Rewrite<'a> {
    fn new(json: &'a Value) -> Self {
        Self {
            hostname: json["hostname"].as_str(),
            path: PathModifier::parse(&json["path"]),
        }
    }
}

impl<'a> PathModifier<'a> {
    fn parse(json: &'a Value) -> Option<Self> {
        match json.text("type") {
            "ReplaceFullPath" => Some(Self::Full(json.text("replaceFullPath"))),
            "ReplacePrefixMatch" => Some(Self::Prefix(json.text("replacePrefixMatch"))),
            _ => None,
        }
    }
}

impl<'a> Mirror<'a> {
    fn new(json: &'a Value, namespace: &'a str) -> Self {
        let fraction = &json["fraction"];
        let share = match (json["percent"].as_f64(), fraction["numerator"].as_f64()) {
            (Some(percent), _) => percent / 100.0,
            (None, Some(numerator)) => numerator / fraction["denominator"].as_f64().unwrap_or(100.0),
            (None, None) => 1.0,
        };

        Self {
            backend: BackendRef::new(&json["backendRef"], namespace),
            share,
        }
    }
}

impl<'a> Cors<'a> {
    pub fn allowed_origins(self) -> impl Iterator<Item = &'a str> {
        self.names("allowOrigins")
    }

    pub fn allowed_methods(self) -> impl Iterator<Item = &'a str> {
        self.names("allowMethods")
    }

    pub fn allowed_headers(self) -> impl Iterator<Item = &'a str> {
        self.names("allowHeaders")
    }

    pub fn exposed_headers(self) -> impl Iterator<Item = &'a str> {
        self.names("exposeHeaders")
    }

    pub fn allows_credentials(self) -> bool {
        self.json.flag("allowCredentials")
    }

    /// How long clients may cache the response to a preflight request.
    pub fn max_age_seconds(self) -> u64 {
        self.json["maxAge"].as_u64().unwrap_or(5)
    }

    fn names(self, field: &'static str) -> impl Iterator<Item = &'a str> {
        self.json.list(field).iter().filter_map(Value::as_str)
    }
}
