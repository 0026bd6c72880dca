//! Tests whether packets with the cache's own VXLAN header reach a peer. Some drivers compute wrong
//! checksums or segment wrongly inside VXLAN, and some firewalls drop datagrams without a UDP checksum.
//!
//! The test sends large HTTP requests from the pod network to the health port of a peer's proxy, which
//! kube-proxy has too: first by the normal path, then through the cache. Only a failure of the second part
//! counts, and only if it repeats.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use svcnet_netlink::conntrack::Tuple;
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_netlink::{Rtnl, tcp};
use tokio_util::sync::CancellationToken;

use crate::cache::EncapsulationScope;
use crate::worker::SharedCache;

/// The default port of `--healthz-bind-address`.
const PORT: u16 = 10256;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The padding of a request. It fills several segments, even with jumbo frames.
const PADDING: usize = 24 << 10;
/// The first request after the cache takes over may still take the normal path, because its segments are
/// larger.
const REQUESTS: usize = 3;
const ATTEMPTS: usize = 3;
const PEERS_MAX: usize = 3;
/// Single bytes are sent at this interval until the flow is cached. The rate exceeds the highest threshold.
const BYTE_INTERVAL: Duration = Duration::from_micros(500);
const BYTES_MAX: usize = 6000;
const REQUEST_START: &[u8] = b"HEAD /livez HTTP/1.1\r\nHost: svcnet\r\nX-Fast-Path-Test: ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// No flow would get the cache's own header.
    NoPeer,
    /// No peer could be tested, for this reason.
    Inconclusive(String),
    Passed(IpAddr),
    Failed(String),
}

/// The result of a conclusive attempt.
enum Verdict {
    Passed,
    Failed(&'static str),
}

/// Blocks for up to several seconds.
pub(crate) fn run(cache: &SharedCache, source: &ProbeSource, shutdown: &CancellationToken) -> Outcome {
    let peers = match peers(cache, source) {
        Ok(peers) => peers,
        Err(error) => return Outcome::Inconclusive(format!("{error:#}")),
    };

    let mut outcome = Outcome::NoPeer;
    for peer in peers.into_iter().map(|peer| SocketAddr::new(peer, PORT)) {
        for _ in 0..ATTEMPTS {
            if shutdown.is_cancelled() {
                return Outcome::NoPeer;
            }

            outcome = match attempt(cache, source, peer) {
                Ok(Verdict::Passed) => Outcome::Passed(peer.ip()),
                Ok(Verdict::Failed(error)) => {
                    Outcome::Failed(format!("{peer} is reachable by the normal path, but {error}"))
                }
                Err(error) => Outcome::Inconclusive(format!("{peer}: {error:#}")),
            };
            if !matches!(outcome, Outcome::Failed(_)) {
                break;
            }
        }
        if !matches!(outcome, Outcome::Inconclusive(_)) {
            break;
        }
    }

    let encapsulation_scope = match outcome {
        Outcome::Passed(_) => EncapsulationScope::All,
        _ => EncapsulationScope::Untested,
    };
    cache.with(|cache| cache.set_encapsulation_scope(encapsulation_scope));
    outcome
}

/// The addresses of some other nodes' VXLAN links.
fn peers(cache: &SharedCache, source: &ProbeSource) -> Result<Vec<IpAddr>> {
    let Some(vxlan) = cache.with(|cache| cache.links().offloadable_vxlan()).flatten() else {
        return Ok(Vec::new());
    };
    let Some(own) = source.addresses().first() else {
        bail!("no pod address is free for the test");
    };

    let neighbours = Rtnl::open()?.neighbours(vxlan.index)?;
    Ok(neighbours
        .into_iter()
        .map(|neighbour| neighbour.address)
        .filter(|peer| peer.is_ipv4() == own.is_ipv4())
        .take(PEERS_MAX)
        .collect())
}

/// Tests one connection to a peer. An error means that the attempt is inconclusive.
fn attempt(cache: &SharedCache, source: &ProbeSource, peer: SocketAddr) -> Result<Verdict> {
    let mut stream = source.run(|| TcpStream::connect_timeout(&peer, TIMEOUT))??;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let tuple = Tuple {
        source: stream.local_addr()?,
        destination: peer,
        protocol: TCP,
    };

    stream.write_all(REQUEST_START)?;
    complete_request(&mut stream, PADDING).context("no response by the normal path")?;

    cache.with(|cache| cache.set_encapsulation_scope(EncapsulationScope::Testing(tuple.source)));
    stream.write_all(REQUEST_START)?;
    for _ in 0..BYTES_MAX {
        if encapsulated_bytes(cache, &tuple) > 0 {
            break;
        }
        stream.write_all(b"x")?;
        std::thread::sleep(BYTE_INTERVAL);
    }

    if encapsulated_bytes(cache, &tuple) == 0 {
        bail!("the test connection was not cached");
    }
    if complete_request(&mut stream, 0).is_err() {
        return Ok(Verdict::Failed("small packets from the cache do not arrive"));
    }

    let before = encapsulated_bytes(cache, &tuple);
    let retransmitted_before = tcp::retransmitted_segments(&stream)?;
    for _ in 0..REQUESTS {
        if stream.write_all(REQUEST_START).is_err() || complete_request(&mut stream, PADDING).is_err() {
            return Ok(Verdict::Failed("large packets from the cache do not arrive"));
        }
    }

    // TCP recovers from broken segmentation by retransmitting single segments, nearly all of them.
    let segment_size = tcp::segment_size(&stream)?.max(1) as usize;
    let full_segments = REQUESTS * PADDING / segment_size;
    let retransmitted = tcp::retransmitted_segments(&stream)? - retransmitted_before;
    if retransmitted as usize > full_segments / 2 {
        return Ok(Verdict::Failed(
            "most large packets from the cache are retransmitted",
        ));
    }

    if encapsulated_bytes(cache, &tuple).saturating_sub(before) < PADDING as u64 {
        bail!("the test connection left the cache");
    }
    Ok(Verdict::Passed)
}

fn encapsulated_bytes(cache: &SharedCache, tuple: &Tuple) -> u64 {
    cache
        .with(|cache| cache.encapsulated_usage(tuple).bytes)
        .unwrap_or_default()
}

/// Sends the rest of a request, and reads the response.
fn complete_request(stream: &mut TcpStream, padding: usize) -> io::Result<()> {
    let mut rest = vec![b'x'; padding];
    rest.extend_from_slice(b"\r\n\r\n");
    stream.write_all(&rest)?;

    let mut response = [0; 1024];
    let mut length = 0;
    while !response[..length].ends_with(b"\r\n\r\n") {
        match stream.read(&mut response[length..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => length += read,
        }
    }
    Ok(())
}
