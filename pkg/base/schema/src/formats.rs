//! The string formats that Kubernetes validates. It ignores all others.

use std::net::Ipv6Addr;
use std::sync::OnceLock;

use svcnet_cel::{Pattern, is_base64, is_date, is_uuid};
use svcnet_model::names;
use svcnet_model::types::{GoDuration, legacy};

#[derive(Clone, Copy)]
pub(crate) struct Format(fn(&str) -> bool);

/// Whether a text matches a constant pattern, which is compiled on first use.
macro_rules! matches_pattern {
    ($text:expr, $pattern:expr) => {{
        static PATTERN: OnceLock<Option<Pattern>> = OnceLock::new();
        let pattern = PATTERN.get_or_init(|| Pattern::new($pattern).ok());
        pattern.as_ref().is_some_and(|pattern| pattern.is_match($text))
    }};
}

impl Format {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Some(Self(match name.replace('-', "").as_str() {
            "bsonobjectid" => |text| text.len() == 24 && is_hex(text),
            "byte" => is_base64,
            "cidr" => |text| legacy::network(text).is_some(),
            "creditcard" => is_credit_card,
            "date" => is_date,
            "datetime" => is_date_time,
            "duration" => is_duration,
            "email" => is_email,
            "hexcolor" => |text| matches_pattern!(text, "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$"),
            "hostname" => is_hostname,
            "ipv4" => |text| text.contains('.') && legacy::address(text).is_some(),
            "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
            "isbn" => |text| is_isbn10(text) || is_isbn13(text),
            "isbn10" => is_isbn10,
            "isbn13" => is_isbn13,
            "k8slongname" => |text| names::dns_subdomain(text).is_empty(),
            "k8sshortname" => |text| names::dns_label(text).is_empty(),
            "mac" => is_mac,
            "password" => |_| true,
            "rgbcolor" => is_rgb_color,
            "ssn" => |text| matches_pattern!(text, r"^\d{3}[- ]\d{2}[- ]\d{4}$"),
            "uri" => is_request_uri,
            "uuid" => is_uuid,
            "uuid3" => |text| uuid_digits(text).is_some_and(|digits| digits[12] == b'3'),
            "uuid4" => |text| is_rfc_uuid(text, b'4'),
            "uuid5" => |text| is_rfc_uuid(text, b'5'),
            _ => return None,
        }))
    }

    pub(crate) fn accepts(self, text: &str) -> bool {
        self.0(text)
    }
}

pub fn is_validated_format(name: &str) -> bool {
    Format::from_name(name).is_some()
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn uuid_digits(text: &str) -> Option<Vec<u8>> {
    if !is_uuid(text) {
        return None;
    }
    Some(text.bytes().filter(u8::is_ascii_hexdigit).collect())
}

fn is_rfc_uuid(text: &str, version: u8) -> bool {
    uuid_digits(text).is_some_and(|digits| digits[12] == version && b"89abAB".contains(&digits[16]))
}

/// Go's `net.ParseMAC`.
fn is_mac(text: &str) -> bool {
    has_mac_groups(text, ':', 2) || has_mac_groups(text, '-', 2) || has_mac_groups(text, '.', 4)
}

fn has_mac_groups(text: &str, separator: char, width: usize) -> bool {
    let digits = text.split(separator).count() * width;
    matches!(digits, 12 | 16 | 40)
        && text
            .split(separator)
            .all(|group| group.len() == width && is_hex(group))
}

/// Like Kubernetes, this accepts any character for the decimal point, and ignores what follows a second `T`.
fn is_date_time(text: &str) -> bool {
    let mut parts = text.split(['t', 'T']);
    parts.next().is_some_and(is_date)
        && parts.next().is_some_and(|time| {
            matches_pattern!(
                time,
                r"^([01]\d|2[0-3]):[0-5]\d:[0-5]\d(.\d+)?([zZ]|[+-]\d\d:\d\d)$"
            )
        })
}

/// Go's notation, or any text that contains a number with a unit, as in `3 weeks`.
fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 11] = ["ns", "us", "µs", "ms", "s", "m", "h", "hr", "d", "w", "wk"];
    const STEMS: [&str; 8] = ["nano", "micro", "milli", "sec", "min", "hour", "day", "week"];

    if text.parse::<GoDuration>().is_ok() {
        return true;
    }

    let mut has_unit = false;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (number, after) = split_while(&rest[start..], |c| c.is_ascii_digit());
        let (unit, after) = split_while(after.trim_ascii_start(), |c| c.is_ascii_alphabetic() || c == 'µ');
        if !unit.is_empty() && number.parse::<i64>().is_err() {
            return false;
        }

        let unit = unit.to_ascii_lowercase();
        if UNITS.contains(&unit.as_str()) || STEMS.iter().any(|stem| unit.starts_with(stem)) {
            has_unit = true;
        }
        rest = after;
    }

    has_unit
}

fn split_while(text: &str, predicate: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()))
}

/// A single label may have a dash only as its second character, and a top-level domain has only letters.
fn is_hostname(text: &str) -> bool {
    if text.len() > 255 || text.split('.').any(|label| label.is_empty() || label.len() > 63) {
        return false;
    }

    let Some((labels, top)) = text.rsplit_once('.') else {
        let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
        return is_host_word(first) && is_host_word(rest.strip_prefix('-').unwrap_or(rest));
    };

    labels.split('.').all(is_host_label) && matches_pattern!(top, r"^\pL\pL+$")
}

fn is_host_label(label: &str) -> bool {
    !label.starts_with('-') && !label.ends_with('-') && label.split('-').all(is_host_word)
}

fn is_host_word(text: &str) -> bool {
    matches_pattern!(text, r"^[0-9\pS\pL]*$")
}

/// An address of RFC 5322 with an optional display name or comment, like Go's `mail.ParseAddress`.
fn is_email(text: &str) -> bool {
    matches_pattern!(text, &email_pattern())
}

fn email_pattern() -> String {
    const ATOM: &str = r#"[^\x00-\x20\x7f()<>\[\]:;@\\,."]+"#;
    const QUOTED: &str = r#""(?:[^\x00-\x08\x0a-\x1f\x7f"\\]|\\[^\x00-\x08\x0a-\x1f\x7f])+""#;
    const COMMENTS: &str = r"(?:[ \t]|\((?:[^()\\]|\\.)*\))*";

    let dotted = format!(r"{ATOM}(?:\.{ATOM})*");
    let address = format!(r"[ \t]*(?:{dotted}|{QUOTED})@[ \t]*(?:{dotted}|\[[0-9a-fA-F:.]+\])");
    let name = format!(r#"(?:(?:{ATOM}|\.|""|{QUOTED}){COMMENTS})*"#);
    let mailbox = format!(r"(?:{address}|[ \t]*{name}<{address}>){COMMENTS}");
    format!(r"^(?:{mailbox}|[ \t]*{name}:{mailbox};{COMMENTS})$")
}

/// Go's `url.ParseRequestURI`: an absolute URI or an absolute path.
fn is_request_uri(text: &str) -> bool {
    if text.bytes().any(|byte| byte.is_ascii_control()) {
        return false;
    }

    let target = text.split('?').next().unwrap_or_default();
    if target.starts_with('/') || text == "*" {
        return has_valid_escapes(target);
    }

    let Some((scheme, rest)) = target.split_once(':') else {
        return false;
    };
    if !matches_pattern!(scheme, "^[a-zA-Z][a-zA-Z0-9+.-]*$") {
        return false;
    }

    match rest.strip_prefix("//") {
        Some(rest) => is_authority(rest.split('/').next().unwrap_or_default()) && has_valid_escapes(rest),
        None => !rest.starts_with('/') || has_valid_escapes(rest),
    }
}

fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.get(..2).is_some_and(is_hex))
}

fn is_authority(authority: &str) -> bool {
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if !matches_pattern!(user, r"^[a-zA-Z0-9._:~!$&'()*+,;=%@-]*$") {
        return false;
    }

    if let Some(rest) = host.strip_prefix('[') {
        let Some((address, port)) = rest.rsplit_once(']') else {
            return false;
        };
        let address = address.split("%25").next().unwrap_or_default();
        return address.parse::<Ipv6Addr>().is_ok()
            && (port.is_empty() || port.strip_prefix(':').is_some_and(is_digits));
    }

    // Only bytes outside of ASCII may be escaped.
    host.rsplit_once(':').is_none_or(|(_, port)| is_digits(port))
        && matches_pattern!(host, r"^(?:[^ #%/?@\\^`{|}]|%25|%[89a-fA-F])*$")
}

fn isbn_digits(text: &str) -> Vec<u32> {
    text.chars()
        .filter(|c| *c != '-' && !c.is_ascii_whitespace())
        .take(14)
        .map(|c| match c {
            'X' => 10,
            _ => c.to_digit(10).unwrap_or(u32::MAX),
        })
        .collect()
}

fn is_isbn10(text: &str) -> bool {
    let digits = isbn_digits(text);
    if digits.len() != 10 || digits[..9].iter().any(|digit| *digit > 9) || digits[9] > 10 {
        return false;
    }

    let checksum: u32 = digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum();
    checksum.is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let digits = isbn_digits(text);
    if digits.len() != 13 || digits.iter().any(|digit| *digit > 9) {
        return false;
    }

    let checksum: u32 = digits
        .iter()
        .zip([1, 3].into_iter().cycle())
        .map(|(digit, weight)| digit * weight)
        .sum();
    checksum.is_multiple_of(10)
}

/// A known issuer and the Luhn checksum. Everything but digits is ignored.
fn is_credit_card(text: &str) -> bool {
    const ISSUERS: &str = concat!(
        r"^(?:4\d{12}(?:\d{3})?|5[1-5]\d{14}|",
        r"6(?:011|5\d\d)\d{12}|3[47]\d{13}|3(?:0[0-5]|[68]\d)\d{11}|(?:2131|1800|35\d{3})\d{11})$"
    );

    let number: String = text.chars().filter(char::is_ascii_digit).collect();
    if !matches_pattern!(&number, ISSUERS) {
        return false;
    }

    let mut checksum = 0;
    for (digit, weight) in number.bytes().rev().zip([1, 2].into_iter().cycle()) {
        let product = u32::from(digit - b'0') * weight;
        checksum += product / 10 + product % 10;
    }

    checksum.is_multiple_of(10)
}

fn is_rgb_color(text: &str) -> bool {
    let Some(channels) = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')')) else {
        return false;
    };
    channels.split(',').count() == 3 && channels.split(',').all(is_rgb_channel)
}

fn is_rgb_channel(text: &str) -> bool {
    let text = text.trim_ascii();
    text.parse::<u8>().is_ok_and(|value| value.to_string() == text)
}
