//! The request matches of HTTPRoutes and GRPCRoutes.

use anyhow::{Result, anyhow};
use http::{HeaderName, Method};
use percent_encoding::percent_decode_str;
use svcnet_model::read::gateway::{self as read, GrpcMethod, PathType, ValueMatch};

use super::backend_ref::header_name;
use crate::routing::path::PathMatch;
use crate::routing::regex::Regex;
use crate::routing::request::Request;

/// A request match. All of its conditions must hold.
#[derive(Debug, Clone, PartialEq)]
pub struct Match {
    /// The path as written in the route, for messages.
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

impl Match {
    pub(crate) fn any() -> Self {
        Self {
            path: "/".to_string(),
            matcher: PathMatch::Prefix(String::new()),
            method: None,
            headers: Vec::new(),
            query: Vec::new(),
        }
    }

    pub(crate) fn http(spec: read::Match<'_>) -> Result<Self> {
        let path = spec.path();
        let matcher = path_matcher(spec)?;

        let mut query: Vec<(String, TextMatch)> = Vec::new();
        for parameter in spec.query_parameters() {
            let name = parameter.name;
            // If a name has several entries, the first one wins.
            if query.iter().all(|(earlier, _)| earlier != name) {
                query.push((name.to_string(), TextMatch::of("queryParams", parameter)?));
            }
        }

        Ok(Self {
            path: path.to_string(),
            matcher,
            method: spec.http_method().and_then(|method| method.parse().ok()),
            headers: headers(spec)?,
            query,
        })
    }

    /// Replaces an invalid match with one that accepts at least the same requests.
    pub(crate) fn widened(spec: read::Match<'_>) -> Self {
        let any = Self::any();
        Self {
            path: spec.path().to_string(),
            matcher: path_matcher(spec).unwrap_or_else(|_| any.matcher.clone()),
            ..any
        }
    }

    pub(crate) fn grpc(spec: read::Match<'_>) -> Result<Self> {
        let GrpcMethod {
            service,
            name,
            is_regex,
            ..
        } = spec.grpc_method();
        let display_path = format!("/{service}/{name}");

        let matcher = match (service, name) {
            ("", "") => PathMatch::Prefix(String::new()),
            _ if is_regex => {
                let pattern = format!("/(?:{})/(?:{})", or_any_segment(service), or_any_segment(name));
                PathMatch::Regex(compile_anchored("method", &pattern)?)
            }
            ("", name) => PathMatch::Regex(compile_anchored("method", &format!("/[^/]+/{name}"))?),
            (service, "") => PathMatch::Prefix(format!("/{service}")),
            _ => PathMatch::Exact(display_path.clone()),
        };

        Ok(Self {
            path: display_path,
            matcher,
            headers: headers(spec)?,
            ..Self::any()
        })
    }

    /// Whether the method, headers and query match. The path is checked separately, by `matcher`.
    pub fn accepts(&self, request: &Request<'_>) -> bool {
        self.method.as_ref().is_none_or(|method| method == request.method)
            && self
                .headers
                .iter()
                .all(|(name, expected)| expected.accepts_header(request, name))
            && self
                .query
                .iter()
                .all(|(name, expected)| expected.accepts_parameter(request, name))
    }
}

fn path_matcher(spec: read::Match<'_>) -> Result<PathMatch> {
    let path = spec.path();
    Ok(match spec.path_type() {
        PathType::Exact => PathMatch::Exact(path.to_string()),
        PathType::Regex => PathMatch::Regex(compile_anchored("path", path)?),
        _ => PathMatch::Prefix(path.trim_end_matches('/').to_string()),
    })
}

fn or_any_segment(pattern: &str) -> &str {
    if pattern.is_empty() { "[^/]+" } else { pattern }
}

fn form_decode(text: &str) -> String {
    percent_decode_str(&text.replace('+', " "))
        .decode_utf8_lossy()
        .into_owned()
}

fn headers(spec: read::Match<'_>) -> Result<Vec<(HeaderName, TextMatch)>> {
    let mut matches: Vec<(HeaderName, TextMatch)> = Vec::new();
    for header in spec.headers() {
        let name = header_name(header.name)?;
        // Header names are case-insensitive. The first entry wins.
        if matches.iter().all(|(earlier, _)| *earlier != name) {
            matches.push((name, TextMatch::of("headers", header)?));
        }
    }

    Ok(matches)
}

/// Compiles a pattern that must match the whole text.
fn compile_anchored(field: &str, pattern: &str) -> Result<Regex> {
    // Compiled separately first, so that an unbalanced parenthesis cannot close the group.
    Regex::compile(pattern, false)?;
    Regex::compile(&format!("^(?:{pattern})$"), false)?
        .charge_budget()
        .map_err(|reason| anyhow!("matches.{field}: {reason}"))
}

impl TextMatch {
    fn of(field: &str, spec: ValueMatch<'_>) -> Result<Self> {
        if spec.is_regex {
            Ok(Self::Regex(compile_anchored(field, spec.value)?))
        } else {
            Ok(Self::Exact(spec.value.to_string()))
        }
    }

    fn accepts_header(&self, request: &Request<'_>, name: &HeaderName) -> bool {
        let values: Vec<&str> = request
            .headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .collect();
        !values.is_empty() && self.accepts(&values.join(","))
    }

    /// Only the first query parameter with the name counts.
    fn accepts_parameter(&self, request: &Request<'_>, name: &str) -> bool {
        request
            .query()
            .unwrap_or_default()
            .split('&')
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .find(|(key, _)| form_decode(key) == name)
            .is_some_and(|(_, value)| self.accepts(&form_decode(value)))
    }

    fn accepts(&self, text: &str) -> bool {
        match self {
            Self::Exact(expected) => expected == text,
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}
