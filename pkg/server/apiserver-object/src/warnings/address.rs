//! Warnings about addresses and networks that are not canonical (apimachinery, pkg/util/validation/ip.go:
//! GetWarningsForIP, GetWarningsForCIDR).

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_api::FieldPath;
use svcnet_api::types::legacy;

/// The warning about an address, if there is one.
pub(super) fn of_address(path: &FieldPath, text: &str) -> Option<String> {
    let parsed = legacy::address(text)?;
    // Go's strict parser accepts the same addresses as Rust's.
    match text.parse::<IpAddr>() {
        Ok(strict) if strict.to_canonical() == strict => {
            if strict.is_ipv4() || strict.to_string() == text {
                return None;
            }
            Some(format!(
                "{path}: IPv6 address {text:?} should be in RFC 5952 canonical format (\"{strict}\")"
            ))
        }
        _ => Some(format!(
            "{path}: non-standard IP address {text:?} will be considered invalid in a future Kubernetes \
             release: use \"{parsed}\""
        )),
    }
}

/// The warnings about a network: its notation, and host bits that are set.
pub(super) fn of_network(path: &FieldPath, text: &str) -> Vec<String> {
    let Some(net) = legacy::network(text) else {
        return Vec::new();
    };

    let (address, length) = text.split_once('/').unwrap_or((text, ""));
    let strict: Option<IpAddr> = address.parse().ok();
    let is_mapped = strict.is_some_and(|a| a.to_canonical() != a);

    let mut warnings = Vec::new();
    if net.addr() != net.network() {
        // As in Kubernetes, the length is that of an IPv6 address if the address is mapped.
        let bits = if is_mapped { 128 } else { net.max_prefix_len() };
        warnings.push(format!(
            "{path}: CIDR value {text:?} is ambiguous in this context (should be \"{}\" or \"{}/{bits}\"?)",
            net.trunc(),
            net.addr()
        ));
    }

    let has_leading_zeros = length.len() > 1 && length.starts_with('0');
    if is_mapped || has_leading_zeros || strict.is_none() {
        warnings.push(format!(
            "{path}: non-standard CIDR value {text:?} will be considered invalid in a future Kubernetes \
             release: use \"{}\"",
            net.trunc()
        ));
    }

    if warnings.is_empty() && matches!(net, IpNet::V6(_)) && net.to_string() != text {
        warnings.push(format!(
            "{path}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format (\"{net}\")"
        ));
    }

    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_notations_are_reported_with_the_canonical_one() {
        let path = FieldPath::new("p");
        for (text, expected) in [
            ("10.0.0.1", None),
            ("2001:db8::1", None),
            ("None", None),
            (
                "010.0.0.1",
                Some(
                    "non-standard IP address \"010.0.0.1\" will be considered invalid in a future Kubernetes \
                     release: use \"10.0.0.1\"",
                ),
            ),
            (
                "::ffff:10.0.0.1",
                Some(
                    "non-standard IP address \"::ffff:10.0.0.1\" will be considered invalid in a future \
                     Kubernetes release: use \"10.0.0.1\"",
                ),
            ),
            (
                "2001:DB8::1",
                Some("IPv6 address \"2001:DB8::1\" should be in RFC 5952 canonical format (\"2001:db8::1\")"),
            ),
        ] {
            assert_eq!(
                of_address(&path, text),
                expected.map(|w| format!("p: {w}")),
                "{text}"
            );
        }

        for (text, expected) in [
            ("10.0.0.0/8", &[][..]),
            ("x", &[]),
            (
                "10.0.0.1/8",
                &[
                    "CIDR value \"10.0.0.1/8\" is ambiguous in this context (should be \"10.0.0.0/8\" or \
                     \"10.0.0.1/32\"?)",
                ],
            ),
            (
                "10.0.0.0/08",
                &[
                    "non-standard CIDR value \"10.0.0.0/08\" will be considered invalid in a future \
                     Kubernetes release: use \"10.0.0.0/8\"",
                ],
            ),
            (
                "010.0.0.1/8",
                &[
                    "CIDR value \"010.0.0.1/8\" is ambiguous in this context (should be \"10.0.0.0/8\" or \
                     \"10.0.0.1/32\"?)",
                    "non-standard CIDR value \"010.0.0.1/8\" will be considered invalid in a future \
                     Kubernetes release: use \"10.0.0.0/8\"",
                ],
            ),
            (
                "::ffff:10.0.0.0/104",
                &[
                    "non-standard CIDR value \"::ffff:10.0.0.0/104\" will be considered invalid in a future \
                     Kubernetes release: use \"10.0.0.0/8\"",
                ],
            ),
            (
                "FD00::/64",
                &["IPv6 CIDR value \"FD00::/64\" should be in RFC 5952 canonical format (\"fd00::/64\")"],
            ),
        ] {
            let expected: Vec<String> = expected.iter().map(|w| format!("p: {w}")).collect();
            assert_eq!(of_network(&path, text), expected, "{text}");
        }
    }
}
