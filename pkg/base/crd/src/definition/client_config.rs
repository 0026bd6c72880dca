//! The address of a conversion webhook.

use std::fmt;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields, names};

const URL_FORMAT: &str = "; desired format: https://host[/path]";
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

/// The errors of Go's `url.Parse`.
pub(super) enum UrlError<'a> {
    ControlCharacter,
    MissingScheme,
    ColonInFirstSegment,
    Escape(String),
    MissingBracket,
    Port(&'a str),
    HostCharacter(&'a str),
}

impl<'a> Url<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, UrlError<'a>> {
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        if rest.contains(|character: char| character.is_ascii_control()) {
            return Err(UrlError::ControlCharacter);
        }

        let (scheme, rest) = match rest.split_once(':') {
            Some(("", _)) => return Err(UrlError::MissingScheme),
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            _ => ("", rest),
        };

        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        if scheme.is_empty() && path.split('/').next().is_some_and(|first| first.contains(':')) {
            return Err(UrlError::ColonInFirstSegment);
        }

        let mut url = Self {
            scheme: scheme.to_ascii_lowercase(),
            query,
            fragment,
            ..Self::default()
        };
        if let Some(rest) = path.strip_prefix("//") {
            let (authority, after) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            path = after;
            url.host = authority;
            if let Some((user, host)) = authority.rsplit_once('@') {
                url.user = Some(user);
                url.host = host;
            }
            check_host(url.host)?;
        }

        for escape in path.split('%').skip(1) {
            let digits: String = escape.chars().take(2).collect();
            if digits.len() != 2 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(UrlError::Escape(digits));
            }
        }

        Ok(url)
    }
}

impl fmt::Display for UrlError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ControlCharacter => f.write_str("net/url: invalid control character in URL"),
            Self::MissingScheme => f.write_str("missing protocol scheme"),
            Self::ColonInFirstSegment => f.write_str("first path segment in URL cannot contain colon"),
            Self::Escape(digits) => write!(f, "invalid URL escape \"%{digits}\""),
            Self::MissingBracket => f.write_str("missing ']' in host"),
            Self::Port(port) => write!(f, "invalid port {} after host", Value::from(*port)),
            Self::HostCharacter(character) => {
                write!(f, "invalid character {} in host name", Value::from(*character))
            }
        }
    }
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
}

/// An empty port is valid.
fn is_port(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn check_host(host: &str) -> Result<(), UrlError<'_>> {
    let port = if host.starts_with('[') {
        let (_, port) = host.rsplit_once(']').ok_or(UrlError::MissingBracket)?;
        port
    } else {
        host.rfind(':').map_or("", |colon| &host[colon..])
    };
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_port) {
        return Err(UrlError::Port(port));
    }

    match host.matches([' ', '\\', '^', '`', '{', '|', '}']).next() {
        Some(character) => Err(UrlError::HostCharacter(character)),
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
                "url must be a valid URL: parse {}: {error}{URL_FORMAT}",
                Value::from(text)
            );
            errors.push(FieldError::required(path.clone(), detail));
            return;
        }
    };

    if url.scheme != "https" {
        let detail = format!("'https' is the only allowed URL scheme{URL_FORMAT}");
        errors.push(invalid(path, &url.scheme, &detail));
    }
    if url.host.is_empty() {
        errors.push(invalid(path, "", &format!("host must be specified{URL_FORMAT}")));
    }

    if let Some(user) = url.user {
        errors.push(invalid(
            path,
            user,
            "user information is not permitted in the URL",
        ));
    }

    if !url.fragment.is_empty() {
        errors.push(invalid(
            path,
            url.fragment,
            "fragments are not permitted in the URL",
        ));
    }
    if !url.query.is_empty() {
        errors.push(invalid(
            path,
            url.query,
            "query parameters are not permitted in the URL",
        ));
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

    validate_path(service.text("path"), &path.child("path"), errors);
}

fn validate_path(text: &str, path: &FieldPath, errors: &mut Vec<FieldError>) {
    // Each error repeats the value, and there can be one per segment.
    if text.len() > PATH_BYTES_MAX {
        errors.push(FieldError::too_long(path.clone(), PATH_BYTES_MAX));
        return;
    }
    if text.is_empty() || text == "/" {
        return;
    }

    if !text.starts_with('/') {
        errors.push(invalid(path, text, "must start with a '/'"));
    }

    let rest = text.get(1..).unwrap_or(text);
    let segments = rest.strip_suffix('/').unwrap_or(rest).split('/');
    for (index, segment) in segments.enumerate() {
        if segment.is_empty() {
            errors.push(invalid(path, text, &format!("segment[{index}] may not be empty")));
            continue;
        }
        for problem in names::dns_subdomain(segment) {
            errors.push(invalid(path, text, &format!("segment[{index}]: {problem}")));
        }
    }
}

fn invalid(path: &FieldPath, value: &str, detail: &str) -> FieldError {
    FieldError::invalid(path.clone(), value, detail)
}
