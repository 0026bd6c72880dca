//! Validates webhook configurations.

use std::collections::HashSet;

use serde_json::Value;
use svcnet_api::names;

use super::field::Field;
use super::rules::{validate_conditions, validate_rule};
use crate::expression::Compiler;

const URL_FORMAT: &str = "; desired format: https://host[/path]";
/// The maximum number of errors about a service's path. Each of them quotes the whole path.
const PATH_ERRORS_MAX: usize = 8;

pub(super) fn validate(webhooks: &Field<'_>) {
    let compiler = Compiler::untyped(&Value::Null);
    let mut seen = HashSet::new();
    for webhook in webhooks.items() {
        let name = webhook.get("name");
        name.check_required(fully_qualified_name);

        for rule in webhook.get("rules").items() {
            validate_rule(&rule);
        }

        webhook.get("failurePolicy").check_supported(&["Fail", "Ignore"]);
        webhook
            .get("matchPolicy")
            .check_supported(&["Equivalent", "Exact"]);

        // Both classes support dry runs, so every stored webhook does.
        let side_effects = webhook.get("sideEffects");
        if !side_effects.is_set() {
            side_effects.required("must specify one of None, NoneOnDryRun");
        }
        side_effects.check_supported(&["None", "NoneOnDryRun"]);

        let timeout = webhook.get("timeoutSeconds");
        if let Some(seconds) = timeout.value.as_i64()
            && !(1..=30).contains(&seconds)
        {
            timeout.invalid("the timeout value must be between 1 and 30 seconds");
        }

        webhook
            .get("reinvocationPolicy")
            .check_supported(&["IfNeeded", "Never"]);

        validate_client(&webhook.get("clientConfig"));
        validate_conditions(&webhook.get("matchConditions"), &compiler);
        validate_versions(&webhook.get("admissionReviewVersions"));

        if !name.text().is_empty() && !seen.insert(name.text()) {
            name.duplicate();
        }
    }
}

fn fully_qualified_name(name: &str) -> Vec<String> {
    let errors = names::dns_subdomain(name);
    if !errors.is_empty() {
        return vec![errors.join(",")];
    }
    if name.split('.').count() < 3 {
        return vec!["should be a domain with at least three segments separated by dots".to_string()];
    }

    Vec::new()
}

fn validate_versions(versions: &Field<'_>) {
    if versions.list().is_empty() {
        return versions.required("must specify one of v1, v1beta1");
    }

    let mut seen = HashSet::new();
    for version in versions.items() {
        if seen.insert(version.text()) {
            version.check(names::dns_label_1035);
        } else {
            version.invalid("duplicate version");
        }
    }

    if !seen.contains("v1") && !seen.contains("v1beta1") {
        versions.invalid("must include at least one of v1, v1beta1");
    }
}

fn validate_client(client: &Field<'_>) {
    let url = client.get("url");
    let service = client.get("service");
    match (url.is_set(), service.is_set()) {
        (true, false) => validate_url(&url),
        (false, true) => validate_service(&service),
        _ => client.required("exactly one of url or service is required"),
    }
}

fn validate_url(url: &Field<'_>) {
    let text = url.text();
    let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once(':').unwrap_or(("", rest));
    let authority = rest
        .strip_prefix("//")
        .and_then(|rest| rest.split('/').next())
        .unwrap_or_default();
    let (user, host) = match authority.rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, authority),
    };

    if let Some(detail) = syntax_error(text, host) {
        return url.required(&format!(
            "url must be a valid URL: parse {text:?}: {detail}{URL_FORMAT}"
        ));
    }

    if !scheme.eq_ignore_ascii_case("https") {
        url.invalid_part(
            scheme,
            &format!("'https' is the only allowed URL scheme{URL_FORMAT}"),
        );
    }
    if host.is_empty() {
        url.invalid_part(host, &format!("host must be specified{URL_FORMAT}"));
    }
    if let Some(user) = user {
        url.invalid_part(user, "user information is not permitted in the URL");
    }
    if !fragment.is_empty() {
        url.invalid_part(fragment, "fragments are not permitted in the URL");
    }
    if !query.is_empty() {
        url.invalid_part(query, "query parameters are not permitted in the URL");
    }
}

/// The errors of Go's `url.Parse`. `host` includes the port.
fn syntax_error(url: &str, host: &str) -> Option<String> {
    if url.contains(|c: char| c.is_ascii_control()) {
        return Some("net/url: invalid control character in URL".to_string());
    }
    if host.starts_with('[') && !host.contains(']') {
        return Some("missing ']' in host".to_string());
    }

    let after_address = host.rsplit(']').next().unwrap_or_default();
    let port = after_address.rsplit_once(':').map_or("", |(_, port)| port);
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(format!("invalid port \":{port}\" after host"));
    }

    let character = host.matches([' ', '\\', '^', '`', '{', '|', '}']).next()?;
    Some(format!("invalid character {character:?} in host name"))
}

fn validate_service(service: &Field<'_>) {
    // kube-apiserver swaps the paths of these two fields in its errors. svcnet reports the correct paths.
    for name in ["name", "namespace"] {
        let field = service.get(name);
        if field.text().is_empty() {
            field.required("");
        }
    }

    let port = service.get("port");
    if let Some(number) = port.value.as_i64()
        && !(1..=65535).contains(&number)
    {
        port.invalid("port is not valid: must be between 1 and 65535, inclusive");
    }

    validate_path(&service.get("path"));
}

fn validate_path(path: &Field<'_>) {
    let mut characters = path.text().chars();
    match characters.next() {
        None => return,
        Some('/') if characters.as_str().is_empty() => return,
        Some('/') => {}
        Some(_) => path.invalid("must start with a '/'"),
    }

    let rest = characters.as_str();
    let segments = rest.strip_suffix('/').unwrap_or(rest).split('/');
    let errors = segments
        .enumerate()
        .flat_map(|(index, segment)| segment_errors(index, segment));
    for error in errors.take(PATH_ERRORS_MAX) {
        path.invalid(&error);
    }
}

fn segment_errors(index: usize, segment: &str) -> Vec<String> {
    if segment.is_empty() {
        return vec![format!("segment[{index}] may not be empty")];
    }

    names::dns_subdomain(segment)
        .iter()
        .map(|detail| format!("segment[{index}]: {detail}"))
        .collect()
}
