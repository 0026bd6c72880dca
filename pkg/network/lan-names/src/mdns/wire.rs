//! Reads mDNS messages, and packs records into them.

use std::net::IpAddr;

use hickory_proto::op::{Header, Message, Query};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, BinEncodable as _};

/// The size up to which messages are filled. It avoids fragmentation on every link.
const PACKET_SIZE_MAX: usize = 1232;

/// Reads a message, but decodes only the data of addresses. Devices send records that a DNS library rejects,
/// such as empty TXT records, and those must not hide the others (RFC 6762, section 6.1). A message that is
/// cut off yields the records before the cut.
pub(crate) fn parse(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let mut message = Message::new(metadata.id, metadata.message_type, metadata.op_code);
    message.metadata = metadata;

    for _ in 0..counts.queries {
        message.queries.push(Query::read(&mut decoder).ok()?);
    }

    let sections = [
        (counts.answers, &mut message.answers),
        (counts.authorities, &mut message.authorities),
        (counts.additionals, &mut message.additionals),
    ];
    'sections: for (count, records) in sections {
        for _ in 0..count {
            let Some(record) = read_record(&mut decoder) else {
                break 'sections;
            };
            records.push(record);
        }
    }

    Some(message)
}

fn read_record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    let name = Name::read(decoder).ok()?;
    let record_type = RecordType::from(decoder.read_u16().ok()?.unverified());
    let class = DNSClass::from(decoder.read_u16().ok()?.unverified());
    let ttl = decoder.read_u32().ok()?.unverified();
    let length = decoder.read_u16().ok()?.unverified();
    let bytes = decoder.read_slice(length.into()).ok()?.unverified();

    let address = match record_type {
        RecordType::A => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        RecordType::AAAA => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    };
    let data = match address {
        Some(address) => RData::from(address),
        None => RData::Unknown {
            code: record_type,
            rdata: NULL::new(),
        },
    };

    let mut record = Record::from_rdata(name, ttl, data);
    record.dns_class = class;
    Some(record)
}

/// Combines the messages of single names into few packets.
#[derive(Default)]
pub(super) struct Packets {
    messages: Vec<Message>,
    /// An upper bound of the size of the last message.
    last_size: usize,
}

impl Packets {
    pub(super) fn count(&self) -> usize {
        self.messages.len()
    }

    /// Adds the records to the last packet, or starts another.
    pub(super) fn push(&mut self, message: Message) {
        let size = message.to_bytes().map_or(PACKET_SIZE_MAX, |bytes| bytes.len());
        match self.messages.last_mut() {
            Some(last)
                if last.metadata.message_type == message.metadata.message_type
                    && self.last_size + size <= PACKET_SIZE_MAX =>
            {
                last.queries.extend(message.queries);
                last.answers.extend(message.answers);
                last.authorities.extend(message.authorities);
                last.additionals.extend(message.additionals);
                self.last_size += size;
            }
            _ => {
                self.messages.push(message);
                self.last_size = size;
            }
        }
    }

    pub(super) fn into_messages(self) -> Vec<Message> {
        self.messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_or_truncated_record_does_not_hide_an_address() {
        let header = b"\0\0\x84\0\0\0\0\x03\0\0\0\0";
        let empty_txt = b"\x01x\x05local\0\0\x10\x80\x01\0\0\0\x78\0\0";
        let address = b"\x01y\xc0\x0e\0\x01\x80\x01\0\0\0\x78\0\x04\x0a\0\0\x07";
        let truncated = b"\x01z\xc0\x0e\0\x01";

        let message = parse(&[&header[..], empty_txt, address, truncated].concat()).unwrap();
        assert_eq!(message.answers.len(), 2);
        assert_eq!(message.answers[1].name.to_ascii(), "y.local.");
        assert_eq!(message.answers[1].data.ip_addr(), Some([10, 0, 0, 7].into()));
    }
}
