//! Tables, chains and sets as values.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;

pub use nftables::types::NfFamily;

use super::uapi::*;
use super::userdata::{self, ByteOrder, Format, TypeOf};
use crate::attr::{Reader, Writer};

/// `NFT_DATA_VERDICT`
pub(super) const DATA_VERDICT: u32 = 0xffff_ff00;

/// Values are `NFPROTO_…`, which are `AF_…` for these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    Ip = 2,
    Ip6 = 10,
}

impl Family {
    pub(crate) const fn number(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [Self::Ip, Self::Ip6].into_iter().find(|f| f.number() == number)
    }

    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv6() { Self::Ip6 } else { Self::Ip }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
        })
    }
}

struct TableFamily {
    family: NfFamily,
    /// `NFPROTO_…`
    protocol: u8,
    name: &'static str,
}

impl TableFamily {
    const ALL: [Self; 6] = [
        Self::new(NfFamily::INet, 1, "inet"),
        Self::new(NfFamily::IP, 2, "ip"),
        Self::new(NfFamily::ARP, 3, "arp"),
        Self::new(NfFamily::NetDev, 5, "netdev"),
        Self::new(NfFamily::Bridge, 7, "bridge"),
        Self::new(NfFamily::IP6, 10, "ip6"),
    ];

    const fn new(family: NfFamily, protocol: u8, name: &'static str) -> Self {
        Self {
            family,
            protocol,
            name,
        }
    }
}

/// A table, the unit of ownership. It outlives the process that created it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Table {
    pub family: NfFamily,
    pub name: Cow<'static, str>,
}

impl Table {
    pub const fn new(family: Family, name: &'static str) -> Self {
        let family = match family {
            Family::Ip => NfFamily::IP,
            Family::Ip6 => NfFamily::IP6,
        };
        let name = Cow::Borrowed(name);
        Self { family, name }
    }

    /// A table that sees the frames of bridges.
    pub const fn bridge(name: &'static str) -> Self {
        Self {
            family: NfFamily::Bridge,
            name: Cow::Borrowed(name),
        }
    }

    /// Builds a table from the `NFPROTO_…` number and the name in a kernel message.
    pub(super) fn read(protocol: u8, name: &str) -> Option<Self> {
        let entry = TableFamily::ALL.iter().find(|entry| entry.protocol == protocol)?;
        Some(Self {
            family: entry.family,
            name: name.to_string().into(),
        })
    }

    fn family_entry(&self) -> Option<&'static TableFamily> {
        TableFamily::ALL.iter().find(|entry| entry.family == self.family)
    }

    /// `NFPROTO_…`
    pub(crate) fn protocol(&self) -> u8 {
        self.family_entry().map_or(0, |entry| entry.protocol)
    }

    /// The family as `nft` spells it, such as `inet`.
    pub fn family_name(&self) -> &'static str {
        self.family_entry().map_or("", |entry| entry.name)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family_name(), self.name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The packet continues at the next base chain.
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

impl Verdict {
    /// `NFTA_DATA_VERDICT` with code and chain.
    pub(crate) fn encode(&self, w: &mut Writer<'_>) {
        let (code, chain) = match self {
            Self::Drop => (libc::NF_DROP, None),
            Self::Accept => (libc::NF_ACCEPT, None),
            Self::Jump(chain) => (libc::NFT_JUMP, Some(chain)),
            Self::Goto(chain) => (libc::NFT_GOTO, Some(chain)),
            Self::Return => (libc::NFT_RETURN, None),
        };

        w.nest(NFTA_DATA_VERDICT, |w| {
            w.raw(NFTA_VERDICT_CODE, &code.to_be_bytes());
            if let Some(chain) = chain {
                w.text(NFTA_VERDICT_CHAIN, chain);
            }
        });
    }

    /// Reads the value of `NFTA_DATA_VERDICT`.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let attributes = Reader::new(bytes);
        let code = attributes.be32(NFTA_VERDICT_CODE)?.cast_signed();
        Some(match (code, attributes.text(NFTA_VERDICT_CHAIN)) {
            (libc::NF_DROP, _) => Self::Drop,
            (libc::NF_ACCEPT, _) => Self::Accept,
            (libc::NFT_JUMP, Some(chain)) => Self::Jump(chain.to_string()),
            (libc::NFT_GOTO, Some(chain)) => Self::Goto(chain.to_string()),
            (libc::NFT_RETURN, _) => Self::Return,
            _ => return None,
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accept => f.write_str("accept"),
            Self::Drop => f.write_str("drop"),
            Self::Return => f.write_str("return"),
            Self::Jump(chain) => write!(f, "jump {chain}"),
            Self::Goto(chain) => write!(f, "goto {chain}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChainKind {
    /// Sees every packet.
    Filter,
    /// Sees only the first packet of a connection, and may translate it.
    Nat,
    /// Sees every locally generated packet, which is rerouted if a rule changes its addresses.
    Route,
}

/// `NF_INET_…`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Base {
    pub kind: ChainKind,
    pub hook: Hook,
    /// Chains of a hook run in ascending order.
    pub priority: i32,
}

/// `NF_IP_PRI_RAW`: before connection tracking.
pub const PRIORITY_RAW: i32 = -300;
/// `NF_IP_PRI_FILTER`: destinations are translated, sources are not yet.
pub const PRIORITY_FILTER: i32 = 0;
/// `NF_IP_PRI_NAT_DST`
pub const PRIORITY_DSTNAT: i32 = -100;
/// `NF_IP_PRI_NAT_SRC`
pub const PRIORITY_SRCNAT: i32 = 100;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Chain {
    pub name: Cow<'static, str>,
    /// None for a chain that only rules jump to. The policy of a base chain is always accept.
    pub base: Option<Base>,
}

impl Chain {
    /// A chain that rules jump to.
    pub fn regular(name: impl Into<Cow<'static, str>>) -> Self {
        Self {
            name: name.into(),
            base: None,
        }
    }

    pub fn base(name: impl Into<Cow<'static, str>>, kind: ChainKind, hook: Hook, priority: i32) -> Self {
        Self {
            name: name.into(),
            base: Some(Base { kind, hook, priority }),
        }
    }
}

/// Type of one field of a key or value. The numbers are those of nft (`enum datatypes`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum DataType {
    /// `nft` prints it only where the set has a [`TypeOf`] for it.
    Integer = 4,
    Ipv4 = 7,
    Ipv6 = 8,
    Ether = 9,
    Proto = 12,
    Port = 13,
    Mark = 19,
    /// The type of `meta priority`, printed as `major:minor`.
    ClassId = 23,
    IfName = 41,
}

impl DataType {
    pub(super) const ALL: [Self; 9] = [
        Self::Integer,
        Self::Ipv4,
        Self::Ipv6,
        Self::Ether,
        Self::Proto,
        Self::Port,
        Self::Mark,
        Self::ClassId,
        Self::IfName,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Integer => "integer",
            Self::Ipv4 => "ipv4_addr",
            Self::Ipv6 => "ipv6_addr",
            Self::Ether => "ether_addr",
            Self::Proto => "inet_proto",
            Self::Port => "inet_service",
            Self::Mark => "mark",
            Self::ClassId => "classid",
            Self::IfName => "ifname",
        }
    }

    /// In bytes.
    pub(super) const fn len(self) -> usize {
        match self {
            Self::Proto => 1,
            Self::Port => 2,
            Self::Ipv4 | Self::Integer | Self::Mark | Self::ClassId => 4,
            Self::Ether => 6,
            Self::Ipv6 | Self::IfName => 16,
        }
    }

    fn byte_order(self) -> ByteOrder {
        match self {
            Self::Integer | Self::Mark | Self::ClassId | Self::IfName => ByteOrder::Host,
            Self::Proto | Self::Port | Self::Ipv4 | Self::Ipv6 | Self::Ether => ByteOrder::Big,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MapOf {
    Data(&'static [DataType]),
    /// Keep such maps small: when a jump is added, the kernel walks every verdict map of the table.
    Verdict,
}

/// A set or map.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[must_use]
pub struct Set {
    pub name: Cow<'static, str>,
    pub key: &'static [DataType],
    /// For maps, the type of the values.
    pub map: Option<MapOf>,
    /// How `nft` prints the key, where the types do not determine it.
    pub key_typeof: &'static [TypeOf],
    /// How `nft` prints the data; required where the key has a `typeof`.
    pub data_typeof: &'static [TypeOf],
    /// Maximum size of a set to which rules add elements that time out (`flags dynamic,timeout`).
    pub dynamic: Option<u32>,
    /// Whether keys are ranges, separately for each field.
    pub interval: bool,
    pub comment: Option<&'static str>,
}

impl Set {
    pub const fn of(name: &'static str, key: &'static [DataType]) -> Self {
        Self {
            name: Cow::Borrowed(name),
            key,
            map: None,
            key_typeof: &[],
            data_typeof: &[],
            dynamic: None,
            interval: false,
            comment: None,
        }
    }

    pub const fn map(name: &'static str, key: &'static [DataType], map: MapOf) -> Self {
        let mut set = Self::of(name, key);
        set.map = Some(map);
        set
    }

    pub const fn comment(mut self, comment: &'static str) -> Self {
        self.comment = Some(comment);
        self
    }

    pub const fn type_of(mut self, key: &'static [TypeOf], data: &'static [TypeOf]) -> Self {
        self.key_typeof = key;
        self.data_typeof = data;
        self
    }

    pub const fn dynamic(mut self, size_max: u32) -> Self {
        self.dynamic = Some(size_max);
        self
    }

    pub const fn interval(mut self) -> Self {
        self.interval = true;
        self
    }

    /// `NFT_SET_…`
    fn flags(&self) -> u32 {
        const INTERVAL: u32 = 0x4;
        const MAP: u32 = 0x8;
        const TIMEOUT: u32 = 0x10;
        const EVAL: u32 = 0x20;
        const CONCAT: u32 = 0x80;

        let mut flags = 0;
        if self.map.is_some() {
            flags |= MAP;
        }
        if self.dynamic.is_some() {
            flags |= TIMEOUT | EVAL;
        }
        if self.interval {
            flags |= INTERVAL;
        }
        if self.interval && self.key.len() > 1 {
            flags |= CONCAT;
        }
        flags
    }

    pub(crate) fn encode(&self, id: u32, w: &mut Writer<'_>) {
        let (key_type, key_len) = layout(self.key);
        w.text(NFTA_SET_NAME, &self.name)
            .be32(NFTA_SET_FLAGS, self.flags());
        w.be32(NFTA_SET_KEY_TYPE, key_type)
            .be32(NFTA_SET_KEY_LEN, key_len);

        if let Some(map) = self.map {
            let (data_type, data_len) = match map {
                MapOf::Data(fields) => layout(fields),
                MapOf::Verdict => (DATA_VERDICT, 16),
            };
            w.be32(NFTA_SET_DATA_TYPE, data_type)
                .be32(NFTA_SET_DATA_LEN, data_len);
        }

        w.be32(NFTA_SET_ID, id);
        if self.dynamic.is_some() || self.interval {
            w.nest(NFTA_SET_DESC, |w| self.encode_description(w));
        }
        w.raw(NFTA_SET_USERDATA, &self.userdata());
    }

    fn encode_description(&self, w: &mut Writer<'_>) {
        if let Some(size) = self.dynamic {
            w.be32(NFTA_SET_DESC_SIZE, size);
        }
        if self.interval && self.key.len() > 1 {
            w.nest(NFTA_SET_DESC_CONCAT, |w| {
                for field in self.key {
                    w.nest(NFTA_LIST_ELEM, |w| {
                        w.be32(NFTA_SET_FIELD_LEN, field.len() as u32);
                    });
                }
            });
        }
    }

    fn userdata(&self) -> Vec<u8> {
        let key = Format {
            byte_order: byte_order(self.key),
            type_of: self.key_typeof,
        };
        let data = self.map.map(|map| Format {
            byte_order: match map {
                MapOf::Data(fields) => byte_order(fields),
                MapOf::Verdict => ByteOrder::Unspecified,
            },
            type_of: self.data_typeof,
        });

        userdata::set(key, data, self.comment)
    }
}

/// A concatenation has no single byte order.
fn byte_order(fields: &[DataType]) -> ByteOrder {
    match fields {
        [field] => field.byte_order(),
        _ => ByteOrder::Unspecified,
    }
}

/// Type and length of a concatenation: six bits for each type, and whole registers for each field.
fn layout(fields: &[DataType]) -> (u32, u32) {
    if let [field] = fields {
        return (*field as u32, field.len() as u32);
    }

    let mut kind = 0;
    let mut len = 0;
    for field in fields {
        kind = (kind << 6) | *field as u32;
        len += field.len().next_multiple_of(4) as u32;
    }
    (kind, len)
}
