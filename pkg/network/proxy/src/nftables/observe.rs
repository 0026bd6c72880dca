//! Reads our tables from the kernel.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_netlink::nft::{Error, Family, Fields, Socket};

use super::affinity::{self, AffinityTimeout};
use super::elements::{FrontendKind, List, SetId};
use super::layout::{self, Networks};
use super::plan::{Observed, SharedChainAt};
use super::shared_chain::{Pool, SharedChain};

/// Maximum number of read attempts while another program keeps changing the tables. After that, the result
/// may be inconsistent.
const ATTEMPTS_MAX: usize = 10;

/// Reads a consistent snapshot of the tables.
///
/// Reading takes many requests, and each returns the latest state. The ruleset generation must therefore be
/// the same before and after them.
pub(crate) fn observe_consistent(
    socket: &mut Socket,
    families: &[Family],
    networks: &Networks,
) -> Result<Observed, Error> {
    let mut before = socket.generation()?;
    for _ in 1..ATTEMPTS_MAX {
        let observed = observe(socket, families, networks)?;
        let after = socket.generation()?;
        if before == after {
            return Ok(observed);
        }
        before = after;
    }

    observe(socket, families, networks)
}

/// Reads the tables. A table that differs from its declaration counts as missing, and is recreated.
///
/// Skips the check of [`observe_consistent`]: the proxy is notified of changes by other programs, and reads
/// again.
pub(crate) fn observe(
    socket: &mut Socket,
    families: &[Family],
    networks: &Networks,
) -> Result<Observed, Error> {
    let mut observed = Observed::default();
    for family in families.iter().copied() {
        if !read_table(socket, family, networks, &mut observed)? {
            observed.recreate(socket, family)?;
        }
    }
    Ok(observed)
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
    observed: &mut Observed,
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
        sets.push(SetId::Endpoints(kind));
        sets.extend(Pool::ALL.map(|pool| SetId::Ids(kind, pool)));
        sets.extend(lists.iter().map(|list| SetId::List(*list, kind)));
    }

    for set in sets {
        set.read(socket, family, &table, |element_key, value, comment| {
            observed
                .elements
                .insert(element_key, (value, comment.map(Into::into)));
        })?;
    }

    observed.shared_chains.extend(shared_chains);
    observed
        .affinity_timeouts
        .extend(affinity_timeouts.into_iter().map(|seconds| (family, seconds)));
    Ok(true)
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
