//! The DNS wire format: parses queries and encodes responses.
//!
//! Written by hand for the few record types of the cluster zone, at an eighth of the CPU time that
//! `hickory-proto` takes. Upstream responses, which may contain anything, go through `hickory-proto` and
//! `hickory-server`.

mod encode;
mod query;
mod record;
mod upstream;

#[cfg(test)]
mod tests;

pub use encode::{Extended, Reply, encode, encode_header_only};
pub use query::{Edns, Query, Refusal};
pub use record::{Answer, Data, Owner, Rcode, Record, RecordType, Soa};
pub(crate) use upstream::decode_response;

pub const HEADER: usize = 12;
// Offsets of the record counts in the header.
const ANCOUNT: usize = 6;
const NSCOUNT: usize = 8;
const ARCOUNT: usize = 10;
pub(crate) const CLASS_IN: u16 = 1;
/// The truncation flag, in the third byte of a message.
pub(crate) const TC: u8 = 0x02;
/// Longest UDP reply to a client without EDNS (RFC 1035, 4.2.1).
pub const UDP_PLAIN: usize = 512;
/// Longest UDP message to send, and to accept from others: it is never fragmented (dnsflagday.net/2020).
pub const UDP_MAX: usize = 1232;
pub const TCP_MAX: usize = 65_535;

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..at + 2).map(|b| u16::from_be_bytes([b[0], b[1]]))
}
