//! One query to one upstream: over UDP, then over TCP if the response was truncated.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::lookup::Lookup;
use super::upstream::Upstream;
use crate::wire::{HEADER, TC, u16_at};

/// The timeout of one attempt over one transport.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The receive buffer size. It exceeds the advertised payload size, for upstreams that ignore that.
const DATAGRAM_MAX: usize = 4096;
// Response codes (RFC 1035, section 4.1.1).
const FORMERR: u8 = 1;
const NOTIMP: u8 = 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error("no response within {} s", ATTEMPT_TIMEOUT.as_secs())]
    Timeout,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the response is malformed")]
    Malformed,
}

impl ExchangeError {
    /// The value for metric labels.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Io(_) => "unreachable",
            Self::Malformed => "malformed",
        }
    }
}

/// Queries an upstream and returns its response.
pub(crate) async fn exchange(upstream: &Upstream, lookup: &Lookup) -> Result<Vec<u8>, ExchangeError> {
    let answer = query(upstream, lookup, true).await?;
    // A server that predates EDNS answers FORMERR or NOTIMP without an OPT record (RFC 6891, 7).
    let rcode = answer.get(3).map(|flags| flags & 0xf);
    let additional_count = u16_at(&answer, 10);
    if matches!(rcode, Some(FORMERR | NOTIMP)) && additional_count == Some(0) {
        return query(upstream, lookup, false).await;
    }

    Ok(answer)
}

async fn query(upstream: &Upstream, lookup: &Lookup, edns: bool) -> Result<Vec<u8>, ExchangeError> {
    // A random ID and source port make responses hard to forge.
    let message = lookup.message(rand::random(), edns);
    let question = HEADER + lookup.question().len();
    let answer = with_timeout(over_udp(upstream, &message, question)).await?;

    if answer[2] & TC == 0 {
        return Ok(answer);
    }

    // If TCP is filtered, the client gets the truncated response.
    Ok(with_timeout(over_tcp(upstream, &message, question))
        .await
        .unwrap_or(answer))
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, ExchangeError>>) -> Result<T, ExchangeError> {
    tokio::time::timeout(ATTEMPT_TIMEOUT, work)
        .await
        .unwrap_or(Err(ExchangeError::Timeout))
}

/// Sends a query over UDP. Each query has its own socket, and so a random port. The socket is connected, so
/// the kernel drops datagrams from other hosts, and reports a closed port immediately.
async fn over_udp(upstream: &Upstream, message: &[u8], question: usize) -> Result<Vec<u8>, ExchangeError> {
    let any: IpAddr = match upstream.address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    upstream.metrics.connected(Protocol::Udp);
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(upstream.address).await?;
    socket.send(message).await?;

    let mut answer = vec![0; DATAGRAM_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        // Skip late, forged or mismatched datagrams: the right one may follow.
        if is_response_to(&answer[..length], message, question) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn over_tcp(upstream: &Upstream, message: &[u8], question: usize) -> Result<Vec<u8>, ExchangeError> {
    upstream.metrics.connected(Protocol::Tcp);
    let mut stream = TcpStream::connect(upstream.address).await?;
    let framed = [&(message.len() as u16).to_be_bytes(), message].concat();
    stream.write_all(&framed).await?;

    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;

    if is_response_to(&answer, message, question) {
        Ok(answer)
    } else {
        Err(ExchangeError::Malformed)
    }
}

/// Whether a message is a response with the ID and the question of `query`, whose question section ends at
/// `question`.
fn is_response_to(answer: &[u8], query: &[u8], question: usize) -> bool {
    if answer.len() < question {
        return false;
    }

    let has_same_id = answer[..2] == query[..2];
    // QR is set, and the opcode is QUERY.
    let is_response = answer[2] & 0xf8 == 0x80;
    let has_same_question = answer[4..6] == query[4..6]
        && answer[HEADER..question].eq_ignore_ascii_case(&query[HEADER..question]);
    has_same_id && is_response && has_same_question
}
