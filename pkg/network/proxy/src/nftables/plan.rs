//! The difference between the desired and the observed state, as a list of operations.
//!
//! [`converge`] compares everything with the kernel's state: at the start, and after another program changed
//! the tables. [`change`] plans for changed frontends only, at a cost in proportion to them. Both return a
//! [`State`]: the kernel's state after the plan is applied. If applying fails, that state is invalid and must
//! be read from the kernel.
//!
//! An endpoint keeps its index as long as it exists. A new endpoint fills the first gap, and the last ones
//! move into the gaps that remain. So a change moves few elements, and the result equals one computed from
//! scratch except for the order of endpoints within a frontend, which has no meaning.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_netlink::nft::Family;
use svcnet_runtime::ops::shrink::Shrink as _;

use super::affinity::KnownClient;
use super::choice;
use super::desired::{chain_pair, elements};
use super::elements::{ElementKey, FrontendKind, Key, Value};
use super::inventory::{Found, Inventory};
use super::shared_chain::{ENDPOINTS_MAX, Pool, SharedChain};
use crate::backend::Difference;
use crate::grace_period::GracePeriod;
use crate::model::{Action, Endpoint, Frontend, FrontendKey};
use crate::scheduler::Scheduler;
use crate::use_counts::UseCounts;

/// A shared chain in the tables of a family.
pub type SharedChainAt = (Family, FrontendKind, SharedChain);

/// The operations, applied in field order in one transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Tables to recreate.
    pub rebuild: BTreeSet<Family>,
    /// Clients that keep their endpoints in these tables.
    pub clients: Vec<KnownClient>,
    pub new_chains: BTreeSet<SharedChainAt>,
    /// Changes of the affinity timeouts in use.
    pub affinity_timeouts: BTreeMap<Family, AffinityTimeouts>,
    pub deletes: Vec<ElementKey>,
    /// Elements to add, with the frontend's name.
    pub adds: Vec<(ElementKey, Value, Arc<str>)>,
    pub old_chains: BTreeSet<SharedChainAt>,
}

/// Affinity timeouts, in seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AffinityTimeouts {
    pub old: BTreeSet<u32>,
    pub new: BTreeSet<u32>,
    /// All timeouts in use after the change.
    pub all: BTreeSet<u32>,
}

impl AffinityTimeouts {
    /// Whether no frontend had affinity before.
    pub(super) fn is_first_use(&self) -> bool {
        self.old.is_empty() && !self.all.is_empty() && self.all.is_subset(&self.new)
    }
}

impl Plan {
    /// Whether the kernel is up to date.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn len(&self) -> usize {
        self.rebuild.len()
            + self.clients.len()
            + self.new_chains.len()
            + self.affinity_timeouts.len()
            + self.deletes.len()
            + self.adds.len()
            + self.old_chains.len()
    }

    /// Groups the elements by set, which needs fewer netlink messages.
    fn sort(&mut self) {
        self.deletes
            .sort_by_key(|element_key| (element_key.family(), element_key.set()));
        self.adds
            .sort_by_key(|(element_key, _, _)| (element_key.family(), element_key.set()));
    }
}

impl Difference for Plan {
    fn len(&self) -> usize {
        self.len()
    }

    fn of(&self, key: FrontendKey) -> Vec<String> {
        let own = Self {
            deletes: self
                .deletes
                .iter()
                .filter(|element_key| element_key.frontend() == Some(key))
                .copied()
                .collect(),
            adds: self
                .adds
                .iter()
                .filter(|(element_key, _, _)| element_key.frontend() == Some(key))
                .cloned()
                .collect(),
            ..Self::default()
        };
        own.to_string().lines().map(str::to_string).collect()
    }

    fn missing(&self, family: Family) -> Option<String> {
        if self.rebuild.contains(&family) {
            return Some("the nftables tables of svcnet".into());
        }
        None
    }

    fn concerns(&self, key: FrontendKey) -> bool {
        self.rebuild.contains(&key.family())
            || self
                .deletes
                .iter()
                .any(|element_key| element_key.frontend() == Some(key))
            || self
                .adds
                .iter()
                .any(|(element_key, _, _)| element_key.frontend() == Some(key))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for family in &self.rebuild {
            writeln!(f, "table {family}: recreate")?;
        }
        if !self.clients.is_empty() {
            writeln!(
                f,
                "+ endpoints of {} clients with session affinity",
                self.clients.len()
            )?;
        }

        for (family, kind, shared_chain) in &self.new_chains {
            writeln!(f, "+ {family} chain {}", chain_label(*kind, *shared_chain))?;
        }
        for (family, affinity_timeouts) in &self.affinity_timeouts {
            writeln!(
                f,
                "~ {family} session affinity timeouts: +{:?} -{:?} seconds",
                affinity_timeouts.new, affinity_timeouts.old
            )?;
        }

        for element_key in &self.deletes {
            writeln!(f, "- {element_key}")?;
        }
        for (element_key, value, name) in &self.adds {
            let gap = if *value == Value::Member { "" } else { " " };
            // Shared elements have no name.
            let name = if name.is_empty() {
                String::new()
            } else {
                format!(" ({name})")
            };
            writeln!(f, "+ {element_key}{gap}{value}{name}")?;
        }

        for (family, kind, shared_chain) in &self.old_chains {
            writeln!(f, "- {family} chain {}", chain_label(*kind, *shared_chain))?;
        }
        Ok(())
    }
}

fn chain_label(kind: FrontendKind, shared_chain: SharedChain) -> String {
    shared_chain
        .chain(kind)
        .unwrap_or_else(|| shared_chain.to_string())
}

#[derive(Debug, Default)]
pub struct Observed {
    /// Tables that are missing or not as declared.
    pub rebuild: BTreeSet<Family>,
    /// The clients with session affinity in these tables.
    pub clients: Vec<KnownClient>,
    pub shared_chains: BTreeSet<SharedChainAt>,
    /// Affinity timeouts, in seconds.
    pub affinity_timeouts: BTreeSet<(Family, u32)>,
    pub elements: HashMap<ElementKey, (Value, Option<Box<str>>)>,
}

#[derive(Debug, Default)]
pub struct State {
    /// Boxed to keep rehashing fast: at 100,000 frontends, it would delay a change.
    frontends: HashMap<FrontendKey, Box<Frontend>>,
    uses: UseCounts<Shared>,
    unused: GracePeriod<Shared>,
}

/// An object that frontends share: created for the first of them, deleted with the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shared {
    /// The chain and sets for an affinity timeout in seconds.
    Affinity(Family, u32),
    Chain(SharedChainAt),
    /// The element of a local endpoint or of a ClusterIP.
    Element(ElementKey),
}

impl State {
    /// The frontend, with its endpoints in the order of their indexes.
    pub fn frontend(&self, key: &FrontendKey) -> Option<&Frontend> {
        self.frontends.get(key).map(|frontend| &**frontend)
    }

    fn has_endpoint(&self, key: &FrontendKey, at: SocketAddr) -> bool {
        self.frontend(key)
            .is_some_and(|frontend| frontend.endpoints().any(|endpoint| endpoint.at == at))
    }

    /// Whether [`collect_garbage`] has something to delete, now or next time.
    pub(crate) fn needs_cleanup(&self) -> bool {
        !self.unused.is_empty()
    }
}

/// The plan for some changed frontends; `None` deletes one.
pub(crate) fn change(
    state: &mut State,
    changes: impl IntoIterator<Item = (FrontendKey, Option<Frontend>)>,
) -> Plan {
    let mut plan = Plan::default();
    let mut was_used = BTreeMap::new();
    for (key, desired) in changes {
        let previous = state.frontends.get(&key).map(|frontend| &**frontend);
        let desired = desired.map(|frontend| {
            keep_indexes(frontend, |pool, index| {
                previous.and_then(|previous| endpoint_at(previous, pool, index))
            })
        });
        if previous == desired.as_ref() {
            continue;
        }

        compare(previous, desired.as_ref(), &mut plan);
        let before = previous.map(shared_objects).unwrap_or_default();
        let after = desired.as_ref().map(shared_objects).unwrap_or_default();
        state.uses.replace(&before, &after, &mut was_used);

        // Replace the frontend in place: removing and inserting it would fill the table with tombstones.
        match desired {
            Some(desired) => state.frontends.insert(key, Box::new(desired)),
            None => state.frontends.remove(&key),
        };
    }
    state.frontends.shrink_if_sparse();

    for (shared, was_used) in was_used {
        match (was_used, state.uses.contains(&shared)) {
            (false, true) => {
                // An object in its grace period still exists.
                let exists = state.unused.cancel(&shared);
                if !exists {
                    plan.create(shared);
                }
            }
            (true, false) => plan.retire(shared, &mut state.unused),
            _ => {}
        }
    }

    finish(state, &mut plan);
    plan
}

impl Plan {
    fn create(&mut self, shared: Shared) {
        match shared {
            Shared::Affinity(family, seconds) => {
                self.affinity_timeouts
                    .entry(family)
                    .or_default()
                    .new
                    .insert(seconds);
            }
            Shared::Chain(shared_chain) => {
                self.new_chains.insert(shared_chain);
            }
            Shared::Element(element_key) => self.adds.push((element_key, Value::Member, Arc::default())),
        }
    }

    /// Deletes an object that no frontend uses any more, or starts its grace period.
    fn retire(&mut self, shared: Shared, unused: &mut GracePeriod<Shared>) {
        match shared {
            Shared::Affinity(family, seconds) => {
                self.affinity_timeouts
                    .entry(family)
                    .or_default()
                    .old
                    .insert(seconds);
            }
            Shared::Chain(_) | Shared::Element(ElementKey::Hairpin(_)) => unused.start(shared),
            Shared::Element(element_key) => self.deletes.push(element_key),
        }
    }
}

/// A removed endpoint, and its frontend.
pub(crate) type RemovedEndpoint = (FrontendKey, SocketAddr);

/// The plan that replaces all frontends in the kernel with these, and the endpoints that it removes.
pub(super) fn converge(inventory: Inventory) -> (State, Plan, Vec<RemovedEndpoint>) {
    let mut observed = inventory.rest;
    let mut state = State::default();
    let mut plan = Plan {
        rebuild: std::mem::take(&mut observed.rebuild),
        ..Plan::default()
    };
    let mut removed = Vec::new();

    for (frontend, found) in inventory.frontends {
        let frontend = converge_frontend(frontend, found, &mut plan, &mut removed);
        for object in shared_objects(&frontend) {
            state.uses.add(object);
        }
        state.frontends.insert(frontend.key, Box::new(frontend));
    }

    for shared in state.uses.keys() {
        let exists = match shared {
            Shared::Affinity(family, seconds) => observed.affinity_timeouts.remove(&(*family, *seconds)),
            Shared::Chain(shared_chain) => observed.shared_chains.remove(shared_chain),
            Shared::Element(element_key) => match observed.elements.remove(element_key) {
                Some((Value::Member, None)) => true,
                Some(_) => {
                    plan.deletes.push(*element_key);
                    false
                }
                None => false,
            },
        };
        if !exists {
            plan.create(*shared);
        }
    }

    for (family, seconds) in observed.affinity_timeouts {
        plan.retire(Shared::Affinity(family, seconds), &mut state.unused);
    }
    for shared_chain in observed.shared_chains {
        plan.retire(Shared::Chain(shared_chain), &mut state.unused);
    }
    for (element_key, (value, _)) in observed.elements {
        removed.extend(outlived_by_conntrack(element_key, value));
        plan.retire(Shared::Element(element_key), &mut state.unused);
    }

    finish(&state, &mut plan);
    plan.clients = observed.clients;
    plan.clients
        .retain(|client| plan.affinity_timeouts.contains_key(&client.family));

    removed.retain(|(key, at)| !state.has_endpoint(key, *at));
    (state, plan, removed)
}

/// The plan that deletes objects that were unused for the whole grace period. The period exists because a
/// packet may have looked up a chain just before its last frontend was deleted, and because a hairpin packet
/// is masqueraded only in postrouting.
pub(crate) fn collect_garbage(state: &mut State) -> Plan {
    let mut plan = Plan::default();
    for shared in state.unused.expire() {
        match shared {
            Shared::Chain(shared_chain) => {
                plan.old_chains.insert(shared_chain);
            }
            Shared::Element(element_key) => plan.deletes.push(element_key),
            // These have no grace period.
            Shared::Affinity(..) => {}
        }
    }

    plan
}

/// The endpoint in an element, if its conntrack entries outlive it.
pub(super) fn outlived_by_conntrack(element_key: ElementKey, value: Value) -> Option<RemovedEndpoint> {
    match (element_key, value) {
        (ElementKey::Endpoint(key, _), Value::Endpoint(at)) if key.protocol().outlives_endpoints() => {
            Some((key, at))
        }
        _ => None,
    }
}

fn finish(state: &State, plan: &mut Plan) {
    for (family, affinity_timeouts) in &mut plan.affinity_timeouts {
        affinity_timeouts.all = state
            .uses
            .range(Shared::Affinity(*family, 0)..=Shared::Affinity(*family, u32::MAX))
            .filter_map(|shared| match shared {
                Shared::Affinity(_, seconds) => Some(*seconds),
                _ => None,
            })
            .collect();
    }

    plan.sort();
}

/// Compares a frontend with its elements in the kernel, and returns it with the endpoints in index order.
fn converge_frontend(
    frontend: Frontend,
    mut found: Vec<Found>,
    plan: &mut Plan,
    removed: &mut Vec<RemovedEndpoint>,
) -> Frontend {
    found.sort_unstable_by_key(|element| element.key);
    found.dedup_by_key(|element| element.key);
    let position = |key| found.binary_search_by(|element| element.key.cmp(&key)).ok();

    let key = frontend.key;
    let frontend = keep_indexes(frontend, |pool, index| {
        match found[position(ElementKey::Endpoint(key, pool.first() + index))?].value {
            Value::Endpoint(at) => Some(at),
            _ => None,
        }
    });

    let mut is_kept = vec![false; found.len()];
    for (element_key, value) in elements(&frontend) {
        match position(element_key) {
            Some(at) if found[at].value == value && found[at].has_name => is_kept[at] = true,
            _ => plan.adds.push((element_key, value, frontend.name.clone())),
        }
    }

    for (element, is_kept) in found.iter().zip(is_kept) {
        if !is_kept {
            plan.deletes.push(element.key);
            removed.extend(outlived_by_conntrack(element.key, element.value));
        }
    }
    frontend
}

/// The difference between two states of a frontend.
fn compare(previous: Option<&Frontend>, desired: Option<&Frontend>, plan: &mut Plan) {
    let name_changed = previous.map(|f| &f.name) != desired.map(|f| &f.name);
    let mut before: BTreeMap<ElementKey, Value> =
        previous.map(elements).unwrap_or_default().into_iter().collect();

    if let Some(desired) = desired {
        for (element_key, value) in elements(desired) {
            match before.remove(&element_key) {
                Some(current) if current == value && !name_changed => continue,
                Some(_) => plan.deletes.push(element_key),
                None => {}
            }
            plan.adds.push((element_key, value, desired.name.clone()));
        }
    }

    plan.deletes.extend(before.into_keys());
}

/// The objects that a frontend may share with others.
fn shared_objects(frontend: &Frontend) -> BTreeSet<Shared> {
    let family = frontend.key.family();
    let kind = frontend.key.kind();
    let mut shared = BTreeSet::new();

    let (main, external) = chain_pair(frontend);
    if let Some(shared_chain) = main {
        shared.insert(Shared::Chain((family, kind, shared_chain)));
    }
    if let Some(shared_chain) = external {
        shared.insert(Shared::Chain((family, kind, shared_chain)));
    }
    if let Some(seconds) = frontend.affinity_seconds {
        shared.insert(Shared::Affinity(family, seconds));
    }

    for endpoint in frontend.endpoints().filter(|endpoint| endpoint.local) {
        shared.insert(Shared::Element(ElementKey::Hairpin(endpoint.at.ip())));
    }
    if let FrontendKey::Address { ip, .. } = frontend.key
        && frontend.inside
    {
        shared.insert(Shared::Element(ElementKey::ClusterIp(ip)));
    }

    shared
}

fn endpoint_at(frontend: &Frontend, pool: Pool, index: u32) -> Option<SocketAddr> {
    let action = match pool {
        Pool::All => &frontend.action,
        Pool::Local => frontend.outside.as_ref()?,
    };
    action.endpoints().get(index as usize).map(|e| e.at)
}

/// Gives each endpoint the index that it has in the kernel, if that is still valid. Scheduler tables define
/// their own order.
fn keep_indexes(
    mut frontend: Frontend,
    current_endpoint: impl Fn(Pool, u32) -> Option<SocketAddr>,
) -> Frontend {
    if let Action::Balance(endpoints) = &mut frontend.action {
        order_endpoints(endpoints, frontend.scheduler, |index| {
            current_endpoint(Pool::All, index)
        });
    }
    if let Some(Action::Balance(endpoints)) = &mut frontend.outside {
        order_endpoints(endpoints, frontend.scheduler, |index| {
            current_endpoint(Pool::Local, index)
        });
    }
    frontend
}

fn order_endpoints(
    endpoints: &mut Vec<Endpoint>,
    scheduler: Scheduler,
    current_endpoint: impl Fn(u32) -> Option<SocketAddr>,
) {
    endpoints.truncate(ENDPOINTS_MAX);
    if !choice::is_unweighted(scheduler, endpoints) {
        return;
    }

    let mut unassigned: BTreeMap<SocketAddr, Endpoint> = endpoints.iter().map(|e| (e.at, *e)).collect();
    let mut keep: Vec<Option<Endpoint>> = Vec::with_capacity(endpoints.len());
    for index in (0u32..).take(endpoints.len()) {
        keep.push(current_endpoint(index).and_then(|at| unassigned.remove(&at)));
    }

    let mut rest = unassigned.into_values();
    *endpoints = keep
        .into_iter()
        .filter_map(|kept| kept.or_else(|| rest.next()))
        .collect();
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
