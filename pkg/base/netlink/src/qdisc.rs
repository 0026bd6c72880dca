//! Rate limits for links: a token bucket for outgoing traffic. Incoming traffic is redirected through an
//! `ifb` link, because a link has no queue for it. Layouts as in `include/uapi/linux/pkt_sched.h`,
//! `pkt_cls.h` and `tc_act/tc_mirred.h`.

use std::fmt;

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Nla};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcHeader, TcMessage};
use rtnetlink::LinkIfb;

use crate::attr::{Reader, Writer};
use crate::rt::{Error, Rtnl};

const TCA_OPTIONS: u16 = 2;
/// `TC_LINKLAYER_ETHERNET`
const LINKLAYER_ETHERNET: u8 = 1;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
const TCA_U32_SEL: u16 = 5;
const TCA_U32_ACT: u16 = 7;
/// `TC_U32_TERMINAL`
const U32_TERMINAL: u8 = 1;
const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_MIRRED_PARMS: u16 = 2;
/// `TC_ACT_STOLEN`: the packet continues on the other link.
const ACT_STOLEN: i32 = 4;
/// `TCA_EGRESS_REDIR`
const EGRESS_REDIRECT: i32 = 1;
/// `ETH_P_ALL`, in network byte order as in the header.
const ALL_PROTOCOLS: u32 = 0x0300;
/// Packets that would wait longer are dropped. The reference plugin uses the same value.
const QUEUE_MS: u64 = 25;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenBucket {
    /// Bytes per second.
    pub rate_bytes: u64,
    /// Larger packets are segmented if possible, and dropped otherwise.
    pub burst_bytes: u32,
}

impl fmt::Display for TokenBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes/s burst {} bytes", self.rate_bytes, self.burst_bytes)
    }
}

impl TokenBucket {
    /// `TCA_OPTIONS` of the discipline `tbf`.
    fn options(self) -> Vec<u8> {
        let rate32 = u32::try_from(self.rate_bytes).unwrap_or(u32::MAX);
        let queue = self.rate_bytes.saturating_mul(QUEUE_MS) / 1000;
        let limit = u32::try_from(queue.saturating_add(self.burst_bytes.into())).unwrap_or(u32::MAX);

        // struct tc_tbf_qopt: rate, peakrate (struct tc_ratespec of 12 bytes each), limit, buffer, mtu
        let mut parms = vec![0, LINKLAYER_ETHERNET, 0, 0, 0, 0, 0, 0];
        parms.extend_from_slice(&rate32.to_ne_bytes());
        parms.extend_from_slice(&[0; 12]);
        parms.extend_from_slice(&limit.to_ne_bytes());
        // TCA_TBF_BURST replaces `buffer`, whose unit is the kernel's clock ticks.
        parms.extend_from_slice(&[0; 8]);

        attributes(|w| {
            w.raw(TCA_TBF_PARMS, &parms);
            if self.rate_bytes > u64::from(u32::MAX) {
                w.raw(TCA_TBF_RATE64, &self.rate_bytes.to_ne_bytes());
            }
            w.raw(TCA_TBF_BURST, &self.burst_bytes.to_ne_bytes());
        })
    }
}

/// A queueing discipline as observed in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Qdisc {
    /// As in `tbf`.
    pub kind: String,
    /// Whether all outgoing traffic of the link passes it.
    pub root: bool,
    /// The rate of a token bucket, in bytes per second.
    pub rate_bytes: Option<u64>,
}

/// The kinds of queueing disciplines that svcnet distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum QdiscKind {
    Clsact,
    Ingress,
    NoQueue,
    TokenBucket,
}

impl Qdisc {
    /// The parsed [`kind`](Self::kind), or `None` for any other discipline.
    fn known_kind(&self) -> Option<QdiscKind> {
        match self.kind.as_str() {
            "clsact" => Some(QdiscKind::Clsact),
            "ingress" => Some(QdiscKind::Ingress),
            "noqueue" => Some(QdiscKind::NoQueue),
            "tbf" => Some(QdiscKind::TokenBucket),
            _ => None,
        }
    }

    pub fn is(&self, kind: QdiscKind) -> bool {
        self.known_kind() == Some(kind)
    }
}

impl Rtnl {
    /// Adds an `ifb` link and sets it up. Traffic redirected to it passes its queue and then resumes its
    /// original path.
    pub fn add_ifb(&mut self, name: &str, mtu: u32) -> Result<(), Error> {
        self.add_link("add ifb", name, LinkIfb::new(name).mtu(mtu).up())
    }

    /// Limits the rate of a link's outgoing traffic.
    pub fn limit_link(&mut self, link: u32, bucket: TokenBucket) -> Result<(), Error> {
        let handle = TcHandle::new(1, 0);
        let message = tc_message(link, TcHandle::ROOT, handle, "tbf", bucket.options());
        let message = RouteNetlinkMessage::NewQdisc(message);
        let what = format_args!("#{link}: {bucket}");
        self.request("set token bucket", what, message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Redirects a link's incoming traffic through another link.
    pub fn redirect_ingress(&mut self, link: u32, target: u32) -> Result<(), Error> {
        let context = format!("#{link} over #{target}");
        let handle = TcHandle::new(0xffff, 0);
        let ingress = tc_message(link, TcHandle::INGRESS, handle, "ingress", Vec::new());
        let ingress = RouteNetlinkMessage::NewQdisc(ingress);
        self.request(
            "set ingress discipline",
            &context,
            ingress,
            NLM_F_CREATE | NLM_F_REPLACE,
        )?;

        // struct tc_mirred: tc_gen (index, capab, action, refcnt, bindcnt), eaction, ifindex
        let mut parms = vec![0; 8];
        parms.extend_from_slice(&ACT_STOLEN.to_ne_bytes());
        parms.extend_from_slice(&[0; 8]);
        parms.extend_from_slice(&EGRESS_REDIRECT.to_ne_bytes());
        parms.extend_from_slice(&target.to_ne_bytes());

        let action_options = attributes(|w| {
            w.raw(TCA_MIRRED_PARMS, &parms);
        });
        let action = attributes(|w| {
            w.text(TCA_ACT_KIND, "mirred")
                .raw(TCA_ACT_OPTIONS, &action_options);
        });

        // A u32 filter with a key that matches every packet: many kernels lack `matchall`. struct tc_u32_sel:
        // flags, shift, number of keys, and offsets; struct tc_u32_key: mask, value, offsets.
        let mut selector = vec![U32_TERMINAL, 0, 1];
        selector.resize(16 + 16, 0);

        let actions = attributes(|w| {
            // The attribute type is the position in the list of actions.
            w.raw(1, &action);
        });
        let options = attributes(|w| {
            w.raw(TCA_U32_SEL, &selector).raw(TCA_U32_ACT, &actions);
        });

        let mut filter = tc_message(link, handle, TcHandle::UNSPEC, "u32", options);
        filter.header.info = (1 << 16) | ALL_PROTOCOLS;
        let filter = RouteNetlinkMessage::NewFilter(filter);
        self.request(
            "redirect incoming traffic of",
            &context,
            filter,
            NLM_F_CREATE | NLM_F_EXCL,
        )
    }

    /// Undoes [`Self::redirect_ingress`], if necessary.
    pub fn stop_redirecting(&mut self, link: u32) -> Result<(), Error> {
        let qdiscs = self.qdiscs(link)?;
        if !qdiscs.iter().any(|qdisc| qdisc.is(QdiscKind::Ingress)) {
            return Ok(());
        }

        let ingress = tc_message(link, TcHandle::INGRESS, TcHandle::UNSPEC, "ingress", Vec::new());
        let object = format_args!("#{link}");
        self.delete(
            "delete ingress discipline",
            object,
            RouteNetlinkMessage::DelQdisc(ingress),
        )
    }

    pub fn qdiscs(&mut self, link: u32) -> Result<Vec<Qdisc>, Error> {
        let index = i32::try_from(link).unwrap_or(i32::MAX);
        let message = RouteNetlinkMessage::GetQdisc(TcMessage::with_index(index));
        let object = format_args!("#{link}");
        self.dump(
            "list queueing disciplines of",
            object,
            message,
            |response| match response {
                RouteNetlinkMessage::NewQdisc(m) if m.header.index == index => Some(read(&m)),
                _ => None,
            },
        )
    }
}

fn read(message: &TcMessage) -> Qdisc {
    let mut qdisc = Qdisc {
        kind: String::new(),
        root: message.header.parent == TcHandle::ROOT,
        rate_bytes: None,
    };

    for attribute in &message.attributes {
        match attribute {
            TcAttribute::Kind(kind) => qdisc.kind.clone_from(kind),
            TcAttribute::Other(options)
                if options.kind_bare() == TCA_OPTIONS && qdisc.is(QdiscKind::TokenBucket) =>
            {
                qdisc.rate_bytes = rate_of(options.value())
            }
            _ => {}
        }
    }

    qdisc
}

/// Parses the rate. `netlink-packet-route` does not decode `tbf`, and returns its options as one attribute.
fn rate_of(options: &[u8]) -> Option<u64> {
    let options = Reader::new(options);
    match options.find(TCA_TBF_RATE64) {
        Some(rate) => Some(u64::from_ne_bytes(rate.try_into().ok()?)),
        None => {
            let rate = options.find(TCA_TBF_PARMS)?.get(8..12)?.try_into().ok()?;
            Some(u32::from_ne_bytes(rate).into())
        }
    }
}

fn tc_message(link: u32, parent: TcHandle, handle: TcHandle, kind: &str, options: Vec<u8>) -> TcMessage {
    let mut header = TcHeader::default();
    header.index = i32::try_from(link).unwrap_or(i32::MAX);
    header.handle = handle;
    header.parent = parent;

    let mut attributes = vec![TcAttribute::Kind(kind.to_string())];
    if !options.is_empty() {
        attributes.push(TcAttribute::Other(DefaultNla::new(TCA_OPTIONS, options)));
    }
    TcMessage::from_parts(header, attributes)
}

fn attributes(write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Writer::new(&mut bytes));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_written_as_the_kernel_reads_it() {
        let bucket = TokenBucket {
            rate_bytes: 1_250_000,
            burst_bytes: 65_536,
        };
        let options = bucket.options();

        // Header, then rate (its number at 8), peak rate, limit at 24: a queue of 25 ms and the burst.
        assert_eq!(options[..4], [40, 0, 1, 0]);
        assert_eq!(options[4 + 8..4 + 12], 1_250_000u32.to_ne_bytes());
        assert_eq!(options[4 + 24..4 + 28], (31_250u32 + 65_536).to_ne_bytes());
        assert_eq!(options[40..44], [8, 0, 6, 0]);

        let fast = TokenBucket {
            rate_bytes: 5_000_000_000,
            burst_bytes: 1 << 20,
        };
        assert_eq!(fast.options()[40..44], [12, 0, 4, 0]);
    }
}
