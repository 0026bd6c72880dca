//! Makes an unready node leave its addresses to other nodes, because it may not reach the endpoints.
//!
//! An announcer decides this itself and withdraws from the election, so nodes of earlier releases agree on
//! the owner too. If the other nodes release an address as well, or no host answers for it, the node takes it
//! back: an address that works for some clients is better than none.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::view::NodeFault;

/// How long an unready state is tolerated. A restarted kubelet reports its node as unready until its next
/// update, within 10 s.
const TOLERANCE: Duration = Duration::from_secs(10);
/// How long a node must be ready before it competes with other ready nodes again, so that addresses do not
/// flap.
const RECOVERY: Duration = Duration::from_secs(15);
/// How long other nodes that send no heartbeats have to claim an address. Their next probe follows within 3
/// s.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay if this node did not hold the address, which lets ready nodes that notice the same event claim
/// it first.
const HEAD_START: Duration = Duration::from_secs(1);
/// How long a node keeps an address that it had to take back.
const HOLD_TIME: Duration = Duration::from_secs(10);

/// The best of the other nodes that could announce an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BestAlternative {
    None,
    /// The API shows a ready node, but its heartbeats do not arrive.
    Silent,
    /// All nodes that compete for the address are unready too.
    Unready,
    Ready,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum NodeReadiness {
    #[default]
    Ready,
    /// Unready, which is tolerated until this time.
    Failing(Instant),
    Unready,
    /// Ready again, but still recovering until this time.
    Recovering(Instant),
}

/// How a node treats an address that it could announce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StandbyState {
    /// Other nodes announce the address.
    Ceded,
    /// From this time on, the node claims the address unless another host answers for it.
    Reserve(Instant),
    /// The node reclaimed the address at this time.
    Reclaimed(Instant),
}

#[derive(Debug, Default)]
pub(crate) struct Standby {
    readiness: NodeReadiness,
    /// The state of each address. Without an entry, the node competes for the address.
    states: BTreeMap<IpAddr, StandbyState>,
}

impl Standby {
    /// Sets why the node is unready. A fault at startup counts immediately.
    pub(crate) fn set_fault(&mut self, now: Instant, fault: Option<NodeFault>, is_starting: bool) {
        self.readiness = match (self.readiness, fault) {
            (NodeReadiness::Unready, None) => NodeReadiness::Recovering(now + RECOVERY),
            (NodeReadiness::Recovering(until), None) if now < until => self.readiness,
            (_, None) => NodeReadiness::Ready,
            (NodeReadiness::Ready, Some(NodeFault::NotReady)) if !is_starting => {
                NodeReadiness::Failing(now + TOLERANCE)
            }
            (NodeReadiness::Failing(until), Some(NodeFault::NotReady)) if now < until => self.readiness,
            (_, Some(_)) => NodeReadiness::Unready,
        };
    }

    /// Decides about the addresses that the node could announce. `owns` returns whether it answers for an
    /// address.
    pub(crate) fn decide(
        &mut self,
        now: Instant,
        addresses: impl Iterator<Item = IpAddr>,
        alternative: impl Fn(IpAddr) -> BestAlternative,
        owns: impl Fn(IpAddr) -> bool,
    ) {
        let before = std::mem::take(&mut self.states);
        if matches!(self.readiness, NodeReadiness::Ready | NodeReadiness::Failing(_)) {
            return;
        }

        let is_recovering = self.readiness != NodeReadiness::Unready;
        for address in addresses {
            let before = before.get(&address).copied();
            if let Some(state) = next_state(now, is_recovering, before, alternative(address), owns(address)) {
                self.states.insert(address, state);
            }
        }
    }

    /// Whether the node takes part in the election for the address.
    pub(crate) fn competes(&self, address: IpAddr) -> bool {
        matches!(self.states.get(&address), None | Some(StandbyState::Reclaimed(_)))
    }

    /// Whether the node claims the address if no other node does.
    pub(crate) fn is_reserve(&self, now: Instant, address: IpAddr) -> bool {
        matches!(self.states.get(&address), Some(StandbyState::Reserve(from)) if *from <= now)
    }

    /// Whether decisions depend on the other nodes.
    pub(crate) fn is_active(&self) -> bool {
        self.readiness != NodeReadiness::Ready
    }

    /// When to decide again, unless there is other input first.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let readiness = match self.readiness {
            NodeReadiness::Failing(at) | NodeReadiness::Recovering(at) => Some(at),
            NodeReadiness::Ready | NodeReadiness::Unready => None,
        };
        let states = self.states.values().filter_map(|state| match state {
            StandbyState::Reserve(from) => Some(*from),
            StandbyState::Reclaimed(since) => Some(*since + HOLD_TIME),
            StandbyState::Ceded => None,
        });
        states.chain(readiness).filter(|at| *at > now).min()
    }
}

fn next_state(
    now: Instant,
    is_recovering: bool,
    before: Option<StandbyState>,
    alternative: BestAlternative,
    owns: bool,
) -> Option<StandbyState> {
    match (alternative, before) {
        (BestAlternative::None, Some(StandbyState::Ceded | StandbyState::Reserve(_))) => {
            Some(StandbyState::Reclaimed(now))
        }
        (BestAlternative::None, _) => before,
        (BestAlternative::Unready, _) if is_recovering => None,
        // The current owner keeps it.
        (BestAlternative::Unready, Some(StandbyState::Ceded | StandbyState::Reserve(_))) => {
            Some(StandbyState::Ceded)
        }
        (BestAlternative::Unready, _) => before,
        (BestAlternative::Silent, Some(StandbyState::Reserve(_))) if owns => {
            Some(StandbyState::Reclaimed(now))
        }
        // The owner is down or isolated. If isolated, it still answers probes.
        (BestAlternative::Silent, Some(StandbyState::Ceded)) => Some(StandbyState::Reserve(now + HEAD_START)),
        (BestAlternative::Silent, None) if !is_recovering => Some(StandbyState::Reserve(now + CLAIM_TIMEOUT)),
        (BestAlternative::Silent, _) => before,
        // The node has recovered, and a move would reset connections.
        (BestAlternative::Ready, Some(StandbyState::Reclaimed(_))) if is_recovering && owns => None,
        (BestAlternative::Ready, Some(StandbyState::Reclaimed(since))) if now < since + HOLD_TIME => before,
        (BestAlternative::Ready, None) if is_recovering => None,
        (BestAlternative::Ready, _) => Some(StandbyState::Ceded),
    }
}
