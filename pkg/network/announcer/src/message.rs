//! The heartbeat protocol, over UDP.
//!
//! A datagram has: `svca`, a version byte, a kind byte, the sender's name (length byte first), its
//! incarnation and the number of the message (8 bytes each), the body, and the first 16 bytes of an
//! HMAC-SHA256 over everything before. Numbers are big-endian. Each datagram contains the whole state, so any
//! of them may be lost.
//!
//! The key of the HMAC is an operator's, or empty. Messages are signed with the cluster's own key in another
//! way (`signature`).

use std::collections::BTreeSet;
use std::net::IpAddr;

use ring::hmac;
use sha2::{Digest, Sha256};
use svcnet_netlink::packet::Mac;

use crate::holdings::{HoldingsChunk, Priority, Rank};

const MAGIC: &[u8; 4] = b"svca";
const VERSION: u8 = 1;
const KIND_HEARTBEAT: u8 = 0;
const KIND_CHUNK: u8 = 1;
const KIND_HOLDINGS: u8 = 2;
pub(crate) const TAG_LENGTH: usize = 16;
/// The minimum MTU of IPv6 without headers, so that datagrams are never fragmented.
pub(crate) const DATAGRAM_LENGTH_MAX: usize = 1232;
/// Maximum number of addresses in one chunk. With 17 bytes each, the datagram stays below its limit.
const CHUNK_ADDRESSES: usize = 50;
/// Maximum number of link addresses in one heartbeat.
pub(crate) const MACS_MAX: usize = 64;
/// The prefix of the link addresses that encode a [`ReceiverHealth`]: the "group" and "locally administered"
/// bits, which no link has, followed by an `n`. Earlier releases ignore these addresses.
const HEALTH_MARK: [u8; 2] = [0x03, b'n'];
pub(crate) const HEALTH_MACS: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    /// The sender.
    pub(crate) node: Box<str>,
    /// Increases with each restart of the sender.
    pub(crate) incarnation: u64,
    /// Increases with each message of an incarnation.
    pub(crate) sequence: u64,
    pub(crate) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Body {
    Heartbeat(Heartbeat),
    Chunk(CandidateChunk),
    /// A chunk of holdings. Earlier releases do not decode it.
    Holdings(HoldingsChunk),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    pub(crate) phase: Phase,
    /// Version of the list of addresses that the sender is a candidate for.
    pub(crate) list: u64,
    /// Version of the receiver's list that the sender knows.
    pub(crate) known_list: u64,
    /// Link addresses of the sender, to distinguish ARP replies of nodes from those of other hosts.
    pub(crate) macs: Vec<Mac>,
    /// The sender's view of the receiver's Node. Without it, a node that cannot reach the API server would
    /// not learn that it is considered down.
    pub(crate) receiver: Option<ReceiverHealth>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReceiverHealth {
    pub(crate) is_ready: bool,
    /// A resource version of the Node with this state. It has 63 bits.
    pub(crate) revision: u64,
}

/// A chunk of the list of addresses that the sender is a candidate for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CandidateChunk {
    pub(crate) version: u64,
    pub(crate) index: u16,
    pub(crate) count: u16,
    pub(crate) addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The node is listening, and cannot be elected yet.
    Settling,
    Active,
}

/// The addresses that an announcer is a candidate for. Equal lists have the same version on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CandidateList {
    version: u64,
    addresses: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("unknown protocol")]
    UnknownProtocol,
    #[error("authentication failed")]
    Authentication,
    #[error("truncated or malformed")]
    InvalidContent,
}

impl DecodeError {
    /// The label in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::UnknownProtocol => "foreign",
            Self::Authentication => "authentication",
            Self::InvalidContent => "content",
        }
    }
}

impl CandidateList {
    pub(crate) fn new(addresses: BTreeSet<IpAddr>) -> Self {
        let mut digest = Sha256::new();
        for address in &addresses {
            digest.update(address_bytes(*address));
        }

        let [a, b, c, d, e, f, g, h, ..] = <[u8; 32]>::from(digest.finalize());
        Self {
            version: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
            addresses,
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// Splits the list into chunks; even an empty list has one.
    pub(crate) fn chunks(&self) -> Vec<CandidateChunk> {
        let all: Vec<IpAddr> = self.addresses.iter().copied().collect();
        let mut chunks: Vec<Vec<IpAddr>> = all.chunks(CHUNK_ADDRESSES).map(<[IpAddr]>::to_vec).collect();
        if chunks.is_empty() {
            chunks.push(Vec::new());
        }

        // 65,535 chunks are three million addresses: more than ARP could ever announce.
        let count = u16::try_from(chunks.len()).unwrap_or(u16::MAX);
        (0..count)
            .zip(chunks)
            .map(|(index, addresses)| CandidateChunk {
                version: self.version,
                index,
                count,
                addresses,
            })
            .collect()
    }
}

impl Message {
    pub(crate) fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut data = Vec::with_capacity(DATAGRAM_LENGTH_MAX);
        data.extend(MAGIC);
        data.push(VERSION);
        data.push(match self.body {
            Body::Heartbeat(_) => KIND_HEARTBEAT,
            Body::Chunk(_) => KIND_CHUNK,
            Body::Holdings(_) => KIND_HOLDINGS,
        });

        // Names of nodes are at most 253 bytes long.
        data.push(u8::try_from(self.node.len()).unwrap_or(u8::MAX));
        data.extend(self.node.bytes().take(usize::from(u8::MAX)));
        data.extend(self.incarnation.to_be_bytes());
        data.extend(self.sequence.to_be_bytes());

        match &self.body {
            Body::Heartbeat(heartbeat) => {
                data.push(heartbeat.phase.code());
                data.extend(heartbeat.list.to_be_bytes());
                data.extend(heartbeat.known_list.to_be_bytes());

                let macs: Vec<Mac> = heartbeat
                    .receiver
                    .into_iter()
                    .flat_map(ReceiverHealth::macs)
                    .chain(heartbeat.macs.iter().copied())
                    .take(MACS_MAX)
                    .collect();
                data.push(u8::try_from(macs.len()).unwrap_or(u8::MAX));
                data.extend(macs.iter().flatten());
            }

            Body::Chunk(chunk) => {
                data.extend(chunk.version.to_be_bytes());
                data.extend(chunk.index.to_be_bytes());
                data.extend(chunk.count.to_be_bytes());
                data.push(u8::try_from(chunk.addresses.len()).unwrap_or(u8::MAX));
                data.extend(chunk.addresses.iter().flat_map(|a| address_bytes(*a)));
            }

            Body::Holdings(chunk) => {
                data.extend(chunk.version.to_be_bytes());
                data.extend(chunk.index.to_be_bytes());
                data.extend(chunk.count.to_be_bytes());
                data.push(u8::try_from(chunk.entries.len()).unwrap_or(u8::MAX));
                for (address, rank) in &chunk.entries {
                    data.extend(address_bytes(*address));
                    data.push(rank.priority.code());
                    data.extend(rank.term.to_be_bytes());
                }
            }
        }

        data.extend(tag(key, &data));
        data
    }

    pub(crate) fn decode(data: &[u8], key: &[u8]) -> Result<Self, DecodeError> {
        if !data.starts_with(MAGIC) || data.get(MAGIC.len()) != Some(&VERSION) {
            return Err(DecodeError::UnknownProtocol);
        }

        let end = data
            .len()
            .checked_sub(TAG_LENGTH)
            .ok_or(DecodeError::InvalidContent)?;
        let (signed, found) = data.split_at(end);
        if !constant_time_eq(&tag(key, signed), found) {
            return Err(DecodeError::Authentication);
        }

        let mut reader = Reader(&signed[(MAGIC.len() + 1).min(signed.len())..]);
        let message = reader.message().ok_or(DecodeError::InvalidContent)?;
        if reader.0.is_empty() {
            Ok(message)
        } else {
            Err(DecodeError::InvalidContent)
        }
    }
}

impl ReceiverHealth {
    fn macs(self) -> [Mac; HEALTH_MACS] {
        let bits = self.revision << 1 | u64::from(self.is_ready);
        let [a, b, c, d, e, f, g, h] = bits.to_be_bytes();
        let [first, second] = HEALTH_MARK;
        [[first, second, a, b, c, d], [first, second, e, f, g, h]]
    }

    /// Removes the encoded health from the start of the link addresses, and decodes it.
    fn take(macs: &mut Vec<Mac>) -> Option<Self> {
        let (pair, _) = macs.split_first_chunk::<HEALTH_MACS>()?;
        if !pair.iter().all(|mac| mac.starts_with(&HEALTH_MARK)) {
            return None;
        }

        let [high, low] = pair.map(|[_, _, a, b, c, d]| u32::from_be_bytes([a, b, c, d]));
        let bits = u64::from(high) << 32 | u64::from(low);
        macs.drain(..HEALTH_MACS);
        Some(Self {
            is_ready: bits & 1 == 1,
            revision: bits >> 1,
        })
    }
}

impl Phase {
    fn code(self) -> u8 {
        match self {
            Self::Settling => 0,
            Self::Active => 1,
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn byte(&mut self) -> Option<u8> {
        self.bytes::<1>().map(|[byte]| byte)
    }

    fn message(&mut self) -> Option<Message> {
        let kind = self.byte()?;
        let length = usize::from(self.byte()?);
        let name = self.0.get(..length)?;
        let node = std::str::from_utf8(name).ok()?.into();
        self.0 = &self.0[length..];

        Some(Message {
            node,
            incarnation: u64::from_be_bytes(self.bytes()?),
            sequence: u64::from_be_bytes(self.bytes()?),
            body: match kind {
                KIND_HEARTBEAT => Body::Heartbeat(self.heartbeat()?),
                KIND_CHUNK => Body::Chunk(self.chunk()?),
                KIND_HOLDINGS => Body::Holdings(self.holdings()?),
                _ => return None,
            },
        })
    }

    fn heartbeat(&mut self) -> Option<Heartbeat> {
        let phase = match self.byte()? {
            0 => Phase::Settling,
            1 => Phase::Active,
            _ => return None,
        };

        let list = u64::from_be_bytes(self.bytes()?);
        let known_list = u64::from_be_bytes(self.bytes()?);
        let count = self.byte()?;
        let mut macs: Vec<Mac> = (0..count).map(|_| self.bytes()).collect::<Option<_>>()?;

        Some(Heartbeat {
            phase,
            list,
            known_list,
            receiver: ReceiverHealth::take(&mut macs),
            macs,
        })
    }

    fn chunk(&mut self) -> Option<CandidateChunk> {
        let version = u64::from_be_bytes(self.bytes()?);
        let index = u16::from_be_bytes(self.bytes()?);
        let count = u16::from_be_bytes(self.bytes()?);
        if index >= count {
            return None;
        }

        let length = self.byte()?;
        let addresses = (0..length).map(|_| self.address()).collect::<Option<_>>()?;
        Some(CandidateChunk {
            version,
            index,
            count,
            addresses,
        })
    }

    fn holdings(&mut self) -> Option<HoldingsChunk> {
        let version = u32::from_be_bytes(self.bytes()?);
        let index = u16::from_be_bytes(self.bytes()?);
        let count = u16::from_be_bytes(self.bytes()?);

        if index >= count {
            return None;
        }

        let mut entries = Vec::new();
        for _ in 0..self.byte()? {
            let address = self.address()?;
            let priority = Priority::from_code(self.byte()?)?;
            let term = u32::from_be_bytes(self.bytes()?);
            entries.push((address, Rank { priority, term }));
        }

        Some(HoldingsChunk {
            version,
            index,
            count,
            entries,
        })
    }

    fn address(&mut self) -> Option<IpAddr> {
        match self.byte()? {
            4 => self.bytes::<4>().map(IpAddr::from),
            6 => self.bytes::<16>().map(IpAddr::from),
            _ => None,
        }
    }
}

fn address_bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => [4].into_iter().chain(v4.octets()).collect(),
        IpAddr::V6(v6) => [6].into_iter().chain(v6.octets()).collect(),
    }
}

/// HMAC-SHA256, truncated to 16 bytes as in RFC 4868.
pub(crate) fn tag(key: &[u8], data: &[u8]) -> [u8; TAG_LENGTH] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
    std::array::from_fn(|i| tag.as_ref()[i])
}

pub(crate) fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(body: Body) -> Message {
        Message {
            node: "n1".into(),
            incarnation: 7,
            sequence: 8,
            body,
        }
    }

    fn heartbeat() -> Message {
        message(Body::Heartbeat(Heartbeat {
            phase: Phase::Active,
            list: 3,
            known_list: 4,
            macs: vec![[2, 0, 0, 0, 0, 1]],
            receiver: Some(ReceiverHealth {
                is_ready: false,
                revision: u64::MAX >> 1,
            }),
        }))
    }

    #[test]
    fn the_tag_matches_rfc_4231() {
        // Test cases 2 and 6: a short key, and one that is longer than a block.
        let expected = [
            0x5b, 0xdc, 0xc1, 0x46, 0xbf, 0x60, 0x75, 0x4e, 0x6a, 0x04, 0x24, 0x26, 0x08, 0x95, 0x75, 0xc7,
        ];
        assert_eq!(tag(b"Jefe", b"what do ya want for nothing?"), expected);

        let expected = [
            0x60, 0xe4, 0x31, 0x59, 0x1e, 0xe0, 0xb6, 0x7f, 0x0d, 0x8a, 0x26, 0xaa, 0xcb, 0xf5, 0xb7, 0x7f,
        ];
        let data = b"Test Using Larger Than Block-Size Key - Hash Key First";
        assert_eq!(tag(&[0xaa; 131], data), expected);
    }

    #[test]
    fn foreign_forged_and_damaged_datagrams_are_refused() {
        let data = heartbeat().encode(b"key");
        assert_eq!(Message::decode(&data, b"key"), Ok(heartbeat()));
        assert_eq!(Message::decode(&data, b"other"), Err(DecodeError::Authentication));
        assert_eq!(
            Message::decode(b"hello", b"key"),
            Err(DecodeError::UnknownProtocol)
        );
        assert_eq!(
            Message::decode(&data[..10], b"key"),
            Err(DecodeError::InvalidContent)
        );

        let mut longer = data[..data.len() - TAG_LENGTH].to_vec();
        longer.push(0);
        longer.extend(tag(b"key", &longer));
        assert_eq!(Message::decode(&longer, b"key"), Err(DecodeError::InvalidContent));
    }

    #[test]
    fn an_empty_list_has_one_part() {
        let chunks = CandidateList::new(BTreeSet::new()).chunks();
        assert_eq!(chunks.len(), 1);
        assert!(chunks[0].addresses.is_empty());
    }

    proptest! {
        #[test]
        fn lists_survive_the_wire(
            v4 in proptest::collection::btree_set(any::<u32>(), 0..200),
            v6 in proptest::collection::btree_set(any::<u128>(), 0..200),
        ) {
            let v4 = v4.into_iter().map(|bits| IpAddr::V4(bits.into()));
            let v6 = v6.into_iter().map(|bits| IpAddr::V6(bits.into()));
            let list = CandidateList::new(v4.chain(v6).collect());
            let mut arrived = BTreeSet::new();

            for chunk in list.chunks() {
                let sent = Message { node: "n".repeat(253).into(), ..message(Body::Chunk(chunk)) };
                let data = sent.encode(b"key");
                prop_assert!(data.len() <= DATAGRAM_LENGTH_MAX, "{} bytes", data.len());

                let received = Message::decode(&data, b"key").unwrap();
                prop_assert_eq!(&received, &sent);

                let Body::Chunk(chunk) = received.body else { panic!("a chunk") };
                arrived.extend(chunk.addresses);
            }

            prop_assert_eq!(CandidateList::new(arrived), list);
        }

        #[test]
        fn noise_does_not_panic(mut noise in proptest::collection::vec(any::<u8>(), 0..100)) {
            _ = Message::decode(&noise, b"");
            let mut signed = MAGIC.to_vec();
            signed.push(VERSION);
            signed.append(&mut noise);
            signed.extend(tag(b"", &signed));
            _ = Message::decode(&signed, b"");
        }
    }
}
