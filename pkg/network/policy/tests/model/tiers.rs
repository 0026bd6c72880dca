//! The model of the chains of ClusterNetworkPolicies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use svcnet_policy::desired::{Name, PeerMatch, PortsMatch};
use svcnet_policy::model::Direction;
use svcnet_policy::tiers::{Action, Tier, TierOperation, TierRule};
use svcnet_policy::verdict::Target;

use crate::Table;

/// Every pod has resolved this name to these addresses, one of which may be a node's.
pub(crate) const NAME: &str = "www.a.test";
const RESOLVED: [&str; 2] = ["192.0.2.1", "10.0.0.8"];
/// The sets that such a lookup fills.
const RESOLVED_SETS: [&str; 2] = ["domain/www.a.test", "domains/a.test"];

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct TierTable {
    has_skeleton: bool,
    domain_sets: BTreeSet<Name>,
    chains: BTreeMap<Name, Vec<TierRule>>,
    chain_of: BTreeMap<(Tier, Direction, IpAddr), Name>,
    subjects: BTreeSet<(Direction, IpAddr)>,
    hooked: BTreeSet<Direction>,
}

pub(crate) fn names_of(address: IpAddr) -> Vec<String> {
    if RESOLVED.contains(&address.to_string().as_str()) {
        vec![NAME.to_string()]
    } else {
        Vec::new()
    }
}

/// The sets that a rule looks up.
fn sets_of(rule: &TierRule) -> Vec<&Name> {
    let (mut sets, port) = match rule {
        TierRule::Match {
            peer: PeerMatch::In(set),
            port,
            ..
        } => (vec![set], port),
        TierRule::Match { port, .. } => (Vec::new(), port),
        TierRule::UnknownPods {
            networks: PeerMatch::In(set),
            known,
            port,
            ..
        } => (vec![set, known], port),
        TierRule::Domain { set, nodes, port, .. } => (vec![set, nodes], port),
        _ => return Vec::new(),
    };

    if let PortsMatch::In(_, set) | PortsMatch::Named(_, set) = port {
        sets.push(set);
    }
    sets
}

impl TierTable {
    /// The directions whose base chains evaluate the tiers, which must be those with a subject.
    pub(crate) fn hooked_directions(&self) -> BTreeSet<Direction> {
        let directions = self.subjects.iter().map(|(direction, _)| *direction).collect();
        assert_eq!(self.hooked, directions);
        directions
    }

    pub(crate) fn uses_set(&self, name: &Name) -> bool {
        self.chains
            .values()
            .flatten()
            .any(|rule| sets_of(rule).contains(&name))
    }

    fn uses_chain(&self, name: &Name) -> bool {
        let jump = TierRule::Jump(name.clone());
        self.chains.values().any(|rules| rules.contains(&jump))
            || self.chain_of.values().any(|chain| chain == name)
    }
}

impl Table {
    pub(crate) fn apply_to_tiers(&mut self, op: &TierOperation) {
        let tiers = &mut self.tiers;
        assert_eq!(tiers.has_skeleton, *op != TierOperation::AddSkeleton, "{op}");

        let is_valid = match op {
            TierOperation::AddSkeleton => {
                tiers.has_skeleton = true;
                true
            }
            TierOperation::AddDomainSet(set) => tiers.domain_sets.insert(set.clone()),
            TierOperation::AddChain(chain) => tiers.chains.insert(chain.clone(), Vec::new()).is_none(),
            TierOperation::FlushChain(chain) => tiers.chains.insert(chain.clone(), Vec::new()).is_some(),
            TierOperation::SetRules(chain) => {
                for rule in &chain.rules {
                    if let TierRule::Jump(to) = rule {
                        assert!(tiers.chains.contains_key(to), "{op}");
                    }
                    for set in sets_of(rule) {
                        assert!(
                            self.sets.contains_key(set) || tiers.domain_sets.contains(set),
                            "{op}"
                        );
                    }
                }
                tiers.chains.insert(chain.name.clone(), chain.rules.clone()) == Some(Vec::new())
            }
            TierOperation::Unmap(tier, direction, address) => {
                tiers.chain_of.remove(&(*tier, *direction, *address)).is_some()
            }
            TierOperation::Map(tier, direction, address, chain) => {
                let previous = tiers
                    .chain_of
                    .insert((*tier, *direction, *address), chain.clone());
                previous.is_none() && tiers.chains.contains_key(chain)
            }
            TierOperation::AddSubject(direction, address) => tiers.subjects.insert((*direction, *address)),
            TierOperation::DeleteSubject(direction, address) => {
                tiers.subjects.remove(&(*direction, *address))
            }
            TierOperation::Hook(direction) => {
                self.hooked.contains(direction) && tiers.hooked.insert(*direction)
            }
            TierOperation::Unhook(direction) => {
                self.hooked.contains(direction) && tiers.hooked.remove(direction)
            }
            TierOperation::DeleteChain(chain) => {
                !tiers.uses_chain(chain) && tiers.chains.remove(chain) == Some(Vec::new())
            }
            TierOperation::DeleteDomainSet(set) => !tiers.uses_set(set) && tiers.domain_sets.remove(set),
            TierOperation::DeleteSkeleton => {
                tiers.has_skeleton = false;
                *tiers == TierTable::default()
            }
            _ => false,
        };
        assert!(is_valid, "{op}");
    }

    /// Whether a tier allows a connection; `None` if it leaves the decision to the next one.
    pub(crate) fn tier_verdict(
        &self,
        tier: Tier,
        direction: Direction,
        from: IpAddr,
        to: IpAddr,
        target: Target,
    ) -> Option<bool> {
        let subject = if direction == Direction::Egress { from } else { to };
        if !self.tiers.subjects.contains(&(direction, subject)) {
            return None;
        }

        let chain = self.tiers.chain_of.get(&(tier, direction, subject))?;
        match self.first_action(chain, from, to, target)? {
            Action::Pass => None,
            action => Some(action == Action::Accept),
        }
    }

    fn first_action(&self, chain: &Name, from: IpAddr, to: IpAddr, target: Target) -> Option<Action> {
        self.tiers.chains[chain].iter().find_map(|rule| match rule {
            TierRule::Jump(chain) => self.first_action(chain, from, to, target),
            TierRule::Match {
                direction,
                peer,
                port,
                action,
                ..
            } => {
                let other = if *direction == Direction::Egress { to } else { from };
                let is_match = self.matches_peer(peer, other) && self.matches_port(port, to, target);
                is_match.then_some(*action)
            }
            TierRule::UnknownPods {
                direction,
                networks,
                known,
                port,
                ..
            } => {
                let other = if *direction == Direction::Egress { to } else { from };
                let is_match = self.matches_peer(networks, other)
                    && !self.matches_peer(&PeerMatch::In(known.clone()), other)
                    && self.matches_port(port, to, target);
                is_match.then_some(Action::Deny)
            }
            TierRule::Domain { set, nodes, port, .. } => {
                let is_match = RESOLVED_SETS.contains(&&**set)
                    && !names_of(to).is_empty()
                    && !self.matches_peer(&PeerMatch::In(nodes.clone()), to)
                    && self.matches_port(port, to, target);
                is_match.then_some(Action::Accept)
            }
            _ => None,
        })
    }
}
