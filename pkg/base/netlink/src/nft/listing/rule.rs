//! Decodes a rule's expressions into statements, which use the registers that earlier expressions load.

use nftables::expr::{
    BinaryOperation, CT, JHash, Map, Meta, MetaKey, NamedExpression, Payload, PayloadField, Prefix,
};
use nftables::stmt::{
    self, AnonymousCounter, Counter, JumpTarget, Mangle, Match, NAT, NATFamily, Operator, Reject, RejectType,
    VerdictMap,
};
use nftables::types::{NfFamily, RejectCode};
use serde::Serialize;

use super::super::dump::ObservedRule;
use super::super::expr::ct::LABELS;
use super::super::expr::{REG_VERDICT, meta};
use super::super::object::{DataType, Family, Table, Verdict};
use super::super::uapi::*;
use super::load::{ct, load, meta_key, payload};
use super::registers::{RegisterContent, Registers, register};
use super::set::{Element, value};
use super::{Expr, address, class_id, hex, number, text};
use crate::attr::Reader;

/// A rule object. The `nftables` crate's type can hold only that crate's statements.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Rule {
    family: NfFamily,
    table: String,
    pub(super) chain: String,
    handle: u64,
    pub(super) expr: Vec<Statement>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) comment: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Statement {
    Known(stmt::Statement<'static>),
    Other(OtherStatement),
}

/// Statements that the `nftables` crate lacks, or serializes differently from `nft`.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum OtherStatement {
    /// A negated test of flags, as in `ct status ! dnat`.
    Match {
        op: &'static str,
        left: Expr,
        right: Expr,
    },
    Masquerade {
        flags: &'static str,
    },
    Map {
        op: &'static str,
        elem: Element,
        data: Expr,
        map: String,
    },
    Set {
        op: &'static str,
        elem: Element,
        set: String,
    },
    /// An extension of iptables, or an unknown expression.
    Xt {
        #[serde(rename = "type")]
        kind: ExtensionKind,
        name: Option<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ExtensionKind {
    Match,
    Target,
    Expression,
}

impl Rule {
    pub(super) fn from_observed(table: &Table, rule: ObservedRule) -> Self {
        Self {
            family: table.family,
            table: table.name.to_string(),
            expr: statements(table.family, &rule.expressions),
            chain: rule.chain,
            handle: rule.handle,
            comment: rule.comment,
        }
    }
}

impl Statement {
    pub(super) fn is_counter(&self) -> bool {
        matches!(self, Self::Known(stmt::Statement::Counter(_)))
    }
}

pub(super) fn statements(table_family: NfFamily, expressions: &[u8]) -> Vec<Statement> {
    let family = packet_family(table_family, expressions);
    let mut registers = Registers::default();
    let mut statements = Vec::new();
    for (_, expression) in Reader::new(expressions) {
        let expression = Reader::new(expression);
        let name = expression.text(NFTA_EXPR_NAME).unwrap_or_default();
        let body = Reader::new(expression.find(NFTA_EXPR_DATA).unwrap_or_default());

        if let Some((register, expr)) = load(family, name, &body) {
            registers.put(register, expr);
        } else if let Some(statement) = statement(family, name, &body, &mut registers) {
            statements.push(statement);
        }
    }

    statements
}

/// The family of the packets that a rule matches. In a table of several families, the rule compares the
/// family before it loads an address.
fn packet_family(table_family: NfFamily, expressions: &[u8]) -> Family {
    match table_family {
        NfFamily::IP | NfFamily::ARP => Family::Ip,
        NfFamily::IP6 => Family::Ip6,
        _ if matches_ipv6(expressions) => Family::Ip6,
        NfFamily::INet | NfFamily::Bridge | NfFamily::NetDev => Family::Ip,
    }
}

/// Whether a rule loads the packet's family and compares it with IPv6.
fn matches_ipv6(expressions: &[u8]) -> bool {
    let mut loads_family = false;
    for (_, expression) in Reader::new(expressions) {
        let expression = Reader::new(expression);
        let name = expression.text(NFTA_EXPR_NAME);
        let body = Reader::new(expression.find(NFTA_EXPR_DATA).unwrap_or_default());

        let constant = body.find_nested(NFTA_CMP_DATA, NFTA_DATA_VALUE);
        // The constants are NFPROTO_IPV6 and ETH_P_IPV6.
        if loads_family && name == Some("cmp") && matches!(constant, Some([10] | [0x86, 0xdd])) {
            return true;
        }

        let key = body.be32(NFTA_META_KEY);
        loads_family = name == Some("meta") && matches!(key, Some(meta::PROTOCOL | meta::NFPROTO));
    }

    false
}

/// Decodes an expression into a statement. Returns `None` for one that only updates `registers`.
fn statement(family: Family, name: &str, body: &Reader<'_>, registers: &mut Registers) -> Option<Statement> {
    use stmt::Statement as S;

    let known = match name {
        "bitwise" => {
            let mask = body.find_nested(NFTA_BITWISE_MASK, NFTA_DATA_VALUE);
            let source = register(body, NFTA_BITWISE_SREG)?;
            let loaded = registers.get_mut(source)?;
            loaded.mask = mask.map(<[u8]>::to_vec);
            return None;
        }

        "cmp" => {
            let data = body.find_nested(NFTA_CMP_DATA, NFTA_DATA_VALUE)?;
            let source = register(body, NFTA_CMP_SREG)?;
            let loaded = registers.get(source)?;
            let op = body.be32(NFTA_CMP_OP)?;
            return Some(compare(family, loaded, op, data));
        }

        "lookup" => return lookup(body, registers),
        "immediate" => return immediate(body, registers),

        "hash" => {
            // The hash input follows the result register, and is consumed here.
            let hash = JHash {
                hash_mod: body.be32(NFTA_HASH_MODULUS)?,
                offset: body.be32(NFTA_HASH_OFFSET).filter(|offset| *offset > 0),
                expr: Box::new(registers.concat(register(body, NFTA_HASH_SREG)?, None)),
                seed: body.be32(NFTA_HASH_SEED),
            };
            let destination = register(body, NFTA_HASH_DREG)?;
            registers.replace(destination, Expr::Named(NamedExpression::JHash(hash)));
            return None;
        }

        "payload" => {
            let key = payload(family, body)?;
            let value =
                registers.typed_operand(body, NFTA_PAYLOAD_SREG, |bytes| constant(family, &key, bytes))?;
            S::Mangle(Mangle { key, value })
        }

        "meta" => {
            let key = body.be32(NFTA_META_KEY)?;
            let value = match registers.operand(body, NFTA_META_SREG)? {
                Expr::Number(number) if key == meta::PRIORITY => class_id(number),
                value => value,
            };
            S::Mangle(Mangle {
                key: meta_key(key),
                value,
            })
        }

        "ct" if body.be32(NFTA_CT_KEY) == Some(LABELS) => S::Mangle(Mangle {
            key: ct(LABELS, None),
            value: label(registers.operand(body, NFTA_CT_SREG)?),
        }),

        "nat" => {
            let nat = NAT {
                addr: registers.typed_operand(body, NFTA_NAT_REG_ADDR_MIN, |bytes| address(family, bytes)),
                family: Some(match family {
                    Family::Ip => NATFamily::IP,
                    Family::Ip6 => NATFamily::IP6,
                }),
                port: registers.typed_operand(body, NFTA_NAT_REG_PROTO_MIN, |bytes| {
                    value(Some(DataType::Port), bytes)
                }),
                flags: None,
            };
            match body.be32(NFTA_NAT_TYPE) {
                Some(NFT_NAT_SNAT) => S::SNAT(Some(nat)),
                _ => S::DNAT(Some(nat)),
            }
        }

        "masq" => match body.be32(NFTA_MASQ_FLAGS) {
            Some(flags) if flags & NF_NAT_RANGE_PROTO_RANDOM_FULLY != 0 => {
                return Some(Statement::Other(OtherStatement::Masquerade {
                    flags: "fully-random",
                }));
            }
            _ => S::Masquerade(None),
        },

        "redir" => S::Redirect(None),
        "reject" => S::Reject(Some(match (body.be32(NFTA_REJECT_TYPE), family) {
            (Some(NFT_REJECT_TCP_RST), _) => Reject::new(Some(RejectType::TCPReset), None),
            (_, Family::Ip) => Reject::new(Some(RejectType::ICMP), Some(RejectCode::PortUnreach)),
            (_, Family::Ip6) => Reject::new(Some(RejectType::ICMPv6), Some(RejectCode::PortUnreach)),
        })),

        "dynset" => return update(body, registers),
        "counter" => S::Counter(Counter::Anonymous(Some(AnonymousCounter {
            packets: counter_value(body, NFTA_COUNTER_PACKETS),
            bytes: counter_value(body, NFTA_COUNTER_BYTES),
        }))),

        "match" => return Some(extension(ExtensionKind::Match, body.text(NFTA_MATCH_NAME))),
        "target" => return Some(extension(ExtensionKind::Target, body.text(NFTA_MATCH_NAME))),
        other => return Some(extension(ExtensionKind::Expression, Some(other))),
    };

    Some(Statement::Known(known))
}

fn extension(kind: ExtensionKind, name: Option<&str>) -> Statement {
    let name = name.map(str::to_string);
    Statement::Other(OtherStatement::Xt { kind, name })
}

fn counter_value(body: &Reader<'_>, kind: u16) -> Option<usize> {
    usize::try_from(body.be64(kind)?).ok()
}

fn compare(family: Family, loaded: &RegisterContent, op: u32, data: &[u8]) -> Statement {
    let left = loaded.expr.clone();
    // The numbers are `NFT_CMP_…`. The `nftables` crate serializes `GT` as `<`, and `LT` as `>`.
    let op = match op {
        0 => Operator::EQ,
        1 => Operator::NEQ,
        2 => Operator::GT,
        3 => Operator::LEQ,
        4 => Operator::LT,
        _ => Operator::GEQ,
    };

    let (left, right, op) = match (&loaded.mask, &left) {
        (None, _) => (left.clone(), constant(family, &left, data), op),
        (Some(mask), Expr::Named(NamedExpression::CT(CT { key, .. })))
            if key == "state" || key == "status" =>
        {
            // Flags are tested by comparing the masked bits with zero, so equality means "not set".
            let right = number(mask, |bits| ct_bits(key, bits));
            if op == Operator::EQ {
                return Statement::Other(OtherStatement::Match { op: "!", left, right });
            }
            (left.clone(), right, Operator::IN)
        }

        (Some(mask), Expr::Named(NamedExpression::CT(CT { key, .. })))
            if key == "label" && op == Operator::NEQ =>
        {
            (left.clone(), label(address(Family::Ip6, mask)), Operator::IN)
        }

        (
            Some(mask),
            Expr::Named(NamedExpression::Meta(Meta {
                key: MetaKey::Priority,
            })),
        ) => {
            let masked = BinaryOperation::AND(left.clone(), constant(family, &left, mask));
            (
                Expr::BinaryOperation(Box::new(masked)),
                constant(family, &left, data),
                op,
            )
        }

        (Some(mask), _) => {
            let len = mask.iter().map(|byte| byte.leading_ones()).sum();
            (left.clone(), prefix(address(family, data), len), op)
        }
    };

    Statement::Known(stmt::Statement::Match(Match { left, right, op }))
}

pub(super) fn prefix(address: Expr, len: u32) -> Expr {
    let addr = Box::new(address);
    Expr::Named(NamedExpression::Prefix(Prefix { addr, len }))
}

/// The number of a conntrack label. Its mask has 16 bytes, so it was decoded as an IPv6 address.
fn label(mask: Expr) -> Expr {
    if let Expr::String(text) = &mask
        && let Ok(address) = text.parse::<std::net::Ipv6Addr>()
        && address.to_bits().is_power_of_two()
    {
        return Expr::Number(u128::from_ne_bytes(address.octets()).trailing_zeros());
    }
    mask
}

fn ct_bits(key: &str, bits: u32) -> Expr {
    match (key, bits) {
        ("state", 1) => text("invalid"),
        ("state", 2) => text("established"),
        ("state", 4) => text("related"),
        ("state", 8) => text("new"),
        ("status", 0x10) => text("snat"),
        ("status", 0x20) => text("dnat"),
        _ => Expr::Number(bits),
    }
}

/// Decodes a constant. Its type is inferred from `left`, the other operand of the comparison.
fn constant(family: Family, left: &Expr, bytes: &[u8]) -> Expr {
    let Expr::Named(left) = left else {
        return hex(bytes);
    };

    let data_type = match left {
        NamedExpression::Meta(Meta { key }) => match key {
            MetaKey::L4proto => Some(DataType::Proto),
            MetaKey::Iifname | MetaKey::Oifname => Some(DataType::IfName),
            MetaKey::Priority => Some(DataType::ClassId),
            MetaKey::Mark | MetaKey::Iif | MetaKey::Oif => Some(DataType::Mark),
            _ => None,
        },
        NamedExpression::Payload(Payload::PayloadField(PayloadField { field, .. })) => match &**field {
            "saddr" | "daddr" => return network(family, bytes),
            "type" if matches!(bytes, [8 | 128]) => return text("echo-request"),
            "type" => None,
            _ => Some(DataType::Port),
        },
        NamedExpression::CT(CT { key, .. }) => match &**key {
            "proto-src" | "proto-dst" => Some(DataType::Port),
            "protocol" => Some(DataType::Proto),
            "direction" => return text(if bytes == [0] { "original" } else { "reply" }),
            key if key.ends_with("addr") => return address(family, bytes),
            _ => None,
        },
        // The address type 2 is RTN_LOCAL.
        NamedExpression::Fib(_) if *bytes == 2u32.to_ne_bytes() => return text("local"),
        NamedExpression::Fib(_) => Some(DataType::Integer),
        _ => None,
    };

    value(data_type, bytes)
}

/// Decodes an address. A shorter value is a network, whose prefix covers exactly these bytes.
fn network(family: Family, bytes: &[u8]) -> Expr {
    let length = match family {
        Family::Ip => 4,
        Family::Ip6 => 16,
    };
    if bytes.len() >= length {
        return address(family, bytes);
    }

    let mut padded = bytes.to_vec();
    padded.resize(length, 0);
    prefix(address(family, &padded), bytes.len() as u32 * 8)
}

fn set_name(body: &Reader<'_>, kind: u16) -> String {
    format!("@{}", body.text(kind).unwrap_or_default())
}

fn lookup(body: &Reader<'_>, registers: &mut Registers) -> Option<Statement> {
    let key = registers.concat(register(body, NFTA_LOOKUP_SREG)?, None);
    let data = text(set_name(body, NFTA_LOOKUP_SET));
    let inverted = body.be32(NFTA_LOOKUP_FLAGS).unwrap_or_default() & NFT_LOOKUP_F_INV != 0;

    Some(Statement::Known(match body.be32(NFTA_LOOKUP_DREG) {
        None => stmt::Statement::Match(Match {
            left: key,
            right: data,
            op: if inverted { Operator::NEQ } else { Operator::EQ },
        }),
        Some(REG_VERDICT) => stmt::Statement::VerdictMap(VerdictMap { key, data }),
        Some(_) => {
            let map = NamedExpression::Map(Box::new(Map { key, data }));
            let destination = register(body, NFTA_LOOKUP_DREG)?;
            registers.replace(destination, Expr::Named(map));
            return None;
        }
    }))
}

fn immediate(body: &Reader<'_>, registers: &mut Registers) -> Option<Statement> {
    if let Some(verdict) = body.find_nested(NFTA_IMMEDIATE_DATA, NFTA_DATA_VERDICT) {
        return Some(Statement::Known(verdict_statement(Verdict::decode(verdict)?)));
    }

    let bytes = body.find_nested(NFTA_IMMEDIATE_DATA, NFTA_DATA_VALUE)?;
    let value = match bytes.len() {
        16 => address(Family::Ip6, bytes),
        _ => number(bytes, Expr::Number),
    };

    let destination = register(body, NFTA_IMMEDIATE_DREG)?;
    registers.put_constant(destination, value, bytes);
    None
}

pub(super) fn verdict_statement(verdict: Verdict) -> stmt::Statement<'static> {
    match verdict {
        Verdict::Accept => stmt::Statement::Accept(None),
        Verdict::Drop => stmt::Statement::Drop(None),
        Verdict::Return => stmt::Statement::Return(None),
        Verdict::Jump(chain) => stmt::Statement::Jump(JumpTarget { target: chain.into() }),
        Verdict::Goto(chain) => stmt::Statement::Goto(JumpTarget { target: chain.into() }),
    }
}

fn update(body: &Reader<'_>, registers: &Registers) -> Option<Statement> {
    // The numbers are `NFT_DYNSET_OP_…`.
    let op = match body.be32(NFTA_DYNSET_OP) {
        Some(0) => "add",
        Some(1) => "update",
        _ => "delete",
    };

    let data = register(body, NFTA_DYNSET_SREG_DATA);
    let key = registers.concat(register(body, NFTA_DYNSET_SREG_KEY)?, data);
    let timeout = body
        .be64(NFTA_DYNSET_TIMEOUT)
        .filter(|timeout_ms| *timeout_ms > 0)
        .map(|timeout_ms| timeout_ms / 1000);
    let elem = Element::new(key, None, None, timeout);
    let set = set_name(body, NFTA_DYNSET_SET_NAME);

    Some(Statement::Other(match data {
        Some(data) => OtherStatement::Map {
            op,
            elem,
            data: registers.concat(data, None),
            map: set,
        },
        None => OtherStatement::Set { op, elem, set },
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn constants_are_printed_as_the_type_of_their_use() {
        let rule = || crate::nft::Rule::new("c");
        let ipv4: std::net::IpAddr = "192.0.0.8".parse().unwrap();
        let ipv6: std::net::IpAddr = "fd00::3".parse().unwrap();

        for (family, rule, expected) in [
            (NfFamily::IP, rule().set_saddr(ipv4), "ip saddr set 192.0.0.8"),
            (NfFamily::IP, rule().set_daddr(ipv4), "ip daddr set 192.0.0.8"),
            (NfFamily::IP, rule().snat(ipv4), "snat ip to 192.0.0.8"),
            (NfFamily::IP6, rule().set_saddr(ipv6), "ip6 saddr set fd00::3"),
            (NfFamily::IP6, rule().snat(ipv6), "snat ip6 to fd00::3"),
            (NfFamily::IP, rule().set_priority_to(3), "meta priority set 0:3"),
        ] {
            assert_eq!(super::super::rule_text(family, &rule.exprs), expected);
        }
    }

    #[test]
    fn extensions_are_printed_by_name() {
        let comment = extension(ExtensionKind::Match, Some("comment"));
        assert_eq!(comment.to_string(), r#"xt match "comment""#);
        assert_eq!(
            json!(comment),
            json!({"xt": {"type": "match", "name": "comment"}})
        );

        let unknown = extension(ExtensionKind::Expression, Some("exthdr"));
        assert_eq!(unknown.to_string(), "(exthdr expression)");
    }
}
