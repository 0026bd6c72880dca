//! Entry points of the fuzz targets; the tests run them over `fuzz/seeds`. The inputs are frames from other
//! hosts, and messages from a kernel that may be newer than svcnet.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a panic is a finding")]

use crate::packet::arp::Arp;
use crate::packet::icmpv6_checksum;
use crate::packet::ndp::Ndp;
use crate::{conntrack, exchange, ipvs, monitor, nft, rt};

pub fn frame(data: &[u8]) {
    if let Some(arp) = Arp::parse(data) {
        let again = Arp::parse(&arp.encode()).expect("parses what it encodes");
        assert_eq!(
            (again.sender, again.target, again.operation),
            (arp.sender, arp.target, arp.operation)
        );
        arp.answer([2; 6]).encode();
    }
    if let Some(ndp) = Ndp::parse(data) {
        let again = Ndp::parse(&ndp.encode()).expect("parses what it encodes");
        assert_eq!((again.target, again.link_address), (ndp.target, ndp.link_address));
        ndp.answer([2; 6]).encode();
    }
    // With a valid checksum the parser continues.
    let mut whole = data.to_vec();
    let length = data
        .get(18..20)
        .map_or(0, |b| usize::from(b[0]) << 8 | usize::from(b[1]));
    if length >= 24 && whole.len() >= 54 + length {
        whole[56..58].fill(0);
        let address = |at: usize| <[u8; 16]>::try_from(&whole[at..at + 16]).unwrap().into();
        let sum = icmpv6_checksum(address(22), address(38), &whole[54..54 + length]);
        whole[56..58].copy_from_slice(&sum.to_be_bytes());
        _ = Ndp::parse(&whole);
    }
}

/// Messages of a netlink socket, and bodies of messages.
pub fn netlink(data: &[u8]) {
    exchange::messages(data).for_each(drop);
    for message in exchange::Messages(data) {
        rt::parse(&message).map(monitor::Event::from_message);
    }
    conntrack::read(data);
    nft::read_any(data);
    ipvs::read_any(data);
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_cause_no_panic() {
        for (target, run) in [("frame", frame as fn(&[u8])), ("netlink", netlink)] {
            over_seeds(target, run);
        }
    }
}
