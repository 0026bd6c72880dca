//! The MTU of pod traffic between nodes.

use std::fmt;
use std::net::IpAddr;

/// Bytes that VXLAN adds to a packet to a node with this address: outer IP header (20 or 40), UDP 8, VXLAN 8,
/// inner Ethernet header 14 (RFC 7348, section 5).
pub fn vxlan_overhead(towards: IpAddr) -> u32 {
    if towards.is_ipv4() { 50 } else { 70 }
}

/// Bytes that WireGuard adds to a packet: outer IPv6 header 40, UDP 8, its own header 16 and tag 16. A peer
/// may move from IPv4 to IPv6, so `wg-quick` and flannel always leave this much room too.
pub const WIREGUARD_OVERHEAD: u32 = 80;

/// The smallest MTU of a link with IPv6 (RFC 8200, section 5). The kernel removes IPv6 from links with a
/// smaller one.
pub const IPV6_MTU_MIN: u32 = 1280;

/// The pod MTU is below the minimum of IPv6.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct TooSmallForIpv6 {
    pub(crate) link: String,
    pub(crate) link_mtu: u32,
    pub(crate) pod_mtu: u32,
    pub(crate) overhead: u32,
}

impl fmt::Display for TooSmallForIpv6 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            link,
            link_mtu,
            pod_mtu,
            overhead,
        } = self;
        let place = if *overhead > 0 { " inside the tunnel" } else { "" };
        write!(f, "IPv6 needs packets of {IPV6_MTU_MIN} bytes{place}, and ")?;

        let needed = IPV6_MTU_MIN + overhead;
        if *link_mtu < needed {
            let available = link_mtu.saturating_sub(*overhead);
            write!(
                f,
                "{link} with its MTU of {link_mtu} has room for {available}: set that MTU to {needed} or more"
            )
        } else {
            write!(f, "--mtu allows {pod_mtu}: set it to {IPV6_MTU_MIN} or more")
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::underlay::Underlay;

    fn underlay(mtu: u32, address: &str) -> Underlay {
        Underlay {
            link: 2,
            name: "eth0".into(),
            address: address.parse().unwrap(),
            mtu,
        }
    }

    fn ipv6_error(underlay: &Underlay, configured: Option<u32>, encapsulates: bool) -> Option<String> {
        let mtu = if encapsulates {
            underlay.pod_mtu(configured)
        } else {
            underlay.mtu
        };
        underlay
            .lacks_ipv6(mtu, encapsulates)
            .map(|error| error.to_string())
    }

    #[test]
    fn the_mtu_of_pods_fits_the_tunnel() {
        let ethernet = underlay(1500, "172.30.0.11");
        assert_eq!(ethernet.pod_mtu(None), 1450);
        assert_eq!(ethernet.pod_mtu(Some(1400)), 1400);
        assert_eq!(ethernet.pod_mtu(Some(1500)), 1450);
        assert_eq!(ethernet.pod_mtu(Some(9000)), 1450);
        assert_eq!(ethernet.lacks_ipv6(1280, true), None);

        let small = ipv6_error(&ethernet, Some(1200), true).unwrap();
        assert!(
            small.ends_with("and --mtu allows 1200: set it to 1280 or more"),
            "{small}"
        );

        let vpn = underlay(1280, "100.64.0.1");
        let expected = "IPv6 needs packets of 1280 bytes inside the tunnel, and eth0 with its MTU of 1280 \
                        has room for 1230: set that MTU to 1330 or more";
        for configured in [None, Some(1280)] {
            assert_eq!(ipv6_error(&vpn, configured, true).as_deref(), Some(expected));
        }
        assert_eq!(ipv6_error(&vpn, None, false), None);

        let over_ipv6 = ipv6_error(&underlay(1280, "fd7a::1"), None, true).unwrap();
        assert!(
            over_ipv6.ends_with("has room for 1210: set that MTU to 1350 or more"),
            "{over_ipv6}"
        );
    }
}
