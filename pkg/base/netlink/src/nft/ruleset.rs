//! Tables that are declared once and hold no state: they exist as declared, or not at all.
//!
//! ```no_run
//! use svcnet_netlink::nft::{self, Chain, ChainKind, Hook, Rule, Ruleset, Socket, Table};
//!
//! # fn main() -> Result<(), nft::Error> {
//! let table = Table::new(nft::Family::Ip, "svcnet-overlay");
//! let ruleset = Ruleset::new(table, "svcnet overlay")
//!     .chain(Chain::base("postrouting", ChainKind::Nat, Hook::Postrouting, nft::PRIORITY_SRCNAT))
//!     .rule(Rule::new("postrouting").out_link("eth0").masquerade().comment("pods leave the cluster"));
//! let changed = Socket::open()?.ensure(&ruleset)?;
//! # Ok(()) }
//! ```

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::batch::Batch;
use super::dump::{ObservedChain, ObservedRule};
use super::object::{Chain, Family, Set, Table};
use super::rule::Rule;
use super::socket::{Error, Socket};

/// A table with its sets, chains and rules.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[must_use]
pub struct Ruleset {
    table: Table,
    comment: &'static str,
    sets: Vec<Set>,
    chains: Vec<Chain>,
    open_chains: Vec<Chain>,
    rules: Vec<Rule>,
}

impl Ruleset {
    /// An empty table. The comment names its owner.
    pub fn new(table: Table, comment: &'static str) -> Self {
        Self {
            table,
            comment,
            sets: Vec::new(),
            chains: Vec::new(),
            open_chains: Vec::new(),
            rules: Vec::new(),
        }
    }

    /// Adds a set or map, whose elements are not part of the declaration.
    pub fn set(mut self, set: Set) -> Self {
        self.sets.push(set);
        self
    }

    pub fn chain(mut self, chain: Chain) -> Self {
        self.chains.push(chain);
        self
    }

    /// Adds a chain whose rules are not part of the declaration.
    pub fn open_chain(mut self, chain: Chain) -> Self {
        self.open_chains.push(chain);
        self
    }

    /// Appends a rule to its chain.
    pub fn rule(mut self, rule: Rule) -> Self {
        self.rules.push(rule);
        self
    }

    pub fn table(&self) -> &Table {
        &self.table
    }

    pub fn chains(&self) -> &[Chain] {
        &self.chains
    }

    /// The table's comment: its owner, and a fingerprint of the declaration. It changes with svcnet's version
    /// and settings.
    pub fn signature(&self) -> String {
        // DefaultHasher::new() is SipHash with fixed keys: every process of one build gets the same number.
        // Another build may differ, which costs one rewrite of the table.
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        format!("{} #{:016x}", self.comment, hasher.finish())
    }

    /// Appends the creation of the table to a batch. It must not exist.
    pub fn create(&self, batch: &mut Batch) {
        self.create_without(batch, |_| false);
    }

    /// Like [`Self::create`], without the rules that [`Self::add_rules`] adds later.
    pub fn create_without(&self, batch: &mut Batch, is_deferred: impl Fn(&Rule) -> bool) {
        batch.add_table(&self.table, Some(&self.signature()));
        for set in &self.sets {
            batch.add_set(&self.table, set);
        }
        for chain in self.declared_chains() {
            batch.add_chain(&self.table, chain);
        }
        self.add_rules(batch, |rule| !is_deferred(rule));
    }

    /// Appends some of the rules to their chains.
    pub fn add_rules(&self, batch: &mut Batch, should_add: impl Fn(&Rule) -> bool) {
        for rule in self.rules.iter().filter(|rule| should_add(rule)) {
            batch.add_rule(&self.table, rule);
        }
    }

    fn declared_chains(&self) -> impl Iterator<Item = &Chain> {
        self.chains.iter().chain(&self.open_chains)
    }

    /// Whether the kernel matches the declaration: the table with its signature, each set, each chain on its
    /// hook, and in each chain exactly these rules, identified by their comments. `allows_extra_chain`
    /// decides whether an undeclared chain is allowed.
    pub fn holds(
        &self,
        socket: &mut Socket,
        allows_extra_chain: impl Fn(&str) -> bool,
    ) -> Result<bool, Error> {
        let signature = self.signature();
        let table = socket.table(&self.table)?;
        if table.and_then(|table| table.comment) != Some(signature) {
            return Ok(false);
        }

        let sets = socket.sets(&self.table)?;
        let chains = socket.chains(&self.table)?;

        let has_sets = self
            .sets
            .iter()
            .all(|set| sets.iter().any(|name| set.name == *name));
        if !self.chains_match(&chains, allows_extra_chain) || !has_sets {
            return Ok(false);
        }

        let rules = socket.rules(&self.table)?;
        Ok(self.rules_match(&rules))
    }

    fn chains_match(&self, observed: &[ObservedChain], allows_extra_chain: impl Fn(&str) -> bool) -> bool {
        for chain in self.declared_chains() {
            let hook = chain.base.map(|base| (base.hook as u32, base.priority));
            if !observed
                .iter()
                .any(|found| found.name == chain.name && found.hook == hook)
            {
                return false;
            }
        }

        observed.iter().all(|found| {
            self.declared_chains().any(|chain| chain.name == found.name) || allows_extra_chain(&found.name)
        })
    }

    /// Compares the comments of the rules in each chain, except in open chains.
    fn rules_match(&self, rules: &[ObservedRule]) -> bool {
        let mut desired: BTreeMap<&str, Vec<Option<&str>>> = BTreeMap::new();
        for rule in &self.rules {
            desired
                .entry(&rule.chain)
                .or_default()
                .push(rule.comment.as_deref());
        }

        let mut observed: BTreeMap<&str, Vec<Option<&str>>> = BTreeMap::new();
        for rule in rules {
            if self.chains.iter().any(|chain| chain.name == rule.chain) {
                observed
                    .entry(&rule.chain)
                    .or_default()
                    .push(rule.comment.as_deref());
            }
        }

        desired == observed
    }
}

impl Socket {
    /// Replaces the table in one transaction unless it is as declared. Returns whether anything changed.
    pub fn ensure(&mut self, ruleset: &Ruleset) -> Result<bool, Error> {
        if ruleset.holds(self, |_| false)? {
            return Ok(false);
        }

        let mut batch = Batch::new();
        batch.remove_table(&ruleset.table);
        ruleset.create(&mut batch);
        self.commit(batch)?;
        Ok(true)
    }

    /// Whether the table exists in either family. A kernel without IPv6 has no IPv6 table.
    pub fn has_any(&mut self, table: impl Fn(Family) -> Table) -> Result<bool, Error> {
        for family in [Family::Ip, Family::Ip6] {
            match self.table(&table(family)) {
                Ok(None) => {}
                Ok(Some(_)) => return Ok(true),
                Err(error) if error.is_unsupported() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Removes a table, and returns whether it existed.
    pub fn remove(&mut self, table: &Table) -> Result<bool, Error> {
        if self.table(table)?.is_none() {
            return Ok(false);
        }

        let mut batch = Batch::new();
        batch.remove_table(table);
        self.commit(batch)?;
        Ok(true)
    }
}
