//! Entry points of the fuzz targets; the tests run them over `fuzz/seeds`. The inputs are frames from other
//! hosts, and messages from a kernel that may be newer than svcnet.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a panic is a finding")]

use std::net::Ipv6Addr;

use crate::packet::arp::Arp;
use crate::packet::icmpv6_checksum;
use crate::packet::ndp::Ndp;
use crate::{conntrack, exchange, ipvs, monitor, nft, rt};

pub fn frame(data: &[u8]) {
    if let Some(arp) = Arp::parse(data) {
        let reparsed = Arp::parse(&arp.encode()).expect("parses what it encodes");
        assert_eq!(reparsed.sender, arp.sender);
        assert_eq!(reparsed.target, arp.target);
        assert_eq!(reparsed.operation, arp.operation);
        arp.answer([2; 6]).encode();
    }

    if let Some(ndp) = Ndp::parse(data) {
        let reparsed = Ndp::parse(&ndp.encode()).expect("parses what it encodes");
        assert_eq!(reparsed.target, ndp.target);
        assert_eq!(reparsed.link_address, ndp.link_address);
        ndp.answer([2; 6]).encode();
    }

    // Set a valid checksum, so that the input reaches the rest of the parser.
    let mut frame = data.to_vec();
    let length = data
        .get(18..20)
        .map_or(0, |bytes| usize::from(u16::from_be_bytes([bytes[0], bytes[1]])));
    if length >= 24 && frame.len() >= 54 + length {
        frame[56..58].fill(0);
        let source = ipv6_at(&frame, 22);
        let destination = ipv6_at(&frame, 38);
        let sum = icmpv6_checksum(source, destination, &frame[54..54 + length]);
        frame[56..58].copy_from_slice(&sum.to_be_bytes());
        _ = Ndp::parse(&frame);
    }
}

fn ipv6_at(frame: &[u8], offset: usize) -> Ipv6Addr {
    <[u8; 16]>::try_from(&frame[offset..offset + 16]).unwrap().into()
}

/// Parses the input as a netlink datagram, and as the body of a message.
pub fn netlink(data: &[u8]) {
    exchange::messages(data).for_each(drop);
    for message in exchange::Messages(data) {
        if let Some(parsed) = rt::parse(&message) {
            _ = monitor::Event::from_message(parsed);
        }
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
