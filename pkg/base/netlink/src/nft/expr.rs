//! Expressions, encoded as they are appended to a rule. Attributes and constants as in
//! include/uapi/linux/netfilter/nf_tables.h.

use std::net::IpAddr;

use super::concat::Concat;
use super::object::{Family, Verdict};
use super::rule::Rule;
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

impl Rule {
    pub(super) fn expr(mut self, name: &str, body: impl FnOnce(&mut Writer<'_>)) -> Self {
        // NFTA_LIST_ELEM, NFTA_EXPR_NAME, NFTA_EXPR_DATA
        Writer::new(&mut self.exprs).nest(1, |w| {
            w.text(1, name).nest(2, body);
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
        self.numbers("payload", &[(1, reg), (2, header), (3, offset), (4, len)])
    }

    pub(super) fn meta(self, key: u32, reg: Reg) -> Self {
        self.numbers("meta", &[(1, reg), (2, key)])
    }

    pub(super) fn set_meta(self, key: u32) -> Self {
        self.numbers("meta", &[(2, key), (3, REG)])
    }

    pub(super) fn ct(self, key: u32, direction: Option<Direction>, reg: Reg) -> Self {
        self.expr("ct", |w| {
            w.be32(1, reg).be32(2, key);
            if let Some(direction) = direction {
                w.raw(3, &[direction as u8]);
            }
        })
    }

    pub(super) fn numgen(self, kind: Numgen, modulus: u32, offset: u32, reg: Reg) -> Self {
        self.numbers("numgen", &[(1, reg), (2, modulus), (3, kind as u32), (4, offset)])
    }

    pub(super) fn cmp(self, op: CmpOp, data: &[u8]) -> Self {
        self.expr("cmp", |w| {
            w.be32(1, REG).be32(2, op as u32).nest(3, |w| value(w, data));
        })
    }

    /// Keeps the masked bits of the register.
    pub(super) fn mask(self, mask: &[u8]) -> Self {
        let len = u32::try_from(mask.len()).unwrap_or(u32::MAX);
        self.expr("bitwise", |w| {
            w.be32(1, REG).be32(2, REG).be32(3, len);
            w.nest(4, |w| value(w, mask))
                .nest(5, |w| value(w, &vec![0; mask.len()]));
        })
    }

    /// Looks up the key in the registers from [`REG`] on: in a set, or in a map that loads its value into
    /// `into`.
    pub(super) fn lookup(self, set: &str, into: Option<Reg>, invert: bool) -> Self {
        self.expr("lookup", |w| {
            w.text(1, set).be32(2, REG);
            if let Some(reg) = into {
                w.be32(3, reg);
            }
            w.be32(5, u32::from(invert));
        })
    }

    pub(super) fn immediate(self, data: &[u8]) -> Self {
        self.expr("immediate", |w| {
            w.be32(1, REG).nest(2, |w| value(w, data));
        })
    }

    /// Ends the rule with a verdict.
    pub fn verdict(self, verdict: Verdict) -> Self {
        self.expr("immediate", |w| {
            w.be32(1, REG_VERDICT).nest(2, |w| verdict.encode(w));
        })
    }

    /// Writes an address into the IP header, at the offset of its family. The kernel updates the IPv4
    /// header checksum and the transport checksum.
    pub(super) fn set_address(self, address: IpAddr, ipv4_offset: u32, ipv6_offset: u32) -> Self {
        self.immediate(Concat::new().ip(address).as_bytes())
            .store_address(Family::of(address), ipv4_offset, ipv6_offset)
    }

    /// Like [`Self::set_address`], for the address in the register.
    pub(super) fn store_address(self, family: Family, ipv4_offset: u32, ipv6_offset: u32) -> Self {
        // NFT_PAYLOAD_CSUM_INET and where it is, or NFT_PAYLOAD_CSUM_NONE
        let (offset, len, checksum, checksum_offset) = match family {
            Family::Ip => (ipv4_offset, 4, 1, 10),
            Family::Ip6 => (ipv6_offset, 16, 0, 0),
        };

        let target = [(2, header::NETWORK), (3, offset), (4, len), (5, REG)];
        // NFT_PAYLOAD_L4CSUM_PSEUDOHDR
        let checksums = [(6, checksum), (7, checksum_offset), (8, 1)];
        self.numbers("payload", &[&target[..], &checksums].concat())
    }
}

/// `NFTA_DATA_VALUE`
fn value(w: &mut Writer<'_>, data: &[u8]) {
    w.raw(1, data);
}
