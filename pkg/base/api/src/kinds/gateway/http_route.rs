//! HTTPRoute: routes requests to Services by host, path, method, headers and query.

use serde_json::{Value, json};

use super::filters::{check_filters, check_name_value_matches};
use super::references::{check_backends, check_parents};
use super::{FieldDefault, check_count, check_hostnames, filters, references, rule_violation, set_defaults};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Checks as _, Field, Fields};

const METHODS: [&str; 9] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
];

pub(crate) const KIND: Kind = Kind {
    kind: "HTTPRoute",
    plural: "httproutes",
    singular: "httproute",
    columns: &COLUMNS,
    default: |new, _| {
        set_defaults(new, DEFAULTS);
        set_defaults(new, references::DEFAULTS);
        set_defaults(new, filters::DEFAULTS);
    },
    validate,
    ..Kind::GATEWAY_API
};

/// The columns that all route kinds share.
pub(super) const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "Hostnames",
        "The hostnames that the route matches.",
        |route, _| super::super::l2_advertisement::as_json(&route["spec"]["hostnames"]),
    ),
    AGE,
];

const DEFAULTS: &[FieldDefault] = &[
    ("spec.rules", || json!([{}])),
    ("spec.rules[].matches", || json!([{"path": {}}])),
    ("spec.rules[].matches[].path", || json!({})),
    ("spec.rules[].matches[].path.type", || json!("PathPrefix")),
    ("spec.rules[].matches[].path.value", || json!("/")),
    ("spec.rules[].matches[].queryParams[].type", || json!("Exact")),
];

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = check_parents(&spec);
    errors.extend(check_hostnames(&spec));

    let rules = spec.get("rules");
    errors.extend(check_count(&rules, 16));
    errors.extend(rules.items().flat_map(|rule| check_rule(&rule)));
    errors
}

fn check_rule(rule: &Field<'_>) -> Vec<FieldError> {
    let matches = rule.get("matches");
    let mut errors = check_count(&matches, 64);
    errors.extend(matches.items().flat_map(|route_match| check_match(&route_match)));
    errors.extend(check_filters(rule));
    errors.extend(check_backends(rule));
    errors.extend(
        rule.get("backendRefs")
            .items()
            .flat_map(|backend| check_filters(&backend)),
    );

    let timeouts = rule.get("timeouts");
    for name in ["request", "backendRequest"] {
        errors.extend(timeouts.get(name).check_if_set(duration));
    }
    errors.extend(check_retry(&rule.get("retry")));

    let has_one_prefix = matches!(rule.value.list("matches"), [only] if only["path"]["type"] == "PathPrefix");

    for filter in rule.get("filters").items() {
        if filter.get("requestRedirect").is_set() && !rule.get("backendRefs").is_empty() {
            errors.push(rule_violation(
                rule,
                "RequestRedirect filter must not be used together with backendRefs",
            ));
        }

        let replaces_prefix = ["requestRedirect", "urlRewrite"]
            .iter()
            .any(|name| filter.get(name).get("path").get("replacePrefixMatch").is_set());
        if replaces_prefix && !has_one_prefix {
            let text = "replacePrefixMatch needs exactly one match in the rule, of type PathPrefix";
            errors.push(rule_violation(rule, text));
        }
    }

    errors
}

fn check_retry(retry: &Field<'_>) -> Vec<FieldError> {
    let mut errors = retry.get("backoff").check_if_set(duration);
    let attempts = retry.get("attempts");
    if attempts.is_set() && attempts.number() < 1 {
        errors.push(attempts.invalid("must be at least 1"));
    }

    for code in retry.get("codes").items() {
        if !(400..600).contains(&code.number()) {
            errors.push(code.invalid("must be between 400 and 599"));
        }
    }

    errors
}

fn check_match(route_match: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    errors.extend(route_match.get("method").check_supported(&METHODS));
    errors.extend(check_name_value_matches(&route_match.get("headers")));
    errors.extend(check_name_value_matches(&route_match.get("queryParams")));

    let type_ = route_match.get("path").get("type");
    let value = route_match.get("path").get("value");
    errors.extend(type_.check_supported(&["Exact", "PathPrefix", "RegularExpression"]));
    if type_.text() == "RegularExpression" {
        return errors;
    }

    let text = value.text();
    if !text.starts_with('/') {
        errors.push(value.invalid("must be an absolute path and start with '/'"));
    }
    for part in ["//", "/./", "/../", "%2f", "%2F", "#"] {
        if text.contains(part) {
            errors.push(value.invalid(format!("must not contain '{part}'")));
        }
    }
    for end in ["/..", "/."] {
        if text.ends_with(end) {
            errors.push(value.invalid(format!("must not end with '{end}'")));
        }
    }

    errors
}

/// A duration of GEP-2257, as in `1m30s`.
fn duration(text: &str) -> Vec<String> {
    if crate::gateway::duration(text).is_some() {
        Vec::new()
    } else {
        vec!["must be a duration such as 500ms, 10s or 1m30s".to_string()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(rule: Value) -> Value {
        let mut new = json!({
            "metadata": {"name": "r", "namespace": "d"},
            "spec": {"parentRefs": [{"name": "g"}], "hostnames": ["*.a.test"], "rules": [rule]},
        });
        (KIND.default)(&mut new, None);
        new
    }

    #[test]
    fn defaults_are_those_of_the_custom_resource_definition() {
        let route = route(json!({"backendRefs": [{"name": "a", "port": 80}]}));
        assert_eq!(
            route["spec"]["rules"][0],
            json!({
                "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
                "backendRefs": [{"group": "", "kind": "Service", "name": "a", "port": 80, "weight": 1}],
            })
        );
        assert_eq!(route["spec"]["parentRefs"][0]["kind"], "Gateway");
        assert_eq!(KIND.messages(&route, None), [""; 0]);
    }

    #[test]
    fn contradictions_are_refused() {
        let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}});
        for (rule, wanted) in [
            (
                json!({"backendRefs": [{"name": "a"}]}),
                "Must have port for Service reference",
            ),
            (
                json!({"matches": [{"path": {"value": "a"}}]}),
                "must be an absolute path",
            ),
            (
                json!({"matches": [{"path": {"value": "/a//b"}}]}),
                "must not contain '//'",
            ),
            (
                json!({"matches": [{"method": "get"}]}),
                "Unsupported value: \"get\"",
            ),
            (
                json!({"filters": [redirect, redirect]}),
                "RequestRedirect filter cannot be repeated",
            ),
            (
                json!({"filters": [redirect], "backendRefs": [{"name": "a", "port": 1}]}),
                "together with backendRefs",
            ),
            (
                json!({"filters": [{"type": "URLRewrite"}]}),
                "filter.urlRewrite must be specified",
            ),
            (json!({"timeouts": {"request": "1"}}), "must be a duration"),
            (
                json!({
                    "matches": [{"path": {"type": "Exact", "value": "/a"}}],
                    "filters": [{"type": "URLRewrite", "urlRewrite": {
                        "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}}],
                }),
                "replacePrefixMatch needs exactly one match",
            ),
        ] {
            let found = KIND.messages(&route(rule), None);
            assert!(
                found.len() == 1 && found[0].contains(wanted),
                "{found:?}, not {wanted}"
            );
        }
    }
}
