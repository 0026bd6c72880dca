//! User data that `nft` stores with objects in order to print them. The kernel does not interpret it. Layout
//! as in libnftnl's `udata.h`: type and length of one byte each, then the value.

/// The type of a comment on tables, rules and elements alike.
const COMMENT: u8 = 0;
const SET_KEY_BYTE_ORDER: u8 = 0;
const SET_DATA_BYTE_ORDER: u8 = 1;
const SET_KEY_TYPEOF: u8 = 3;
const SET_DATA_TYPEOF: u8 = 4;
const SET_COMMENT: u8 = 7;
const TYPEOF_EXPR: u8 = 0;
const TYPEOF_DATA: u8 = 1;

/// `enum expr_types` of nft
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;

/// `nft` refuses longer comments (`NFTNL_UDATA_COMMENT_MAXLEN`), NUL included.
const COMMENT_LEN_MAX: usize = 127;

/// How `nft list` prints one field of a set's key or data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TypeOf {
    IpSaddr,
    IpDaddr,
    Ip6Saddr,
    Ip6Daddr,
    L4Proto,
    ThDport,
    /// `meta priority`
    Priority,
    /// `iifname`
    InLink,
    /// The address that a neighbour advertisement announces. nft 1.0.6 has no name for it.
    NdTarget,
    /// `numgen random mod N`
    NumgenRandom(u32),
}

impl TypeOf {
    /// The variants that have no parameter.
    const FIXED: [Self; 9] = [
        Self::IpSaddr,
        Self::IpDaddr,
        Self::Ip6Saddr,
        Self::Ip6Daddr,
        Self::L4Proto,
        Self::ThDport,
        Self::Priority,
        Self::InLink,
        Self::NdTarget,
    ];

    /// The expression type in nft's `enum expr_types`.
    fn expr_type(self) -> u32 {
        match self {
            Self::IpSaddr
            | Self::IpDaddr
            | Self::Ip6Saddr
            | Self::Ip6Daddr
            | Self::ThDport
            | Self::NdTarget => EXPR_PAYLOAD,
            Self::L4Proto | Self::Priority | Self::InLink => EXPR_META,
            Self::NumgenRandom(_) => EXPR_NUMGEN,
        }
    }

    /// The parameters of the expression. For a header field, they are the protocol (nft's `enum
    /// proto_desc_id`) and the index of the field in that protocol's description.
    fn parameters(self) -> Vec<u32> {
        match self {
            Self::IpSaddr => vec![12, 11],
            Self::IpDaddr => vec![12, 12],
            Self::Ip6Saddr => vec![13, 8],
            Self::Ip6Daddr => vec![13, 9],
            Self::ThDport => vec![11, 2],
            Self::L4Proto => vec![16],
            Self::Priority => vec![2],
            Self::InLink => vec![6],
            // No description, no type, PROTO_BASE_TRANSPORT_HDR, and the target's offset and length in bits.
            Self::NdTarget => vec![0, 0, 3, 64, 128],
            Self::NumgenRandom(modulus) => vec![1, modulus, 0],
        }
    }

    fn encode(self) -> Vec<u8> {
        let mut data = Vec::new();
        for (index, number) in (0u8..).zip(self.parameters()) {
            put(&mut data, index, &number.to_ne_bytes());
        }
        encode_expr(self.expr_type(), &data)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (expr, data) = decode_expr(bytes)?;
        if expr == EXPR_NUMGEN {
            let modulus = find(data, 1)?.try_into().ok()?;
            return Some(Self::NumgenRandom(u32::from_ne_bytes(modulus)));
        }

        Self::FIXED.into_iter().find(|known| known.encode() == bytes)
    }
}

impl std::fmt::Display for TypeOf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::IpSaddr => "ip saddr",
            Self::IpDaddr => "ip daddr",
            Self::Ip6Saddr => "ip6 saddr",
            Self::Ip6Daddr => "ip6 daddr",
            Self::ThDport => "th dport",
            Self::L4Proto => "meta l4proto",
            Self::Priority => "meta priority",
            Self::InLink => "iifname",
            Self::NdTarget => "@th,64,128",
            Self::NumgenRandom(modulus) => return write!(f, "numgen random mod {modulus}"),
        })
    }
}

/// `typeof` of a field or a concatenation.
fn type_of(fields: &[TypeOf]) -> Vec<u8> {
    if let [field] = fields {
        return field.encode();
    }

    let mut list = Vec::new();
    for (index, field) in (0u8..).zip(fields) {
        put(&mut list, index, &field.encode());
    }
    encode_expr(EXPR_CONCAT, &list)
}

fn encode_expr(expr: u32, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(&mut bytes, TYPEOF_EXPR, &expr.to_ne_bytes());
    put(&mut bytes, TYPEOF_DATA, data);
    bytes
}

fn put(bytes: &mut Vec<u8>, kind: u8, value: &[u8]) {
    bytes.push(kind);
    bytes.push(u8::try_from(value.len()).unwrap_or(u8::MAX));
    bytes.extend_from_slice(value);
}

/// Byte order in which `nft` prints keys or data (`enum byteorder` of nft).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub(crate) enum ByteOrder {
    Unspecified = 0,
    Host = 1,
    Big = 2,
}

/// How `nft` prints the key or the data of a set.
#[derive(Clone, Copy)]
pub(crate) struct Format<'a> {
    pub(crate) byte_order: ByteOrder,
    pub(crate) type_of: &'a [TypeOf],
}

/// The user data of a set.
pub(crate) fn set(key: Format<'_>, data: Option<Format<'_>>, comment: Option<&str>) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(
        &mut bytes,
        SET_KEY_BYTE_ORDER,
        &(key.byte_order as u32).to_ne_bytes(),
    );
    if let Some(data) = data {
        put(
            &mut bytes,
            SET_DATA_BYTE_ORDER,
            &(data.byte_order as u32).to_ne_bytes(),
        );
    }

    if !key.type_of.is_empty() {
        put(&mut bytes, SET_KEY_TYPEOF, &type_of(key.type_of));
    }
    if let Some(data) = data
        && !data.type_of.is_empty()
    {
        put(&mut bytes, SET_DATA_TYPEOF, &type_of(data.type_of));
    }
    if let Some(comment) = comment {
        put_comment(&mut bytes, SET_COMMENT, comment);
    }

    bytes
}

/// The user data of a table, rule or element with a comment.
pub(crate) fn comment(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len() + 3);
    put_comment(&mut bytes, COMMENT, text);
    bytes
}

fn put_comment(bytes: &mut Vec<u8>, kind: u8, text: &str) {
    let text = truncate_comment(text);
    bytes.push(kind);
    bytes.push(u8::try_from(text.len() + 1).unwrap_or(u8::MAX));
    bytes.extend_from_slice(text.as_bytes());
    bytes.push(0);
}

/// The part of a comment that fits: its first 127 bytes.
pub fn truncate_comment(text: &str) -> &str {
    let mut end = text.len().min(COMMENT_LEN_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// The comment in the user data of a table, rule or element.
pub(crate) fn read_comment(bytes: &[u8]) -> Option<&str> {
    find(bytes, COMMENT).map(crate::attr::text)
}

pub(crate) fn read_set_comment(bytes: &[u8]) -> Option<&str> {
    find(bytes, SET_COMMENT).map(crate::attr::text)
}

/// How the key and the data of a set are printed; none where an expression is not one of [`TypeOf`].
pub(crate) fn read_typeof(bytes: &[u8]) -> Option<(Vec<TypeOf>, Option<Vec<TypeOf>>)> {
    let key = read_fields(find(bytes, SET_KEY_TYPEOF)?)?;
    Some((key, find(bytes, SET_DATA_TYPEOF).and_then(read_fields)))
}

fn read_fields(bytes: &[u8]) -> Option<Vec<TypeOf>> {
    match decode_expr(bytes)? {
        (EXPR_CONCAT, data) => entries(data).map(|(_, field)| TypeOf::decode(field)).collect(),
        _ => Some(vec![TypeOf::decode(bytes)?]),
    }
}

fn decode_expr(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let expr = find(bytes, TYPEOF_EXPR)?
        .try_into()
        .map(u32::from_ne_bytes)
        .ok()?;
    Some((expr, find(bytes, TYPEOF_DATA)?))
}

fn find(bytes: &[u8], wanted: u8) -> Option<&[u8]> {
    entries(bytes)
        .find(|(kind, _)| *kind == wanted)
        .map(|(_, value)| value)
}

fn entries(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let [kind, length, rest @ ..] = bytes else {
            return None;
        };
        let value = rest.get(..usize::from(*length))?;
        bytes = &rest[value.len()..];
        Some((*kind, value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    /// Bytes that nft 1.0.6 wrote for
    /// `typeof ip daddr . meta l4proto . th dport . numgen random mod 65536 : ip daddr . th dport`.
    #[test]
    fn typeof_is_what_nft_writes() {
        let key = [
            TypeOf::IpDaddr,
            TypeOf::L4Proto,
            TypeOf::ThDport,
            TypeOf::NumgenRandom(65536),
        ];
        let data = [TypeOf::IpDaddr, TypeOf::ThDport];
        let bytes = set(
            Format {
                byte_order: ByteOrder::Unspecified,
                type_of: &key,
            },
            Some(Format {
                byte_order: ByteOrder::Unspecified,
                type_of: &data,
            }),
            None,
        );

        let expected = "000400000000010400000000036000040d00000001580014000407000000010c00040c0000000104\
                        0c000000010e00040900000001060004100000000214000407000000010c00040b00000001040200\
                        0000031a0004170000000112000401000000010400000100020400000000043400040d000000012c\
                        0014000407000000010c00040c00000001040c0000000114000407000000010c00040b0000000104\
                        02000000";
        assert!(
            expected.replace(' ', "").starts_with(&hex(&bytes)),
            "{}",
            hex(&bytes)
        );
    }

    #[test]
    fn comments_read_back_and_are_cut_between_characters() {
        assert_eq!(
            read_comment(&comment("default/kubernetes:https")),
            Some("default/kubernetes:https")
        );

        let long = "ä".repeat(100);
        let bytes = comment(&long);
        assert_eq!(read_comment(&bytes).map(str::len), Some(126));
        assert_eq!(bytes.len(), 126 + 3);
    }
}
