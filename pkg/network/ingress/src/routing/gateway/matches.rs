//! The request matches of HTTPRoutes and GRPCRoutes.

use http::{HeaderName, Method};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use svcnet_api::Fields;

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

    pub(crate) fn http(given: &Value) -> Result<Self, String> {
        let path = given["path"]["value"].as_str().unwrap_or("/");
        let matcher = match given["path"].text("type") {
            "Exact" => PathMatch::Exact(path.to_string()),
            "RegularExpression" => PathMatch::Regex(whole("path", path)?),
            _ => PathMatch::Prefix(path.trim_end_matches('/').to_string()),
        };
        let mut query: Vec<(String, TextMatch)> = Vec::new();
        for parameter in given.list("queryParams") {
            // If a name has several entries, the first one wins.
            if query.iter().all(|(name, _)| name != parameter.text("name")) {
                query.push((
                    parameter.text("name").to_string(),
                    TextMatch::of("queryParams", parameter)?,
                ));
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

    pub(crate) fn grpc(given: &Value) -> Result<Self, String> {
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
            _ if is_regex => PathMatch::Regex(whole(
                "method",
                &format!("/(?:{})/(?:{})", pattern(service), pattern(name)),
            )?),
            ("", name) => PathMatch::Regex(whole("method", &format!("/[^/]+/{name}"))?),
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

    /// Whether the method, headers and query match. The path is checked separately, by `matcher`.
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
            .map_err(|_| format!("{text:?} is not a valid header name"))?;
        // Header names are case-insensitive. The first entry wins.
        if found.iter().all(|(known, _)| *known != name) {
            found.push((name, TextMatch::of("headers", header)?));
        }
    }
    Ok(found)
}

/// Compiles a pattern that must match the whole text.
fn whole(field: &str, pattern: &str) -> Result<Regex, String> {
    // Compiled separately first, so that an unbalanced parenthesis cannot close the group.
    Regex::uncharged(pattern, false)?;
    Regex::uncharged(&format!("^(?:{pattern})$"), false)?
        .charged()
        .map_err(|reason| format!("matches.{field}: {reason}"))
}

impl TextMatch {
    fn of(field: &str, given: &Value) -> Result<Self, String> {
        Ok(match given.text("type") {
            "RegularExpression" => Self::Regex(whole(field, given.text("value"))?),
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
