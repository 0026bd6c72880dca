//! Expressions, encoded as they are appended to a rule. Constants are from
//! `include/uapi/linux/netfilter/nf_tables.h`.

use std::net::IpAddr;

use super::concat::Concat;
use super::object::{Family, Verdict};
use super::rule::Rule;
use super::uapi::*;
use crate::attr::Writer;

/// Number of a register of four bytes. Wider values fill adjacent registers, and so do the fields of a
/// concatenation, each padded to whole registers: `nft list ruleset` recognises it by that layout.
pub(super) type Reg = u32;

/// `NFT_REG32_00`: where matches, keys and values start.
pub(super) const REG: Reg = 8;
/// `NFT_REG_VERDICT`
pub(super) const REG_VERDICT: Reg = 0;

/// `NFT_PAYLOAD_…_HEADER`
pub(super) mod header {
    pub(crate) const LINK: u32 = 0;
    pub(crate) const NETWORK: u32 = 1;
    pub(crate) const TRANSPORT: u32 = 2;
}

/// `NFT_META_…`
pub(super) mod meta {
    pub(crate) const PROTOCOL: u32 = 1;
    pub(crate) const PRIORITY: u32 = 2;
    pub(crate) const IIFNAME: u32 = 6;
    pub(crate) const OIFNAME: u32 = 7;
    pub(crate) const NFTRACE: u32 = 12;
    pub(crate) const NFPROTO: u32 = 15;
    pub(crate) const L4PROTO: u32 = 16;
}

/// `NFT_CT_…`
pub(super) mod ct {
    pub(crate) const STATE: u32 = 0;
    pub(crate) const DIRECTION: u32 = 1;
    pub(crate) const STATUS: u32 = 2;
    pub(crate) const PROTOCOL: u32 = 10;
    pub(crate) const PROTO_SRC: u32 = 11;
    pub(crate) const PROTO_DST: u32 = 12;
    pub(crate) const LABELS: u32 = 13;
    pub(crate) const SRC_IP: u32 = 19;
    pub(crate) const DST_IP: u32 = 20;
    pub(crate) const SRC_IP6: u32 = 21;
    pub(crate) const DST_IP6: u32 = 22;
}

/// Direction of a connection whose addresses or ports are loaded (`IP_CT_DIR_…`).
#[derive(Debug, Clone, Copy)]
pub(super) enum Direction {
    Original = 0,
    Reply = 1,
}

/// `NFT_CMP_…`. The kernel compares bytes, so order is that of big-endian numbers.
#[derive(Debug, Clone, Copy)]
pub(super) enum CmpOp {
    Eq = 0,
    Ne = 1,
    Le = 3,
    Ge = 5,
}

/// `NFT_NG_…`
#[derive(Debug, Clone, Copy)]
pub(super) enum Numgen {
    Incremental = 0,
    Random = 1,
}

/// Selects one of the two addresses in an IP header.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Source,
    Destination,
}

impl Side {
    pub(super) fn address_offset(self, family: Family) -> u32 {
        match (family, self) {
            (Family::Ip, Self::Source) => 12,
            (Family::Ip, Self::Destination) => 16,
            (Family::Ip6, Self::Source) => 8,
            (Family::Ip6, Self::Destination) => 24,
        }
    }
}

pub(super) fn address_len(family: Family) -> u32 {
    match family {
        Family::Ip => 4,
        Family::Ip6 => 16,
    }
}

impl Rule {
    pub(super) fn expr(mut self, name: &str, body: impl FnOnce(&mut Writer<'_>)) -> Self {
        Writer::new(&mut self.exprs).nest(NFTA_LIST_ELEM, |w| {
            w.text(NFTA_EXPR_NAME, name).nest(NFTA_EXPR_DATA, body);
        });
        self
    }

    /// An expression whose attributes are all 32-bit numbers.
    pub(super) fn numbers(self, name: &str, attributes: &[(u16, u32)]) -> Self {
        self.expr(name, |w| {
            for (kind, value) in attributes {
                w.be32(*kind, *value);
            }
        })
    }

    pub(super) fn payload(self, header: u32, offset: u32, len: u32, reg: Reg) -> Self {
        self.numbers(
            "payload",
            &[
                (NFTA_PAYLOAD_DREG, reg),
                (NFTA_PAYLOAD_BASE, header),
                (NFTA_PAYLOAD_OFFSET, offset),
                (NFTA_PAYLOAD_LEN, len),
            ],
        )
    }

    pub(super) fn meta(self, key: u32, reg: Reg) -> Self {
        self.numbers("meta", &[(NFTA_META_DREG, reg), (NFTA_META_KEY, key)])
    }

    pub(super) fn set_meta(self, key: u32) -> Self {
        self.numbers("meta", &[(NFTA_META_KEY, key), (NFTA_META_SREG, REG)])
    }

    pub(super) fn ct(self, key: u32, direction: Option<Direction>, reg: Reg) -> Self {
        self.expr("ct", |w| {
            w.be32(NFTA_CT_DREG, reg).be32(NFTA_CT_KEY, key);
            if let Some(direction) = direction {
                w.raw(NFTA_CT_DIRECTION, &[direction as u8]);
            }
        })
    }

    pub(super) fn numgen(self, kind: Numgen, modulus: u32, offset: u32, reg: Reg) -> Self {
        self.numbers(
            "numgen",
            &[
                (NFTA_NG_DREG, reg),
                (NFTA_NG_MODULUS, modulus),
                (NFTA_NG_TYPE, kind as u32),
                (NFTA_NG_OFFSET, offset),
            ],
        )
    }

    pub(super) fn cmp(self, op: CmpOp, data: &[u8]) -> Self {
        self.expr("cmp", |w| {
            w.be32(NFTA_CMP_SREG, REG)
                .be32(NFTA_CMP_OP, op as u32)
                .data_value(NFTA_CMP_DATA, data);
        })
    }

    /// Keeps the masked bits of the register.
    pub(super) fn mask(self, mask: &[u8]) -> Self {
        let len = u32::try_from(mask.len()).unwrap_or(u32::MAX);
        self.expr("bitwise", |w| {
            w.be32(NFTA_BITWISE_SREG, REG)
                .be32(NFTA_BITWISE_DREG, REG)
                .be32(NFTA_BITWISE_LEN, len)
                .data_value(NFTA_BITWISE_MASK, mask)
                .data_value(NFTA_BITWISE_XOR, &vec![0; mask.len()]);
        })
    }

    /// Looks up the key that starts at [`REG`] in a set or map. A map's value is loaded into `into`.
    pub(super) fn lookup(self, set: &str, into: Option<Reg>, flags: u32) -> Self {
        self.expr("lookup", |w| {
            w.text(NFTA_LOOKUP_SET, set).be32(NFTA_LOOKUP_SREG, REG);
            if let Some(reg) = into {
                w.be32(NFTA_LOOKUP_DREG, reg);
            }
            w.be32(NFTA_LOOKUP_FLAGS, flags);
        })
    }

    pub(super) fn immediate(self, data: &[u8]) -> Self {
        self.expr("immediate", |w| {
            w.be32(NFTA_IMMEDIATE_DREG, REG)
                .data_value(NFTA_IMMEDIATE_DATA, data);
        })
    }

    /// Ends the rule with a verdict.
    pub fn verdict(self, verdict: Verdict) -> Self {
        self.expr("immediate", |w| {
            w.be32(NFTA_IMMEDIATE_DREG, REG_VERDICT)
                .nest(NFTA_IMMEDIATE_DATA, |w| verdict.encode(w));
        })
    }

    /// Writes an address into the IP header. The kernel updates the IPv4 header checksum and the transport
    /// checksum.
    pub(super) fn set_address(self, address: IpAddr, side: Side) -> Self {
        self.immediate(Concat::new().ip(address).as_bytes())
            .store_address(Family::of(address), side)
    }

    /// Like [`Self::set_address`], for the address in the register.
    pub(super) fn store_address(self, family: Family, side: Side) -> Self {
        const IPV4_CHECKSUM_OFFSET: u32 = 10;

        let (checksum, checksum_offset) = match family {
            Family::Ip => (NFT_PAYLOAD_CSUM_INET, IPV4_CHECKSUM_OFFSET),
            Family::Ip6 => (NFT_PAYLOAD_CSUM_NONE, 0),
        };

        self.numbers(
            "payload",
            &[
                (NFTA_PAYLOAD_BASE, header::NETWORK),
                (NFTA_PAYLOAD_OFFSET, side.address_offset(family)),
                (NFTA_PAYLOAD_LEN, address_len(family)),
                (NFTA_PAYLOAD_SREG, REG),
                (NFTA_PAYLOAD_CSUM_TYPE, checksum),
                (NFTA_PAYLOAD_CSUM_OFFSET, checksum_offset),
                (NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR),
            ],
        )
    }
}
