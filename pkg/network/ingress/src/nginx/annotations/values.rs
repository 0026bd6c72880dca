//! Parsers for single values. Their errors state the expected format.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use ipnet::IpNet;
use svcnet_model::types::ObjectKey;
use svcnet_model::types::legacy;

use crate::routing::settings::{BackendProtocol, RetryOn};
use crate::routing::template::Template;

pub(super) const NO_FASTCGI: &str = "FastCGI is not supported";

fn invalid_value<T>(text: &str, expected: &str) -> Result<T> {
    Err(anyhow!("{text:?} is not {expected}"))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Result<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => invalid_value(text, "true or false"),
    }
}

pub(crate) fn owned(text: &str) -> Result<String> {
    Ok(text.to_string())
}

/// Parses nginx's `on` and `off`.
pub(crate) fn switch(text: &str) -> Result<bool> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => invalid_value(text, "on or off"),
    }
}

pub(crate) fn number<T: FromStr>(text: &str) -> Result<T> {
    text.parse()
        .or_else(|_| invalid_value(text, "a number in range, without a unit"))
}

/// Parses a limit; 0 means unlimited.
pub(crate) fn limit(text: &str) -> Result<Option<u32>> {
    let limit: u32 = number(text)?;
    Ok(if limit > 0 { Some(limit) } else { None })
}

pub(crate) fn seconds(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => invalid_value(text, "a number of seconds"),
    }
}

/// Parses a timeout in seconds; 0 means none.
pub(crate) fn timeout(text: &str) -> Result<Option<Duration>> {
    let timeout = seconds(text)?;
    Ok(if timeout.is_zero() { None } else { Some(timeout) })
}

/// `200 202 10m, 401 30s`: statuses, or `any`, and how long to cache their responses.
pub(crate) fn cache_durations(text: &str) -> Result<Vec<(Option<StatusCode>, Duration)>> {
    let mut durations = Vec::new();
    for part in parts(text) {
        let (statuses, times): (Vec<&str>, Vec<&str>) =
            part.split_whitespace().partition(|word| is_status_or_any(word));
        let times: Option<Vec<Duration>> = times.into_iter().map(time).collect();
        let Some(times) = times.filter(|times| !times.is_empty()) else {
            return invalid_value(part, "a list of status codes and a duration, such as 200 202 10m");
        };

        // nginx's default also contains 301 and 302, which have no meaning here.
        let statuses = if statuses.is_empty() {
            vec!["200"]
        } else {
            statuses
        };
        for status in statuses {
            durations.push((status.parse().ok(), times.iter().sum()));
        }
    }

    Ok(durations)
}

fn is_status_or_any(word: &str) -> bool {
    word == "any" || (word.len() == 3 && word.parse::<StatusCode>().is_ok())
}

/// Parses a duration with nginx's units.
pub(super) fn time(text: &str) -> Option<Duration> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(unit_start);
    let milliseconds: u64 = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        "w" => 7 * 86_400_000,
        "M" => 30 * 86_400_000,
        "y" => 365 * 86_400_000,
        _ => return None,
    };

    let number: u32 = number.parse().ok()?;
    Some(Duration::from_millis(milliseconds * u64::from(number)))
}

/// Parses a size in nginx's notation: `8m`, `512k`, `1g` or a number of bytes.
pub(crate) fn size(text: &str) -> Result<u64> {
    let shift = match text.chars().last().map(|unit| unit.to_ascii_lowercase()) {
        Some('k') => 10,
        Some('m') => 20,
        Some('g') => 30,
        _ => 0,
    };

    let digits = if shift > 0 { &text[..text.len() - 1] } else { text };
    let size = digits
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(1 << shift));
    match size {
        Some(size) => Ok(size),
        None => invalid_value(text, "a size like 8m"),
    }
}

pub(crate) fn template(text: &str) -> Result<Option<Template>> {
    Ok(Some(Template::parse(text)?))
}

/// Parses the old or the new value of a replacement.
pub(crate) fn replacement_value(text: &str) -> Result<Template> {
    if text.starts_with('~') {
        bail!("regular expressions are not supported here: use literal text");
    }
    Ok(Template::parse(text)?)
}

/// Parses a replacement of the form `FROM TO`.
pub(crate) fn replacement(text: &str) -> Result<(Template, Template)> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [from, to] => Ok((replacement_value(from)?, replacement_value(to)?)),
        _ => invalid_value(text, "two words, the old value and the new one"),
    }
}

/// Parses a redirect target.
pub(crate) fn target(text: &str) -> Result<Option<Template>> {
    if text.is_empty() {
        return invalid_value(text, "a URL");
    }
    template(text)
}

pub(crate) fn redirect_code(text: &str) -> Result<Option<StatusCode>> {
    match text.parse::<StatusCode>() {
        Ok(code) if code.is_redirection() => Ok(Some(code)),
        _ => invalid_value(text, "a status between 300 and 399"),
    }
}

/// Parses a list of error status codes.
pub(crate) fn errors(text: &str) -> Result<Vec<StatusCode>> {
    list(text, |part| match part.parse::<StatusCode>() {
        Ok(status) if status.as_u16() >= 400 => Ok(status),
        _ => invalid_value(part, "a status between 400 and 599"),
    })
}

pub(crate) fn header_value(text: &str) -> Result<HeaderValue> {
    HeaderValue::from_bytes(text.as_bytes()).or_else(|_| invalid_value(text, "a header value"))
}

pub(crate) fn method(text: &str) -> Result<Method> {
    text.parse().or_else(|_| invalid_value(text, "an HTTP method"))
}

pub(crate) fn header_name(text: &str) -> Result<HeaderName> {
    text.parse().or_else(|_| invalid_value(text, "a header name"))
}

/// The parts of a comma-separated list.
pub(super) fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

pub(crate) fn list<T>(text: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
    parts(text).map(parse).collect()
}

/// Parses a list of networks. An address without a prefix length is a host route.
pub(crate) fn networks(text: &str) -> Result<Vec<IpNet>> {
    list(text, |part| {
        let network =
            legacy::configured_network(part).or_else(|| part.parse::<IpAddr>().map(IpNet::from).ok());
        match network {
            Some(network) => Ok(network.trunc()),
            None => invalid_value(part, "a network like 10.0.0.0/8"),
        }
    })
}

/// Parses a non-empty list of networks. An empty list would restrict no client.
pub(crate) fn non_empty_networks(text: &str) -> Result<Vec<IpNet>> {
    let networks = networks(text)?;
    if networks.is_empty() {
        bail!("no network is specified");
    }
    Ok(networks)
}

pub(crate) fn protocol(text: &str) -> Result<BackendProtocol> {
    match text.to_ascii_uppercase().as_str() {
        "HTTP" => Ok(BackendProtocol::Http),
        "HTTPS" => Ok(BackendProtocol::Https),
        "GRPC" => Ok(BackendProtocol::Grpc),
        "GRPCS" => Ok(BackendProtocol::Grpcs),
        "AUTO_HTTP" => Ok(BackendProtocol::Auto),
        "FCGI" => Err(anyhow!(NO_FASTCGI)),
        _ => invalid_value(text, "HTTP, HTTPS, AUTO_HTTP, GRPC or GRPCS"),
    }
}

/// Parses the conditions of nginx's `proxy_next_upstream`.
pub(crate) fn retry_on(text: &str) -> Result<Option<RetryOn>> {
    let mut on = RetryOn::default();
    for word in text.split_whitespace() {
        match word {
            "off" => {}
            "error" => on.error = true,
            "timeout" => on.timeout = true,
            // Here, a response that cannot be parsed counts as a connection error.
            "invalid_header" => on.error = true,
            "non_idempotent" => on.non_idempotent = true,
            _ => match word.strip_prefix("http_").and_then(|code| code.parse().ok()) {
                Some(status) => on.statuses.push(status),
                None => return invalid_value(word, "a retry condition, such as http_502"),
            },
        }
    }

    Ok(Some(on))
}

/// A host name in lower case, with an optional `*.` in front.
pub(crate) fn host(text: &str) -> Result<String> {
    let name = text.strip_prefix("*.").unwrap_or(text);
    let valid = !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    if valid {
        Ok(text.to_ascii_lowercase())
    } else {
        invalid_value(text, "a host name")
    }
}

/// `NAMESPACE/NAME`, or a name in the namespace of the Ingress.
pub(crate) fn object(text: &str) -> Result<ObjectKey> {
    let (namespace, name) = text.split_once('/').unwrap_or(("", text));
    if !name.is_empty() && is_name(name) && is_name(namespace) {
        Ok(ObjectKey::new(namespace, name))
    } else {
        invalid_value(text, "a name like NAMESPACE/NAME")
    }
}

fn is_name(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// A value that becomes part of a cookie's attributes.
pub(crate) fn attribute(text: &str) -> Result<Option<String>> {
    let valid = !text.is_empty()
        && text
            .bytes()
            .all(|byte| (b' '..=b'~').contains(&byte) && byte != b';');
    if valid {
        Ok(Some(text.to_string()))
    } else {
        invalid_value(text, "text without semicolons")
    }
}

/// The name of a cookie.
pub(crate) fn cookie(text: &str) -> Result<Option<String>> {
    // Cookie names and header names have the same token syntax.
    match text.parse::<HeaderName>() {
        Ok(_) => Ok(Some(text.to_string())),
        Err(_) => invalid_value(text, "a cookie name"),
    }
}

/// An origin as browsers send it, or with one wildcard label: `https://*.a.b`.
pub(crate) fn origin(text: &str) -> Result<String> {
    match text.split_once("://") {
        Some((_, host)) if !matches!(host, "" | "*" | "*.") && !host.contains('/') => {
            Ok(text.to_ascii_lowercase())
        }
        _ => invalid_value(text, "an origin like https://example.com"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(size("8m").unwrap(), 8 << 20);
        assert_eq!(size("0").unwrap(), 0);
        assert_eq!(size("1K").unwrap(), 1024);
        assert_eq!(
            size("8mb").unwrap_err().to_string(),
            "\"8mb\" is not a size like 8m"
        );
        assert!(size("").is_err());
        assert!(size("m").is_err());
        assert!(size("99999999999g").is_err());
    }

    #[test]
    fn durations_belong_to_statuses() {
        assert_eq!(
            cache_durations("200 202 10m, 401 30s,any 1h 5m").unwrap(),
            [
                (Some(StatusCode::OK), Duration::from_secs(600)),
                (Some(StatusCode::ACCEPTED), Duration::from_secs(600)),
                (Some(StatusCode::UNAUTHORIZED), Duration::from_secs(30)),
                (None, Duration::from_secs(3900)),
            ]
        );
        assert_eq!(
            cache_durations("1d").unwrap(),
            [(Some(StatusCode::OK), Duration::from_secs(86_400))]
        );

        for invalid in ["200", "200 5", "200 5x", "5m 2x", "x"] {
            assert!(cache_durations(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn networks_may_be_addresses_or_have_host_bits() {
        let all = networks("10.1.2.3/8, 192.0.2.1,fd00::/64,").unwrap();
        let all: Vec<String> = all.iter().map(ToString::to_string).collect();
        assert_eq!(all, ["10.0.0.0/8", "192.0.2.1/32", "fd00::/64"]);
        assert!(
            networks("10.0.0.0/8,x")
                .unwrap_err()
                .to_string()
                .contains("\"x\"")
        );
    }
}
