//! Decodes the expressions that load a register: packet fields, metadata and conntrack keys.

use nftables::expr::{
    CT, CTDir, Fib, FibFlag, FibResult, Meta, MetaKey, NamedExpression, NgMode, Numgen, Payload, PayloadBase,
    PayloadField, PayloadRaw,
};

use super::super::expr::header;
use super::super::object::Family;
use super::super::uapi::*;
use super::registers::register;
use super::{Expr, text};
use crate::attr::Reader;

/// Decodes an expression that only loads a register. Returns the register and its contents.
pub(super) fn load(family: Family, name: &str, body: &Reader<'_>) -> Option<(u32, Expr)> {
    // NFTA_META_DREG, NFTA_CT_DREG and the others all have the same number.
    let register = register(body, NFTA_PAYLOAD_DREG)?;
    let expr = match name {
        "payload" => payload(family, body)?,
        "meta" => meta_key(body.be32(NFTA_META_KEY)?),
        "ct" => ct(body.be32(NFTA_CT_KEY)?, body.find(NFTA_CT_DIRECTION)),
        "fib" => fib(body)?,
        "numgen" => numgen(body)?,
        _ => return None,
    };

    Some((register, expr))
}

fn fib(body: &Reader<'_>) -> Option<Expr> {
    let result = match body.be32(NFTA_FIB_RESULT)? {
        // svcnet uses no other result type.
        NFT_FIB_RESULT_ADDRTYPE => FibResult::Type,
        _ => FibResult::Oif,
    };
    let flag = match body.be32(NFTA_FIB_FLAGS)? & NFTA_FIB_F_SADDR {
        0 => FibFlag::Daddr,
        _ => FibFlag::Saddr,
    };

    Some(Expr::Named(NamedExpression::Fib(Fib {
        result,
        flags: [flag].into(),
    })))
}

fn numgen(body: &Reader<'_>) -> Option<Expr> {
    let mode = match body.be32(NFTA_NG_TYPE)? {
        0 => NgMode::Inc,
        _ => NgMode::Random,
    };

    Some(Expr::Named(NamedExpression::Numgen(Numgen {
        mode,
        ng_mod: body.be32(NFTA_NG_MODULUS)?,
        offset: Some(body.be32(NFTA_NG_OFFSET).unwrap_or_default()),
    })))
}

pub(super) fn payload(family: Family, body: &Reader<'_>) -> Option<Expr> {
    let base = body.be32(NFTA_PAYLOAD_BASE)?;
    let offset = body.be32(NFTA_PAYLOAD_OFFSET)?;
    let length = body.be32(NFTA_PAYLOAD_LEN)?;
    Some(field(family, base, offset, length))
}

fn field(family: Family, base: u32, offset: u32, length: u32) -> Expr {
    let (network, icmp) = match family {
        Family::Ip => ("ip", "icmp"),
        Family::Ip6 => ("ip6", "icmpv6"),
    };

    let (protocol, field) = match (base, family, offset, length) {
        // `nft` loads only the bytes that a prefix covers.
        (header::NETWORK, Family::Ip, 12, 1..=4) | (header::NETWORK, Family::Ip6, 8, 1..=16) => {
            (network, "saddr")
        }
        (header::NETWORK, Family::Ip, 16, 1..=4) | (header::NETWORK, Family::Ip6, 24, 1..=16) => {
            (network, "daddr")
        }
        (header::TRANSPORT, _, 0, 2) => ("th", "sport"),
        (header::TRANSPORT, _, 2, 2) => ("th", "dport"),
        (header::TRANSPORT, _, 0, 1) => (icmp, "type"),
        _ => {
            let bases = [PayloadBase::LL, PayloadBase::NH, PayloadBase::TH];
            let raw = PayloadRaw {
                base: bases.get(base as usize).copied().unwrap_or(PayloadBase::IH),
                // `nft` prints the offset and the length in bits.
                offset: offset.saturating_mul(8),
                len: length.saturating_mul(8),
            };
            return Expr::Named(NamedExpression::Payload(Payload::PayloadRaw(raw)));
        }
    };

    Expr::Named(NamedExpression::Payload(Payload::PayloadField(PayloadField {
        protocol: protocol.into(),
        field: field.into(),
    })))
}

/// Decodes an `NFT_META_…` key.
pub(super) fn meta_key(number: u32) -> Expr {
    let key = match number {
        0 => MetaKey::Length,
        1 => MetaKey::Protocol,
        2 => MetaKey::Priority,
        3 => MetaKey::Mark,
        4 => MetaKey::Iif,
        5 => MetaKey::Oif,
        6 => MetaKey::Iifname,
        7 => MetaKey::Oifname,
        8 => MetaKey::Iiftype,
        9 => MetaKey::Oiftype,
        10 => MetaKey::Skuid,
        11 => MetaKey::Skgid,
        12 => MetaKey::Nftrace,
        13 => MetaKey::Rtclassid,
        15 => MetaKey::Nfproto,
        16 => MetaKey::L4proto,
        17 => MetaKey::Ibridgename,
        18 => MetaKey::Obridgename,
        19 => MetaKey::Pkttype,
        20 => MetaKey::Cpu,
        21 => MetaKey::Iifgroup,
        22 => MetaKey::Oifgroup,
        23 => MetaKey::Cgroup,
        24 => MetaKey::Random,
        _ => return text(format!("meta key-{number}")),
    };

    Expr::Named(NamedExpression::Meta(Meta { key }))
}

/// Decodes an `NFT_CT_…` key and its direction.
pub(super) fn ct(number: u32, direction: Option<&[u8]>) -> Expr {
    let key = match number {
        0 => "state".into(),
        1 => "direction".into(),
        2 => "status".into(),
        10 => "protocol".into(),
        11 => "proto-src".into(),
        12 => "proto-dst".into(),
        13 => "label".into(),
        19 => "ip saddr".into(),
        20 => "ip daddr".into(),
        21 => "ip6 saddr".into(),
        22 => "ip6 daddr".into(),
        _ => format!("key-{number}").into(),
    };

    let dir = match direction {
        Some([0]) => Some(CTDir::Original),
        Some([1]) => Some(CTDir::Reply),
        _ => None,
    };

    Expr::Named(NamedExpression::CT(CT {
        key,
        family: None,
        dir,
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_impossible_payload_is_printed_too() {
        let payload = field(Family::Ip, 1, u32::MAX, 1);
        assert_eq!(
            json!(payload),
            json!({"payload": {"base": "nh", "offset": u32::MAX, "len": 8}})
        );
    }
}
