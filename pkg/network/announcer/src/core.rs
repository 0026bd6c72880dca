//! The announcer's state machine, without I/O. Its inputs are the time, the desired state, the links and
//! received frames; its outputs are messages and operations. Tests connect many instances in simulated time.

mod candidacy;
mod frames;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;

pub(crate) use self::frames::{FrameKind, ReceivedFrame};
use crate::desired::{Desired, Links, NotAnnounced};
use crate::earliest;
use crate::links::{AnnouncingLink, selected};
use crate::membership::{Membership, Timing};
use crate::message::{Message, ReceiverHealth};
use crate::ownership::{INTERIM_PERIOD, OwnershipState, OwnershipTable, Ranks};
use crate::plan::{AnnouncedAddresses, Host, Operation, Slot};
use crate::roles::{Eligibility, Roles};
use crate::segments::Segments;
use crate::standby::Standby;

/// The maximum number of operations in one step, so that heartbeats and replies are not delayed.
const OPERATIONS_PER_STEP: usize = 256;
/// How long a node that returns from a partition waits for its other peers before it announces an address. A
/// heartbeat may wait for the next ARP request, which Linux sends after a second.
const LATE_PEER_WAIT: Duration = Duration::from_millis(1500);
/// Within this time, no peer can have taken over an address for good, even with the shortest failure timeout.
const BRIEF_SILENCE: Duration = INTERIM_PERIOD.saturating_add(Duration::from_millis(500));

#[derive(Debug)]
pub(crate) struct Core {
    membership: Membership,
    announced: AnnouncedAddresses,
    standby: Standby,
    ownership: OwnershipTable,
    segments: Segments,
    roles: Roles,
    /// Whether to probe for other hosts before claiming an address.
    probe: bool,
    desired: Desired,
    links: Vec<AnnouncingLink>,
    /// The addresses whose election this node has won.
    elected: BTreeSet<IpAddr>,
    /// The subset of `elected` for which no other node is eligible.
    last_resort: BTreeSet<IpAddr>,
    /// When to re-evaluate standby and ownership.
    review_at: Option<Instant>,
    /// The membership's change counter at the last step.
    seen_changes: u64,
    /// The membership's arrival counter at the last step.
    seen_arrivals: u64,
    /// The last step in which this node had a stable majority, and did not wait for late peers.
    had_majority_at: Option<Instant>,
    is_stale: bool,
}

/// The result of a step.
#[derive(Debug, Default)]
pub(crate) struct CoreOutput {
    pub(crate) messages: Vec<(IpAddr, Message)>,
    pub(crate) operations: Vec<Operation>,
    /// Whether owners of addresses may have changed.
    pub(crate) is_changed: bool,
}

impl Core {
    pub(crate) fn new(local_node: &str, incarnation: u64, timing: Timing, probe: bool, now: Instant) -> Self {
        Self {
            membership: Membership::new(local_node, incarnation, timing, now),
            announced: AnnouncedAddresses::new(probe),
            standby: Standby::default(),
            ownership: OwnershipTable::default(),
            // An outage that is too short to move an address permanently must not mark a link as lost either.
            segments: Segments::new(timing.timeout + INTERIM_PERIOD),
            roles: Roles::default(),
            probe,
            desired: Desired::default(),
            links: Vec::new(),
            elected: BTreeSet::new(),
            last_resort: BTreeSet::new(),
            review_at: None,
            seen_changes: 0,
            seen_arrivals: 0,
            had_majority_at: None,
            is_stale: true,
        }
    }

    pub(crate) fn set_desired(&mut self, desired: Desired, is_ipv6: bool) {
        let peers = desired.peers.iter().map(|(name, addresses)| {
            let address = addresses.iter().find(|address| address.is_ipv6() == is_ipv6);
            (name.clone(), address.copied())
        });
        self.membership.set_peers(peers.collect());

        let scores = desired
            .addresses
            .iter()
            .filter(|(_, state)| !state.scores.is_empty())
            .map(|(address, state)| (*address, state.scores.clone()))
            .collect();
        self.membership.set_scores(scores);

        let health = desired.health.iter().map(|(name, health)| {
            let known = ReceiverHealth {
                is_ready: health.fault.is_none(),
                revision: health.revision,
            };
            (name.clone(), known)
        });
        self.membership.set_health(health.collect());

        self.segments.retain(&desired.addresses);
        self.desired = desired;
        self.is_stale = true;
    }

    /// Sets the links to announce on. If there were none before, peers may have taken over the addresses
    /// unnoticed.
    pub(crate) fn set_links(&mut self, now: Instant, links: Vec<AnnouncingLink>) {
        if links == self.links {
            return;
        }

        if self.links.is_empty() {
            self.membership.start_settling(now);
        }

        self.segments.set_links(&links);
        self.segments.retain(&self.desired.addresses);
        self.links = links;
        self.announced.announce_again(now);
        self.is_stale = true;
    }

    /// Sets the node's addresses on the announcing links, by link index.
    pub(crate) fn set_networks(&mut self, networks: &[(u32, IpNet)]) {
        self.is_stale |= self.segments.set_networks(networks);
    }

    pub(crate) fn set_roles(&mut self, roles: Roles) {
        self.is_stale |= self.roles != roles;
        self.roles = roles;
    }

    /// Resumes the holdings of the previous process, unless peers have taken them over.
    pub(crate) fn resume(&mut self, now: Instant, ranks: Ranks) {
        self.ownership.resume(now, ranks);
        self.is_stale = true;
    }

    /// Delays all claims until this time.
    pub(crate) fn delay_claims(&mut self, until: Option<Instant>) {
        self.announced.delay_claims(until);
    }

    /// Only listens to heartbeats for a while before taking part in elections.
    pub(crate) fn start_settling(&mut self, now: Instant) {
        self.membership.start_settling(now);
    }

    /// The addresses of another node, according to the API.
    pub(crate) fn addresses(&self, node: &str) -> &[IpAddr] {
        self.desired.peers.get(node).map_or(&[], Vec::as_slice)
    }

    /// Whether the node has this address, according to the API.
    pub(crate) fn is_from(&self, node: &str, source: IpAddr) -> bool {
        self.addresses(node).contains(&source)
    }

    /// Handles a message. Returns false if it is stale or from an unknown node.
    pub(crate) fn receive(&mut self, now: Instant, message: Message) -> bool {
        // The message has waited in the socket. It could end the settling phase before the next step has
        // released this node's addresses.
        if self.detect_stall(now) {
            return false;
        }

        self.membership.receive(now, message)
    }

    /// Records that a client has contacted an address through the link with this name.
    pub(crate) fn record_use(&mut self, now: Instant, address: IpAddr, link: &str) {
        let Some(link) = self.links.iter().find(|own| own.name == link) else {
            return;
        };

        if self.has_clients(Slot {
            address,
            link: link.index,
        }) {
            self.is_stale |= self.ownership.record_use(now, address);
        }
    }

    /// Whether [`record_use`](Self::record_use) may decide a conflict soon: a silent peer may hold the same
    /// addresses.
    pub(crate) fn needs_usage(&self) -> bool {
        self.membership.has_dead_peers() && self.ownership.has_unused()
    }

    /// Whether to answer for the address on the link.
    pub(crate) fn should_reply(&self, slot: Slot) -> bool {
        self.announced.owns(slot) && !self.membership.is_settling()
    }

    /// Detects a stall, such as one caused by SIGSTOP, after which peers may hold this node's addresses.
    fn detect_stall(&mut self, now: Instant) -> bool {
        let has_stalled = self.membership.resettle_after_stall(now);
        if has_stalled {
            self.segments.restart_checks(now);
        }
        has_stalled
    }

    /// Sends a last heartbeat, so that peers wait the full timeout for this node to return.
    pub(crate) fn send_last_heartbeat(&mut self) {
        self.membership.send_now();
    }

    /// When to call [`step`](Self::step) again, unless there is other input first.
    pub(crate) fn deadline(&self) -> Instant {
        let deadline = self.membership.deadline();
        earliest(self.announced.deadline(), self.review_at).map_or(deadline, |other| other.min(deadline))
    }

    pub(crate) fn step(&mut self, now: Instant) -> CoreOutput {
        self.membership.set_idle(
            now,
            self.desired.addresses.is_empty() && self.ownership.is_empty(),
        );
        self.detect_stall(now);
        self.membership.tick(now);

        let mut operations = Vec::new();
        self.is_stale |= self.segments.step(
            now,
            |mac| matches!(self.membership.host_with(mac), Host::Live(_)),
            &mut operations,
        );

        let is_due = self.review_at.is_some_and(|at| at <= now);
        let mut is_changed = self.is_stale || is_due;
        self.is_stale = false;
        if is_changed {
            self.membership.set_macs(self.macs());
        }
        if is_changed || self.seen_changes != self.membership.changes() {
            self.elect(now);
            is_changed = true;
        }

        // After the election, so that the loser of a conflict does not attract clients again.
        self.handle_arrivals(now);

        operations.extend(self.announced.operations(now, OPERATIONS_PER_STEP));
        // A node that answers on a network without clients does no harm.
        operations.retain(|operation| match operation {
            Operation::Report(slot, conflict) if conflict.node.is_some() => self.has_clients(*slot),
            _ => true,
        });

        if operations.iter().any(changes_owner) {
            // If no other host answered for an address, this node keeps it.
            self.is_stale |= self.standby.is_active();
            is_changed = true;
        }
        if is_changed {
            self.update_ownership(now);
        }

        // If a partition has just healed, the real holder must learn immediately that clients were
        // redirected.
        if self.membership.has_dead_peers() && operations.iter().any(|o| matches!(o, Operation::Announce(_)))
        {
            self.membership.send_now();
        }

        CoreOutput {
            messages: self.membership.messages(now),
            is_changed,
            operations,
        }
    }

    /// Announces the addresses again if a peer has come up, because it may have announced them meanwhile.
    fn handle_arrivals(&mut self, now: Instant) {
        let has_majority = self.ownership.has_stable_majority(now);
        let wait = self.announced.quiet_until();
        if has_majority && wait.is_none() {
            self.had_majority_at = Some(now);
        }

        let has_arrival = self.seen_arrivals != self.membership.arrivals();
        self.seen_arrivals = self.membership.arrivals();
        if has_arrival {
            self.announced.announce_again(now);
            self.announced.set_undelayed(self.reclaimable(now));
        }

        // Peers return one by one when a partition heals, and a later one may be the real holder. The wait is
        // never extended, so that a flapping peer cannot suppress all announcements.
        let awaits_peer = || match self.had_majority_at {
            Some(time) => self.membership.awaits_peer_since(time),
            // This node may have started during the partition.
            None => !self.membership.is_settling() && self.membership.has_dead_peers(),
        };
        let wait = match wait {
            None if has_arrival && !has_majority && awaits_peer() => Some(now + LATE_PEER_WAIT),
            Some(until) if now >= until || (has_arrival && !awaits_peer()) => None,
            unchanged => unchanged,
        };
        self.announced.delay_announcements(wait);
    }

    /// The addresses that this node held before an outage so short that no peer can have kept them.
    fn reclaimable(&self, now: Instant) -> BTreeSet<IpAddr> {
        let silence = self.membership.longest_silence(now, self.had_majority_at);
        if silence.is_none_or(|silence| silence >= BRIEF_SILENCE) {
            return BTreeSet::new();
        }
        &self.elected - self.ownership.takeovers()
    }

    /// Updates this node's candidacies, and claims or releases addresses according to the elections.
    fn elect(&mut self, now: Instant) {
        self.update_standby(now);
        self.membership.set_candidacies(self.candidacies());
        self.seen_changes = self.membership.changes();

        let elected: BTreeSet<IpAddr> = self
            .desired
            .addresses
            .keys()
            .copied()
            .filter(|address| self.is_elected(now, *address))
            .collect();
        for &address in elected.difference(&self.elected) {
            if self.membership.has_lost_holder(now, address) {
                self.ownership.take_over(address);
            }
        }

        self.last_resort = elected
            .iter()
            .copied()
            .filter(|address| self.eligibility(*address) != Eligibility::Eligible)
            .collect();

        let slots = elected.iter().flat_map(|address| self.slots(*address)).collect();
        self.announced.set_desired(now, &slots);
        self.announced.set_majority(self.membership.has_majority());
        self.elected = elected;
    }

    fn update_ownership(&mut self, now: Instant) {
        let mut ownership = std::mem::take(&mut self.ownership);
        ownership.observe_term(self.membership.term_max());
        ownership.set_majority(now, self.membership.has_majority());
        ownership.update(now, &self.elected, |address| self.ownership_state(address));
        self.membership.set_holdings(ownership.holdings());
        self.ownership = ownership;

        self.segments.update_checks(now, &self.elected, &self.desired.own);
        self.review_at = earliest(self.standby.deadline(now), self.ownership.deadline());
    }

    fn ownership_state(&self, address: IpAddr) -> OwnershipState {
        if self.elected.contains(&address) {
            return if self.owns(address) {
                OwnershipState::Active
            } else {
                OwnershipState::Interrupted
            };
        }

        let is_paused = match self.candidacy(address) {
            Ok(_) => self.membership.is_settling(),
            Err(reason) => reason == NotAnnounced::NoLink,
        };
        if self.membership.is_taken_over(address) {
            OwnershipState::Yielded
        } else if is_paused {
            OwnershipState::Interrupted
        } else {
            OwnershipState::Lost
        }
    }

    /// The links on which this node may announce the address.
    pub(crate) fn slots(&self, address: IpAddr) -> impl Iterator<Item = Slot> {
        self.candidacy(address)
            .into_iter()
            .flat_map(|links| selected(&self.links, links))
            .map(move |link| Slot {
                address,
                link: link.index,
            })
    }

    /// Whether the clients of the address may be on the link.
    fn has_clients(&self, slot: Slot) -> bool {
        let links = self.candidacy(slot.address);
        links.is_ok_and(|links| self.segments.has_clients(slot.address, links, slot.link))
    }

    /// Whether this node answers for the address where its clients may be.
    fn owns(&self, address: IpAddr) -> bool {
        self.slots(address)
            .any(|slot| self.announced.owns(slot) && self.has_clients(slot))
    }

    /// Whether this node is about to answer again for an address that it held, which takes less than a
    /// second.
    pub(crate) fn is_resuming(&self) -> bool {
        self.ownership.interrupted().any(|address| {
            matches!(
                self.status(address),
                Err(NotAnnounced::Settling | NotAnnounced::Probing)
            )
        })
    }

    pub(crate) fn ownership(&self) -> &OwnershipTable {
        &self.ownership
    }

    /// The [status](Self::status) of every address.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = (IpAddr, Result<&Links, NotAnnounced>)> {
        self.desired.addresses.keys().map(|&a| (a, self.status(a)))
    }

    pub(crate) fn desired(&self) -> &Desired {
        &self.desired
    }

    pub(crate) fn links(&self) -> &[AnnouncingLink] {
        &self.links
    }

    pub(crate) fn segments(&self) -> &Segments {
        &self.segments
    }

    pub(crate) fn slot_status(&self, slot: Slot) -> Result<(), NotAnnounced> {
        self.announced.status(slot)
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The links that the address is announced on, or why it is not.
    pub(crate) fn status(&self, address: IpAddr) -> Result<&Links, NotAnnounced> {
        let links = self.candidacy(address)?;
        if self.elected.contains(&address) {
            // A foreign host on any of the links is a fault. Otherwise, one link is enough.
            let best = self
                .slots(address)
                .filter(|slot| self.has_clients(*slot))
                .map(|slot| self.announced.status(slot))
                .min_by_key(|status| match status {
                    Err(NotAnnounced::AddressInUse { node: None, .. }) => 0,
                    Ok(()) => 1,
                    Err(NotAnnounced::AddressInUse { .. }) => 2,
                    Err(_) => 3,
                });
            return best.unwrap_or(Err(NotAnnounced::Probing)).map(|()| links);
        }

        if self.membership.is_settling() {
            return Err(NotAnnounced::Settling);
        }
        if self.segments.is_disconnected(address, links) {
            return Err(NotAnnounced::NoLink);
        }
        if !self.standby.competes(address) || self.eligibility(address) != Eligibility::Eligible {
            return Err(NotAnnounced::NodeNotReady);
        }

        match self.membership.owner(address) {
            Some(owner) if owner != self.membership.local_node() => Err(NotAnnounced::LostElection {
                owner: owner.to_string(),
            }),
            _ => Err(NotAnnounced::Probing),
        }
    }
}

fn changes_owner(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Claim(_) | Operation::Release(_) | Operation::Report(..)
    )
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
#[path = "core_tests.rs"]
mod tests;
