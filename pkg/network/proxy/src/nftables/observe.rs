//! Reads our tables from the kernel.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_netlink::nft::{Error, Family, Fields, Socket};

use super::affinity::{self, AffinityTimeout};
use super::elements::{ElementKey, FrontendKind, List, SetId};
use super::inventory::{Inventory, Sets, Unverified, Visit};
use super::layout::{self, Networks};
use super::plan::{Observed, SharedChainAt};
use super::shared_chain::{Pool, SharedChain};

/// Maximum number of read attempts while another program keeps changing the tables. After that, the result
/// may be inconsistent.
const ATTEMPTS_MAX: usize = 10;

struct KernelSets<'a> {
    socket: &'a mut Socket,
    family: Family,
    counts: BTreeMap<String, usize>,
}

impl Sets for KernelSets<'_> {
    const LARGE: usize = 32_768;

    fn family(&self) -> Family {
        self.family
    }

    fn count(&self, set: SetId) -> Option<usize> {
        self.counts.get(&*set.name()).copied()
    }

    fn dump(&mut self, set: SetId, each: Visit<'_>) -> Result<(), Error> {
        set.read(self.socket, self.family, &layout::table(self.family), each)
    }

    fn look_up(&mut self, set: SetId, keys: &[ElementKey], each: Visit<'_>) -> Result<(), Error> {
        set.look_up(self.socket, self.family, &layout::table(self.family), keys, each)
    }
}

/// Reads a complete and consistent snapshot of the tables.
///
/// Reading takes many requests, and each returns the latest state. The ruleset generation must therefore be
/// the same before and after them.
pub(super) fn observe_consistent(
    socket: &mut Socket,
    families: &[Family],
    networks: &Networks,
    inventory: &mut Inventory,
) -> Result<(), Error> {
    for attempt in 1..=ATTEMPTS_MAX {
        let before = socket.generation()?;
        inventory.clear();
        observe(socket, families, networks, inventory)?;
        // Spend no dump on a result that will be discarded.
        if attempt < ATTEMPTS_MAX && socket.generation()? != before {
            continue;
        }

        for Unverified { family, set, .. } in std::mem::take(&mut inventory.unverified) {
            set.read(socket, family, &layout::table(family), |key, value, comment| {
                inventory.add(key, value, comment);
            })?;
        }
        if socket.generation()? == before {
            break;
        }
    }
    Ok(())
}

/// Reads the tables. A table that differs from its declaration counts as missing, and is recreated.
///
/// Skips the check of [`observe_consistent`]: the proxy is notified of changes by other programs, and reads
/// again.
pub(super) fn observe(
    socket: &mut Socket,
    families: &[Family],
    networks: &Networks,
    inventory: &mut Inventory,
) -> Result<(), Error> {
    for family in families.iter().copied() {
        if !read_table(socket, family, networks, inventory)? {
            inventory.rest.recreate(socket, family)?;
        }
    }
    Ok(())
}

impl Observed {
    /// Marks the table as missing, but preserves its session affinity entries.
    pub(crate) fn recreate(&mut self, socket: &mut Socket, family: Family) -> Result<(), Error> {
        self.rebuild.insert(family);
        self.clients.extend(affinity::clients(socket, family)?);
        Ok(())
    }
}

/// Reads a table, and returns whether it matches its declaration.
fn read_table(
    socket: &mut Socket,
    family: Family,
    networks: &Networks,
    inventory: &mut Inventory,
) -> Result<bool, Error> {
    let table = layout::table(family);
    if !layout::ruleset(family, networks).holds(socket, |_| true)? {
        return Ok(false);
    }

    let mut shared_chains = BTreeSet::new();
    for kind in FrontendKind::ALL {
        let Some(found) = dispatched_chains(socket, family, kind)? else {
            return Ok(false);
        };
        shared_chains.extend(found);
    }

    let sets = socket.sets(&table)?;
    let affinity_timeouts: BTreeSet<u32> = sets
        .iter()
        .filter_map(|name| AffinityTimeout::seconds_of(name))
        .collect();
    if !chains_match(socket, family, networks, &shared_chains, &affinity_timeouts)? {
        return Ok(false);
    }

    let counts = socket.element_counts(&table)?;
    let mut kernel = KernelSets {
        socket,
        family,
        counts,
    };
    for set in sets_in_read_order(&affinity_timeouts) {
        inventory.read(&mut kernel, set)?;
    }

    let observed = &mut inventory.rest;
    observed.shared_chains.extend(shared_chains);
    observed
        .affinity_timeouts
        .extend(affinity_timeouts.into_iter().map(|seconds| (family, seconds)));
    Ok(true)
}

/// The sets with elements for frontends. Each follows those whose elements refer to it.
pub(super) fn sets_in_read_order(affinity_timeouts: &BTreeSet<u32>) -> Vec<SetId> {
    let mut lists = vec![
        List::Services,
        List::External,
        List::Refused,
        List::Masquerade,
        List::MasqueradeOwn,
    ];
    lists.extend(affinity_timeouts.iter().map(|seconds| List::Affinity(*seconds)));

    let mut sets = vec![
        SetId::List(List::Restricted, FrontendKind::Address),
        SetId::Sources,
        SetId::ClusterIps,
        SetId::Hairpins,
    ];
    for kind in FrontendKind::ALL {
        sets.extend(lists.iter().map(|list| SetId::List(*list, kind)));
        sets.extend(Pool::ALL.map(|pool| SetId::Ids(kind, pool)));
        sets.push(SetId::Endpoints(kind));
    }
    sets
}

/// The chains in the dispatch maps for a kind of frontend; `None` if the maps hold anything else.
fn dispatched_chains(
    socket: &mut Socket,
    family: Family,
    kind: FrontendKind,
) -> Result<Option<BTreeSet<SharedChainAt>>, Error> {
    let mut shared_chains = BTreeSet::new();
    let mut as_expected = true;
    for map in [kind.dispatch(), kind.external_dispatch()] {
        socket.elements(
            &layout::table(family),
            map,
            || {},
            |element| {
                if let Some(shared_chain) = Fields(element.key).number().and_then(SharedChain::from_code)
                    && shared_chain.dispatch(kind) == map
                    && element.verdict() == Some(shared_chain.verdict(kind))
                {
                    shared_chains.insert((family, kind, shared_chain));
                } else {
                    as_expected = false;
                }
            },
        )?;
    }

    if !as_expected {
        return Ok(None);
    }
    Ok(Some(shared_chains))
}

/// Whether the dynamic chains have the expected number of rules, and no other chain exists.
fn chains_match(
    socket: &mut Socket,
    family: Family,
    networks: &Networks,
    shared_chains: &BTreeSet<SharedChainAt>,
    affinity_timeouts: &BTreeSet<u32>,
) -> Result<bool, Error> {
    let table = layout::table(family);

    let mut expected: BTreeMap<String, usize> = BTreeMap::new();
    for (_, kind, shared_chain) in shared_chains {
        if let Some(chain) = shared_chain.chain(*kind) {
            expected.insert(chain, shared_chain.rules(*kind, family, &networks.pods).len());
        }
    }

    for seconds in affinity_timeouts {
        let affinity = AffinityTimeout::new(*seconds);
        expected.insert(affinity.chain.clone(), affinity.rules(family).len());
    }

    for kind in FrontendKind::ALL {
        expected.insert(kind.record_chain().to_string(), affinity_timeouts.len());
    }

    for chain in affinity::sticky_chains() {
        expected.insert(chain.to_string(), 0);
    }
    if !affinity_timeouts.is_empty() {
        for rule in affinity::sticky_rules(family) {
            *expected.entry(rule.chain.into_owned()).or_default() += 1;
        }
    }

    let declared = layout::ruleset(family, networks);
    let mut found: BTreeMap<String, usize> = BTreeMap::new();
    for chain in socket.chains(&table)? {
        if !declared.chains().iter().any(|known| known.name == chain.name) {
            found.insert(chain.name, 0);
        }
    }

    for rule in socket.rules(&table)? {
        if let Some(count) = found.get_mut(&rule.chain) {
            *count += 1;
        }
    }

    Ok(expected == found)
}
