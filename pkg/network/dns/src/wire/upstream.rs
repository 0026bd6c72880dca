//! Decodes the responses of upstreams, but not the data of their DNSSEC records.
//!
//! Cargo enables hickory's DNSSEC feature for all crates if one needs it. `Message::from_vec` then rejects a
//! whole message for an unknown flag in one record, and expands each NSEC bitmap into a set of up to 65,536
//! types. A forwarder must pass these records on unchanged, whichever build it is part of.

use hickory_proto::op::{Edns, Header, Message};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

use super::query::skip_name;
use super::u16_at;

/// Returns `None` if the message is malformed.
pub(crate) fn decode_response(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let mut message = Message::response(metadata.id, metadata.op_code);
    message.metadata = metadata;
    message.queries = Message::read_queries(&mut decoder, counts.queries.into()).ok()?;

    for (count, section) in [
        (counts.answers, &mut message.answers),
        (counts.authorities, &mut message.authorities),
    ] {
        for _ in 0..count {
            let record = read_record(bytes, &mut decoder)?;
            if matches!(
                record.record_type(),
                RecordType::OPT | RecordType::SIG | RecordType::TSIG
            ) {
                return None;
            }
            section.push(record);
        }
    }

    for _ in 0..counts.additionals {
        let record = read_record(bytes, &mut decoder)?;
        match record.record_type() {
            RecordType::OPT if message.edns.is_some() => return None,
            RecordType::OPT => {
                let edns = message.edns.insert(Edns::from(&record));
                message.metadata.merge_response_code(edns.rcode_high());
            }
            // It signs one exchange, so no client could verify it.
            RecordType::TSIG => {}
            _ => message.additionals.push(record),
        }
    }
    Some(message)
}

fn read_record(bytes: &[u8], decoder: &mut BinDecoder<'_>) -> Option<Record> {
    // The name is followed by the type, class, TTL and length.
    let fields = skip_name(bytes, decoder.index())?;
    let code = RecordType::from(u16_at(bytes, fields)?);
    if u16_at(bytes, fields + 8)? == 0 && code != RecordType::OPT {
        return None;
    }
    if !code.is_dnssec() {
        return Record::read(decoder).ok();
    }

    let name = Name::read(decoder).ok()?;
    RecordType::read(decoder).ok()?;
    let class = DNSClass::read(decoder).ok()?;
    let ttl = decoder.read_u32().ok()?.unverified();
    let length = decoder.read_u16().ok()?.unverified();
    let rdata = NULL::with(decoder.read_vec(length.into()).ok()?.unverified());

    let mut record = Record::from_rdata(name, ttl, RData::Unknown { code, rdata });
    record.dns_class = class;
    Some(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_records_are_decoded_and_rejected_as_by_hickory() {
        let message = b"\0\x07\x81\x80\0\x01\0\x01\0\x01\0\x02\x01a\0\0\x01\0\x01\
            \xc0\x0c\0\x05\0\x01\0\0\0\x3c\0\x04\x01b\xc0\x0c\
            \0\0\x02\0\x01\0\0\0\x3c\0\x02\xc0\x0c\
            \0\0\x01\0\x01\0\0\0\x3c\0\x04\x0a\0\0\0\
            \0\0\x29\x04\xd0\0\0\x80\0\0\0";
        assert!(decode_response(message).is_some());

        for index in 0..message.len() {
            assert_eq!(decode_response(&message[..index]), None);
            for byte in [0, 1, 2, 0x29, 0xc0, 0xff] {
                let mut changed = *message;
                changed[index] = byte;
                assert_eq!(
                    decode_response(&changed),
                    Message::from_vec(&changed).ok(),
                    "{index} {byte}"
                );
            }
        }
    }
}
