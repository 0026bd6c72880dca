//! One query to one upstream: over TLS only, or else over UDP, then over TCP if the response was truncated.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::lookup::Lookup;
use super::tls::{TlsClient, TlsError};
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
    #[error("{0}")]
    Tls(#[from] TlsError),
}

impl ExchangeError {
    /// The value for metric labels.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Tls(TlsError::Protocol(_)) => "tls",
            Self::Io(_) | Self::Tls(_) => "unreachable",
            Self::Malformed => "malformed",
        }
    }
}

/// Queries an upstream and returns its response.
pub(crate) async fn exchange(upstream: &Upstream, lookup: &Lookup) -> Result<Vec<u8>, ExchangeError> {
    let response = query(upstream, lookup, true).await?;
    // A server that predates EDNS answers FORMERR or NOTIMP without an OPT record (RFC 6891, 7).
    let rcode = response.get(3).map(|flags| flags & 0xf);
    let additional_count = u16_at(&response, 10);
    if matches!(rcode, Some(FORMERR | NOTIMP)) && additional_count == Some(0) {
        return query(upstream, lookup, false).await;
    }

    Ok(response)
}

async fn query(upstream: &Upstream, lookup: &Lookup, edns: bool) -> Result<Vec<u8>, ExchangeError> {
    // A random ID and source port make responses hard to forge.
    let message = lookup.message(rand::random(), edns);
    let question_end = HEADER + lookup.question().len();
    if let Some(client) = &upstream.tls {
        return with_timeout(over_tls(upstream, client, &message, question_end)).await;
    }

    let response = with_timeout(over_udp(upstream, &message, question_end)).await?;

    if response[2] & TC == 0 {
        return Ok(response);
    }

    // If TCP is filtered, the client gets the truncated response.
    let complete = with_timeout(over_tcp(upstream, &message, question_end)).await;
    Ok(complete.unwrap_or(response))
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, ExchangeError>>) -> Result<T, ExchangeError> {
    tokio::time::timeout(ATTEMPT_TIMEOUT, work)
        .await
        .unwrap_or(Err(ExchangeError::Timeout))
}

/// Sends a query over UDP. Each query has its own socket, and so a random port. The socket is connected, so
/// the kernel drops datagrams from other hosts, and reports a closed port immediately.
async fn over_udp(
    upstream: &Upstream,
    message: &[u8],
    question_end: usize,
) -> Result<Vec<u8>, ExchangeError> {
    let any: IpAddr = match upstream.address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    upstream.metrics.record_connection(Protocol::Udp);
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(upstream.address).await?;
    socket.send(message).await?;

    let mut response = vec![0; DATAGRAM_MAX];
    loop {
        let length = socket.recv(&mut response).await?;
        // Skip late, forged or mismatched datagrams: the right one may follow.
        if is_response_to(&response[..length], message, question_end) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

async fn over_tcp(
    upstream: &Upstream,
    message: &[u8],
    question_end: usize,
) -> Result<Vec<u8>, ExchangeError> {
    upstream.metrics.record_connection(Protocol::Tcp);
    let mut stream = TcpStream::connect(upstream.address).await?;
    let framed = [&(message.len() as u16).to_be_bytes(), message].concat();
    stream.write_all(&framed).await?;

    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;

    if is_response_to(&response, message, question_end) {
        Ok(response)
    } else {
        Err(ExchangeError::Malformed)
    }
}

async fn over_tls(
    upstream: &Upstream,
    client: &TlsClient,
    message: &[u8],
    question_end: usize,
) -> Result<Vec<u8>, ExchangeError> {
    let response = client.query(message, &upstream.metrics).await?;
    if is_response_to(&response, message, question_end) {
        Ok(response)
    } else {
        Err(ExchangeError::Malformed)
    }
}

/// Whether a message is a response with the ID and the question of `query`, whose question section ends at
/// `question_end`.
fn is_response_to(response: &[u8], query: &[u8], question_end: usize) -> bool {
    if response.len() < question_end {
        return false;
    }

    let has_same_id = response[..2] == query[..2];
    // QR is set, and the opcode is QUERY.
    let is_response = response[2] & 0xf8 == 0x80;
    let has_same_question = response[4..6] == query[4..6]
        && response[HEADER..question_end].eq_ignore_ascii_case(&query[HEADER..question_end]);
    has_same_id && is_response && has_same_question
}
