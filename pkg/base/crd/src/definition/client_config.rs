//! The address of a conversion webhook.

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields, names};

const FORM: &str = "; desired format: https://host[/path]";
const PATH_BYTES_MAX: usize = 1024;

/// The parts of a URL, as Go's `url.Parse` splits them.
#[derive(Default)]
pub(super) struct Url<'a> {
    pub(super) scheme: String,
    user: Option<&'a str>,
    pub(super) host: &'a str,
    query: &'a str,
    fragment: &'a str,
}

impl<'a> Url<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, String> {
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        if rest.contains(|character: char| character.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".to_string());
        }
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|first: char| first.is_ascii_alphabetic())
                && scheme
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
        };
        let (scheme, rest) = match rest.split_once(':') {
            Some(("", _)) => return Err("missing protocol scheme".to_string()),
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            _ => ("", rest),
        };
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        if scheme.is_empty() && path.split('/').next().is_some_and(|first| first.contains(':')) {
            return Err("first path segment in URL cannot contain colon".to_string());
        }

        let mut url = Self {
            scheme: scheme.to_ascii_lowercase(),
            query,
            fragment,
            ..Self::default()
        };
        if let Some(rest) = path.strip_prefix("//") {
            let authority;
            (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            (url.user, url.host) = match authority.rsplit_once('@') {
                Some((user, host)) => (Some(user), host),
                None => (None, authority),
            };
            check_host(url.host)?;
        }

        for escape in path.split('%').skip(1) {
            let digits: String = escape.chars().take(2).collect();
            if digits.len() != 2 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(format!("invalid URL escape \"%{digits}\""));
            }
        }
        Ok(url)
    }
}

fn check_host(host: &str) -> Result<(), String> {
    let port = if host.starts_with('[') {
        host.rsplit_once(']').ok_or("missing ']' in host")?.1
    } else {
        host.rfind(':').map_or("", |colon| &host[colon..])
    };
    let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_number) {
        return Err(format!("invalid port {} after host", Value::from(port)));
    }

    match host.matches([' ', '\\', '^', '`', '{', '|', '}']).next() {
        Some(character) => Err(format!(
            "invalid character {} in host name",
            Value::from(character)
        )),
        None => Ok(()),
    }
}

pub(super) fn validate(config: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    match (config["url"].as_str(), config.has("service")) {
        (Some(url), false) => validate_url(url, &path.child("url"), errors),
        (None, true) => validate_service(&config["service"], &path.child("service"), errors),
        _ => errors.push(FieldError::required(
            path.clone(),
            "exactly one of url or service is required",
        )),
    }
}

fn validate_url(text: &str, path: &FieldPath, errors: &mut Vec<FieldError>) {
    let url = match Url::parse(text) {
        Ok(url) => url,
        Err(error) => {
            let detail = format!(
                "url must be a valid URL: parse {}: {error}{FORM}",
                Value::from(text)
            );
            errors.push(FieldError::required(path.clone(), detail));
            return;
        }
    };

    let mut invalid =
        |value: &str, detail: &str| errors.push(FieldError::invalid(path.clone(), value, detail));
    if url.scheme != "https" {
        invalid(
            &url.scheme,
            &format!("'https' is the only allowed URL scheme{FORM}"),
        );
    }
    if url.host.is_empty() {
        invalid("", &format!("host must be specified{FORM}"));
    }
    if let Some(user) = url.user {
        invalid(user, "user information is not permitted in the URL");
    }
    if !url.fragment.is_empty() {
        invalid(url.fragment, "fragments are not permitted in the URL");
    }
    if !url.query.is_empty() {
        invalid(url.query, "query parameters are not permitted in the URL");
    }
}

fn validate_service(service: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    // kube-apiserver swaps the two fields in the errors of a conversion webhook.
    for (field, reported) in [("namespace", "name"), ("name", "namespace")] {
        if service.text(field).is_empty() {
            errors.push(FieldError::required(path.child(reported), ""));
        }
    }
    let port = service.number("port");
    if !(1..=65535).contains(&port) {
        let detail = "port is not valid: must be between 1 and 65535, inclusive";
        errors.push(FieldError::invalid(path.child("port"), port, detail));
    }

    // Each error repeats the value, and there can be one per segment.
    let text = service.text("path");
    if text.len() > PATH_BYTES_MAX {
        errors.push(FieldError::too_long(path.child("path"), PATH_BYTES_MAX));
        return;
    }
    if text.is_empty() || text == "/" {
        return;
    }

    let mut invalid = |detail: String| errors.push(FieldError::invalid(path.child("path"), text, detail));
    if !text.starts_with('/') {
        invalid("must start with a '/'".to_string());
    }
    let segments = text.get(1..).unwrap_or(text);
    for (index, segment) in segments
        .strip_suffix('/')
        .unwrap_or(segments)
        .split('/')
        .enumerate()
    {
        if segment.is_empty() {
            invalid(format!("segment[{index}] may not be empty"));
            continue;
        }
        for problem in names::dns_subdomain(segment) {
            invalid(format!("segment[{index}]: {problem}"));
        }
    }
}
