//! Rate limits of containers (the capability `bandwidth`). A token bucket on the host's end of the veth pair
//! limits traffic to the container. Traffic from it is redirected through an `ifb` link with another token
//! bucket, which queues packets.
//!
//! Many kernels lack `matchall` and `police`. A `u32` filter works everywhere, and a queue drops less than a
//! policer.

use svcnet_netlink::qdisc::TokenBucket;
use svcnet_netlink::{Rtnl, rt};

use crate::link::{hash_of, host_name};
use crate::protocol::{Attachment, Bandwidth, Rate};

const IFB_PREFIX: &str = "ifb";
/// The size of an Ethernet header with tags.
const FRAME_OVERHEAD: u64 = 22;

/// The name of an attachment's `ifb` link.
pub fn ifb_name(attachment: &Attachment) -> String {
    format!("{IFB_PREFIX}{}", hash_of(attachment))
}

/// Whether the name comes from [`ifb_name`]. Used for cleanup.
pub fn is_ifb_name(name: &str) -> bool {
    name.strip_prefix(IFB_PREFIX).is_some_and(crate::link::is_hash)
}

/// The token bucket for a rate. The burst holds at least one packet, or no packet would ever pass. It holds
/// at most one second of traffic, because runtimes without a setting (containerd) request 512 MB.
fn token_bucket(rate: Rate, mtu: u32) -> TokenBucket {
    let rate_bytes = (rate.rate_bits / 8).max(1);
    let burst = (rate.burst_bits / 8)
        .min(rate_bytes)
        .max(u64::from(mtu) + FRAME_OVERHEAD);
    TokenBucket {
        rate_bytes,
        burst_bytes: u32::try_from(burst).unwrap_or(u32::MAX),
    }
}

/// Applies rate limits to an attachment with a new link. After a failure, [`delete`] cleans up.
pub fn apply(
    rt: &mut Rtnl,
    attachment: &Attachment,
    bandwidth: &Bandwidth,
    mtu: u32,
) -> Result<(), rt::Error> {
    if bandwidth.is_unlimited() {
        return Ok(());
    }
    let Some(link) = rt.link(&host_name(attachment))? else {
        return Ok(());
    };

    if let Some(rate) = bandwidth.ingress {
        rt.limit_link(link.index, token_bucket(rate, mtu))?;
    }

    if let Some(rate) = bandwidth.egress {
        let name = ifb_name(attachment);
        // An interrupted ADD may have left the redirect and the `ifb` link behind.
        rt.stop_redirecting(link.index)?;
        rt.delete_link_named(&name)?;
        rt.add_ifb(&name, mtu)?;
        if let Some(ifb) = rt.link(&name)? {
            rt.limit_link(ifb.index, token_bucket(rate, mtu))?;
            rt.redirect_ingress(link.index, ifb.index)?;
        }
    }

    Ok(())
}

/// Deletes the `ifb` link, if it exists. The token bucket on the container's link is deleted with that link.
pub fn delete(rt: &mut Rtnl, attachment: &Attachment) -> Result<(), rt::Error> {
    match rt.link(&ifb_name(attachment))? {
        Some(link) => rt.delete_link(link.index),
        None => Ok(()),
    }
}

/// The limits that the kernel applies to an attachment. The burst is not read back; it is reported as the
/// maximum of one second.
pub(crate) fn observe(rt: &mut Rtnl, attachment: &Attachment) -> Result<Bandwidth, rt::Error> {
    Ok(Bandwidth {
        ingress: observe_rate(rt, &host_name(attachment))?,
        egress: observe_rate(rt, &ifb_name(attachment))?,
    })
}

fn observe_rate(rt: &mut Rtnl, name: &str) -> Result<Option<Rate>, rt::Error> {
    let Some(link) = rt.link(name)? else {
        return Ok(None);
    };

    let root = rt.qdiscs(link.index)?.into_iter().find(|qdisc| qdisc.root);
    let rate_bits = root
        .and_then(|root| root.rate_bytes)
        .map(|bytes| bytes.saturating_mul(8));
    Ok(rate_bits.map(|rate_bits| Rate {
        rate_bits,
        burst_bits: rate_bits,
    }))
}

/// Describes missing and wrong limits.
pub fn check(
    rt: &mut Rtnl,
    attachment: &Attachment,
    bandwidth: &Bandwidth,
    mtu: u32,
) -> Result<Vec<String>, rt::Error> {
    let to_container = mismatch(rt, bandwidth.ingress, &host_name(attachment), "to", mtu)?;
    let from_container = mismatch(rt, bandwidth.egress, &ifb_name(attachment), "from", mtu)?;
    Ok(to_container.into_iter().chain(from_container).collect())
}

/// Describes the problem if a link lacks its limit. `preposition` is the direction in the message.
fn mismatch(
    rt: &mut Rtnl,
    rate: Option<Rate>,
    name: &str,
    preposition: &str,
    mtu: u32,
) -> Result<Option<String>, rt::Error> {
    let Some(rate) = rate else { return Ok(None) };

    let desired = token_bucket(rate, mtu).rate_bytes;
    let qdiscs = match rt.link(name)? {
        Some(link) => rt.qdiscs(link.index)?,
        None => Vec::new(),
    };
    if qdiscs
        .iter()
        .any(|qdisc| qdisc.root && qdisc.rate_bytes == Some(desired))
    {
        return Ok(None);
    }

    let bits = desired.saturating_mul(8);
    Ok(Some(format!(
        "traffic {preposition} the container is not limited to {bits} bits per second on link {name}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket_for(rate_bits: u64, burst_bits: u64) -> TokenBucket {
        let rate = Rate {
            rate_bits,
            burst_bits,
        };
        token_bucket(rate, 1450)
    }

    #[test]
    fn bursts_lie_between_a_packet_and_a_second() {
        assert_eq!(
            bucket_for(8_000_000, 4_000_000),
            TokenBucket {
                rate_bytes: 1_000_000,
                burst_bytes: 500_000
            }
        );
        assert_eq!(bucket_for(8_000_000, u64::from(u32::MAX)).burst_bytes, 1_000_000);
        assert_eq!(bucket_for(8_000_000, 8).burst_bytes, 1472);
        assert_eq!(bucket_for(8_000, 8_000_000).burst_bytes, 1472);
        assert_eq!(bucket_for(1, 1).rate_bytes, 1);
    }

    #[test]
    fn names_of_ifb_links_are_recognised() {
        let name = ifb_name(&Attachment::new("c1", "eth0").unwrap());
        assert!(is_ifb_name(&name), "{name}");
        assert!(name.parse::<svcnet_model::types::IfName>().is_ok());
        assert!(!is_ifb_name("ifb0"));
        assert!(!is_ifb_name("ifb-of-another"));
    }
}
