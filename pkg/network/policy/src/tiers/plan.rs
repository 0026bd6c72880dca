//! The operations on the chains and sets of ClusterNetworkPolicies. They run in the transaction of a
//! [`Plan`](crate::plan::Plan), after its additions and before its deletions.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use svcnet_netlink::nft::Family;

use super::desired::{Listener, TierChain, TierEntry, TierRule};
use super::ingress_layout::BASE_CHAINS;
use super::model::Tier;
use crate::desired::Name;
use crate::model::Direction;

/// An operation. The order of the variants is the order within a transaction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TierOperation {
    AddSkeleton,
    AddDomainSet(Name),
    AddChain(Name),
    /// Flushes a chain before it is deleted or gets other rules.
    FlushChain(Name),
    SetRules(Arc<TierChain>),
    AddExemption(Listener),
    DeleteExemption(Listener),
    Unmap(Tier, Direction, IpAddr),
    Map(Tier, Direction, IpAddr, Name),
    AddSubject(Direction, IpAddr),
    DeleteSubject(Direction, IpAddr),
    /// Makes the base chains evaluate the tiers, because there is a first subject.
    Hook(Direction),
    Unhook(Direction),
    DeleteChain(Name),
    DeleteDomainSet(Name),
    DeleteSkeleton,
    /// Creates the base chains for connections to the ingress.
    HookIngress,
    /// Deletes them, after [`Self::FlushChain`] has removed their jumps.
    UnhookIngress,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierPlan {
    /// The operations for the table of each family.
    pub ops: Vec<(Family, TierOperation)>,
}

impl TierPlan {
    pub(crate) fn of_delta(added: &[TierEntry], removed: &[TierEntry], families: &[Family]) -> Self {
        let added_chains = chain_names(added);
        let removed_chains = chain_names(removed);

        // An operation without a family is for all tables.
        let mut all = Vec::new();
        for name in added_chains.difference(&removed_chains) {
            all.push((None, TierOperation::AddChain(name.clone())));
        }
        for name in removed_chains.difference(&added_chains) {
            all.push((None, TierOperation::DeleteChain(name.clone())));
        }
        if removed.contains(&TierEntry::IngressHook) {
            all.extend(BASE_CHAINS.map(|chain| (None, TierOperation::FlushChain(chain.into()))));
        }
        all.extend(added.iter().map(|entry| (entry.family(), addition(entry))));
        all.extend(removed.iter().map(|entry| (entry.family(), removal(entry))));

        let mut ops = Vec::new();
        for (only, op) in all {
            for &family in families {
                if only.is_none_or(|only| only == family) {
                    ops.push((family, op.clone()));
                }
            }
        }

        ops.sort();
        Self { ops }
    }
}

fn addition(entry: &TierEntry) -> TierOperation {
    match entry.clone() {
        TierEntry::Skeleton => TierOperation::AddSkeleton,
        TierEntry::Chain(chain) => TierOperation::SetRules(chain),
        TierEntry::DomainSet(set) => TierOperation::AddDomainSet(set),
        TierEntry::Exemption(listener) => TierOperation::AddExemption(listener),
        TierEntry::Subject(direction, address) => TierOperation::AddSubject(direction, address),
        TierEntry::Map(tier, direction, address, chain) => {
            TierOperation::Map(tier, direction, address, chain)
        }
        TierEntry::Hook(_, direction) => TierOperation::Hook(direction),
        TierEntry::IngressHook => TierOperation::HookIngress,
    }
}

fn removal(entry: &TierEntry) -> TierOperation {
    match entry.clone() {
        TierEntry::Skeleton => TierOperation::DeleteSkeleton,
        TierEntry::Chain(chain) => TierOperation::FlushChain(chain.name.clone()),
        TierEntry::DomainSet(set) => TierOperation::DeleteDomainSet(set),
        TierEntry::Exemption(listener) => TierOperation::DeleteExemption(listener),
        TierEntry::Subject(direction, address) => TierOperation::DeleteSubject(direction, address),
        TierEntry::Map(tier, direction, address, _) => TierOperation::Unmap(tier, direction, address),
        TierEntry::Hook(_, direction) => TierOperation::Unhook(direction),
        TierEntry::IngressHook => TierOperation::UnhookIngress,
    }
}

fn chain_names(entries: &[TierEntry]) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for entry in entries {
        if let TierEntry::Chain(chain) = entry {
            names.insert(chain.name.clone());
        }
    }
    names
}

impl fmt::Display for TierOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddSkeleton => f.write_str("+ tiers"),
            Self::AddDomainSet(set) => write!(f, "+ set {set}"),
            Self::AddChain(chain) => write!(f, "+ chain {chain}"),
            Self::FlushChain(chain) => write!(f, "- rules of {chain}"),
            Self::SetRules(chain) => {
                write!(f, "+ rules of {}", chain.name)?;
                chain.rules.iter().try_for_each(|rule| write!(f, "; {rule}"))
            }
            Self::AddExemption(Listener { address, protocol }) => write!(f, "+ exempt {protocol} {address}"),
            Self::DeleteExemption(Listener { address, protocol }) => {
                write!(f, "- exempt {protocol} {address}")
            }
            Self::Unmap(tier, direction, address) => write!(f, "- {tier} {direction} {address}"),
            Self::Map(tier, direction, address, chain) => {
                write!(f, "+ {tier} {direction} {address} : {chain}")
            }
            Self::AddSubject(direction, address) => write!(f, "+ {direction}-subjects {address}"),
            Self::DeleteSubject(direction, address) => write!(f, "- {direction}-subjects {address}"),
            Self::Hook(direction) => write!(f, "+ {direction}-tiers"),
            Self::Unhook(direction) => write!(f, "- {direction}-tiers"),
            Self::HookIngress => f.write_str("+ hooks for the ingress"),
            Self::UnhookIngress => f.write_str("- hooks for the ingress"),
            Self::DeleteChain(chain) => write!(f, "- chain {chain}"),
            Self::DeleteDomainSet(set) => write!(f, "- set {set}"),
            Self::DeleteSkeleton => f.write_str("- tiers"),
        }
    }
}

impl fmt::Display for TierRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Jump(chain) => write!(f, "jump {chain}"),
            Self::FromThisNode(_) => f.write_str("from this node"),
            Self::Match { comment, .. }
            | Self::UnknownPods { comment, .. }
            | Self::ToIngress { comment, .. }
            | Self::Domain { comment, .. } => f.write_str(comment),
        }
    }
}

impl fmt::Display for TierPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ops
            .iter()
            .try_for_each(|(family, op)| writeln!(f, "{family} {op}"))
    }
}
