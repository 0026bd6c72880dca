//! The encoding of sled 0.34 (its `serialization.rs` and `pagecache/logger.rs`). Decoders return `None` for
//! invalid bytes.

use super::{Lsn, PageId, Record};

pub(crate) const SEGMENT_LEN: usize = 512 << 10;
pub(crate) const SEGMENT_LSNS: Lsn = SEGMENT_LEN as Lsn;
pub(crate) const SEGMENT_HEADER_LEN: usize = 20;
pub(crate) const MESSAGE_HEADER_MAX: usize = 32;
/// The last offset in a segment at which a message can begin.
pub(crate) const MESSAGE_START_MAX: usize = SEGMENT_LEN - MESSAGE_HEADER_MAX;
/// Longer bodies are blobs.
pub(crate) const INLINE_MAX: usize = SEGMENT_LEN / 4 - SEGMENT_HEADER_LEN - MESSAGE_HEADER_MAX;
/// The page that contains the root page of each tree.
pub(crate) const META_PAGE: PageId = 0;
/// The page of sled's id generator, which the store does not use.
pub(crate) const COUNTER_PAGE: PageId = 1;
pub(crate) const TREE_NAME: &[u8] = b"__sled__default";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Canceled = 1,
    /// Fills the rest of a segment.
    Padding,
    /// Begins a batch. The body is the LSN of the batch's last byte.
    Batch,
    Free,
    Counter,
    Meta,
    BlobMeta,
    Node,
    BlobNode,
    Link,
    BlobLink,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct SegmentHeader {
    pub(crate) lsn: Lsn,
    /// The log was on the disk up to here when the segment was begun.
    pub(crate) stable: Lsn,
}

/// A message whose checksum has not been verified.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Message<'a> {
    pub(crate) kind: Kind,
    /// The LSN of its segment, divided by the length of a segment.
    pub(crate) segment: u64,
    pub(crate) page: PageId,
    pub(crate) header: &'a [u8],
    pub(crate) body: &'a [u8],
}

/// A page of the tree, with the keys from `low` to below `high`. An empty `high` is no limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    /// The right sibling.
    pub(crate) next: Option<PageId>,
    /// The child that is being merged into its left sibling.
    pub(crate) merging_child: Option<PageId>,
    /// Whether this node is being merged into its left sibling.
    pub(crate) is_merging: bool,
    /// Keys on the disk, also those of links, omit this many bytes of `low`.
    pub(crate) prefix_len: usize,
    pub(crate) low: Vec<u8>,
    pub(crate) high: Vec<u8>,
    pub(crate) items: Items,
}

/// The content of a node, by complete keys in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Items {
    Leaf(Vec<(Vec<u8>, Record)>),
    Index(Vec<(Vec<u8>, PageId)>),
}

/// A change of a node. Keys lack the node's prefix.
#[derive(Debug)]
pub(crate) enum Link<'a> {
    Set(&'a [u8], Record),
    Delete(&'a [u8]),
    BeginChildMerge(PageId),
    EndChildMerge,
    BeginMerge,
}

/// The bytes that remain to be decoded.
#[derive(Debug)]
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl Kind {
    fn decode(byte: u8) -> Option<Self> {
        const ALL: [Kind; 11] = [
            Kind::Canceled,
            Kind::Padding,
            Kind::Batch,
            Kind::Free,
            Kind::Counter,
            Kind::Meta,
            Kind::BlobMeta,
            Kind::Node,
            Kind::BlobNode,
            Kind::Link,
            Kind::BlobLink,
        ];
        ALL.get(usize::from(byte.checked_sub(1)?)).copied()
    }

    /// Whether the body is the number of a blob.
    pub(crate) fn is_blob(self) -> bool {
        matches!(self, Self::BlobMeta | Self::BlobNode | Self::BlobLink)
    }
}

impl SegmentHeader {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (checksum, fields) = bytes.get(..SEGMENT_HEADER_LEN)?.split_first_chunk()?;
        let mut decoder = Decoder(fields);
        let header = Self {
            lsn: decoder.lsn()? ^ Lsn::MAX,
            stable: decoder.lsn()? ^ Lsn::MAX,
        };
        if u32::from_le_bytes(*checksum) != !crc32fast::hash(fields) {
            return None;
        }
        Some(header)
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let fields = [self.lsn, self.stable].map(|lsn| (lsn ^ Lsn::MAX).to_le_bytes());
        out.extend((!crc32fast::hash(fields.as_flattened())).to_le_bytes());
        out.extend(fields.as_flattened());
    }
}

impl<'a> Message<'a> {
    /// The message at the start of the bytes.
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let kind = Kind::decode(*bytes.get(4)?)?;
        let mut decoder = Decoder(&bytes[5..]);
        let len = decoder.varint()?;
        let segment = decoder.varint()?;
        let page = decoder.varint()?;

        Some(Self {
            kind,
            segment,
            page,
            header: &bytes[..bytes.len() - decoder.0.len()],
            body: decoder.take(usize::try_from(len).ok()?)?,
        })
    }

    pub(crate) fn encode(kind: Kind, segment: u64, page: PageId, body: &[u8], out: &mut Vec<u8>) {
        let mut fields = vec![kind as u8];
        for number in [body.len() as u64, segment, page] {
            put_varint(&mut fields, number);
        }
        out.extend(message_checksum(&fields, body).to_le_bytes());
        out.extend(fields);
        out.extend_from_slice(body);
    }

    pub(crate) fn len(&self) -> usize {
        self.header.len() + self.body.len()
    }

    /// The difference between the stored and the computed checksum; zero if the message is intact.
    pub(crate) fn syndrome(&self) -> u32 {
        let stored = self.header.first_chunk().copied().unwrap_or_default();
        u32::from_le_bytes(stored) ^ message_checksum(&self.header[4..], self.body)
    }
}

fn message_checksum(fields: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(body);
    hasher.update(fields);
    !hasher.finalize()
}

/// The body in a blob's file, which consists of a checksum, the kind and the body.
pub(crate) fn decode_blob(file: &[u8]) -> Option<&[u8]> {
    let (checksum, rest) = file.split_first_chunk()?;
    let body = rest.get(1..)?;
    if u32::from_le_bytes(*checksum) != crc32fast::hash(rest) {
        return None;
    }
    Some(body)
}

pub(crate) fn encode_blob(kind: Kind, body: &[u8]) -> Vec<u8> {
    let mut file = [&[0, 0, 0, 0, kind as u8], body].concat();
    let checksum = crc32fast::hash(&file[4..]);
    file[..4].copy_from_slice(&checksum.to_le_bytes());
    file
}

impl Node {
    pub(crate) fn new(low: Vec<u8>, following: Option<(Vec<u8>, PageId)>, items: Items) -> Self {
        let (high, next) = following.unzip();
        let high = high.unwrap_or_default();
        Self {
            next,
            merging_child: None,
            is_merging: false,
            prefix_len: prefix_len(&low, &high),
            low,
            high,
            items,
        }
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut decoder = Decoder(body);
        let next = non_zero(decoder.varint()?);
        let merging_child = non_zero(decoder.varint()?);
        let is_merging = decoder.byte()? != 0;
        let prefix_len = usize::from(decoder.byte()?);
        let low = decoder.bytes()?;
        let high = decoder.bytes()?;
        let prefix = low.get(..prefix_len)?;

        let is_leaf = decoder.byte()? == 0;
        let mut keys = Vec::new();
        for _ in 0..decoder.varint()? {
            keys.push([prefix, decoder.bytes()?].concat());
        }

        let items = if is_leaf {
            let records = keys
                .into_iter()
                .map(|key| Some((key, Record::decode(decoder.bytes()?)?)))
                .collect::<Option<_>>()?;
            Items::Leaf(records)
        } else {
            let children = keys
                .into_iter()
                .map(|key| Some((key, decoder.varint()?)))
                .collect::<Option<_>>()?;
            Items::Index(children)
        };

        Some(Self {
            next,
            merging_child,
            is_merging,
            prefix_len,
            low: low.to_vec(),
            high: high.to_vec(),
            items,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.next.unwrap_or(0));
        put_varint(&mut out, self.merging_child.unwrap_or(0));
        out.extend([u8::from(self.is_merging), self.prefix_len.to_le_bytes()[0]]);
        put_bytes(&mut out, &self.low);
        put_bytes(&mut out, &self.high);

        match &self.items {
            Items::Leaf(records) => {
                self.put_keys(&mut out, 0, records);
                for (_, record) in records {
                    put_bytes(&mut out, &record.encode());
                }
            }
            Items::Index(children) => {
                self.put_keys(&mut out, 1, children);
                for (_, page) in children {
                    put_varint(&mut out, *page);
                }
            }
        }

        out
    }

    fn put_keys<T>(&self, out: &mut Vec<u8>, tag: u8, items: &[(Vec<u8>, T)]) {
        out.push(tag);
        put_varint(out, items.len() as u64);
        for (key, _) in items {
            put_bytes(out, &key[self.prefix_len..]);
        }
    }
}

/// A node encodes the absence of a page as 0.
fn non_zero(page: PageId) -> Option<PageId> {
    if page == 0 { None } else { Some(page) }
}

/// The length of the prefix that the keys of a node with these bounds omit.
pub(crate) fn prefix_len(low: &[u8], high: &[u8]) -> usize {
    low.iter()
        .zip(high)
        .take_while(|(low, high)| low == high)
        .take(u8::MAX.into())
        .count()
}

impl<'a> Link<'a> {
    pub(crate) fn decode(body: &'a [u8]) -> Option<Self> {
        let mut decoder = Decoder(body);
        Some(match decoder.byte()? {
            0 => Self::Set(decoder.bytes()?, Record::decode(decoder.bytes()?)?),
            1 => Self::Delete(decoder.bytes()?),
            2 => Self::BeginChildMerge(decoder.varint()?),
            3 => Self::EndChildMerge,
            4 => Self::BeginMerge,
            _ => return None,
        })
    }
}

impl<'a> Decoder<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    pub(crate) fn lsn(&mut self) -> Option<Lsn> {
        Some(Lsn::from_le_bytes(*self.take(8)?.first_chunk()?))
    }

    pub(crate) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        self.take(len)
    }

    pub(crate) fn varint(&mut self) -> Option<u64> {
        let first = self.byte()?;
        Some(match first {
            0..=240 => first.into(),
            241..=248 => 240 + u64::from(u16::from_be_bytes([first - 241, self.byte()?])),
            249 => 2288 + u64::from(u16::from_be_bytes([self.byte()?, self.byte()?])),
            _ => {
                let len = usize::from(first - 247);
                let mut number = [0; 8];
                number[..len].copy_from_slice(self.take(len)?);
                u64::from_le_bytes(number)
            }
        })
    }
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub(crate) fn put_varint(out: &mut Vec<u8>, number: u64) {
    match number {
        0..=240 => out.push(number.to_le_bytes()[0]),
        241..=2287 => {
            let [low, high, ..] = (number - 240).to_le_bytes();
            out.extend([241 + high, low]);
        }
        2288..=67_823 => {
            let [low, high, ..] = (number - 2288).to_le_bytes();
            out.extend([249, high, low]);
        }
        _ => {
            let len = (8 - number.leading_zeros() / 8).to_le_bytes()[0];
            out.push(247 + len);
            out.extend(&number.to_le_bytes()[..len.into()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn varints_round_trip(number: u64, shift in 0..64_u32) {
            for number in [number >> shift, 240, 241, 2287, 2288, 67_823, 67_824] {
                let mut bytes = Vec::new();
                put_varint(&mut bytes, number);
                let mut decoder = Decoder(&bytes);
                prop_assert_eq!(decoder.varint(), Some(number));
                prop_assert!(decoder.0.is_empty());
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(
            bytes in prop::collection::vec(prop_oneof![0..12_u8, any::<u8>()], 0..64),
        ) {
            _ = Message::decode(&bytes).map(|message| message.syndrome());
            _ = Node::decode(&bytes);
            _ = Link::decode(&bytes);
            _ = decode_blob(&bytes);
            _ = SegmentHeader::decode(&bytes);
        }
    }
}
