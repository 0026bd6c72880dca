//! Tests whether checksums that are offloaded to the VXLAN link arrive intact. Some kernels and drivers
//! compute a wrong checksum, or none, for the inner packet (flannel issue 1279), which the receiver then
//! drops.
//!
//! A host replies to a datagram for a closed port (port unreachable, RFC 1122) only if its checksum is
//! correct. Checksums of echo requests are never offloaded. So a peer that replies to echo requests but not
//! to datagrams suggests corruption. The test confirms that by switching offloading off, on and off again:
//! the result must follow each switch.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use svcnet_model::wellknown::VXLAN_NAME;
use svcnet_netlink::ethtool::Ethtool;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::status::Checksums;

/// A port that traceroute expects to be closed.
const PORT: u16 = 33434;
/// How long to wait for an ICMP error. After a burst, Linux sends one per second (`icmp_ratelimit`).
const ICMP_TIMEOUT: Duration = Duration::from_millis(1100);
const ATTEMPTS: usize = 3;

/// Runs the test against peers that have replied to an echo request. Leaves offloading disabled only if it
/// corrupts checksums.
pub(super) async fn test(ethtool: &Ethtool, own: IpAddr, peers: &[IpAddr]) -> Checksums {
    match ethtool.tx_checksum(VXLAN_NAME) {
        Ok(true) => {}
        Ok(false) => return Checksums::Off,
        Err(_) => return Checksums::Untested,
    }

    for peer in peers {
        if is_delivered(own, *peer).await {
            return Checksums::Right;
        }
    }

    for peer in peers {
        match is_corrupted(ethtool, own, *peer).await {
            Ok(true) => return Checksums::Corrupted,
            Ok(false) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot test checksum offloading");
                return Checksums::Untested;
            }
        }
    }

    Checksums::Untested
}

/// Whether datagrams arrive only while offloading is disabled.
async fn is_corrupted(ethtool: &Ethtool, own: IpAddr, peer: IpAddr) -> io::Result<bool> {
    for _ in 0..2 {
        ethtool.set_tx_checksum(VXLAN_NAME, false)?;
        let is_delivered_without_offload = is_delivered(own, peer).await;
        ethtool.set_tx_checksum(VXLAN_NAME, true)?;
        if !is_delivered_without_offload || is_delivered(own, peer).await {
            return Ok(false);
        }
    }

    ethtool.set_tx_checksum(VXLAN_NAME, false)?;
    Ok(true)
}

async fn is_delivered(own: IpAddr, peer: IpAddr) -> bool {
    try_datagrams(own, peer).await.unwrap_or_else(|error| {
        tracing::debug!(%peer, %error, "cannot send a datagram");
        false
    })
}

async fn try_datagrams(own: IpAddr, peer: IpAddr) -> io::Result<bool> {
    let socket = UdpSocket::bind(SocketAddr::new(own, 0)).await?;
    socket.connect(SocketAddr::new(peer, PORT)).await?;

    for _ in 0..ATTEMPTS {
        // The kernel may report the ICMP error for the previous datagram here.
        match socket.send(b"svcnet").await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(true),
            Err(error) => return Err(error),
            Ok(_) => {}
        }
        match timeout(ICMP_TIMEOUT, socket.recv(&mut [0; 16])).await {
            Err(_elapsed) => {}
            Ok(Err(error)) if error.kind() != io::ErrorKind::ConnectionRefused => return Err(error),
            // Refused, or the port is open after all.
            Ok(_) => return Ok(true),
        }
    }
    Ok(false)
}
