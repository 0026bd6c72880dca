//! The addresses that a node holds, as it reports them to its peers.
//!
//! Earlier releases drop datagrams with unknown content. So a heartbeat carries only two version numbers,
//! encoded as link addresses that those releases ignore. The list itself is a message kind of its own, which
//! is sent only to peers whose heartbeats have the versions.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use svcnet_netlink::packet::Mac;

/// The prefix of the link addresses that encode [`Versions`]: the "group" and "locally administered" bits,
/// followed by an `h`.
const MARK: [u8; 2] = [0x03, b'h'];
/// Maximum number of entries in one chunk. With 22 bytes each, the datagram stays below its limit.
const CHUNK_ENTRIES: usize = 40;

/// The evidence that clients depend on a holder, in ascending order. It only grows while a node answers for
/// an address, so two holders never both yield, even if each has a stale report from the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Priority {
    /// The node held the address before an interruption, such as a restart, and does not answer for it yet.
    Resuming,
    /// The node has just taken over from a silent holder, which gets the address back if it returns now.
    Interim,
    /// The node may be on the isolated side of a partition.
    Unconfirmed,
    /// The node has held the address while it received heartbeats from a majority of the nodes.
    Quorate,
    /// A client has contacted the address at this node.
    Used,
}

/// The tiebreaker between several holders of an address, as after a partition. The greater rank keeps the
/// address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rank {
    #[serde(rename = "standing")]
    pub(crate) priority: Priority,
    /// A logical clock at the time of the claim: greater than all terms that the node had seen.
    pub(crate) term: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Holdings {
    version: u32,
    ranks: BTreeMap<IpAddr, Rank>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HoldingsChunk {
    pub(crate) version: u32,
    pub(crate) index: u16,
    pub(crate) count: u16,
    pub(crate) entries: Vec<(IpAddr, Rank)>,
}

/// The part of a heartbeat that concerns holdings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Versions {
    /// The version of the sender's holdings.
    pub(crate) own: u32,
    /// The version of the receiver's holdings that the sender has.
    pub(crate) known: u32,
}

/// The holdings of a peer. The previous ones are kept until all chunks of the new ones have arrived.
#[derive(Debug, Default)]
pub(crate) struct PeerHoldings {
    pub(crate) complete: Holdings,
    incoming: BTreeMap<u16, HoldingsChunk>,
}

impl Priority {
    const ALL: [Self; 5] = [
        Self::Resuming,
        Self::Interim,
        Self::Unconfirmed,
        Self::Quorate,
        Self::Used,
    ];

    pub(crate) fn code(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code)).copied()
    }
}

impl Ord for Rank {
    fn cmp(&self, other: &Self) -> Ordering {
        // Clients follow the latest claim that reaches them. Without evidence that it did, the earlier holder
        // stays.
        let by_term = match self.priority {
            Priority::Interim | Priority::Unconfirmed => other.term.cmp(&self.term),
            Priority::Resuming | Priority::Quorate | Priority::Used => self.term.cmp(&other.term),
        };
        self.priority.cmp(&other.priority).then(by_term)
    }
}

impl PartialOrd for Rank {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Holdings {
    pub(crate) fn new(ranks: BTreeMap<IpAddr, Rank>) -> Self {
        let mut digest = Sha256::new();
        for (address, rank) in &ranks {
            digest.update(match address {
                IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
                IpAddr::V6(v6) => v6.octets(),
            });
            digest.update([rank.priority.code()]);
            digest.update(rank.term.to_be_bytes());
        }

        let [a, b, c, d, ..] = <[u8; 32]>::from(digest.finalize());
        Self {
            version: u32::from_be_bytes([a, b, c, d]),
            ranks,
        }
    }

    pub(crate) fn version(&self) -> u32 {
        self.version
    }

    pub(crate) fn rank(&self, address: IpAddr) -> Option<Rank> {
        self.ranks.get(&address).copied()
    }

    pub(crate) fn term_max(&self) -> u32 {
        self.ranks
            .values()
            .map(|rank| rank.term)
            .max()
            .unwrap_or_default()
    }

    /// Splits the holdings into chunks. Empty holdings have none: peers recognize their version.
    pub(crate) fn chunks(&self) -> Vec<HoldingsChunk> {
        let all: Vec<(IpAddr, Rank)> = self
            .ranks
            .iter()
            .map(|(address, rank)| (*address, *rank))
            .collect();
        let count = u16::try_from(all.len().div_ceil(CHUNK_ENTRIES)).unwrap_or(u16::MAX);

        (0..count)
            .zip(all.chunks(CHUNK_ENTRIES))
            .map(|(index, entries)| HoldingsChunk {
                version: self.version,
                index,
                count,
                entries: entries.to_vec(),
            })
            .collect()
    }
}

impl Default for Holdings {
    fn default() -> Self {
        Self::new(BTreeMap::new())
    }
}

impl Versions {
    pub(crate) fn macs(self) -> [Mac; 2] {
        [self.own, self.known].map(|version| {
            let [a, b, c, d] = version.to_be_bytes();
            [MARK[0], MARK[1], a, b, c, d]
        })
    }

    /// Removes the versions from the link addresses of a heartbeat. Earlier releases send none.
    pub(crate) fn take(macs: &mut Vec<Mac>) -> Option<Self> {
        let (pair, _) = macs.split_first_chunk::<2>()?;
        if !pair.iter().all(|mac| mac.starts_with(&MARK)) {
            return None;
        }

        let [own, known] = pair.map(|[_, _, a, b, c, d]| u32::from_be_bytes([a, b, c, d]));
        macs.drain(..2);
        Some(Self { own, known })
    }
}

impl PeerHoldings {
    /// Records the version from a heartbeat. Returns whether that changed the holdings.
    pub(crate) fn observe_version(&mut self, version: Option<u32>) -> bool {
        if version == Some(self.complete.version) {
            return false;
        }

        let empty = Holdings::default();
        let is_cleared = version.is_none_or(|version| version == empty.version) && self.complete != empty;
        if is_cleared {
            self.complete = empty;
        }
        is_cleared
    }

    /// Returns whether the chunk completes new holdings.
    pub(crate) fn add(&mut self, chunk: HoldingsChunk) -> bool {
        let HoldingsChunk { version, count, .. } = chunk;
        if version == self.complete.version {
            return false;
        }

        if let Some(first) = self.incoming.values().next()
            && (first.version != version || first.count != count)
        {
            self.incoming.clear();
        }
        self.incoming.insert(chunk.index, chunk);
        if self.incoming.len() < usize::from(count) {
            return false;
        }

        let chunks = std::mem::take(&mut self.incoming).into_values();
        let holdings = Holdings::new(chunks.flat_map(|chunk| chunk.entries).collect());
        let is_valid = holdings.version == version;
        if is_valid {
            self.complete = holdings;
        }
        is_valid
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Body, DATAGRAM_LENGTH_MAX, Message};
    use crate::signature;

    fn entry(i: u8) -> (IpAddr, Rank) {
        let priority = Priority::ALL[usize::from(i % 5)];
        let term = u32::MAX - u32::from(i);
        (IpAddr::from([i; 16]), Rank { priority, term })
    }

    #[test]
    fn signed_holdings_survive_the_wire_in_any_order() {
        let holdings = Holdings::new((0..100).map(entry).collect());
        let mut peer = PeerHoldings::default();

        for chunk in holdings.chunks().into_iter().rev() {
            assert_eq!(peer.complete, Holdings::default());
            let message = Message {
                node: "n".repeat(253).into(),
                incarnation: 1,
                sequence: 2,
                body: Body::Holdings(chunk),
            };
            let data = signature::sign(message, b"key").encode(&[]);
            assert!(data.len() <= DATAGRAM_LENGTH_MAX, "{} bytes", data.len());

            let received = Message::decode(&data, &[]).unwrap();
            assert!(!signature::verify(received.clone(), &[b"other".to_vec()]).is_valid);

            let verification = signature::verify(received, &[b"key".to_vec()]);
            assert!(verification.is_valid);

            let Body::Holdings(chunk) = verification.message.body else {
                panic!("holdings")
            };
            peer.add(chunk);
        }

        assert_eq!(peer.complete, holdings);
    }
}
