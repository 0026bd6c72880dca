//! Kubernetes' libraries for IP addresses and CIDRs.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::scalar::{ScalarError, quote};
use crate::value::{Extension, Value};

pub(super) fn call<'a>(function: F, arguments: &[Value<'a>]) -> Result<Value<'a>> {
    Ok(match (function, &arguments[0], arguments[0].extension()) {
        (F::IsIp, Value::String(text), _) => parse_ip(text).is_ok().into(),
        (F::IsCidr, Value::String(text), _) => parse_cidr(text).is_ok().into(),
        (F::ToIp, Value::String(text), _) => Extension::Ip(parse_ip(text)?).into(),
        (F::ToCidr, Value::String(text), _) => Extension::Cidr(parse_cidr(text)?).into(),
        (F::IsCanonical, Value::String(text), _) => (parse_ip(text)?.to_string() == **text).into(),
        (_, _, Some(Extension::Ip(address))) => address_method(function, *address)?,
        (_, _, Some(Extension::Cidr(network))) => network_method(function, *network, arguments.get(1))?,
        _ => return Err(EvalError::no_overload()),
    })
}

fn address_method<'a>(function: F, address: IpAddr) -> Result<Value<'a>> {
    Ok(match function {
        F::IpFamily => Value::Int(if address.is_ipv4() { 4 } else { 6 }),
        F::IsUnspecified => address.is_unspecified().into(),
        F::IsLoopback => address.is_loopback().into(),
        F::IsLinkLocalMulticast => is_link_local_multicast(address).into(),
        F::IsLinkLocalUnicast => is_link_local_unicast(address).into(),
        F::IsGlobalUnicast => is_global_unicast(address).into(),
        _ => return Err(EvalError::no_overload()),
    })
}

fn is_link_local_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.octets()[..3] == [224, 0, 0],
        IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

fn is_global_unicast(address: IpAddr) -> bool {
    let is_broadcast = matches!(address, IpAddr::V4(v4) if v4.is_broadcast());
    let is_special = address.is_unspecified() || address.is_loopback() || address.is_multicast();
    !(is_special || is_broadcast || is_link_local_unicast(address))
}

fn network_method<'a>(function: F, network: IpNet, argument: Option<&Value<'a>>) -> Result<Value<'a>> {
    Ok(match (function, argument, argument.and_then(Value::extension)) {
        (F::ToIp, ..) => Extension::Ip(network.addr()).into(),
        (F::PrefixLength, ..) => Value::Int(network.prefix_len().into()),
        (F::Masked, ..) => Extension::Cidr(network.trunc()).into(),
        (F::ContainsIp, Some(Value::String(text)), _) => network.contains(&parse_ip(text)?).into(),
        (F::ContainsIp, _, Some(Extension::Ip(address))) => network.contains(address).into(),
        (F::ContainsCidr, Some(Value::String(text)), _) => network.contains(&parse_cidr(text)?).into(),
        (F::ContainsCidr, _, Some(Extension::Cidr(other))) => network.contains(other).into(),
        _ => return Err(EvalError::no_overload()),
    })
}

fn parse_ip(text: &str) -> Result<IpAddr> {
    let (address, zone) = text.split_once('%').unwrap_or((text, ""));
    match address.parse() {
        Ok(IpAddr::V6(_)) if !zone.is_empty() => {
            fail!("IP address {} with zone value is not allowed", quote(text))
        }
        Ok(parsed) if address == text => reject_ipv4_mapped(parsed, text),
        _ => fail!(
            "IP Address {} parse error during conversion from string: {}",
            quote(text),
            address_error(text)
        ),
    }
}

/// The error of Go's `netip.ParseAddr`, without its details for IPv6.
fn address_error(text: &str) -> String {
    let detail = match text.chars().find(|c| matches!(c, '.' | ':' | '%')) {
        Some('.') => ipv4_error(text),
        Some('%') => "missing IPv6 address".to_owned(),
        _ => "unable to parse IP".to_owned(),
    };

    format!("ParseAddr({}): {detail}", quote(text))
}

fn ipv4_error(text: &str) -> String {
    let mut dots = 0;
    let mut field: Option<u32> = None;
    for (position, character) in text.char_indices() {
        let rest = &text[position..];
        if let Some(digit) = character.to_digit(10) {
            if field == Some(0) {
                return "IPv4 field has octet with leading zero".to_owned();
            }
            field = Some(field.unwrap_or(0) * 10 + digit);
            if field > Some(255) {
                return "IPv4 field has value >255".to_owned();
            }
        } else if character != '.' {
            return format!("unexpected character (at {})", quote(rest));
        } else if field.is_none() || rest == "." {
            return format!("IPv4 field must have at least one digit (at {})", quote(rest));
        } else if dots == 3 {
            return "IPv4 address too long".to_owned();
        } else {
            dots += 1;
            field = None;
        }
    }

    "IPv4 address too short".to_owned()
}

fn parse_cidr(text: &str) -> Result<IpNet> {
    const PREFIX: &str = "network address parse error during conversion from string";

    let network = match parse_prefix(text) {
        Ok(network) => network,
        Err(error) => fail!("{PREFIX}: {PREFIX}: netip.ParsePrefix({}): {error}", quote(text)),
    };

    match reject_ipv4_mapped(network.addr(), text) {
        Ok(_) => Ok(network),
        Err(error) => fail!("{PREFIX}: {error}"),
    }
}

/// Like Go's `netip.ParsePrefix`.
fn parse_prefix(text: &str) -> Result<IpNet, ScalarError> {
    let (address, bits) = text.rsplit_once('/').ok_or("no '/'")?;
    let address: IpAddr = address.parse().map_err(|_| address_error(address))?;
    let length = match bits.parse::<u32>() {
        Ok(length) if length.to_string() == bits => length.try_into().unwrap_or(u8::MAX),
        _ => return Err(format!("bad bits after slash: {}", quote(bits)).into()),
    };

    IpNet::new(address, length).map_err(|_| "prefix length out of range".into())
}

fn reject_ipv4_mapped(address: IpAddr, text: &str) -> Result<IpAddr> {
    if address.to_canonical() != address {
        fail!("IPv4-mapped IPv6 address {} is not allowed", quote(text));
    }
    Ok(address)
}
