//! Encodes answers.

use std::collections::HashMap;

use super::query::flags;
use super::{
    ANCOUNT, ARCOUNT, Answer, Data, HEADER, NSCOUNT, Owner, Query, Rcode, Record, RecordType, Soa, UDP_MAX,
};
use crate::name::Name;

/// An extended DNS error (RFC 8914): the reason for a failure in readable form. Only clients with EDNS
/// receive it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extended {
    pub code: u16,
    pub text: &'static str,
}

#[derive(Debug, Clone, Copy)]
pub struct Reply<'a> {
    pub answer: &'a Answer,
    pub extended: Option<&'a Extended>,
}

/// Encodes the reply to a query into `out`, in at most `limit` bytes. Records that do not fit are omitted,
/// which sets the truncation flag unless only additional records are missing.
pub fn encode(query: &Query<'_>, reply: Reply<'_>, limit: usize, out: &mut Vec<u8>) {
    let Reply { answer, extended } = reply;
    begin(query.id(), query.flags(), answer.rcode, out);
    if answer.authoritative {
        out[2] |= (flags::AA >> 8) as u8;
    }

    // Set QDCOUNT to 1.
    out[5] = 1;
    out.extend_from_slice(query.raw_question());

    let opt = query
        .edns
        .map(|edns| opt_record(answer.rcode, edns.dnssec_ok, extended));
    let records_limit = limit.saturating_sub(opt.as_ref().map_or(0, Vec::len));

    let mut writer = Writer {
        out,
        question: query.name(),
        written: HashMap::new(),
    };
    let mut is_full = false;
    let sections = [
        (ANCOUNT, &answer.records),
        (NSCOUNT, &answer.authority),
        (ARCOUNT, &answer.additional),
    ];

    for (field, records) in sections {
        let mut count = 0_u16;
        for record in records {
            if is_full {
                break;
            }

            let start = writer.out.len();
            writer.record(record);
            if writer.out.len() > records_limit || count == u16::MAX - 1 {
                writer.out.truncate(start);
                is_full = true;
                if field != ARCOUNT {
                    writer.out[2] |= (flags::TC >> 8) as u8;
                }
            } else {
                count += 1;
            }
        }
        writer.out[field..field + 2].copy_from_slice(&count.to_be_bytes());
    }

    if let Some(opt) = opt {
        append_opt(&opt, out);
    }
}

/// Encodes the reply to a message that does not parse: a header without a question.
pub fn encode_header_only(message: &[u8], rcode: Rcode, out: &mut Vec<u8>) {
    let id = super::u16_at(message, 0).unwrap_or_default();
    let query_flags = super::u16_at(message, 2).unwrap_or_default();
    begin(id, query_flags, rcode, out);
}

/// The OPT record of a reply.
fn opt_record(rcode: Rcode, dnssec_ok: bool, extended: Option<&Extended>) -> Vec<u8> {
    let extended_rcode = (rcode as u8) >> 4;
    let flags = if dnssec_ok { 0x80 } else { 0 };

    let mut opt = vec![0, 0, RecordType::OPT.0 as u8];
    opt.extend_from_slice(&(UDP_MAX as u16).to_be_bytes());
    opt.extend_from_slice(&[extended_rcode, 0, flags, 0]);

    match extended {
        None => opt.extend_from_slice(&[0, 0]),
        Some(Extended { code, text }) => {
            let length = text.len() as u16 + 2;
            opt.extend_from_slice(&(length + 4).to_be_bytes());
            // The option code of extended errors.
            opt.extend_from_slice(&[0, 15]);
            opt.extend_from_slice(&length.to_be_bytes());
            opt.extend_from_slice(&code.to_be_bytes());
            opt.extend_from_slice(text.as_bytes());
        }
    }

    opt
}

/// Appends an OPT record to a message.
fn append_opt(opt: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(opt);
    let additional = u16::from_be_bytes([out[ARCOUNT], out[ARCOUNT + 1]]) + 1;
    out[ARCOUNT..ARCOUNT + 2].copy_from_slice(&additional.to_be_bytes());
}

/// Starts a reply to a message with this ID and these flags. All counts are zero.
fn begin(id: u16, query_flags: u16, rcode: Rcode, out: &mut Vec<u8>) {
    let echoed = query_flags & (flags::OPCODE | flags::RD | flags::CD);
    let word = flags::QR | flags::RA | echoed | u16::from(rcode as u8 & 0xf);

    out.clear();
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(&word.to_be_bytes());
    out.extend_from_slice(&[0; HEADER - 4]);
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    question: &'a [u8],
    /// Offsets of names that are not a suffix of the question. For nearly all answers it stays empty and does
    /// not allocate.
    written: HashMap<Vec<u8>, u16>,
}

impl Writer<'_> {
    fn record(&mut self, record: &Record) {
        match &record.owner {
            Owner::Question => self.out.extend_from_slice(&[0xc0, HEADER as u8]),
            Owner::Name(name) => self.name(name),
        }

        self.out
            .extend_from_slice(&record.data.record_type().0.to_be_bytes());
        self.out.extend_from_slice(&[0, 1]);
        self.out.extend_from_slice(&record.ttl.to_be_bytes());

        let length_at = self.out.len();
        self.out.extend_from_slice(&[0, 0]);

        match &record.data {
            Data::A(ip) => self.out.extend_from_slice(&ip.octets()),
            Data::Aaaa(ip) => self.out.extend_from_slice(&ip.octets()),
            Data::Cname(name) | Data::Ptr(name) | Data::Ns(name) => self.name(name),

            Data::Srv { weight, port, target } => {
                for word in [0, *weight, *port] {
                    self.out.extend_from_slice(&word.to_be_bytes());
                }
                // The SRV target is never compressed (RFC 2782), but later names may point to it.
                self.record_offset(target.wire(), self.out.len());
                self.out.extend_from_slice(target.wire());
            }

            Data::Txt(text) => {
                self.out.push(text.len() as u8);
                self.out.extend_from_slice(text.as_bytes());
            }

            Data::Soa(soa) => self.soa(soa),
        }

        let length = (self.out.len() - length_at - 2) as u16;
        self.out[length_at..length_at + 2].copy_from_slice(&length.to_be_bytes());
    }

    fn soa(&mut self, soa: &Soa) {
        // No record follows a SOA, so its names need no offsets.
        self.name_unrecorded(&soa.server);
        self.name_unrecorded(&soa.mailbox);

        let [refresh, retry, expire] = Soa::TIMES;
        for number in [soa.serial, refresh, retry, expire, soa.minimum] {
            self.out.extend_from_slice(&number.to_be_bytes());
        }
    }

    /// Writes a name. A suffix that is already in the message becomes a compression pointer.
    fn name(&mut self, name: &Name) {
        let start = self.out.len();
        let new = self.name_unrecorded(name);

        let wire = name.wire();
        let mut at = 0;
        while at < new {
            self.record_offset(&wire[at..], start + at);
            at += 1 + usize::from(wire[at]);
        }
    }

    /// Like [`name`](Self::name), without recording the offset. Returns the number of bytes before the
    /// pointer.
    fn name_unrecorded(&mut self, name: &Name) -> usize {
        let wire = name.wire();
        let mut at = 0;
        while wire[at] != 0 {
            let rest = &wire[at..];
            if let Some(offset) = self
                .offset_in_question(rest)
                .or_else(|| self.written.get(rest).copied())
            {
                self.out.extend_from_slice(&wire[..at]);
                self.out.extend_from_slice(&(offset | 0xc000).to_be_bytes());
                return at;
            }
            at += 1 + usize::from(wire[at]);
        }

        self.out.extend_from_slice(wire);
        at
    }

    /// Records the offset of an uncompressed name, for later compression pointers.
    fn record_offset(&mut self, wire: &[u8], offset: usize) {
        if offset < 0x4000 && !self.written.contains_key(wire) {
            self.written.insert(wire.to_vec(), offset as u16);
        }
    }

    /// Offset of the name as a suffix of the question.
    fn offset_in_question(&self, wire: &[u8]) -> Option<u16> {
        let start = self.question.len().checked_sub(wire.len())?;
        if &self.question[start..] != wire {
            return None;
        }

        // The bytes are equal, but it is the same name only if a label begins there.
        let mut at = 0;
        while at < start {
            at += 1 + usize::from(self.question[at]);
        }

        if at == start {
            Some((HEADER + start) as u16)
        } else {
            None
        }
    }
}
