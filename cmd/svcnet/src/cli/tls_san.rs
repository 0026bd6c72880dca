//! Validates `--tls-san`.
//!
//! This is not a parser of the flag: earlier releases accepted any text, and a useless name in the
//! certificate must not keep an existing server from starting.

use std::net::IpAddr;

use crate::settings::Problems;

/// Reports the names that no client could match.
pub(super) fn check(names: &[String], problems: &mut Problems<'_>) {
    for reason in names.iter().filter_map(|name| validation_error(name)) {
        problems.add("tls-san", reason);
    }
}

pub(super) fn warn(names: &[String]) {
    for reason in names.iter().filter_map(|name| validation_error(name)) {
        tracing::warn!(reason, "a value of --tls-san has no effect");
    }
}

fn validation_error(name: &str) -> Option<String> {
    if is_valid(name) {
        return None;
    }

    let hint = match extract_host(name) {
        Some(host) => format!("use {host}"),
        None => "separate several with commas".to_string(),
    };
    Some(format!("{name:?} is not a DNS name or an IP address: {hint}"))
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
}

fn is_valid(name: &str) -> bool {
    let domain = name.strip_prefix("*.").unwrap_or(name);
    let domain = domain.strip_suffix('.').unwrap_or(domain);

    // A mistyped address such as 10.0.0.256 must not pass as a DNS name.
    let is_numeric = domain.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    name.parse::<IpAddr>().is_ok() || (domain.split('.').all(is_label) && !is_numeric)
}

/// The host of a URL, of `HOST:PORT`, or of `ADDRESS/PREFIX`.
fn extract_host(text: &str) -> Option<&str> {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = text.split('/').next()?;
    let host = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split(']').next()?,
        None if is_valid(authority) => authority,
        None => authority.rsplit_once(':')?.0,
    };
    if is_valid(host) { Some(host) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_and_addresses_are_valid() {
        for name in [
            "box",
            "Box.Test.",
            "*.box.test",
            "my_box.test",
            "192.0.2.1",
            "2001:db8::1",
        ] {
            assert_eq!(validation_error(name), None);
        }

        for (name, hint) in [
            ("https://box.test:6443", "use box.test"),
            ("https://box.test/", "use box.test"),
            ("192.0.2.1:6443", "use 192.0.2.1"),
            ("[2001:db8::1]:6443", "use 2001:db8::1"),
            ("2001:db8::1/64", "use 2001:db8::1"),
            ("a.test b.test", "with commas"),
            ("192.0.2.256", "with commas"),
        ] {
            assert!(validation_error(name).unwrap().ends_with(hint), "{name}");
        }
    }
}
