//! Parsers for single values. Their errors state the expected format.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};
use ipnet::IpNet;
use svcnet_api::types::ObjectKey;

use crate::routing::settings::{BackendProtocol, RetryOn};
use crate::routing::template::Template;

pub(crate) type Parsed<T> = Result<T, String>;

pub(super) const NO_FASTCGI: &str = "FastCGI is not supported";

fn invalid_value<T>(text: &str, wanted: &str) -> Parsed<T> {
    Err(format!("{text:?} is not {wanted}"))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Parsed<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => invalid_value(text, "true or false"),
    }
}

pub(crate) fn owned(text: &str) -> Parsed<String> {
    Ok(text.to_string())
}

/// Parses nginx's `on` and `off`.
pub(crate) fn switch(text: &str) -> Parsed<bool> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => invalid_value(text, "on or off"),
    }
}

pub(crate) fn number<T: FromStr>(text: &str) -> Parsed<T> {
    text.parse().or_else(|_| invalid_value(text, "a number in range"))
}

/// Parses a limit; 0 means unlimited.
pub(crate) fn limit(text: &str) -> Parsed<Option<u32>> {
    number(text).map(|limit: u32| (limit > 0).then_some(limit))
}

pub(crate) fn seconds(text: &str) -> Parsed<Duration> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => invalid_value(text, "a number of seconds"),
    }
}

/// `200 202 10m, 401 30s`: statuses, or `any`, and how long to cache their responses.
pub(crate) fn cache_durations(text: &str) -> Parsed<Vec<(Option<StatusCode>, Duration)>> {
    let mut durations = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (statuses, times): (Vec<&str>, Vec<&str>) = part
            .split_whitespace()
            .partition(|word| *word == "any" || word.len() == 3 && word.parse::<StatusCode>().is_ok());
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
        let statuses = statuses.into_iter().map(|status| status.parse().ok());
        durations.extend(statuses.map(|status| (status, times.iter().sum())));
    }
    Ok(durations)
}

/// Parses a duration with nginx's units.
pub(super) fn time(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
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
pub(crate) fn size(text: &str) -> Parsed<u64> {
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
    size.map_or_else(|| invalid_value(text, "a size like 8m"), Ok)
}

pub(crate) fn template(text: &str) -> Parsed<Option<Template>> {
    Template::parse(text).map(Some).map_err(|error| error.to_string())
}

/// One side of a replacement.
pub(crate) fn replaced(text: &str) -> Parsed<Template> {
    if text.starts_with('~') {
        return Err("regular expressions are not supported here: use literal text".to_string());
    }
    Template::parse(text).map_err(|error| error.to_string())
}

/// `FROM TO`
pub(crate) fn replacement(text: &str) -> Parsed<(Template, Template)> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [from, to] => Ok((replaced(from)?, replaced(to)?)),
        _ => invalid_value(text, "two words, the old value and the new one"),
    }
}

/// Parses a redirect target.
pub(crate) fn target(text: &str) -> Parsed<Option<Template>> {
    template(text)?
        .filter(|_| !text.is_empty())
        .map_or_else(|| invalid_value(text, "a URL"), |url| Ok(Some(url)))
}

pub(crate) fn redirect_code(text: &str) -> Parsed<Option<StatusCode>> {
    let code = text.parse().ok().filter(StatusCode::is_redirection);
    code.map_or_else(
        || invalid_value(text, "a status between 300 and 399"),
        |code| Ok(Some(code)),
    )
}

/// Parses a list of error status codes.
pub(crate) fn errors(text: &str) -> Parsed<Vec<StatusCode>> {
    list(text, |part| {
        let status = part
            .parse()
            .ok()
            .filter(|status: &StatusCode| status.as_u16() >= 400);
        status.map_or_else(|| invalid_value(part, "a status between 400 and 599"), Ok)
    })
}

pub(crate) fn header_value(text: &str) -> Parsed<HeaderValue> {
    text.parse().or_else(|_| invalid_value(text, "a header value"))
}

pub(crate) fn method(text: &str) -> Parsed<Method> {
    text.parse().or_else(|_| invalid_value(text, "an HTTP method"))
}

pub(crate) fn header_name(text: &str) -> Parsed<HeaderName> {
    text.parse().or_else(|_| invalid_value(text, "a header name"))
}

/// The parts of a comma-separated list.
pub(crate) fn list<T>(text: &str, parse: impl Fn(&str) -> Parsed<T>) -> Parsed<Vec<T>> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.map(parse).collect()
}

/// Networks; a single address is a network of one.
pub(crate) fn networks(text: &str) -> Parsed<Vec<IpNet>> {
    list(text, |part| {
        let address = part.parse::<IpAddr>().map(IpNet::from).ok();
        let network = part.parse().ok().or(address);
        network.map_or_else(
            || invalid_value(part, "a network like 10.0.0.0/8"),
            |net: IpNet| Ok(net.trunc()),
        )
    })
}

/// Parses a non-empty list of networks. An empty list would restrict no client.
pub(crate) fn non_empty_networks(text: &str) -> Parsed<Vec<IpNet>> {
    match networks(text)? {
        networks if networks.is_empty() => Err("no network is specified".to_string()),
        networks => Ok(networks),
    }
}

pub(crate) fn protocol(text: &str) -> Parsed<BackendProtocol> {
    match text.to_ascii_uppercase().as_str() {
        "HTTP" => Ok(BackendProtocol::Http),
        "HTTPS" => Ok(BackendProtocol::Https),
        "GRPC" => Ok(BackendProtocol::Grpc),
        "GRPCS" => Ok(BackendProtocol::Grpcs),
        "AUTO_HTTP" => Ok(BackendProtocol::Auto),
        "FCGI" => Err(NO_FASTCGI.to_string()),
        _ => invalid_value(text, "HTTP, HTTPS, AUTO_HTTP, GRPC or GRPCS"),
    }
}

/// Parses the conditions of nginx's `proxy_next_upstream`.
pub(crate) fn retry_on(text: &str) -> Parsed<Option<RetryOn>> {
    let mut on = RetryOn::default();
    for word in text.split_whitespace() {
        match word {
            "off" => {}
            "error" => on.error = true,
            "timeout" => on.timeout = true,
            // Here, a response that cannot be parsed counts as a connection error.
            "invalid_header" => on.error = true,
            "non_idempotent" => on.non_idempotent = true,
            _ => {
                let status = word.strip_prefix("http_").and_then(|code| code.parse().ok());
                on.statuses.push(
                    status.map_or_else(|| invalid_value(word, "a retry condition, such as http_502"), Ok)?,
                );
            }
        }
    }
    Ok(Some(on))
}

/// A host name in lower case, with an optional `*.` in front.
pub(crate) fn host(text: &str) -> Parsed<String> {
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
pub(crate) fn object(text: &str) -> Parsed<ObjectKey> {
    let (namespace, name) = text.split_once('/').unwrap_or(("", text));
    let is_name = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
    };
    if !name.is_empty() && is_name(name) && is_name(namespace) {
        Ok(ObjectKey::new(namespace, name))
    } else {
        invalid_value(text, "a name like NAMESPACE/NAME")
    }
}

/// A value that becomes part of a cookie's attributes.
pub(crate) fn attribute(text: &str) -> Parsed<Option<String>> {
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
pub(crate) fn cookie(text: &str) -> Parsed<Option<String>> {
    // Cookie names and header names have the same token syntax.
    match text.parse::<HeaderName>() {
        Ok(_) => Ok(Some(text.to_string())),
        Err(_) => invalid_value(text, "a cookie name"),
    }
}

/// An origin as browsers send it, or with one wildcard label: `https://*.a.b`.
pub(crate) fn origin(text: &str) -> Parsed<String> {
    let host = text.split_once("://").map(|(_, host)| host);
    let is_host = |host: &str| !host.is_empty() && !host.contains('/') && host != "*" && host != "*.";
    if host.is_some_and(is_host) {
        Ok(text.to_ascii_lowercase())
    } else {
        invalid_value(text, "an origin like https://example.com")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(size("8m"), Ok(8 << 20));
        assert_eq!((size("0"), size("1K")), (Ok(0), Ok(1024)));
        assert_eq!(size("8mb").unwrap_err(), "\"8mb\" is not a size like 8m");
        assert!(size("").is_err() && size("m").is_err() && size("99999999999g").is_err());
    }

    #[test]
    fn durations_belong_to_statuses() {
        let shown = |text: &str| {
            let durations = cache_durations(text)?;
            let durations = durations.iter().map(|(status, time)| {
                let status = status.map_or("any".to_string(), |status| status.as_u16().to_string());
                format!("{status}={}", time.as_secs())
            });
            Ok::<_, String>(durations.collect::<Vec<_>>().join(" "))
        };
        assert_eq!(
            shown("200 202 10m, 401 30s,any 1h 5m").unwrap(),
            "200=600 202=600 401=30 any=3900"
        );
        assert_eq!(shown("1d").unwrap(), "200=86400");
        for invalid in ["200", "200 5", "200 5x", "5m 2x", "x"] {
            assert!(shown(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn networks_may_be_addresses_or_have_host_bits() {
        let all = networks("10.1.2.3/8, 192.0.2.1,fd00::/64,").unwrap();
        let all: Vec<String> = all.iter().map(ToString::to_string).collect();
        assert_eq!(all, ["10.0.0.0/8", "192.0.2.1/32", "fd00::/64"]);
        assert!(networks("10.0.0.0/8,x").unwrap_err().contains("\"x\""));
    }
}
