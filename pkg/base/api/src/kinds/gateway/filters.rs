//! Filters of HTTPRoutes and GRPCRoutes, and matches of headers.

use serde_json::json;

use super::references::check_backend;
use super::{FieldDefault, check_count, rule_violation};
use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field};

/// The types of filters, each with its field.
const FILTERS: [(&str, &str); 7] = [
    ("RequestHeaderModifier", "requestHeaderModifier"),
    ("ResponseHeaderModifier", "responseHeaderModifier"),
    ("RequestMirror", "requestMirror"),
    ("RequestRedirect", "requestRedirect"),
    ("URLRewrite", "urlRewrite"),
    ("ExtensionRef", "extensionRef"),
    ("CORS", "cors"),
];
const REDIRECTS: [i64; 5] = [301, 302, 303, 307, 308];

pub(super) const DEFAULTS: &[FieldDefault] = &[
    ("spec.rules[].filters[].requestRedirect.statusCode", || json!(302)),
    ("spec.rules[].filters[].requestMirror.backendRef.group", || {
        json!("")
    }),
    ("spec.rules[].filters[].requestMirror.backendRef.kind", || {
        json!("Service")
    }),
    ("spec.rules[].filters[].cors.maxAge", || json!(5)),
    ("spec.rules[].matches[].headers[].type", || json!("Exact")),
];

/// The filters of a rule or of a backend.
pub(super) fn check_filters(parent: &Field<'_>) -> Vec<FieldError> {
    let filters = parent.get("filters");
    let mut errors = check_count(&filters, 16);

    let types: Vec<&str> = filters.items().map(|filter| filter.get("type").text()).collect();
    for (type_, _) in FILTERS {
        let may_repeat = matches!(type_, "RequestMirror" | "ExtensionRef");
        if !may_repeat && types.iter().filter(|given| **given == type_).count() > 1 {
            errors.push(rule_violation(
                &filters,
                &format!("{type_} filter cannot be repeated"),
            ));
        }
    }

    if types.contains(&"RequestRedirect") && types.contains(&"URLRewrite") {
        errors.push(rule_violation(
            &filters,
            "a rule may redirect requests or rewrite them, but not both",
        ));
    }

    errors.extend(filters.items().flat_map(|filter| check_filter(&filter)));
    errors
}

fn check_filter(filter: &Field<'_>) -> Vec<FieldError> {
    let type_ = filter.get("type");
    let mut errors: Vec<FieldError> = type_
        .check_known(&FILTERS.map(|(name, _)| name))
        .into_iter()
        .collect();

    for (name, field) in FILTERS {
        let is_type = type_.text() == name;
        let is_set = filter.get(field).is_set();
        if is_type && !is_set {
            let rule = format!("filter.{field} must be specified for {name} filter.type");
            errors.push(rule_violation(filter, &rule));
        } else if is_set && !is_type {
            let rule = format!("filter.{field} must be nil if the filter.type is not {name}");
            errors.push(rule_violation(filter, &rule));
        }
    }

    for modifier in ["requestHeaderModifier", "responseHeaderModifier"].map(|name| filter.get(name)) {
        for list in ["set", "add"] {
            let headers = modifier.get(list);
            errors.extend(
                headers
                    .items()
                    .flat_map(|header| header.get("name").check_required(header_name)),
            );
        }
    }

    let mirror = filter.get("requestMirror");
    if mirror.is_set() {
        errors.extend(check_backend(&mirror.get("backendRef")));
    }

    let redirect = filter.get("requestRedirect");
    if redirect.is_set() {
        let status = redirect.get("statusCode");
        if status.is_set() && !REDIRECTS.contains(&status.number()) {
            errors.push(status.invalid("must be 301, 302, 303, 307 or 308"));
        }
        errors.extend(redirect.get("scheme").check_supported(&["http", "https"]));
        if redirect.get("port").is_set() {
            errors.extend(redirect.get("port").check_port());
        }
    }

    for change in [redirect, filter.get("urlRewrite")] {
        errors.extend(change.get("hostname").check_optional(names::dns_subdomain));
        errors.extend(check_path_change(&change.get("path")));
    }

    errors
}

fn check_path_change(path: &Field<'_>) -> Vec<FieldError> {
    if !path.is_set() {
        return Vec::new();
    }

    let type_ = path.get("type");
    let mut errors: Vec<FieldError> = type_
        .check_known(&["ReplaceFullPath", "ReplacePrefixMatch"])
        .into_iter()
        .collect();

    for (name, field) in [
        ("ReplaceFullPath", "replaceFullPath"),
        ("ReplacePrefixMatch", "replacePrefixMatch"),
    ] {
        if (type_.text() == name) != path.get(field).is_set() {
            let rule = format!("{field} must be specified when type is {name}, and only then");
            errors.push(rule_violation(path, &rule));
        }
    }

    errors
}

/// Matches of headers or query parameters.
pub(super) fn check_name_value_matches(list: &Field<'_>) -> Vec<FieldError> {
    let mut errors = check_count(list, 16);
    for item in list.items() {
        errors.extend(item.get("name").check_required(header_name));
        errors.extend(item.get("type").check_supported(&["Exact", "RegularExpression"]));
        if item.get("value").is_empty() {
            errors.push(item.get("value").required(""));
        }
    }

    errors
}

/// A token of RFC 9110.
fn header_name(name: &str) -> Vec<String> {
    if name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c))
    {
        Vec::new()
    } else {
        vec!["must consist of letters, digits and !#$%&'*+-.^_`|~".to_string()]
    }
}
