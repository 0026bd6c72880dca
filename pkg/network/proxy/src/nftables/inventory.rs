//! The observed elements, grouped by desired frontend, and the cheapest way to read each set.
//!
//! A dump takes quadratic time in the kernel, so a large set is read by key: the keys that are desired, and
//! those that the elements read so far refer to. If that finds as many elements as the kernel counts, the set
//! has no others. If not, or if the kernel is too old to count:
//!
//! - A map of endpoints is left [`Unverified`]. No frontend routes to its other elements, and the plan does
//!   not collide with them, so their removal can wait for `sweep.rs`.
//! - Any other set is dumped, because each of its elements affects traffic.

use std::cell::OnceCell;
use std::collections::HashMap;

use svcnet_netlink::nft::{Error, Family, truncate_comment};

use super::desired::elements;
use super::elements::{ElementKey, Key as _, SetId, Value};
use super::plan::Observed;
use super::shared_chain::{Pool, SharedChain};
use crate::model::{Frontend, FrontendKey};

/// A callback for the key, value and comment of an element.
pub(super) type Visit<'a> = &'a mut dyn FnMut(ElementKey, Value, Option<&str>);

/// The sets of one table.
pub(super) trait Sets {
    /// The number of elements from which lookups are faster than a dump.
    const LARGE: usize;

    fn family(&self) -> Family;
    /// The number of elements, if the kernel reports it.
    fn count(&self, set: SetId) -> Option<usize>;
    fn dump(&mut self, set: SetId, each: Visit<'_>) -> Result<(), Error>;
    fn look_up(&mut self, set: SetId, keys: &[ElementKey], each: Visit<'_>) -> Result<(), Error>;
}

/// An observed element of a desired frontend.
pub(super) struct Found {
    pub(super) key: ElementKey,
    pub(super) value: Value,
    /// Whether the comment is the frontend's name.
    pub(super) has_name: bool,
}

/// A map of endpoints that may have other keys than those that were looked up.
pub(super) struct Unverified {
    pub(super) family: Family,
    pub(super) set: SetId,
    pub(super) keys: Vec<ElementKey>,
}

#[derive(Default)]
pub(super) struct Inventory {
    /// The desired frontends with their observed elements. An element that was read twice appears twice.
    pub(super) frontends: Vec<(Frontend, Vec<Found>)>,
    /// Everything else, including shared elements and those of other frontends.
    pub(super) rest: Observed,
    pub(super) unverified: Vec<Unverified>,
    positions: OnceCell<HashMap<FrontendKey, usize>>,
    last_position: usize,
}

impl Inventory {
    pub(super) fn new(desired: impl Iterator<Item = Frontend>) -> Self {
        Self {
            frontends: desired.map(|frontend| (frontend, Vec::new())).collect(),
            ..Self::default()
        }
    }

    /// Discards everything that was observed.
    pub(super) fn clear(&mut self) {
        self.rest = Observed::default();
        self.unverified.clear();
        for (_, found) in &mut self.frontends {
            found.clear();
        }
    }

    /// Reads a set. The sets whose elements refer to it must have been read.
    pub(super) fn read<S: Sets>(&mut self, sets: &mut S, set: SetId) -> Result<(), Error> {
        if !self.read_by_key(sets, set) {
            sets.dump(set, &mut |key, value, comment| self.add(key, value, comment))?;
        }
        Ok(())
    }

    /// Returns false if the set must be dumped.
    fn read_by_key<S: Sets>(&mut self, sets: &mut S, set: SetId) -> bool {
        let family = sets.family();
        let count = sets.count(set);
        let can_wait = matches!(set, SetId::Endpoints(_));
        if !count.map_or(can_wait, |count| count >= S::LARGE) {
            return false;
        }

        let keys = self.expected_keys(family, set);
        let has_other_keys = count.is_some_and(|count| count > keys.len());
        if keys.len() < S::LARGE || (has_other_keys && !can_wait) {
            return false;
        }

        let mut found = 0;
        let result = sets.look_up(set, &keys, &mut |key, value, comment| {
            found += 1;
            self.add(key, value, comment);
        });
        if let Err(error) = result {
            // Unlike a dump, a lookup fails if the kernel has to wait for memory.
            tracing::debug!(%error, "cannot look up elements, dumping the set");
            return false;
        }

        if count == Some(found) {
            return true;
        }
        if can_wait {
            self.unverified.push(Unverified { family, set, keys });
        }
        can_wait
    }

    /// The keys of a set that are desired or referred to, each once.
    fn expected_keys(&self, family: Family, set: SetId) -> Vec<ElementKey> {
        // Ranges cannot be looked up, and bare addresses are so small that their dump needs few messages.
        let (SetId::List(_, kind) | SetId::Endpoints(kind) | SetId::Ids(kind, _)) = set else {
            return Vec::new();
        };

        let mut keys = Vec::new();
        let mut append = |group: &mut Vec<ElementKey>| {
            group.retain(|key| key.set() == set && key.family() == family);
            group.sort_unstable();
            group.dedup();
            keys.append(group);
        };

        let mut group = Vec::new();
        for (frontend, found) in &self.frontends {
            if frontend.key.family() != family || frontend.key.kind() != kind {
                continue;
            }

            group.extend(elements(frontend).into_iter().map(|(key, _)| key));
            for element in found {
                push_references(element.key, element.value, &mut group);
            }
            append(&mut group);
        }

        for (key, (value, _)) in &self.rest.elements {
            push_references(*key, *value, &mut group);
        }
        append(&mut group);
        keys
    }

    pub(super) fn add(&mut self, key: ElementKey, value: Value, comment: Option<&str>) {
        let Some(position) = key.frontend().and_then(|frontend| self.position(frontend)) else {
            self.rest.elements.insert(key, (value, comment.map(Into::into)));
            return;
        };

        self.last_position = position;
        let (frontend, found) = &mut self.frontends[position];
        let has_name = comment.unwrap_or_default() == truncate_comment(&frontend.name);
        found.push(Found { key, value, has_name });
    }

    fn position(&self, key: FrontendKey) -> Option<usize> {
        // Lookups return elements in the order of the frontends.
        for position in [self.last_position, self.last_position + 1] {
            if self
                .frontends
                .get(position)
                .is_some_and(|(frontend, _)| frontend.key == key)
            {
                return Some(position);
            }
        }

        let keys = self.frontends.iter().map(|(frontend, _)| frontend.key);
        self.positions
            .get_or_init(|| keys.zip(0..).collect())
            .get(&key)
            .copied()
    }
}

/// Appends the keys of the endpoints that a packet may look up after it has matched this element.
fn push_references(key: ElementKey, value: Value, keys: &mut Vec<ElementKey>) {
    let Some(frontend) = key.frontend() else { return };
    let (first, count) = match value {
        Value::Chain(SharedChain::Balance(spread) | SharedChain::Policy(spread)) => {
            (Pool::All.first(), spread.count)
        }
        Value::Chain(SharedChain::Local(spread)) => (Pool::Local.first(), spread.count),
        Value::Id(id) => (id, 1),
        Value::Chain(SharedChain::Drop | SharedChain::LocalDrop) | Value::Member | Value::Endpoint(_) => {
            return;
        }
    };
    keys.extend((first..first + u32::from(count)).map(|index| ElementKey::Endpoint(frontend, index)));
}
