//! Plans the probes, claims and announcements of the addresses that this node should announce, and their
//! timing.
//!
//! An address is probed first, and not claimed while another host answers. Then it is announced immediately
//! and a few more times, because hosts may miss an announcement. While this node owns the address, it watches
//! for conflicting claims. All of this happens on each link separately: a host that answers on one network
//! says nothing about another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use svcnet_model::types::MacAddr;
use svcnet_netlink::packet::Mac;

use crate::desired::{Links, NotAnnounced};

/// Probes before a claim, and the wait after each. RFC 5227 waits for seconds, but clients are waiting here,
/// and on a local network a reply takes less than a millisecond.
const PROBES: u8 = 2;
const PROBE_WAIT: Duration = Duration::from_millis(40);
/// Announcements after a claim: at once, then every 1.1 s for 5 s, as in MetalLB.
const ANNOUNCEMENTS: u8 = 5;
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(1100);
/// Delay before probing again while a node of the cluster still answers, which will stop soon.
const RETRY_NODE: Duration = Duration::from_millis(100);
/// Probe interval while a node without heartbeats answers. Only probes can detect its failure.
const RETRY_SILENT: Duration = Duration::from_millis(500);
/// Probe interval while a host outside the cluster answers.
const RETRY_FOREIGN: Duration = Duration::from_secs(3);
/// A node that answers for longer than this is not just handing over the address.
const HANDOVER_MAX: Duration = Duration::from_secs(3);
/// How long another node may still claim an address that it has lost to this one.
const GRACE: Duration = Duration::from_millis(300);
/// Minimum time between two defences of an address (RFC 5227, section 2.4 (c)).
const DEFENCE_INTERVAL: Duration = Duration::from_secs(10);
/// A node that answers for this long without heartbeats is challenged to release the address.
const CHALLENGE_AFTER: Duration = Duration::from_secs(2);
/// How long a node that has yielded an address waits before it probes again.
const RETRY_AFTER_YIELD: Duration = Duration::from_secs(1);
/// Claims of a silent node that are further apart than this are separate disputes.
const DISPUTE_GAP: Duration = Duration::from_secs(2);
/// Interval of checks whether a delayed claim may proceed.
const DELAY_STEP: Duration = Duration::from_millis(10);

/// An address on one link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    pub(crate) address: IpAddr,
    /// The index of the link.
    pub(crate) link: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Probe whether another host has the address.
    Probe(Slot),
    /// Send a probe to one node, which signals that the sender receives heartbeats from a majority of the
    /// nodes, but not from the receiver.
    Challenge(Slot, Mac),
    /// Start to answer for the address.
    Claim(Slot),
    /// Send a gratuitous announcement.
    Announce(Slot),
    /// Stop answering for the address.
    Release(Slot),
    /// Report another host that answers for the address.
    Report(Slot, Conflict),
    /// Test a link with an ARP probe to this MAC address. Announcers answer probes for the unspecified
    /// address.
    Check(u32, Mac, Ipv4Addr),
}

/// The sender of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Host {
    /// A node whose heartbeats arrive.
    Live(String),
    /// A node whose heartbeats have stopped.
    Silent(String),
    Foreign,
}

/// Another host claims an address of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub(crate) mac: Mac,
    /// The host's node name, if it belongs to the cluster.
    pub(crate) node: Option<String>,
    /// Whether this node keeps announcing the address.
    pub(crate) is_defended: bool,
}

/// The addresses that this node announces or will announce.
#[derive(Debug)]
pub(crate) struct AnnouncedAddresses {
    probe: bool,
    claims: BTreeMap<Slot, Claim>,
    /// The next step of each claim, by time.
    due: BTreeSet<(Instant, Slot)>,
    urgent: Vec<Operation>,
    /// Whether this node receives heartbeats from a majority of the nodes.
    has_majority: bool,
    /// No claim completes before this time.
    not_before: Option<Instant>,
    /// No announcement is sent before this time.
    quiet_until: Option<Instant>,
    /// The addresses to which `quiet_until` does not apply.
    undelayed: BTreeSet<IpAddr>,
}

#[derive(Debug)]
struct Claim {
    state: ClaimState,
    /// The entry in `AnnouncedAddresses::due`.
    due: Option<Instant>,
    reported_at: Option<Instant>,
    dispute: Option<Dispute>,
}

/// A period in which a silent node also claims an address that this node owns.
#[derive(Debug, Clone, Copy)]
struct Dispute {
    first_claim: Instant,
    last_claim: Instant,
}

#[derive(Debug)]
enum ClaimState {
    Probing { remaining: u8, blocker: Option<Blocker> },
    Blocked(Blocker),
    Owned { remaining: u8 },
}

/// The host that prevents a claim.
#[derive(Debug, Clone)]
struct Blocker {
    since: Instant,
    mac: Mac,
    host: Host,
}

impl Host {
    pub(crate) fn node(&self) -> Option<&str> {
        match self {
            Self::Live(node) | Self::Silent(node) => Some(node),
            Self::Foreign => None,
        }
    }
}

impl Conflict {
    fn new(mac: Mac, host: &Host, is_defended: bool) -> Self {
        Self {
            mac,
            node: host.node().map(str::to_string),
            is_defended,
        }
    }
}

impl AnnouncedAddresses {
    pub(crate) fn new(probe: bool) -> Self {
        Self {
            probe,
            claims: BTreeMap::new(),
            due: BTreeSet::new(),
            urgent: Vec::new(),
            has_majority: false,
            not_before: None,
            quiet_until: None,
            undelayed: BTreeSet::new(),
        }
    }

    /// Sets the addresses to announce, and their links.
    pub(crate) fn set_desired(&mut self, now: Instant, desired: &BTreeSet<Slot>) {
        let undesired: Vec<Slot> = self
            .claims
            .keys()
            .filter(|s| !desired.contains(s))
            .copied()
            .collect();
        for slot in undesired {
            self.release(slot);
        }

        for &slot in desired {
            if !self.claims.contains_key(&slot) {
                self.start(now, slot);
            }
        }
    }

    pub(crate) fn set_majority(&mut self, has_majority: bool) {
        self.has_majority = has_majority;
    }

    pub(crate) fn delay_claims(&mut self, until: Option<Instant>) {
        self.not_before = until;
    }

    pub(crate) fn quiet_until(&self) -> Option<Instant> {
        self.quiet_until
    }

    pub(crate) fn delay_announcements(&mut self, until: Option<Instant>) {
        self.quiet_until = until;
    }

    pub(crate) fn set_undelayed(&mut self, addresses: BTreeSet<IpAddr>) {
        self.undelayed = addresses;
    }

    /// Whether this node answers for the address on the link.
    pub(crate) fn owns(&self, slot: Slot) -> bool {
        self.claims
            .get(&slot)
            .is_some_and(|claim| matches!(claim.state, ClaimState::Owned { .. }))
    }

    pub(crate) fn is_probing(&self, slot: Slot) -> bool {
        self.claims
            .get(&slot)
            .is_some_and(|claim| matches!(claim.state, ClaimState::Probing { .. }))
    }

    /// Why the address is not announced on the link yet.
    pub(crate) fn status(&self, slot: Slot) -> Result<(), NotAnnounced> {
        let claim = self.claims.get(&slot).ok_or(NotAnnounced::Probing)?;
        match &claim.state {
            ClaimState::Owned { .. } => Ok(()),
            ClaimState::Probing { blocker: None, .. } => Err(NotAnnounced::Probing),
            ClaimState::Blocked(blocker)
            | ClaimState::Probing {
                blocker: Some(blocker),
                ..
            } => Err(NotAnnounced::AddressInUse {
                mac: blocker.mac,
                node: blocker.host.node().map(str::to_string),
            }),
        }
    }

    /// Records that another host claims the address.
    pub(crate) fn record_conflict(&mut self, now: Instant, slot: Slot, mac: Mac, host: Host) {
        let Some(claim) = self.claims.get_mut(&slot) else {
            return;
        };

        let next = match &mut claim.state {
            ClaimState::Probing { blocker, .. } => {
                let since = match blocker {
                    Some(blocker) if blocker.host == host => blocker.since,
                    _ => now,
                };
                let is_reported = host == Host::Foreign || now >= since + HANDOVER_MAX;

                if is_reported && claim.reported_at.is_none() {
                    claim.reported_at = Some(now);
                    self.urgent
                        .push(Operation::Report(slot, Conflict::new(mac, &host, false)));
                }

                let retry = match host {
                    Host::Live(_) => RETRY_NODE,
                    Host::Silent(_) => RETRY_SILENT,
                    Host::Foreign => RETRY_FOREIGN,
                };
                claim.state = ClaimState::Blocked(Blocker { since, mac, host });
                now + retry
            }
            ClaimState::Blocked(_) => return,
            // The other node has just lost the address, or had won it briefly. Announce again afterwards, to
            // update the caches of hosts.
            ClaimState::Owned { remaining } if host != Host::Foreign => {
                *remaining = ANNOUNCEMENTS;
                now + GRACE
            }
            ClaimState::Owned { remaining } => {
                if claim.reported_at.is_some_and(|at| now < at + DEFENCE_INTERVAL) {
                    return;
                }

                claim.reported_at = Some(now);
                *remaining = (*remaining).max(1);
                self.urgent
                    .push(Operation::Report(slot, Conflict::new(mac, &host, true)));
                now
            }
        };

        self.schedule(slot, Some(next));
    }

    /// Records that a silent node claims an owned address, and returns how long it has done so.
    pub(crate) fn record_dispute(&mut self, now: Instant, slot: Slot) -> Duration {
        let Some(claim) = self.claims.get_mut(&slot) else {
            return Duration::ZERO;
        };

        let first_claim = match claim.dispute {
            Some(dispute) if now < dispute.last_claim + DISPUTE_GAP => dispute.first_claim,
            _ => now,
        };
        claim.dispute = Some(Dispute {
            first_claim,
            last_claim: now,
        });
        now - first_claim
    }

    /// Yields an owned address to another host. Later probes show whether that host answers.
    pub(crate) fn yield_address(&mut self, now: Instant, slot: Slot, mac: Mac, host: Host) {
        if let Some(claim) = self.claims.get_mut(&slot) {
            claim.state = ClaimState::Blocked(Blocker {
                since: now,
                mac,
                host,
            });
            claim.dispute = None;
            self.urgent.push(Operation::Release(slot));
            self.schedule(slot, Some(now + RETRY_AFTER_YIELD));
        }
    }

    /// Announces all owned addresses again, because the caches of other hosts may be outdated.
    pub(crate) fn announce_again(&mut self, now: Instant) {
        let mut owned = Vec::new();
        for (slot, claim) in &mut self.claims {
            if let ClaimState::Owned { remaining } = &mut claim.state {
                *remaining = ANNOUNCEMENTS;
                owned.push(*slot);
            }
        }

        for slot in owned {
            self.schedule(slot, Some(now));
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// The operations that are due, about `limit` at most. The next call returns the rest.
    pub(crate) fn operations(&mut self, now: Instant, limit: usize) -> Vec<Operation> {
        let mut operations = std::mem::take(&mut self.urgent);
        while operations.len() < limit {
            match self.due.first() {
                Some(&(at, slot)) if at <= now => self.step(now, slot, &mut operations),
                _ => break,
            }
        }
        operations
    }

    fn step(&mut self, now: Instant, slot: Slot, operations: &mut Vec<Operation>) {
        let Some(claim) = self.claims.get_mut(&slot) else {
            self.schedule(slot, None);
            return;
        };

        let next = match &mut claim.state {
            ClaimState::Blocked(blocker) => {
                let is_silent = matches!(blocker.host, Host::Silent(_));
                if is_silent && self.has_majority && now >= blocker.since + CHALLENGE_AFTER {
                    operations.push(Operation::Challenge(slot, blocker.mac));
                }

                let blocker = Some(blocker.clone());
                claim.state = ClaimState::Probing {
                    remaining: PROBES,
                    blocker,
                };
                Some(now)
            }

            ClaimState::Probing { remaining: 0, .. } if self.not_before.is_some_and(|at| now < at) => {
                Some(now + DELAY_STEP)
            }
            ClaimState::Probing { remaining: 0, .. } => {
                claim.state = ClaimState::Owned {
                    remaining: ANNOUNCEMENTS,
                };
                claim.reported_at = None;
                operations.push(Operation::Claim(slot));
                Some(now)
            }
            ClaimState::Probing { remaining, .. } => {
                *remaining -= 1;
                operations.push(Operation::Probe(slot));
                Some(now + PROBE_WAIT)
            }

            ClaimState::Owned { .. }
                if self.quiet_until.is_some_and(|at| now < at) && !self.undelayed.contains(&slot.address) =>
            {
                self.quiet_until
            }
            ClaimState::Owned { remaining } => {
                *remaining = remaining.saturating_sub(1);
                operations.push(Operation::Announce(slot));
                if *remaining > 0 {
                    Some(now + ANNOUNCEMENT_INTERVAL)
                } else {
                    None
                }
            }
        };

        self.schedule(slot, next);
    }

    fn start(&mut self, now: Instant, slot: Slot) {
        let remaining = if self.probe { PROBES } else { 0 };
        let claim = Claim {
            state: ClaimState::Probing {
                remaining,
                blocker: None,
            },
            due: None,
            reported_at: None,
            dispute: None,
        };

        self.claims.insert(slot, claim);
        self.schedule(slot, Some(now));
    }

    fn release(&mut self, slot: Slot) {
        self.schedule(slot, None);
        if let Some(claim) = self.claims.remove(&slot)
            && matches!(claim.state, ClaimState::Owned { .. })
        {
            self.urgent.push(Operation::Release(slot));
        }
    }

    fn schedule(&mut self, slot: Slot, at: Option<Instant>) {
        let Some(claim) = self.claims.get_mut(&slot) else {
            self.due.retain(|(_, other)| *other != slot);
            return;
        };

        if let Some(before) = claim.due {
            self.due.remove(&(before, slot));
        }
        claim.due = at;
        if let Some(at) = at {
            self.due.insert((at, slot));
        }
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on link {}", self.address, self.link)
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Probe(slot) => write!(f, "probe {slot}"),
            Self::Challenge(slot, mac) => write!(f, "challenge {} for {slot}", MacAddr::new(*mac)),
            Self::Claim(slot) => write!(f, "claim {slot}"),
            Self::Announce(slot) => write!(f, "announce {slot}"),
            Self::Release(slot) => write!(f, "release {slot}"),
            Self::Report(slot, conflict) => write!(f, "report {slot} {conflict}"),
            Self::Check(link, mac, _) => write!(f, "check link {link} with {}", MacAddr::new(*mac)),
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            Some(node) => write!(f, "answered by node {node} ({})", MacAddr::new(self.mac))?,
            None => write!(f, "answered by {}", MacAddr::new(self.mac))?,
        }
        f.write_str(if self.is_defended {
            ", defended"
        } else {
            ", not claimed"
        })
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all links"),
            Self::Named(names) => {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                f.write_str(&names.join(", "))
            }
        }
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
