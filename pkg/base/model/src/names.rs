//! Rules for names, with the messages of k8s.io/apimachinery, pkg/util/validation. Each function returns a
//! message per error.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::types::legacy;

const LABEL_1123: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
const SUBDOMAIN_1123: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*";
const LABEL_1035: &str = "[a-z]([-a-z0-9]*[a-z0-9])?";
const QUALIFIED: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
const QUALIFIED_MESSAGE: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start \
                                 and end with an alphanumeric character";

/// Rule for `metadata.name`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRule {
    /// RFC 1035 label, which starts with a letter.
    Label1035,
    /// RFC 1123 label: Namespaces, and Services as since Kubernetes 1.34 (`RelaxedServiceNameValidation`).
    Label1123,
    /// RFC 1123 subdomain: nearly all kinds.
    Subdomain,
    /// Any valid URL path segment: roles and their bindings.
    PathSegment,
    /// An IP address in canonical form: IPAddresses.
    Address,
}

/// A format of names that both the API's validation and CEL's `format` library check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum NameFormat {
    Label,
    Subdomain,
    Label1035,
    QualifiedName,
    LabelValue,
}

/// The variant of the messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Wording {
    Api,
    /// Lengths are in "characters", and a label with dots has a message of its own.
    Cel,
}

impl NameFormat {
    pub fn validate(self, value: &str, wording: Wording) -> Vec<String> {
        let (length_max, syntax_error) = match self {
            Self::Label => (63, label_error(value, wording)),
            Self::Subdomain => (253, subdomain_error(value)),
            Self::Label1035 => (63, label_1035_error(value)),
            Self::LabelValue => (63, label_value_error(value)),
            Self::QualifiedName => return qualified_name_errors(value, wording),
        };

        let mut errors = wording.check_length(value, length_max);
        errors.extend(syntax_error);
        errors
    }
}

impl Wording {
    fn check_length(self, value: &str, max: usize) -> Vec<String> {
        if value.len() <= max {
            return Vec::new();
        }

        let unit = match self {
            Self::Api => "bytes",
            Self::Cel => "characters",
        };
        vec![format!("must be no more than {max} {unit}")]
    }
}

/// RFC 1123 label: port names, namespaces, container names.
pub fn dns_label(value: &str) -> Vec<String> {
    NameFormat::Label.validate(value, Wording::Api)
}

/// RFC 1123 subdomain: most object names.
pub fn dns_subdomain(value: &str) -> Vec<String> {
    NameFormat::Subdomain.validate(value, Wording::Api)
}

/// RFC 1035 label: Service names.
pub fn dns_label_1035(value: &str) -> Vec<String> {
    NameFormat::Label1035.validate(value, Wording::Api)
}

/// `name` or `prefix/name`: label and annotation keys, load balancer classes.
pub fn qualified_name(value: &str) -> Vec<String> {
    NameFormat::QualifiedName.validate(value, Wording::Api)
}

pub fn label_value(value: &str) -> Vec<String> {
    NameFormat::LabelValue.validate(value, Wording::Api)
}

fn label_error(value: &str, wording: Wording) -> Option<String> {
    if is_label(value) {
        return None;
    }
    if wording == Wording::Cel && is_subdomain(value) {
        return Some("must not contain dots".to_string());
    }

    let message = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and \
                   must start and end with an alphanumeric character";
    Some(regex_message(message, LABEL_1123, &["my-name", "123-abc"]))
}

fn subdomain_error(value: &str) -> Option<String> {
    if is_subdomain(value) {
        return None;
    }

    let message = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or \
                   '.', and must start and end with an alphanumeric character";
    Some(regex_message(message, SUBDOMAIN_1123, &["example.com"]))
}

fn label_1035_error(value: &str) -> Option<String> {
    if is_label(value) && value.starts_with(|c: char| c.is_ascii_lowercase()) {
        return None;
    }

    let message = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an \
                   alphabetic character, and end with an alphanumeric character";
    Some(regex_message(message, LABEL_1035, &["my-name", "abc-123"]))
}

fn label_value_error(value: &str) -> Option<String> {
    if value.is_empty() || is_qualified(value) {
        return None;
    }

    let message = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or \
                   '.', and must start and end with an alphanumeric character";
    let regex = format!("({QUALIFIED})?");
    Some(regex_message(message, &regex, &["MyValue", "my_value", "12345"]))
}

fn qualified_name_errors(value: &str, wording: Wording) -> Vec<String> {
    let mut errors = Vec::new();
    let parts: Vec<&str> = value.split('/').collect();
    let name = match parts.as_slice() {
        [name] => name,
        [prefix, name] => {
            if prefix.is_empty() {
                errors.push("prefix part must be non-empty".to_string());
            } else {
                errors.extend(
                    NameFormat::Subdomain
                        .validate(prefix, wording)
                        .into_iter()
                        .map(|message| format!("prefix part {message}")),
                );
            }
            name
        }
        _ => {
            let message = regex_message(QUALIFIED_MESSAGE, QUALIFIED, &["MyName", "my.name", "123-abc"]);
            return vec![format!(
                "a qualified name {message} with an optional DNS subdomain prefix and '/' (e.g. \
                 'example.com/MyName')"
            )];
        }
    };

    if name.is_empty() {
        errors.push("name part must be non-empty".to_string());
    } else {
        errors.extend(
            wording
                .check_length(name, 63)
                .into_iter()
                .map(|message| format!("name part {message}")),
        );
    }
    if !is_qualified(name) {
        let message = regex_message(QUALIFIED_MESSAGE, QUALIFIED, &["MyName", "my.name", "123-abc"]);
        errors.push(format!("name part {message}"));
    }

    errors
}

/// Key of a ConfigMap or Secret.
pub fn config_key(value: &str) -> Vec<String> {
    let mut errors = Wording::Api.check_length(value, 253);
    if !consists_of(value, "-._") {
        let message = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
        errors.push(regex_message(
            message,
            "[-._a-zA-Z0-9]+",
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }

    match value {
        "." => errors.push("must not be '.'".to_string()),
        ".." => errors.push("must not be '..'".to_string()),
        _ if value.starts_with("..") => errors.push("must not start with '..'".to_string()),
        _ => {}
    }

    errors
}

/// Name of a container port (an IANA service name, RFC 6335).
pub fn port_name(value: &str) -> Vec<String> {
    let mut errors = Wording::Api.check_length(value, 15);
    if value.is_empty() || !value.chars().all(|c| is_lowercase_alphanumeric(c) || c == '-') {
        errors.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_string());
    }
    if !value.contains(|c: char| c.is_ascii_lowercase()) {
        errors.push("must contain at least one letter (a-z)".to_string());
    }
    if value.contains("--") {
        errors.push("must not contain consecutive hyphens".to_string());
    }
    if value.starts_with('-') || value.ends_with('-') {
        errors.push("must not begin or end with a hyphen".to_string());
    }

    errors
}

const INVALID_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const INVALID_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// An address in any notation that older fields accept (`IsValidIPForLegacyField`).
pub fn ip_address(value: &str) -> Vec<String> {
    match legacy::address(value) {
        Some(_) => Vec::new(),
        None => vec![INVALID_IP.to_string()],
    }
}

/// A network in any notation that older fields accept (`IsValidCIDRForLegacyField`). Host bits may be set.
pub fn cidr(value: &str) -> Vec<String> {
    match legacy::network(value) {
        Some(_) => Vec::new(),
        None => vec![INVALID_CIDR.to_string()],
    }
}

/// An address in canonical form (`IsValidIP`).
pub fn strict_ip_address(value: &str) -> Vec<String> {
    match value.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            vec!["must not be an IPv4-mapped IPv6 address".to_string()]
        }
        Ok(address) if address.to_string() == value => Vec::new(),
        Ok(address) => vec![format!("must be in canonical form (\"{address}\")")],
        Err(_) => vec![INVALID_IP.to_string()],
    }
}

/// A network in canonical form, without host bits (`IsValidCIDR`).
pub fn strict_cidr(value: &str) -> Vec<String> {
    match value.parse::<IpNet>() {
        Ok(IpNet::V6(net)) if net.addr().to_ipv4_mapped().is_some() => {
            vec!["must not have an IPv4-mapped IPv6 address".to_string()]
        }
        Ok(net) if net.addr() != net.network() => {
            vec!["must not have bits set beyond the prefix length".to_string()]
        }
        Ok(net) if net.to_string() != value => vec![format!("must be in canonical form (\"{net}\")")],
        Ok(_) => Vec::new(),
        Err(_) => vec![INVALID_CIDR.to_string()],
    }
}

/// A host name whose first label is `*`: `*.example.com` (`IsWildcardDNS1123Subdomain`).
pub fn wildcard_subdomain(value: &str) -> Vec<String> {
    let mut errors = Wording::Api.check_length(value, 253);
    let rest = value.strip_prefix("*.");
    if !rest.is_some_and(is_subdomain) {
        let message = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS \
                       subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and \
                       end with an alphanumeric character";
        let regex = format!("\\*\\.{SUBDOMAIN_1123}");
        errors.push(regex_message(message, &regex, &["*.example.com"]));
    }
    errors
}

/// The path of a URL (RFC 3986), as in names of controllers.
pub fn http_path(value: &str) -> Vec<String> {
    if consists_of(value, "/-._~%!$&'()*+,;=:") {
        return Vec::new();
    }

    vec![regex_message(
        "Invalid path",
        "[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+",
        &[],
    )]
}

/// The `reason` of a condition.
pub fn condition_reason(value: &str) -> Vec<String> {
    let is_valid = value.starts_with(|c: char| c.is_ascii_alphabetic())
        && !value.ends_with([',', ':'])
        && consists_of(value, "_,:");
    if is_valid {
        return Vec::new();
    }

    let message = "a condition reason must start with alphabetic character, optionally followed by a string \
                   of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_'";
    let examples = [
        "my_name",
        "MY_NAME",
        "MyName",
        "ReasonA,ReasonB",
        "ReasonA:ReasonB",
    ];
    vec![regex_message(
        message,
        "[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?",
        &examples,
    )]
}

/// The name of a kernel parameter, with dots or slashes (`IsValidSysctlName`).
pub fn sysctl(value: &str) -> Vec<String> {
    const SEGMENT: &str = "[a-z0-9]([-_a-z0-9]*[a-z0-9])?";
    if value.len() <= 253 && value.split(['.', '/']).all(is_sysctl_segment) {
        return Vec::new();
    }

    vec![format!(
        "must have at most 253 characters and match regex ^({SEGMENT}[\\./])*{SEGMENT}$"
    )]
}

/// `25%` (`IsValidPercent`).
pub fn percentage(value: &str) -> Vec<String> {
    let digits = value.strip_suffix('%').unwrap_or_default();
    if !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()) {
        return Vec::new();
    }

    let message = "a valid percent string must be a numeric string followed by an ending '%'";
    vec![regex_message(message, "[0-9]+%", &["1%", "93%"])]
}

/// A name that can be a part of a URL's path (`IsPathSegmentName`).
pub fn path_segment(value: &str) -> Vec<String> {
    if value == "." || value == ".." {
        return vec![format!("may not be '{value}'")];
    }

    ["/", "%"]
        .into_iter()
        .filter(|part| value.contains(part))
        .map(|part| format!("may not contain '{part}'"))
        .collect()
}

/// Validates an object name. With `prefix`, the value is a `generateName`, which the server completes.
pub fn object_name(rule: NameRule, value: &str, prefix: bool) -> Vec<String> {
    // As in NameIsDNSLabel: "abc-" is checked as "aba", since more characters will follow.
    let masked = match value.strip_suffix('-') {
        Some(head) if prefix && !head.is_empty() => {
            let mut head = head.to_string();
            head.pop();
            head + "a"
        }
        _ => value.to_string(),
    };

    match rule {
        NameRule::Label1035 => dns_label_1035(&masked),
        NameRule::Label1123 => dns_label(&masked),
        NameRule::Subdomain => dns_subdomain(&masked),
        NameRule::PathSegment => path_segment(value),
        NameRule::Address => strict_ip_address(value),
    }
}

fn is_label(value: &str) -> bool {
    value.starts_with(is_lowercase_alphanumeric)
        && value.ends_with(is_lowercase_alphanumeric)
        && value.chars().all(|c| is_lowercase_alphanumeric(c) || c == '-')
}

fn is_subdomain(value: &str) -> bool {
    value.split('.').all(is_label)
}

fn is_sysctl_segment(segment: &str) -> bool {
    segment.starts_with(is_lowercase_alphanumeric)
        && segment.ends_with(is_lowercase_alphanumeric)
        && segment
            .chars()
            .all(|c| is_lowercase_alphanumeric(c) || "-_".contains(c))
}

fn is_lowercase_alphanumeric(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

/// Whether `value` is not empty, and has only ASCII letters, digits and characters of `punctuation`.
fn consists_of(value: &str, punctuation: &str) -> bool {
    !value.is_empty()
        && value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn is_qualified(value: &str) -> bool {
    let bytes = value.as_bytes();
    bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
        && bytes
            .iter()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(b))
}

fn regex_message(message: &str, regex: &str, examples: &[&str]) -> String {
    if examples.is_empty() {
        return format!("{message} (regex used for validation is '{regex}')");
    }

    let examples: Vec<String> = examples.iter().map(|e| format!("'{e}', ")).collect();
    format!(
        "{message} (e.g. {}regex used for validation is '{regex}')",
        examples.join(" or ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_those_of_kube_apiserver() {
        assert_eq!(
            dns_label_1035("1abc"),
            [
                "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an \
                 alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or \
                 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')"
            ]
        );
        assert_eq!(
            dns_subdomain("A_b"),
            [
                "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or \
                 '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used \
                 for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
            ]
        );
        assert_eq!(qualified_name("/x"), ["prefix part must be non-empty"]);
        assert_eq!(dns_label(&"a".repeat(64)), ["must be no more than 63 bytes"]);
    }

    #[test]
    fn valid_names_pass() {
        assert!(dns_label("a-1").is_empty());
        assert!(dns_subdomain("a.b-c.d").is_empty());
        assert!(qualified_name("kubernetes.io/service-name").is_empty());
        assert!(label_value("").is_empty());
        assert!(config_key("tls.crt").is_empty());
        assert!(port_name("http-web").is_empty());
        assert!(!port_name("80").is_empty());
        assert!(!port_name("a--b").is_empty());
        assert!(!config_key("..").is_empty());
        assert!(object_name(NameRule::Subdomain, "web-", true).is_empty());
        assert!(!object_name(NameRule::Subdomain, "web-", false).is_empty());
    }

    #[test]
    fn only_newer_fields_reject_leading_zeros() {
        assert!(ip_address("10.0.0.05").is_empty());
        assert!(cidr("010.0.0.0/8").is_empty());
        assert_eq!(strict_ip_address("10.0.0.05"), [INVALID_IP]);
        assert!(!strict_cidr("010.0.0.0/8").is_empty());
        assert_eq!(strict_cidr("10.0.0"), [INVALID_CIDR]);
        assert_eq!(
            strict_ip_address("2001:DB8::1"),
            ["must be in canonical form (\"2001:db8::1\")"]
        );
    }
}
