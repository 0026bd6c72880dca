//! This node's state for one peer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use svcnet_netlink::packet::Mac;

use crate::election::Candidate;
use crate::holdings::{Holdings, PeerHoldings, Rank, Versions};
use crate::message::{CandidateChunk, CandidateList, Heartbeat, Phase, ReceiverHealth};

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) address: Option<IpAddr>,
    pub(super) alive: bool,
    pub(super) state: Option<PeerState>,
    /// Set if the peer was active and is settling again without having been down. It stays a candidate until
    /// this deadline.
    pub(super) grace: Option<Instant>,
    /// The addresses that the peer is a candidate for. The previous list is used until the new one is
    /// complete.
    pub(super) list: Option<Arc<CandidateList>>,
    incoming: Option<PartialList>,
    pub(super) holdings: PeerHoldings,
    /// Whether the peer was down and its current holdings have not arrived yet, so that the stored ones are
    /// stale.
    pub(super) is_returning: bool,
}

#[derive(Debug)]
pub(super) struct PeerState {
    pub(super) at: Instant,
    /// Whether the peer knows of no LoadBalancer address.
    pub(super) is_idle: bool,
    pub(super) incarnation: u64,
    pub(super) sequence: u64,
    pub(super) heartbeat: Heartbeat,
    /// The holdings versions; `None` for a peer of an earlier release.
    pub(super) versions: Option<Versions>,
}

/// An incomplete list.
#[derive(Debug)]
struct PartialList {
    version: u64,
    count: u16,
    chunks: BTreeMap<u16, Vec<IpAddr>>,
}

impl Peer {
    pub(super) fn phase(&self) -> Option<Phase> {
        self.state.as_ref().map(|state| state.heartbeat.phase)
    }

    /// The health of this node, as the peer reports it.
    pub(super) fn reported_health(&self) -> Option<ReceiverHealth> {
        self.state.as_ref()?.heartbeat.receiver
    }

    pub(super) fn has_mac(&self, mac: Mac) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.heartbeat.macs.contains(&mac))
    }

    pub(super) fn is_active(&self) -> bool {
        self.phase() == Some(Phase::Active) || self.grace.is_some()
    }

    pub(super) fn is_candidate(&self, address: IpAddr) -> bool {
        self.alive && self.list.as_ref().is_some_and(|l| l.contains(address))
    }

    pub(super) fn candidate<'a>(&self, node: &'a str, address: IpAddr) -> Candidate<'a> {
        Candidate {
            node,
            rank: self.rank(address),
            is_legacy: self.versions().is_none(),
        }
    }

    pub(super) fn versions(&self) -> Option<Versions> {
        self.state.as_ref()?.versions
    }

    /// The peer's rank, if it is up and holds the address.
    pub(super) fn rank(&self, address: IpAddr) -> Option<Rank> {
        if !self.alive || self.is_returning {
            return None;
        }
        self.holdings.complete.rank(address)
    }

    /// Whether the peer may have held the address at its last heartbeat. Earlier releases report only
    /// candidacies.
    pub(super) fn may_have_held(&self, address: IpAddr) -> bool {
        match self.versions() {
            Some(_) => self.holdings.complete.rank(address).is_some(),
            None => self.list.as_ref().is_some_and(|l| l.contains(address)),
        }
    }

    pub(super) fn has_current_holdings(&self) -> bool {
        self.versions()
            .is_none_or(|versions| versions.own == self.holdings.complete.version())
    }

    /// Whether the peer is up, supports holdings, and has not received this version of them.
    pub(super) fn needs_holdings(&self, holdings: &Holdings) -> bool {
        self.alive
            && self
                .versions()
                .is_some_and(|versions| versions.known != holdings.version())
    }

    /// Whether the peer's current list is known.
    pub(super) fn has_current_list(&self) -> bool {
        let version = self.state.as_ref().map(|state| state.heartbeat.list);
        version.is_some() && self.list.as_ref().map(|list| list.version()) == version
    }

    /// Whether the peer is up and does not have this list.
    pub(super) fn needs_list(&self, list: &CandidateList) -> bool {
        self.alive
            && self
                .state
                .as_ref()
                .is_some_and(|state| state.heartbeat.known_list != list.version())
    }

    /// Whether the state is newer than the stored one, since datagrams may be reordered. After downtime, a
    /// peer may restart with lower numbers if its clock was set back.
    pub(super) fn is_newer(&self, new: &PeerState) -> bool {
        match &self.state {
            Some(old) if self.alive => (new.incarnation, new.sequence) > (old.incarnation, old.sequence),
            _ => true,
        }
    }

    /// Adds a chunk, and returns whether it completes the list.
    pub(super) fn add_chunk(&mut self, chunk: CandidateChunk) -> bool {
        let expected = self.state.as_ref().map(|state| state.heartbeat.list);
        if expected != Some(chunk.version) || self.has_current_list() {
            return false;
        }

        let incoming = match &mut self.incoming {
            Some(incoming) if incoming.version == chunk.version && incoming.count == chunk.count => incoming,
            other => other.insert(PartialList {
                version: chunk.version,
                count: chunk.count,
                chunks: BTreeMap::new(),
            }),
        };
        incoming.chunks.insert(chunk.index, chunk.addresses);
        if incoming.chunks.len() < usize::from(incoming.count) {
            return false;
        }

        let chunks = self.incoming.take().map(|i| i.chunks).unwrap_or_default();
        let list = CandidateList::new(chunks.into_values().flatten().collect());
        let is_valid = list.version() == chunk.version;
        if is_valid {
            self.list = Some(Arc::new(list));
        }
        is_valid
    }
}
