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

use svcnet_netlink::nft::{Family, comment_kept};
use svcnet_runtime::ops::shrink::Shrink as _;

use super::affinity::{self, KnownClient};
use super::choice::{self, Choice};
use super::elements::{ElementKey, FrontendKind, Key, List, Value};
use super::shared_chain::{ENDPOINTS_MAX, LOCAL_POOL, Pool, SharedChain, Spread};
use crate::backend::Difference;
use crate::grace_period::GracePeriod;
use crate::model::{Action, Endpoint, Frontend, FrontendKey, Masquerade};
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
    pub(super) fn are_first(&self) -> bool {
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
        let (plan, key) = (self.to_string(), key.to_string());
        plan.lines()
            .filter(|line| line.contains(&key))
            .map(str::to_string)
            .collect()
    }

    fn missing(&self, family: Family) -> Option<String> {
        self.rebuild
            .contains(&family)
            .then(|| "the nftables tables of svcnet".into())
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
        let chain = |kind: FrontendKind, shared_chain: SharedChain| {
            shared_chain
                .chain(kind)
                .unwrap_or_else(|| shared_chain.to_string())
        };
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
            writeln!(f, "+ {family} chain {}", chain(*kind, *shared_chain))?;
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
            writeln!(f, "- {family} chain {}", chain(*kind, *shared_chain))?;
        }
        Ok(())
    }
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
    held: HashMap<FrontendKey, Box<Frontend>>,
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
        self.held.get(key).map(|frontend| &**frontend)
    }

    /// Whether [`tidy`] has something to delete, now or next time.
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
    for (key, wanted) in changes {
        let held = state.held.get(&key).map(|frontend| &**frontend);
        let wanted = wanted.map(|frontend| arrange(frontend, |pool, index| endpoint_at(held?, pool, index)));
        if held == wanted.as_ref() {
            continue;
        }
        compare(held, wanted.as_ref(), &mut plan);
        let shared = |frontend: Option<&Frontend>| frontend.map(shared).unwrap_or_default();
        state
            .uses
            .replace(&shared(held), &shared(wanted.as_ref()), &mut was_used);
        // Replaced in place: removing and inserting again would fill the hash table with tombstones.
        match wanted {
            Some(wanted) => drop(state.held.insert(key, Box::new(wanted))),
            None => drop(state.held.remove(&key)),
        }
    }
    state.held.shrink_if_sparse();
    for (shared, was_used) in was_used {
        match (was_used, state.uses.contains(&shared)) {
            (false, true) if !state.unused.cancel(&shared) => plan.create(shared),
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
            Shared::Affinity(family, seconds) => drop(
                self.affinity_timeouts
                    .entry(family)
                    .or_default()
                    .new
                    .insert(seconds),
            ),
            Shared::Chain(shared_chain) => drop(self.new_chains.insert(shared_chain)),
            Shared::Element(element_key) => self.adds.push((element_key, Value::Member, "".into())),
        }
    }

    /// Deletes an object that no frontend uses any more, or starts its grace period.
    fn retire(&mut self, shared: Shared, unused: &mut GracePeriod<Shared>) {
        match shared {
            Shared::Affinity(family, seconds) => drop(
                self.affinity_timeouts
                    .entry(family)
                    .or_default()
                    .old
                    .insert(seconds),
            ),
            Shared::Chain(_) | Shared::Element(ElementKey::Hairpin(_)) => unused.start(shared),
            Shared::Element(element_key) => self.deletes.push(element_key),
        }
    }
}

/// A removed endpoint, and its frontend.
pub(crate) type RemovedEndpoint = (FrontendKey, SocketAddr);

/// The plan that replaces all frontends in the kernel with these, and the endpoints that it removes.
pub(crate) fn converge(
    mut observed: Observed,
    frontends: impl Iterator<Item = Frontend>,
) -> (State, Plan, Vec<RemovedEndpoint>) {
    let mut state = State::default();
    let mut plan = Plan {
        rebuild: std::mem::take(&mut observed.rebuild),
        ..Plan::default()
    };
    let before = endpoints_with_lasting_conntrack(&observed);
    for frontend in frontends {
        let key = frontend.key;
        let frontend = arrange(frontend, |pool, index| {
            match observed.elements.get(&ElementKey::Endpoint(key, pool + index)) {
                Some((Value::Endpoint(at), _)) => Some(*at),
                _ => None,
            }
        });
        shared(&frontend)
            .into_iter()
            .for_each(|shared| state.uses.add(shared));
        for (element_key, value) in elements(&frontend) {
            want(&mut observed, &mut plan, element_key, value, &frontend.name);
        }
        state.held.insert(key, Box::new(frontend));
    }
    let nameless: Arc<str> = "".into();
    for shared in state.uses.0.keys() {
        let exists = match shared {
            Shared::Affinity(family, seconds) => observed.affinity_timeouts.remove(&(*family, *seconds)),
            Shared::Chain(shared_chain) => observed.shared_chains.remove(shared_chain),
            Shared::Element(element_key) => {
                want(&mut observed, &mut plan, *element_key, Value::Member, &nameless);
                continue;
            }
        };
        if !exists {
            plan.create(*shared);
        }
    }
    let affinity_timeouts = observed
        .affinity_timeouts
        .into_iter()
        .map(|(family, seconds)| Shared::Affinity(family, seconds));
    let shared_chains = observed.shared_chains.into_iter().map(Shared::Chain);
    let element_keys = observed.elements.into_keys().map(Shared::Element);
    affinity_timeouts
        .chain(shared_chains)
        .chain(element_keys)
        .for_each(|shared| plan.retire(shared, &mut state.unused));
    finish(&state, &mut plan);
    let is_sticky = |client: &KnownClient| plan.affinity_timeouts.contains_key(&client.family);
    plan.clients = observed.clients.into_iter().filter(is_sticky).collect();
    let gone = plan.deletes.iter().filter_map(|element_key| match element_key {
        ElementKey::Endpoint(key, _) => Some((*key, *before.get(element_key)?)),
        _ => None,
    });
    let serves = |key: &FrontendKey, at: SocketAddr| {
        state
            .frontend(key)
            .is_some_and(|frontend| frontend.endpoints().any(|e| e.at == at))
    };
    let gone = gone.filter(|(key, at)| !serves(key, *at)).collect();
    (state, plan, gone)
}

/// The plan that deletes objects that were unused for the whole grace period. A packet may have looked up a
/// chain just before its last frontend was deleted; and a packet that returns to the pod that sent it is
/// masqueraded only at the very end.
pub(crate) fn tidy(state: &mut State) -> Plan {
    let mut plan = Plan::default();
    for shared in state.unused.expire() {
        match shared {
            Shared::Chain(shared_chain) => drop(plan.old_chains.insert(shared_chain)),
            Shared::Element(element_key) => plan.deletes.push(element_key),
            // These have no grace period.
            Shared::Affinity(..) => {}
        }
    }
    plan
}

/// Endpoints whose conntrack entries outlive them. Listing all others would waste memory.
fn endpoints_with_lasting_conntrack(observed: &Observed) -> HashMap<ElementKey, SocketAddr> {
    let endpoints =
        observed
            .elements
            .iter()
            .filter_map(|(element_key, (value, _))| match (element_key, value) {
                (ElementKey::Endpoint(key, _), Value::Endpoint(at))
                    if key.protocol().outlives_endpoints() =>
                {
                    Some((*element_key, *at))
                }
                _ => None,
            });
    endpoints.collect()
}

fn finish(state: &State, plan: &mut Plan) {
    for (family, affinity_timeouts) in &mut plan.affinity_timeouts {
        let all = state
            .uses
            .0
            .range(Shared::Affinity(*family, 0)..=Shared::Affinity(*family, u32::MAX));
        affinity_timeouts.all = all
            .filter_map(|(shared, _)| match shared {
                Shared::Affinity(_, seconds) => Some(*seconds),
                _ => None,
            })
            .collect();
    }
    plan.sort();
}

/// Compares one desired element with the kernel's.
fn want(observed: &mut Observed, plan: &mut Plan, element_key: ElementKey, value: Value, name: &Arc<str>) {
    match observed.elements.remove(&element_key) {
        Some((there, comment))
            if there == value && comment.as_deref().unwrap_or_default() == comment_kept(name) =>
        {
            return;
        }
        Some(_) => plan.deletes.push(element_key),
        None => {}
    }
    plan.adds.push((element_key, value, name.clone()));
}

/// The difference between two states of a frontend.
fn compare(held: Option<&Frontend>, wanted: Option<&Frontend>, plan: &mut Plan) {
    let name_changed = held.map(|f| &f.name) != wanted.map(|f| &f.name);
    let mut before: BTreeMap<ElementKey, Value> =
        held.map(elements).unwrap_or_default().into_iter().collect();
    if let Some(wanted) = wanted {
        for (element_key, value) in elements(wanted) {
            match before.remove(&element_key) {
                Some(there) if there == value && !name_changed => continue,
                Some(_) => plan.deletes.push(element_key),
                None => {}
            }
            plan.adds.push((element_key, value, wanted.name.clone()));
        }
    }
    plan.deletes.extend(before.into_keys());
}

/// The elements of a frontend, excluding shared ones.
fn elements(frontend: &Frontend) -> Vec<(ElementKey, Value)> {
    let key = frontend.key;
    let mut elements = Vec::with_capacity(frontend.action.endpoints().len() + 2);
    if frontend.action == Action::Reject {
        return vec![(ElementKey::Frontend(List::Refused, key), Value::Member)];
    }
    if let Some(sources) = &frontend.sources {
        elements.push((ElementKey::Frontend(List::Restricted, key), Value::Member));
        elements.extend(
            sources
                .iter()
                .map(|net| (ElementKey::Source(key, *net), Value::Member)),
        );
    }
    let [first, outside] = chain_pair(frontend);
    elements.extend(first.map(|shared_chain| {
        (
            ElementKey::Frontend(List::Services, key),
            Value::Chain(shared_chain),
        )
    }));
    elements.extend(outside.map(|shared_chain| {
        (
            ElementKey::Frontend(List::External, key),
            Value::Chain(shared_chain),
        )
    }));
    let ids = match frontend.affinity_seconds {
        Some(_) => affinity::ids(frontend.endpoints().map(|endpoint| endpoint.at)),
        None => BTreeMap::new(),
    };
    elements.extend(
        ids.iter()
            .map(|(at, id)| (ElementKey::Endpoint(key, *id), Value::Endpoint(*at))),
    );
    for (pool, action) in [
        (Pool::All, Some(&frontend.action)),
        (Pool::Local, frontend.outside.as_ref()),
    ] {
        let endpoints = action.map_or(&[][..], Action::endpoints);
        let table = choice::table(frontend.scheduler, endpoints);
        for (index, at) in (pool.first()..).zip(table) {
            elements.push((ElementKey::Endpoint(key, index), Value::Endpoint(at)));
            elements.extend(
                ids.get(&at)
                    .map(|id| (ElementKey::Id(key, pool, index), Value::Id(*id))),
            );
        }
        let valid = endpoints.iter().filter_map(|endpoint| ids.get(&endpoint.at));
        elements.extend(valid.map(|id| (ElementKey::Id(key, pool, *id), Value::Id(*id))));
    }
    match frontend.masquerade {
        Masquerade::ByServiceNetwork => {}
        Masquerade::AllButPods => elements.push((ElementKey::Frontend(List::Masquerade, key), Value::Member)),
        Masquerade::OwnOnly => elements.push((ElementKey::Frontend(List::MasqueradeOwn, key), Value::Member)),
    }
    if let Some(seconds) = frontend.affinity_seconds {
        elements.push((ElementKey::Frontend(List::Affinity(seconds), key), Value::Member));
    }
    elements
}

/// The chain for all clients (or for in-cluster clients), and the chain for external clients.
fn chain_pair(frontend: &Frontend) -> [Option<SharedChain>; 2] {
    let spread = |action: &Action, affinity| Spread {
        count: u16::try_from(choice::table_len(frontend.scheduler, action.endpoints())).unwrap_or(u16::MAX),
        affinity,
        choice: Choice::of(frontend.scheduler, frontend.key),
    };
    let affinity = frontend.affinity_seconds.is_some();
    let first = match (&frontend.action, &frontend.outside) {
        (Action::Reject, _) => return [None, None],
        (Action::Drop, _) => SharedChain::Drop,
        (action, None) => SharedChain::Balance(spread(action, affinity)),
        (action, Some(_)) => SharedChain::Policy(spread(action, affinity)),
    };
    let outside = frontend.outside.as_ref().map(|action| match action {
        Action::Balance(_) => SharedChain::Local(spread(action, affinity)),
        Action::Reject | Action::Drop => SharedChain::LocalDrop,
    });
    [Some(first), outside]
}

/// The objects that a frontend may share with others.
fn shared(frontend: &Frontend) -> BTreeSet<Shared> {
    let (family, kind) = (frontend.key.family(), frontend.key.kind());
    let shared_chains = chain_pair(frontend).into_iter().flatten();
    let mut shared: BTreeSet<Shared> = shared_chains
        .map(|shared_chain| Shared::Chain((family, kind, shared_chain)))
        .collect();
    shared.extend(
        frontend
            .affinity_seconds
            .map(|seconds| Shared::Affinity(family, seconds)),
    );
    let local = frontend.endpoints().filter(|endpoint| endpoint.local);
    shared.extend(local.map(|endpoint| Shared::Element(ElementKey::Hairpin(endpoint.at.ip()))));
    if let FrontendKey::Address { ip, .. } = frontend.key
        && frontend.inside
    {
        shared.insert(Shared::Element(ElementKey::ClusterIp(ip)));
    }
    shared
}

fn endpoint_at(frontend: &Frontend, pool: u32, index: u32) -> Option<SocketAddr> {
    let action = if pool == 0 {
        Some(&frontend.action)
    } else {
        frontend.outside.as_ref()
    };
    action?.endpoints().get(index as usize).map(|e| e.at)
}

/// Gives each endpoint the index that it has in the kernel, if that is still valid. Scheduler tables define
/// their own order.
fn arrange(mut frontend: Frontend, holds: impl Fn(u32, u32) -> Option<SocketAddr>) -> Frontend {
    let scheduler = frontend.scheduler;
    let arrange = |endpoints: &mut Vec<Endpoint>, pool: u32| {
        endpoints.truncate(ENDPOINTS_MAX);
        if choice::is_plain(scheduler, endpoints) {
            order(endpoints, |index| holds(pool, index));
        }
    };
    if let Action::Balance(endpoints) = &mut frontend.action {
        arrange(endpoints, 0);
    }
    if let Some(Action::Balance(endpoints)) = &mut frontend.outside {
        arrange(endpoints, LOCAL_POOL);
    }
    frontend
}

fn order(endpoints: &mut Vec<Endpoint>, holds: impl Fn(u32) -> Option<SocketAddr>) {
    let mut waiting: BTreeMap<SocketAddr, Endpoint> = endpoints.iter().map(|e| (e.at, *e)).collect();
    let keep: Vec<Option<Endpoint>> = (0u32..)
        .take(endpoints.len())
        .map(|index| waiting.remove(&holds(index)?))
        .collect();
    let mut rest = waiting.into_values();
    *endpoints = keep
        .into_iter()
        .filter_map(|kept| kept.or_else(|| rest.next()))
        .collect();
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
