//! Parses queries.

use std::fmt;

use super::{ANCOUNT, ARCOUNT, HEADER, NSCOUNT, RecordType, UDP_MAX, UDP_PLAIN, u16_at};
use crate::name::{LABEL_MAX, NAME_MAX, fmt_wire};

/// Flag bits of the second header word.
pub(super) mod flags {
    pub(crate) const QR: u16 = 0x8000;
    pub(crate) const AA: u16 = 0x0400;
    pub(crate) const TC: u16 = 0x0200;
    pub(crate) const RD: u16 = 0x0100;
    pub(crate) const RA: u16 = 0x0080;
    pub(crate) const CD: u16 = 0x0010;
    pub(crate) const OPCODE: u16 = 0x7800;
}

/// A client's OPT record (RFC 6891).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edns {
    /// Longest message that the client accepts over UDP.
    pub payload: u16,
    pub dnssec_ok: bool,
    pub version: u8,
}

/// Why a message is not a valid query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The message is shorter than a header, or is a response: a reply could start a loop between two
    /// servers.
    Ignore,
    /// The message does not parse: FORMERR.
    Malformed,
    /// NOTIFY, UPDATE and other opcodes: NOTIMP.
    Opcode,
}

/// A message with one question, as all clients send.
pub struct Query<'a> {
    bytes: &'a [u8],
    lower: [u8; NAME_MAX],
    name_length: usize,
    pub record_type: RecordType,
    pub class: u16,
    pub edns: Option<Edns>,
}

impl<'a> Query<'a> {
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Refusal> {
        if bytes.len() < HEADER {
            return Err(Refusal::Ignore);
        }

        let flags = u16_at(bytes, 2).ok_or(Refusal::Ignore)?;
        if flags & flags::QR != 0 {
            return Err(Refusal::Ignore);
        }
        if flags & flags::OPCODE != 0 {
            return Err(Refusal::Opcode);
        }
        if u16_at(bytes, 4) != Some(1) {
            return Err(Refusal::Malformed);
        }

        let mut query = Self {
            bytes,
            lower: [0; NAME_MAX],
            name_length: 0,
            record_type: RecordType(0),
            class: 0,
            edns: None,
        };
        query.read_name()?;

        let at = HEADER + query.name_length;
        query.record_type = RecordType(u16_at(bytes, at).ok_or(Refusal::Malformed)?);
        query.class = u16_at(bytes, at + 2).ok_or(Refusal::Malformed)?;
        query.edns = read_edns(bytes, at + 4)?;
        Ok(query)
    }

    pub fn id(&self) -> u16 {
        u16_at(self.bytes, 0).unwrap_or_default()
    }

    /// The second word of the header.
    pub(super) fn flags(&self) -> u16 {
        u16_at(self.bytes, 2).unwrap_or_default()
    }

    /// Whether the client validates DNSSEC itself, and wants records that the upstream considers bogus.
    pub(crate) fn checking_disabled(&self) -> bool {
        self.flags() & flags::CD != 0
    }

    /// The name in wire format, lower case, with the root label.
    pub fn name(&self) -> &[u8] {
        &self.lower[..self.name_length]
    }

    /// The question section in the client's letter case, which the reply echoes.
    pub(crate) fn raw_question(&self) -> &'a [u8] {
        &self.bytes[HEADER..HEADER + self.name_length + 4]
    }

    /// Longest reply over UDP.
    pub fn udp_limit(&self) -> usize {
        self.edns.map_or(UDP_PLAIN, |edns| {
            usize::from(edns.payload).clamp(UDP_PLAIN, UDP_MAX)
        })
    }

    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Reads the question's name. It cannot be compressed, since no earlier name exists for a pointer to
    /// refer to.
    fn read_name(&mut self) -> Result<(), Refusal> {
        let mut at = 0;
        loop {
            let length = *self.bytes.get(HEADER + at).ok_or(Refusal::Malformed)?;
            let end = at + 1 + usize::from(length);
            if usize::from(length) > LABEL_MAX || end > NAME_MAX {
                return Err(Refusal::Malformed);
            }

            let label = self
                .bytes
                .get(HEADER + at..HEADER + end)
                .ok_or(Refusal::Malformed)?;
            let lower = &mut self.lower[at..end];
            lower.copy_from_slice(label);
            // Lowercasing does not change the length byte: it is below 64, and 'A' is 65.
            lower.make_ascii_lowercase();
            at = end;

            if length == 0 {
                self.name_length = at;
                return Ok(());
            }
        }
    }
}

impl fmt::Debug for Query<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_wire(self.name(), f)?;
        write!(f, " {} id {}", self.record_type, self.id())
    }
}

/// Finds the OPT record after the question. Skips other records, such as TSIG.
fn read_edns(bytes: &[u8], mut at: usize) -> Result<Option<Edns>, Refusal> {
    let count = [ANCOUNT, NSCOUNT, ARCOUNT]
        .into_iter()
        .map(|field| u16_at(bytes, field).map_or(0, usize::from))
        .sum::<usize>();

    let mut edns = None;
    for _ in 0..count {
        let owner = at;
        at = skip_name(bytes, at).ok_or(Refusal::Malformed)?;
        let fixed = bytes.get(at..at + 10).ok_or(Refusal::Malformed)?;
        let length = usize::from(u16::from_be_bytes([fixed[8], fixed[9]]));
        if RecordType(u16::from_be_bytes([fixed[0], fixed[1]])) == RecordType::OPT {
            if edns.is_some() || bytes[owner] != 0 {
                return Err(Refusal::Malformed);
            }
            edns = Some(Edns {
                payload: u16::from_be_bytes([fixed[2], fixed[3]]),
                version: fixed[5],
                dnssec_ok: fixed[6] & 0x80 != 0,
            });
        }

        at += 10 + length;
        if at > bytes.len() {
            return Err(Refusal::Malformed);
        }
    }

    Ok(edns)
}

/// The position after a name, compressed or not; `None` when it exceeds the message.
pub(super) fn skip_name(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *bytes.get(at)? {
            0 => return Some(at + 1),
            length if length & 0xc0 == 0xc0 && at + 2 <= bytes.len() => return Some(at + 2),
            length if length & 0xc0 != 0 => return None,
            length => at += 1 + usize::from(length),
        }
    }
}
