//! The operations that transform one state into another, in the order of one transaction: objects are created
//! before others refer to them, and deleted afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use svcnet_netlink::nft::Family;

pub use crate::compat::plan::*;
use crate::desired::{ChainSpec, Element, Entry, Name, SetSpec};
use crate::model::Direction;

/// The chain of an isolated address. Without one, all its connections are denied.
pub type Isolation = Option<Name>;

/// A base chain, by the family of its table and its direction.
pub type BaseChain = (Family, Direction);

#[derive(Debug, Default)]
pub struct Delta {
    pub added: Vec<Entry>,
    pub removed: Vec<Entry>,
    /// The isolation of addresses, before and after.
    pub isolation: BTreeMap<(Direction, IpAddr), (Option<Isolation>, Option<Isolation>)>,
    /// Base chains that are now needed.
    pub hooked: BTreeSet<BaseChain>,
    /// Base chains that are no longer needed.
    pub unhooked: BTreeSet<BaseChain>,
}

/// An operation. The order of the variants is the order within a transaction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    AddSet(Arc<SetSpec>),
    AddElement(Name, Element),
    AddChain(Name),
    /// Flushes a chain before it is deleted or gets other rules.
    FlushChain(Name),
    SetRules(Arc<ChainSpec>),
    /// Creates a base chain, because the first address is isolated.
    Hook(Direction),
    /// Removes the chain of an isolated address.
    Unmap(Direction, IpAddr),
    Unisolate(Direction, IpAddr),
    Isolate(Direction, IpAddr),
    /// Sets the chain of an isolated address.
    Map(Direction, IpAddr, Name),
    Unhook(Direction),
    DeleteChain(Name),
    DeleteElement(Name, Element),
    DeleteSet(Name),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The operations for the table of each family.
    pub ops: Vec<(Family, Operation)>,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub fn of_delta(delta: Delta, families: &[Family]) -> Self {
        // `common` holds the operations for all tables, and `ops` those for the table of one family.
        let mut common = Vec::new();
        let mut ops = Vec::new();

        let added = chain_names(&delta.added);
        let removed = chain_names(&delta.removed);
        common.extend(added.difference(&removed).cloned().map(Operation::AddChain));
        common.extend(removed.iter().cloned().map(Operation::FlushChain));
        common.extend(removed.difference(&added).cloned().map(Operation::DeleteChain));

        for entry in delta.added {
            match entry {
                Entry::Set(set) => common.push(Operation::AddSet(set)),
                Entry::Element(set, element) => {
                    ops.push((Family::of(element.address), Operation::AddElement(set, element)));
                }
                Entry::Chain(chain) => common.push(Operation::SetRules(chain)),
                Entry::Isolated(..) => {}
            }
        }

        for entry in delta.removed {
            match entry {
                Entry::Set(set) => common.push(Operation::DeleteSet(set.name.clone())),
                Entry::Element(set, element) => {
                    ops.push((
                        Family::of(element.address),
                        Operation::DeleteElement(set, element),
                    ));
                }
                Entry::Chain(_) | Entry::Isolated(..) => {}
            }
        }

        for ((direction, address), (previous, isolation)) in delta.isolation {
            let family = Family::of(address);
            match (&previous, &isolation) {
                (None, Some(_)) => ops.push((family, Operation::Isolate(direction, address))),
                (Some(_), None) => ops.push((family, Operation::Unisolate(direction, address))),
                _ => {}
            }

            let previous_chain = previous.flatten();
            let chain = isolation.flatten();
            if previous_chain != chain {
                if previous_chain.is_some() {
                    ops.push((family, Operation::Unmap(direction, address)));
                }
                if let Some(chain) = chain {
                    ops.push((family, Operation::Map(direction, address, chain)));
                }
            }
        }

        for (family, direction) in delta.hooked {
            ops.push((family, Operation::Hook(direction)));
        }
        for (family, direction) in delta.unhooked {
            ops.push((family, Operation::Unhook(direction)));
        }
        for family in families {
            ops.extend(common.iter().map(|op| (*family, op.clone())));
        }

        ops.sort();
        Self { ops }
    }
}

fn chain_names(entries: &[Entry]) -> BTreeSet<Name> {
    entries
        .iter()
        .filter_map(|entry| match entry {
            Entry::Chain(chain) => Some(chain.name.clone()),
            Entry::Set(_) | Entry::Element(..) | Entry::Isolated(..) => None,
        })
        .collect()
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddSet(set) => write!(f, "+ set {}", set.name),
            Self::AddElement(set, element) => write!(f, "+ {set} {element}"),
            Self::AddChain(chain) => write!(f, "+ chain {chain}"),
            Self::FlushChain(chain) => write!(f, "- rules of {chain}"),
            Self::SetRules(chain) => {
                write!(f, "+ rules of {}", chain.name)?;
                chain.rules.iter().try_for_each(|rule| write!(f, "; {rule}"))
            }
            Self::Hook(direction) => write!(f, "+ {direction}"),
            Self::Unmap(direction, address) => write!(f, "- {direction} {address}"),
            Self::Unisolate(direction, address) => write!(f, "- {direction}-pods {address}"),
            Self::Isolate(direction, address) => write!(f, "+ {direction}-pods {address}"),
            Self::Map(direction, address, chain) => write!(f, "+ {direction} {address} : {chain}"),
            Self::Unhook(direction) => write!(f, "- {direction}"),
            Self::DeleteChain(chain) => write!(f, "- chain {chain}"),
            Self::DeleteElement(set, element) => write!(f, "- {set} {element}"),
            Self::DeleteSet(set) => write!(f, "- set {set}"),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ops
            .iter()
            .try_for_each(|(family, op)| writeln!(f, "{family} {op}"))
    }
}
