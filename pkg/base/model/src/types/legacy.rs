//! Addresses and networks in older fields (`ParseIPSloppy` and `ParseCIDRSloppy` of k8s.io/utils/net,
//! `IsValidIPForLegacyField`).
//!
//! Kubernetes accepts leading zeros in octets and prefix lengths there, and treats IPv4-mapped IPv6 addresses
//! as IPv4. The server warns about these notations, and rejects them in newer fields.

use std::borrow::Cow;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};

/// Length of the prefix of IPv4-mapped IPv6 addresses (RFC 4291, 2.5.5.2).
const MAPPED_PREFIX_LEN: u8 = 96;

pub fn address(text: &str) -> Option<IpAddr> {
    let address: IpAddr = text.parse().or_else(|_| normalize_octets(text).parse()).ok()?;
    Some(address.to_canonical())
}

/// Host bits may be set.
pub fn network(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = normalize_octets(address).parse().ok()?;
    if !is_decimal(length) {
        return None;
    }

    let length: u8 = trim_leading_zeros(length).parse().ok()?;
    let net = IpNet::new(address, length).ok()?;

    match (address.to_canonical(), address) {
        (IpAddr::V4(v4), IpAddr::V6(_)) if length >= MAPPED_PREFIX_LEN => {
            Ipv4Net::new(v4, length - MAPPED_PREFIX_LEN).ok().map(IpNet::V4)
        }
        _ => Some(net),
    }
}

/// A network in a setting, where octets may have leading zeros. Unlike [`network`], this leaves an IPv4-mapped
/// network as IPv6.
pub fn configured_network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| network(text))
}

/// Removes leading zeros from octets.
fn normalize_octets(text: &str) -> Cow<'_, str> {
    // An IPv6 address may end with octets.
    let (head, octets) = text.split_at(text.rfind(':').map_or(0, |at| at + 1));
    if !octets.contains('.') || !octets.split('.').all(is_decimal) {
        return Cow::Borrowed(text);
    }

    let octets: Vec<&str> = octets.split('.').map(trim_leading_zeros).collect();
    Cow::Owned(format!("{head}{}", octets.join(".")))
}

fn is_decimal(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

fn trim_leading_zeros(digits: &str) -> &str {
    match digits.trim_start_matches('0') {
        "" if !digits.is_empty() => "0",
        rest => rest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leading_zeros_are_ignored_and_mapped_addresses_are_ipv4() {
        for (text, expected) in [
            ("10.0.0.1", Some("10.0.0.1")),
            ("010.000.0.001", Some("10.0.0.1")),
            ("0000010.0.0.1", Some("10.0.0.1")),
            ("::ffff:1.2.3.4", Some("1.2.3.4")),
            ("::ffff:01.2.3.4", Some("1.2.3.4")),
            ("2001:DB8::0:1", Some("2001:db8::1")),
            ("2001:db8::010.0.0.1", Some("2001:db8::a00:1")),
            ("256.0.0.1", None),
            ("10.0.0", None),
            ("10.0.0.", None),
            ("10.0.0.+1", None),
            ("fe80::1%lo", None),
            ("", None),
            ("x", None),
        ] {
            let parsed = address(text).map(|a| a.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }

        for (text, expected) in [
            ("10.0.0.0/8", Some("10.0.0.0/8")),
            ("010.1.0.0/08", Some("10.1.0.0/8")),
            ("::ffff:10.0.0.0/104", Some("10.0.0.0/8")),
            ("::ffff:0:0/64", Some("::ffff:0.0.0.0/64")),
            ("2001:db8::/32", Some("2001:db8::/32")),
            ("10.0.0.0/33", None),
            ("10.0.0.0/", None),
            ("10.0.0.0/+8", None),
            ("10.0.0.0", None),
        ] {
            let parsed = network(text).map(|n| n.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn canonical_notations_parse_like_everywhere(
            octets: [u8; 4],
            segments: [u16; 8],
            length in 0_u8..=32
        ) {
            let v4 = IpAddr::from(octets);
            proptest::prop_assert_eq!(address(&v4.to_string()), Some(v4));

            let v6 = IpAddr::from(segments);
            proptest::prop_assert_eq!(address(&v6.to_string()), Some(v6.to_canonical()));

            let net = IpNet::new(v4, length).ok();
            proptest::prop_assert_eq!(network(&format!("{v4}/{length}")), net);
        }
    }
}
