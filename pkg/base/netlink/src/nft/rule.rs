//! Rules, spelled as in `nft`: each method appends a match or statement as the expressions that `nft`
//! compiles it to, so that `nft list ruleset` prints the same words.

use std::borrow::Cow;
use std::net::IpAddr;

use ipnet::IpNet;

use super::concat::Concat;
use super::expr::{CmpOp, REG, REG_VERDICT, ct, header, meta};
use super::field::Field;
use super::listing;
use super::object::{Family, NfFamily, Verdict};
use crate::ip_protocol::{ICMP, ICMPV6, TCP};

/// `NF_CT_STATE_BIT(IP_CT_NEW)`
const CT_STATE_NEW: u32 = 8;
/// `NF_CT_STATE_INVALID_BIT` and `NF_CT_STATE_UNTRACKED_BIT`
const CT_STATE_NONE: u32 = 1 | 64;
/// `IPS_DST_NAT`
const CT_STATUS_DNAT: u32 = 1 << 5;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
const NFT_DYNSET_OP_DELETE: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EtherType {
    Ip = 0x0800,
    Arp = 0x0806,
    Ip6 = 0x86dd,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[must_use]
pub struct Rule {
    pub chain: Cow<'static, str>,
    /// The encoded expressions. They run in order; the first that does not match ends the rule.
    pub(super) exprs: Vec<u8>,
    /// Also identifies the rule when the ruleset is read back.
    pub comment: Option<Cow<'static, str>>,
}

impl Rule {
    /// An empty rule of a chain.
    pub fn new(chain: impl Into<Cow<'static, str>>) -> Self {
        Self {
            chain: chain.into(),
            exprs: Vec::new(),
            comment: None,
        }
    }

    pub fn comment(mut self, comment: impl Into<Cow<'static, str>>) -> Self {
        self.comment = Some(comment.into());
        self
    }

    /// Whether it jumps or goes to a chain.
    pub fn leads_to(&self, chain: &str) -> bool {
        listing::target(&listing::rule_text(NfFamily::IP, &self.exprs)) == Some(chain)
    }

    /// Loads a concatenation, as the key of a lookup.
    pub fn load(self, family: Family, fields: &[Field]) -> Self {
        self.load_at(family, fields, REG).0
    }

    /// `update @MAP { KEY timeout T : DATA }`: adds an element, or restarts the timeout of an existing one,
    /// whose data stays.
    ///
    /// nft 1.0.6 cannot load a rule again whose key has more than 16 bytes: it aborts
    /// (`netlink_gen_map_stmt`). Keys of [`Self::update_set`] may be longer.
    pub fn update(self, family: Family, map: &str, key: &[Field], timeout_ms: u64, data: &[Field]) -> Self {
        self.change_element(family, map, (NFT_DYNSET_OP_UPDATE, Some(timeout_ms)), key, data)
    }

    /// `update @SET { KEY timeout T }`
    pub fn update_set(self, family: Family, set: &str, key: &[Field], timeout_ms: u64) -> Self {
        self.change_element(family, set, (NFT_DYNSET_OP_UPDATE, Some(timeout_ms)), key, &[])
    }

    /// `delete @MAP { KEY : DATA }`: deletes the element of that key, if there is one. Its data does not
    /// matter.
    pub fn delete(self, family: Family, map: &str, key: &[Field], data: &[Field]) -> Self {
        self.change_element(family, map, (NFT_DYNSET_OP_DELETE, None), key, data)
    }

    fn change_element(
        self,
        family: Family,
        set: &str,
        (operation, timeout_ms): (u32, Option<u64>),
        key: &[Field],
        data: &[Field],
    ) -> Self {
        let (rule, data_reg) = self.load_at(family, key, REG);
        let (rule, _) = rule.load_at(family, data, data_reg);

        rule.expr("dynset", |w| {
            w.text(1, set).be32(3, operation).be32(4, REG);
            if !data.is_empty() {
                w.be32(5, data_reg);
            }
            if let Some(timeout_ms) = timeout_ms {
                w.be64(6, timeout_ms);
            }
        })
    }

    /// `KEY @SET`
    pub fn in_set(self, family: Family, key: &[Field], set: &str) -> Self {
        self.load(family, key).lookup(set, None, false)
    }

    /// `KEY != @SET`
    pub fn not_in_set(self, family: Family, key: &[Field], set: &str) -> Self {
        self.load(family, key).lookup(set, None, true)
    }

    /// `KEY map @MAP`: loads the value; a miss ends the rule.
    pub fn map(self, family: Family, key: &[Field], map: &str) -> Self {
        self.load(family, key).lookup(map, Some(REG), false)
    }

    /// `KEY vmap @MAP`: follows the verdict; a miss ends the rule.
    pub fn vmap(self, family: Family, key: &[Field], map: &str) -> Self {
        self.load(family, key).lookup(map, Some(REG_VERDICT), false)
    }

    /// `dnat ip to KEY map @MAP`, where the map holds address and port.
    pub fn dnat_map(self, family: Family, key: &[Field], map: &str) -> Self {
        let port = match family {
            Family::Ip => REG + 1,
            Family::Ip6 => REG + 4,
        };

        // NFT_NAT_DNAT
        let attributes = [(1, 1), (2, family.number().into()), (3, REG), (5, port)];
        self.map(family, key, map).numbers("nat", &attributes)
    }

    /// `ip saddr NET`
    pub fn saddr(self, net: IpNet) -> Self {
        self.address(Field::Saddr, net)
    }

    /// `ip daddr NET`
    pub fn daddr(self, net: IpNet) -> Self {
        self.address(Field::Daddr, net)
    }

    /// `ct original ip daddr NET`
    pub fn original_daddr(self, net: IpNet) -> Self {
        self.address(Field::OriginalDaddr, net)
    }

    fn address(self, field: Field, net: IpNet) -> Self {
        let mut rule = self.load(Family::of(net.addr()), &[field]);
        if net.prefix_len() < net.max_prefix_len() {
            rule = rule.mask(Concat::new().ip(net.netmask()).as_bytes());
        }
        rule.cmp(CmpOp::Eq, Concat::new().ip(net.network()).as_bytes())
    }

    /// `ip6 saddr ::`: sent by a host that has no address yet.
    pub fn saddr_unspecified(self) -> Self {
        self.load(Family::Ip6, &[Field::Saddr]).cmp(CmpOp::Eq, &[0; 16])
    }

    /// `ip saddr set ADDRESS`, or `ip6`
    pub fn set_saddr(self, address: impl Into<IpAddr>) -> Self {
        self.set_address(address.into(), 12, 8)
    }

    /// `ip saddr set FIELD`, or `ip6`
    pub fn set_saddr_from(self, family: Family, field: Field) -> Self {
        self.load(family, &[field]).store_address(family, 12, 8)
    }

    /// `ip daddr set ADDRESS`, or `ip6`
    pub fn set_daddr(self, address: impl Into<IpAddr>) -> Self {
        self.set_address(address.into(), 16, 24)
    }

    /// `iifname NAME`
    pub fn in_link(self, name: &str) -> Self {
        self.link(meta::IIFNAME, CmpOp::Eq, name)
    }

    /// `iifname != NAME`
    pub fn in_link_not(self, name: &str) -> Self {
        self.link(meta::IIFNAME, CmpOp::Ne, name)
    }

    /// `oifname NAME`
    pub fn out_link(self, name: &str) -> Self {
        self.link(meta::OIFNAME, CmpOp::Eq, name)
    }

    fn link(self, key: u32, op: CmpOp, name: &str) -> Self {
        self.meta(key, REG).cmp(op, Concat::new().link(name).as_bytes())
    }

    /// `ether type TYPE`
    pub fn ether_type(self, ether_type: EtherType) -> Self {
        self.payload(header::LINK, 12, 2, REG)
            .cmp(CmpOp::Eq, &(ether_type as u16).to_be_bytes())
    }

    /// `meta l4proto PROTOCOL`
    pub fn l4proto(self, protocol: u8) -> Self {
        self.meta(meta::L4PROTO, REG).cmp(CmpOp::Eq, &[protocol])
    }

    /// `th sport PORT`; needs a match on the protocol before it.
    pub fn sport(self, port: u16) -> Self {
        self.payload(header::TRANSPORT, 0, 2, REG)
            .cmp(CmpOp::Eq, &port.to_be_bytes())
    }

    /// `th dport PORT`; needs a match on the protocol before it.
    pub fn dport(self, port: u16) -> Self {
        self.payload(header::TRANSPORT, 2, 2, REG)
            .cmp(CmpOp::Eq, &port.to_be_bytes())
    }

    /// `tcp flags ! syn`: a segment that does not open a connection.
    pub fn tcp_without_syn(self) -> Self {
        const FLAGS_OFFSET: u32 = 13;
        const SYN: u8 = 0x02;
        self.l4proto(TCP)
            .payload(header::TRANSPORT, FLAGS_OFFSET, 1, REG)
            .mask(&[SYN])
            .cmp(CmpOp::Eq, &[0])
    }

    /// `icmp type echo-request` or `icmpv6 type echo-request`
    pub fn echo_request(self, family: Family) -> Self {
        match family {
            Family::Ip => self.icmp(ICMP, 8),
            Family::Ip6 => self.icmp(ICMPV6, 128),
        }
    }

    /// `icmpv6 type nd-redirect`
    pub fn nd_redirect(self) -> Self {
        self.icmp(ICMPV6, 137)
    }

    /// `icmpv6 type TYPE`
    pub fn icmpv6(self, kind: u8) -> Self {
        self.icmp(ICMPV6, kind)
    }

    fn icmp(self, protocol: u8, kind: u8) -> Self {
        self.l4proto(protocol)
            .payload(header::TRANSPORT, 0, 1, REG)
            .cmp(CmpOp::Eq, &[kind])
    }

    /// `ct protocol PROTOCOL`: also matches an ICMP error about a connection of that protocol.
    pub fn ct_protocol(self, protocol: u8) -> Self {
        self.ct(ct::PROTOCOL, None, REG).cmp(CmpOp::Eq, &[protocol])
    }

    /// `ct reply proto-src FIRST-LAST`: the server's port, after translation.
    pub fn reply_sport(self, first: u16, last: u16) -> Self {
        let rule = self.load(Family::Ip, &[Field::ReplySport]);
        if first == last {
            return rule.cmp(CmpOp::Eq, &first.to_be_bytes());
        }
        rule.cmp(CmpOp::Ge, &first.to_be_bytes())
            .cmp(CmpOp::Le, &last.to_be_bytes())
    }

    /// `ct state new`
    pub fn ct_new(self) -> Self {
        self.ct_bits(ct::STATE, CT_STATE_NEW, CmpOp::Ne)
    }

    /// `ct direction reply`
    pub fn ct_reply(self) -> Self {
        // IP_CT_DIR_REPLY
        self.ct(ct::DIRECTION, None, REG).cmp(CmpOp::Eq, &[1])
    }

    /// `ct direction original`
    pub fn ct_original(self) -> Self {
        self.ct(ct::DIRECTION, None, REG).cmp(CmpOp::Eq, &[0])
    }

    /// `ct state invalid,untracked`: the packet belongs to no connection.
    pub fn ct_none(self) -> Self {
        self.ct_bits(ct::STATE, CT_STATE_NONE, CmpOp::Ne)
    }

    /// `ct status dnat`: the connection's destination was translated, by svcnet or another program.
    pub fn ct_dnat(self) -> Self {
        self.ct_bits(ct::STATUS, CT_STATUS_DNAT, CmpOp::Ne)
    }

    /// `ct status ! dnat`
    pub fn ct_not_dnat(self) -> Self {
        self.ct_bits(ct::STATUS, CT_STATUS_DNAT, CmpOp::Eq)
    }

    /// Compares the masked bits with zero, as `nft` does.
    fn ct_bits(self, key: u32, bits: u32, op: CmpOp) -> Self {
        self.ct(key, None, REG).mask(&bits.to_ne_bytes()).cmp(op, &[0; 4])
    }

    /// `fib saddr type local`: sent by this host.
    pub fn from_this_host(self) -> Self {
        self.fib_local(1, CmpOp::Eq)
    }

    /// `fib daddr type local`: to this host.
    pub fn to_this_host(self) -> Self {
        self.fib_local(2, CmpOp::Eq)
    }

    /// `fib daddr type != local`
    pub fn not_to_this_host(self) -> Self {
        self.fib_local(2, CmpOp::Ne)
    }

    /// `flags` is `NFTA_FIB_F_SADDR` or `NFTA_FIB_F_DADDR`.
    fn fib_local(self, flags: u32, op: CmpOp) -> Self {
        const RTN_LOCAL: u32 = 2;
        // NFT_FIB_RESULT_ADDRTYPE
        self.numbers("fib", &[(1, REG), (2, 3), (3, flags)])
            .cmp(op, &RTN_LOCAL.to_ne_bytes())
    }

    pub fn accept(self) -> Self {
        self.verdict(Verdict::Accept)
    }

    pub fn drop(self) -> Self {
        self.verdict(Verdict::Drop)
    }

    pub fn jump(self, chain: &str) -> Self {
        self.verdict(Verdict::Jump(chain.to_string()))
    }

    pub fn goto(self, chain: &str) -> Self {
        self.verdict(Verdict::Goto(chain.to_string()))
    }

    /// `masquerade fully-random`: random ports avoid collisions between nodes behind the same NAT address.
    pub fn masquerade(self) -> Self {
        // NF_NAT_RANGE_PROTO_RANDOM_FULLY
        self.numbers("masq", &[(1, 1 << 4)])
    }

    /// `masquerade`: a connection keeps its source port if that is free.
    pub fn masquerade_keeping_port(self) -> Self {
        self.numbers("masq", &[])
    }

    /// `snat to ADDRESS fully-random`. Unlike `masquerade`, it keeps a connection whose route moves to
    /// another link.
    pub fn snat(self, address: IpAddr) -> Self {
        // NFT_NAT_SNAT, NF_NAT_RANGE_PROTO_RANDOM_FULLY
        let attributes = [
            (1, 0),
            (2, Family::of(address).number().into()),
            (3, REG),
            (7, 1 << 4),
        ];
        self.immediate(super::Concat::new().ip(address).as_bytes())
            .numbers("nat", &attributes)
    }

    /// `redirect`: to this host, at an address of the incoming link.
    pub fn redirect(self) -> Self {
        self.numbers("redir", &[])
    }

    /// `reject with tcp reset`; needs a match on TCP before it.
    pub fn reject_tcp(self) -> Self {
        // NFT_REJECT_TCP_RST
        self.reject_with(1, 0)
    }

    /// `reject`: port unreachable.
    pub fn reject(self, family: Family) -> Self {
        // NFT_REJECT_ICMP_UNREACH with ICMP_PORT_UNREACH or ICMPV6_PORT_UNREACH
        match family {
            Family::Ip => self.reject_with(0, 3),
            Family::Ip6 => self.reject_with(0, 4),
        }
    }

    fn reject_with(self, kind: u32, code: u8) -> Self {
        self.expr("reject", |w| {
            w.be32(1, kind).raw(2, &[code]);
        })
    }

    /// `meta nftrace set 1`: reports the packet's path to a [`Tracer`](super::Tracer).
    pub fn trace(self) -> Self {
        self.immediate(&[1]).set_meta(meta::NFTRACE)
    }

    pub fn counter(self) -> Self {
        self.expr("counter", |w| {
            w.be64(1, 0).be64(2, 0);
        })
    }

    /// `meta priority set none`
    pub fn clear_priority(self) -> Self {
        self.set_priority_to(0)
    }

    /// `meta priority set NUMBER`
    pub fn set_priority_to(self, number: u32) -> Self {
        self.immediate(&number.to_ne_bytes()).set_meta(meta::PRIORITY)
    }

    /// `meta priority set FIELD`, of a field of at most four bytes.
    pub fn set_priority(self, family: Family, field: Field) -> Self {
        self.load(family, &[field]).set_meta(meta::PRIORITY)
    }

    /// `meta priority set KEY map @MAP`; a miss ends the rule and leaves the priority alone.
    pub fn priority_from_map(self, family: Family, key: &[Field], map: &str) -> Self {
        self.map(family, key, map).set_meta(meta::PRIORITY)
    }

    /// `meta priority & MASK == NUMBER`
    pub fn priority_masked(self, mask: u32, number: u32) -> Self {
        self.meta(meta::PRIORITY, REG)
            .mask(&mask.to_ne_bytes())
            .cmp(CmpOp::Eq, &number.to_ne_bytes())
    }

    /// `meta priority vmap @MAP`
    pub fn priority_vmap(self, map: &str) -> Self {
        self.vmap(Family::Ip, &[Field::Priority], map)
    }

    /// `tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu`: clamps the MSS of both ends to the
    /// MTU of the routes in both directions. The kernel only ever lowers the option.
    pub fn clamp_mss(self) -> Self {
        const SYN: u8 = 2;
        const RST: u8 = 4;

        self.l4proto(TCP)
            .payload(header::TRANSPORT, 13, 1, REG)
            .mask(&[SYN | RST])
            .cmp(CmpOp::Eq, &[SYN])
            // NFT_RT_TCPMSS, in host byte order
            .numbers("rt", &[(1, REG), (2, 3)])
            // NFT_BYTEORDER_HTON of one 16-bit number
            .numbers("byteorder", &[(1, REG), (2, REG), (3, 1), (4, 2), (5, 2)])
            .expr("exthdr", |w| {
                // TCPOPT_MAXSEG, its two bytes after kind and length, NFT_EXTHDR_OP_TCPOPT
                w.raw(2, &[2]).be32(3, 2).be32(4, 2).be32(6, 1).be32(7, REG);
            })
    }
}
