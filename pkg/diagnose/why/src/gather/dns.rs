//! Queries the node's DNS server.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::observations::DnsAnswer;
use crate::trace::DnsExpected;
use crate::walk::unspecified;

pub(super) const PORT: u16 = 53;
/// The query timeout. A server on this node responds in less than a millisecond.
const TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const TIMED_OUT: &str = "timed out";
const ATTEMPTS: usize = 2;
/// The maximum size of a UDP response without EDNS.
pub(super) const RESPONSE_BYTES_MAX: usize = 1232;

/// Queries the addresses of both families, from the network namespace of the calling thread.
pub fn resolve(server: IpAddr, expected: &DnsExpected) -> DnsAnswer {
    let mut found = Vec::new();
    for kind in [RecordType::A, RecordType::AAAA] {
        match query_records(SocketAddr::new(server, PORT), &expected.name, kind) {
            Ok(addresses) => found.extend(addresses),
            // Some upstream resolvers fail only for AAAA, and clients then use the other addresses.
            Err(_) if expected.addresses.is_empty() && !found.is_empty() => {}
            Err(error) => {
                let why = match error.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => TIMED_OUT.to_string(),
                    io::ErrorKind::ConnectionRefused => "nothing is listening".to_string(),
                    _ => error.to_string(),
                };
                return DnsAnswer::Silent { server, why };
            }
        }
    }

    // Servers rotate addresses, so sort them in the expected order.
    found.sort_by_key(|ip| expected.addresses.iter().position(|address| address == ip));
    DnsAnswer::Answered(found)
}

/// Queries the records of one type. An error of the kind `Unsupported` means that the server refuses the
/// name.
pub(super) fn query_records(server: SocketAddr, name: &str, kind: RecordType) -> io::Result<Vec<IpAddr>> {
    let socket = UdpSocket::bind(SocketAddr::new(unspecified(server.ip()), 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;

    let query = encode_query(name, kind)?;
    let mut response = [0; RESPONSE_BYTES_MAX];
    for attempt in 1..=ATTEMPTS {
        socket.send(&query)?;
        match socket.recv(&mut response) {
            Ok(length) => return parse_response(response.get(..length).unwrap_or_default()),
            Err(error) if attempt == ATTEMPTS => return Err(error),
            Err(_) => {}
        }
    }

    Ok(Vec::new())
}

pub(super) fn encode_query(name: &str, kind: RecordType) -> io::Result<Vec<u8>> {
    let name = Name::from_ascii(format!("{name}.")).map_err(io::Error::other)?;
    // Each socket is used for one name, so the ID does not matter.
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name, kind));
    message.to_vec().map_err(io::Error::other)
}

pub(super) fn parse_response(bytes: &[u8]) -> io::Result<Vec<IpAddr>> {
    let response = Message::from_vec(bytes).map_err(io::Error::other)?;
    match response.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => {}
        code @ ResponseCode::Refused => {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                format!("it returned {code}"),
            ));
        }
        code => return Err(io::Error::other(format!("it returned {code}"))),
    }

    let addresses = response.answers.iter().filter_map(|record| match &record.data {
        RData::A(a) => Some(IpAddr::V4(a.0)),
        RData::AAAA(a) => Some(IpAddr::V6(a.0)),
        _ => None,
    });
    Ok(addresses.collect())
}
