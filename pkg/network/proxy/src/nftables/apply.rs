//! Converts a plan to nftables batches.

use svcnet_netlink::nft::{Batch, Chain, Data, Element, Family, Table};

use super::affinity::{self, AffinityTimeout};
use super::elements::FrontendKind;
use super::layout::{self, Networks};
use super::plan::{AffinityTimeouts, Plan, SharedChainAt};

/// The batches that apply a plan, in order.
///
/// A packet in flight follows the rules from before a change but looks up the current elements. So the target
/// of every lookup must exist before the change, and later chains may refuse packets only after it.
pub(crate) fn batches(plan: &Plan, networks: &Networks) -> impl Iterator<Item = Batch> + use<> {
    let tables = Tables::default();
    let mut before = Batch::new();
    let mut change = Batch::new();
    let mut after = Batch::new();

    for family in &plan.rebuild {
        change.remove_table(tables.of(*family));
        let ruleset = layout::ruleset(*family, networks);
        ruleset.create_without(&mut change, layout::is_refusal);
        ruleset.add_rules(&mut after, layout::is_refusal);
    }
    for client in &plan.clients {
        client.add(tables.of(client.family), &mut change);
    }

    for shared_chain @ (family, _, _) in &plan.new_chains {
        let batch = preparation_batch(*family, plan, &mut before, &mut change);
        add_shared_chain(batch, &tables, *shared_chain, networks);
    }
    for (family, affinity_timeouts) in &plan.affinity_timeouts {
        let batch = preparation_batch(*family, plan, &mut before, &mut change);
        add_affinity_timeouts(batch, tables.of(*family), *family, affinity_timeouts);
    }
    for (family, affinity_timeouts) in &plan.affinity_timeouts {
        record_affinity_timeouts(&mut change, tables.of(*family), *family, affinity_timeouts);
    }

    for element_key in &plan.deletes {
        element_key.delete(tables.of(element_key.family()), &mut change);
    }
    for (element_key, value, name) in &plan.adds {
        element_key.add(*value, name, tables.of(element_key.family()), &mut change);
    }

    for (family, affinity_timeouts) in &plan.affinity_timeouts {
        remove_affinity_timeouts(&mut change, tables.of(*family), affinity_timeouts);
    }
    for shared_chain in &plan.old_chains {
        remove_shared_chain(&mut change, &tables, *shared_chain);
    }

    [before, change, after]
        .into_iter()
        .filter(|batch| !batch.is_empty())
}

/// The batch of objects that must exist before the change. A new table has no packets in flight.
fn preparation_batch<'a>(
    family: Family,
    plan: &Plan,
    before: &'a mut Batch,
    change: &'a mut Batch,
) -> &'a mut Batch {
    if plan.rebuild.contains(&family) {
        change
    } else {
        before
    }
}

/// The tables of both families, built once for all elements.
pub(super) struct Tables {
    ipv4: Table,
    ipv6: Table,
}

impl Default for Tables {
    fn default() -> Self {
        Self {
            ipv4: layout::table(Family::Ip),
            ipv6: layout::table(Family::Ip6),
        }
    }
}

impl Tables {
    fn of(&self, family: Family) -> &Table {
        match family {
            Family::Ip => &self.ipv4,
            Family::Ip6 => &self.ipv6,
        }
    }
}

pub(super) fn add_shared_chain(
    batch: &mut Batch,
    tables: &Tables,
    chain_at: SharedChainAt,
    networks: &Networks,
) {
    let (family, kind, shared_chain) = chain_at;
    let table = tables.of(family);
    if let Some(chain) = shared_chain.chain(kind) {
        batch.add_chain(table, &Chain::regular(chain));
        for rule in shared_chain.rules(kind, family, &networks.pods) {
            batch.add_rule(table, &rule);
        }
    }

    let verdict = shared_chain.verdict(kind);
    let code = shared_chain.code().to_ne_bytes();
    let element = Element {
        data: Data::Verdict(&verdict),
        ..Element::key(&code)
    };
    batch.add_element(table, shared_chain.dispatch(kind), &element);
}

fn remove_shared_chain(batch: &mut Batch, tables: &Tables, chain_at: SharedChainAt) {
    let (family, kind, shared_chain) = chain_at;
    let table = tables.of(family);
    batch.delete_element(
        table,
        shared_chain.dispatch(kind),
        &shared_chain.code().to_ne_bytes(),
        None,
    );

    if let Some(chain) = shared_chain.chain(kind) {
        batch.flush_chain(table, &chain);
        batch.delete_chain(table, &chain);
    }
}

pub(super) fn add_affinity_timeouts(
    batch: &mut Batch,
    table: &Table,
    family: Family,
    affinity_timeouts: &AffinityTimeouts,
) {
    for seconds in &affinity_timeouts.new {
        let affinity = AffinityTimeout::new(*seconds);
        for set in affinity.sets() {
            batch.add_set(table, &set.declare(family, "frontends with session affinity"));
        }

        batch.add_chain(table, &Chain::regular(affinity.chain.clone()));
        for rule in affinity.rules(family) {
            batch.add_rule(table, &rule);
        }
    }
}

pub(super) fn record_affinity_timeouts(
    batch: &mut Batch,
    table: &Table,
    family: Family,
    affinity_timeouts: &AffinityTimeouts,
) {
    if affinity_timeouts.is_first_use() || affinity_timeouts.all.is_empty() {
        for chain in affinity::sticky_chains() {
            batch.flush_chain(table, chain);
        }
    }
    if affinity_timeouts.is_first_use() {
        for rule in affinity::sticky_rules(family) {
            batch.add_rule(table, &rule);
        }
    }

    for kind in FrontendKind::ALL {
        batch.flush_chain(table, kind.record_chain());
    }
    for seconds in &affinity_timeouts.all {
        for rule in AffinityTimeout::new(*seconds).record_rules(family) {
            batch.add_rule(table, &rule);
        }
    }
}

fn remove_affinity_timeouts(batch: &mut Batch, table: &Table, affinity_timeouts: &AffinityTimeouts) {
    for seconds in &affinity_timeouts.old {
        let affinity = AffinityTimeout::new(*seconds);
        batch.flush_chain(table, &affinity.chain);
        batch.delete_chain(table, &affinity.chain);
        for set in affinity.sets() {
            batch.delete_set(table, &set.name());
        }
    }
}
