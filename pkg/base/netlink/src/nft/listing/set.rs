//! Sets, maps and their elements.

use ipnet::IpNet;
use nftables::expr::{Expression, Range};
use nftables::stmt;
use nftables::types::NfFamily;
use serde::Serialize;

use super::super::Fields;
use super::super::dump::ObservedElement;
use super::super::object::{DATA_VERDICT, DataType, Family, Table};
use super::super::uapi::*;
use super::super::userdata::{self, TypeOf};
use super::rule::{prefix, verdict_statement};
use super::{Expr, address, class_id, concat, hex, number, protocol, text};
use crate::attr::Reader;

/// `NFT_SET_…`
const FLAGS: [(u32, &str); 5] = [
    (0x1, "anonymous"),
    (0x2, "constant"),
    (0x4, "interval"),
    (0x10, "timeout"),
    (0x20, "dynamic"),
];

/// A set or map. The `nftables` crate's type lacks `typeof`, verdicts and some data types.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Set {
    family: NfFamily,
    pub(super) name: String,
    table: String,
    /// One name, or a list.
    #[serde(rename = "type")]
    pub(super) key: Expr,
    handle: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) comment: Option<String>,
    #[serde(rename = "typeof", skip_serializing_if = "Option::is_none")]
    pub(super) type_of: Option<String>,
    /// The type of a map's values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) map: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) flags: Vec<&'static str>,
    #[serde(rename = "elem", skip_serializing_if = "Vec::is_empty")]
    pub(super) elements: Vec<Element>,
    #[serde(skip)]
    key_types: Vec<Option<DataType>>,
    #[serde(skip)]
    data_types: Vec<Option<DataType>>,
}

/// An element of a set, or of a map with its value. The `nftables` crate's type prints absent fields as null.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Element {
    Plain(Expr),
    Detailed { elem: Details },
    Mapped(Box<Element>, MapValue),
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Details {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) comment: Option<String>,
    /// The remaining lifetime, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) timeout: Option<u64>,
    pub(super) val: Expr,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum MapValue {
    Data(Expr),
    Verdict(stmt::Statement<'static>),
}

impl Element {
    pub(super) fn new(val: Expr, comment: Option<&str>, expires: Option<u64>, timeout: Option<u64>) -> Self {
        if comment.is_none() && expires.is_none() && timeout.is_none() {
            return Self::Plain(val);
        }

        let comment = comment.map(str::to_string);
        Self::Detailed {
            elem: Details {
                comment,
                expires,
                timeout,
                val,
            },
        }
    }
}

impl Set {
    pub(super) fn read(table: &Table, attributes: &Reader<'_>) -> Option<Self> {
        let key_types = types(attributes.be32(NFTA_SET_KEY_TYPE)?);
        let data_type = attributes.be32(NFTA_SET_DATA_TYPE);
        let data_types = match data_type {
            None | Some(DATA_VERDICT) => Vec::new(),
            Some(kind) => types(kind),
        };
        let flags = attributes.be32(NFTA_SET_FLAGS).unwrap_or_default();
        let user = attributes.find(NFTA_SET_USERDATA).unwrap_or_default();

        Some(Self {
            family: table.family,
            name: attributes.text(NFTA_SET_NAME)?.to_string(),
            table: table.name.to_string(),
            key: match type_names(&key_types).as_slice() {
                [name] => text(*name),
                names => Expr::List(names.iter().map(|name| text(*name)).collect()),
            },
            handle: attributes.be64(NFTA_SET_HANDLE).unwrap_or_default(),
            comment: userdata::read_set_comment(user).map(str::to_string),
            type_of: userdata::read_typeof(user).map(|(key, data)| match data {
                Some(data) => format!("{} : {}", joined(&key), joined(&data)),
                None => joined(&key),
            }),
            map: data_type.map(|kind| match kind {
                DATA_VERDICT => "verdict".to_string(),
                _ => type_names(&data_types).join(" . "),
            }),
            size: attributes
                .nested(NFTA_SET_DESC)
                .and_then(|description| description.be32(NFTA_SET_DESC_SIZE))
                .filter(|size| *size > 0),
            flags: FLAGS
                .iter()
                .filter(|(bit, _)| flags & bit != 0)
                .map(|(_, name)| *name)
                .collect(),
            elements: Vec::new(),
            key_types,
            data_types,
        })
    }

    /// Sets the elements in sorted order. The kernel lists them by hash.
    pub(super) fn set_elements(&mut self, mut elements: Vec<Element>) {
        elements.sort_by_cached_key(|element| serde_json::to_string(element).unwrap_or_default());
        self.elements = elements;
    }

    pub(super) fn element(&self, element: &ObservedElement<'_>) -> Element {
        let key = match element.key_end.filter(|end| *end != element.key) {
            Some(end) => ranges(&self.key_types, element.key, end),
            None => values(&self.key_types, element.key),
        };
        let expires = element.expires_ms.map(|expires_ms| expires_ms / 1000);
        let key = Element::new(key, element.comment, expires, None);

        match (&self.map, element.verdict()) {
            (None, _) => key,
            (Some(_), Some(verdict)) => {
                Element::Mapped(Box::new(key), MapValue::Verdict(verdict_statement(verdict)))
            }
            (Some(_), None) => {
                let value = values(&self.data_types, element.value.unwrap_or_default());
                Element::Mapped(Box::new(key), MapValue::Data(value))
            }
        }
    }
}

fn type_names(types: &[Option<DataType>]) -> Vec<&'static str> {
    types
        .iter()
        .map(|data_type| data_type.map_or("unknown", DataType::name))
        .collect()
}

fn joined(fields: &[TypeOf]) -> String {
    fields
        .iter()
        .map(TypeOf::to_string)
        .collect::<Vec<_>>()
        .join(" . ")
}

/// The types of a concatenation, six bits each; none for unknown ones.
fn types(mut kind: u32) -> Vec<Option<DataType>> {
    let mut types = Vec::new();
    while kind != 0 {
        types.push(
            DataType::ALL
                .into_iter()
                .find(|known| *known as u32 == kind & 0x3f),
        );
        kind >>= 6;
    }

    types.reverse();
    types
}

/// Splits a concatenation, whose fields fill whole registers.
fn split<'a>(
    types: &'a [Option<DataType>],
    mut bytes: &'a [u8],
) -> impl Iterator<Item = (Option<DataType>, &'a [u8])> {
    types.iter().map(move |data_type| {
        let len = data_type.map_or(4, DataType::len);
        let value = bytes.get(..len).unwrap_or_default();
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        (*data_type, value)
    })
}

fn values(types: &[Option<DataType>], bytes: &[u8]) -> Expr {
    concat(
        split(types, bytes)
            .map(|(data_type, bytes)| value(data_type, bytes))
            .collect(),
    )
}

fn ranges(types: &[Option<DataType>], first: &[u8], last: &[u8]) -> Expr {
    let fields = split(types, first)
        .zip(split(types, last))
        .map(|((data_type, first), (_, last))| range(data_type, first, last))
        .collect();
    concat(fields)
}

fn range(data_type: Option<DataType>, first: &[u8], last: &[u8]) -> Expr {
    if first == last {
        return value(data_type, first);
    }
    if let Some(network) = network(data_type, first, last) {
        return network;
    }

    let range = [value(data_type, first), value(data_type, last)];
    Expression::Range(Box::new(Range { range }))
}

/// The network that a range covers exactly.
fn network(data_type: Option<DataType>, first: &[u8], last: &[u8]) -> Option<Expr> {
    let is_ipv6 = match data_type? {
        DataType::Ipv4 => false,
        DataType::Ipv6 => true,
        _ => return None,
    };
    let first = Fields(first).ip(is_ipv6)?;
    let last = Fields(last).ip(is_ipv6)?;

    let network = (0..=128)
        .map_while(|len| IpNet::new(first, len).ok())
        .find(|net| net.network() == first && net.broadcast() == last)?;
    Some(prefix(text(first.to_string()), network.prefix_len().into()))
}

pub(super) fn value(data_type: Option<DataType>, bytes: &[u8]) -> Expr {
    match (data_type, bytes) {
        (Some(DataType::Ipv4), _) => address(Family::Ip, bytes),
        (Some(DataType::Ipv6), _) => address(Family::Ip6, bytes),
        (Some(DataType::Proto), [number]) => protocol(*number),
        (Some(DataType::Port), [high, low]) => Expr::Number(u16::from_be_bytes([*high, *low]).into()),
        (Some(DataType::ClassId), _) => number(bytes, class_id),
        (Some(DataType::Integer | DataType::Mark), _) => number(bytes, Expr::Number),
        (Some(DataType::IfName), _) => text(crate::attr::text(bytes)),
        (Some(DataType::Ether), _) if bytes.len() == 6 => {
            let octets: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            text(octets.join(":"))
        }
        _ => hex(bytes),
    }
}
