//! The rules of routes, and their request matches.

use std::time::Duration;

use serde_json::Value;

use super::{BackendRef, Filter, duration};
use crate::fields::Fields as _;

/// A rule of a route of any kind. Lists that a kind lacks are empty.
#[derive(Debug, Clone, Copy)]
pub struct Rule<'a> {
    json: &'a Value,
    namespace: &'a str,
}

/// An entry of a rule's `backendRefs`.
#[derive(Debug, Clone, Copy)]
pub struct RuleBackend<'a> {
    json: &'a Value,
    namespace: &'a str,
}

/// An entry of `matches` of an HTTPRoute or a GRPCRoute.
#[derive(Debug, Clone, Copy)]
pub struct Match<'a> {
    json: &'a Value,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PathType {
    Exact,
    Prefix,
    Regex,
}

/// The `method` of a GRPCRoute's match. An empty service or name matches any.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct GrpcMethod<'a> {
    pub service: &'a str,
    pub name: &'a str,
    pub is_regex: bool,
}

/// A match on a header or a query parameter.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ValueMatch<'a> {
    pub name: &'a str,
    pub value: &'a str,
    pub is_regex: bool,
}

/// The `timeouts` of a rule. A zero duration disables a timeout.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Timeouts {
    /// The timeout for all attempts together.
    pub request: Option<Duration>,
    /// The timeout for each attempt.
    pub backend_request: Option<Duration>,
}

/// The `retry` field of a rule. The API leaves its defaults to the implementation.
#[derive(Debug, Clone, Copy)]
pub struct Retry<'a> {
    json: &'a Value,
}

impl<'a> Rule<'a> {
    pub(super) fn new(json: &'a Value, namespace: &'a str) -> Self {
        Self { json, namespace }
    }

    pub fn matches(self) -> impl ExactSizeIterator<Item = Match<'a>> {
        self.json.list("matches").iter().map(|json| Match { json })
    }

    pub fn filters(self) -> impl Iterator<Item = Filter<'a>> {
        filters(self.json, self.namespace)
    }

    pub fn backends(self) -> impl Iterator<Item = RuleBackend<'a>> {
        self.json.list("backendRefs").iter().map(move |json| RuleBackend {
            json,
            namespace: self.namespace,
        })
    }

    pub fn timeouts(self) -> Timeouts {
        let timeouts = &self.json["timeouts"];
        Timeouts {
            request: duration(timeouts.text("request")),
            backend_request: duration(timeouts.text("backendRequest")),
        }
    }

    pub fn retry(self) -> Option<Retry<'a>> {
        let json = &self.json["retry"];
        if !json.is_object() {
            return None;
        }

        Some(Retry { json })
    }
}

impl<'a> RuleBackend<'a> {
    pub fn reference(self) -> BackendRef<'a> {
        BackendRef::new(self.json, self.namespace)
    }

    pub fn filters(self) -> impl Iterator<Item = Filter<'a>> {
        filters(self.json, self.namespace)
    }
}

impl<'a> Match<'a> {
    pub fn path(self) -> &'a str {
        self.json["path"]["value"].as_str().unwrap_or("/")
    }

    pub fn path_type(self) -> PathType {
        match self.json["path"].text("type") {
            "Exact" => PathType::Exact,
            "RegularExpression" => PathType::Regex,
            _ => PathType::Prefix,
        }
    }

    /// `None` for any method.
    pub fn http_method(self) -> Option<&'a str> {
        self.json["method"].as_str()
    }

    pub fn grpc_method(self) -> GrpcMethod<'a> {
        let method = &self.json["method"];
        GrpcMethod {
            service: method.text("service"),
            name: method.text("method"),
            is_regex: is_regex(method),
        }
    }

    pub fn headers(self) -> impl Iterator<Item = ValueMatch<'a>> {
        self.json.list("headers").iter().map(ValueMatch::new)
    }

    pub fn query_parameters(self) -> impl Iterator<Item = ValueMatch<'a>> {
        self.json.list("queryParams").iter().map(ValueMatch::new)
    }
}

impl<'a> ValueMatch<'a> {
    fn new(json: &'a Value) -> Self {
        Self {
            name: json.text("name"),
            value: json.text("value"),
            is_regex: is_regex(json),
        }
    }
}

impl Retry<'_> {
    /// The response statuses that are retried.
    pub fn codes(self) -> impl Iterator<Item = u16> {
        let codes = self.json.list("codes");
        codes.iter().filter_map(|code| code.as_u64()?.try_into().ok())
    }

    /// The number of retries after the first attempt.
    pub fn attempts(self) -> Option<u32> {
        self.json["attempts"].as_u64()?.try_into().ok()
    }

    pub fn backoff(self) -> Option<Duration> {
        duration(self.json.text("backoff"))
    }
}

fn filters<'a>(owner: &'a Value, namespace: &'a str) -> impl Iterator<Item = Filter<'a>> {
    let filters = owner.list("filters");
    filters.iter().map(move |filter| Filter::new(filter, namespace))
}

fn is_regex(matcher: &Value) -> bool {
    matcher.text("type") == "RegularExpression"
}
