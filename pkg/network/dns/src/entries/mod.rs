//! Custom entries: the common forms of k3s's ConfigMap `coredns-custom`. Pure.
//!
//! Keys that end in `.server` contain server blocks, and those that end in `.override` contain directives of
//! the default block. A query belongs to the block with the longest matching zone. There it passes `rewrite`,
//! `template`, `hosts`, the cluster zone and `forward`, in CoreDNS's order.
//!
//! Unlike in CoreDNS, no entry captures the cluster's names by accident: blocks and templates for a parent of
//! the cluster zone let them pass.

mod forward;
mod hosts;
mod patterns;
mod resolve;
mod rewrite;
mod syntax;
mod template;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use regex::bytes::{Regex, RegexBuilder};

use self::forward::{Forward, Target};
use self::hosts::Hosts;
use self::patterns::Patterns;
pub(crate) use self::resolve::{Resolution, Resolvers};
use self::rewrite::Rewrite;
use self::syntax::{Directive, Remark};
use self::template::Template;
use self::zones::Text;
use crate::name::Name;

/// The limit on `rewrite`, `template` and `forward` directives. Those of a block are tried one by one.
const RULES_MAX: usize = 2000;
/// The limit on different lists of resolvers, each of which has a task for health checks.
const RESOLVER_LISTS_MAX: usize = 256;
/// Directives for what the server always does.
const BUILT_IN: [&str; 8] = [
    "cache",
    "errors",
    "health",
    "loadbalance",
    "loop",
    "prometheus",
    "ready",
    "reload",
];

#[derive(Debug)]
pub(crate) struct Entries {
    apex: Name,
    default: Block,
    blocks: Vec<Block>,
    /// Indexes into `blocks`, by zone in wire format.
    by_zone: HashMap<Box<[u8]>, usize>,
    /// The different lists of resolvers.
    resolvers: Vec<Vec<SocketAddr>>,
    cluster_names: Affected,
}

#[derive(Debug, Default)]
struct Block {
    rewrites: Vec<Rewrite>,
    templates: Vec<Template>,
    hosts: Hosts,
    serves_cluster: bool,
    forwards: Vec<Forward>,
}

/// The cluster names that an entry may apply to. All others skip the entries, however many there are.
#[derive(Debug)]
enum Affected {
    None,
    Matching(Regex),
    Any,
}

struct Parser<'a> {
    files: &'a BTreeMap<String, String>,
    own: &'a [SocketAddr],
    ignored: Vec<Remark>,
    /// The keys that were read.
    used: BTreeSet<String>,
    rules: usize,
    patterns: Patterns,
}

impl Entries {
    /// Returns the entries, and a message for each line that has no effect. `own` are the addresses of this
    /// server.
    pub(crate) fn parse(
        files: &BTreeMap<String, String>,
        apex: &Name,
        own: &[SocketAddr],
    ) -> Result<(Self, Vec<String>), String> {
        let mut entries = Self {
            apex: apex.clone(),
            default: Block::default(),
            blocks: Vec::new(),
            by_zone: HashMap::new(),
            resolvers: Vec::new(),
            cluster_names: Affected::Any,
        };
        entries.default.serves_cluster = true;
        let mut parser = Parser {
            files,
            own,
            ignored: Vec::new(),
            used: BTreeSet::new(),
            rules: 0,
            patterns: Patterns::default(),
        };

        let mut ignored = Vec::new();
        for (key, text) in files {
            let in_key = |remark| format!("{key}, {remark}");
            entries.add_file(key, text, &mut parser).map_err(in_key)?;
            ignored.extend(parser.ignored.drain(..).map(in_key));
        }
        let unused = files.keys().filter(|key| !parser.used.contains(*key));
        ignored
            .extend(unused.map(|key| format!("{key} has no effect: keys must end in .server or .override")));

        entries.collect_resolvers()?;
        entries.cluster_names = entries.affected_cluster_names();
        Ok((entries, ignored))
    }

    fn add_file(&mut self, key: &str, text: &str, parser: &mut Parser<'_>) -> Result<(), Remark> {
        if key.ends_with(".override") {
            parser.fill(&mut self.default, &syntax::parse(text)?, &[])?;
        } else if key.ends_with(".server") {
            for server in syntax::parse(text)? {
                self.add_block(&server, parser)?;
            }
        } else {
            return Ok(());
        }
        parser.used.insert(key.to_string());
        Ok(())
    }

    fn add_block(&mut self, server: &Directive, parser: &mut Parser<'_>) -> Result<(), Remark> {
        if server.block.is_empty() || ["forward", "hosts", "rewrite", "template"].contains(&&*server.name) {
            return Err(
                server.remark("expected ZONE { ... }; directives without a zone belong in a key *.override")
            );
        }

        let words = server
            .words()
            .flat_map(|word| word.split(','))
            .filter(|word| !word.is_empty());
        let words = words.map(|word| word.trim_start_matches("dns://").trim_end_matches(":53"));
        let words: Vec<&str> = words.collect();
        if words
            .iter()
            .any(|word| word.contains(':') && word.parse::<ipnet::IpNet>().is_err())
        {
            parser
                .ignored
                .push(server.remark("the block has no effect: only plain DNS on port 53 is served"));
            return Ok(());
        }

        let zones = zones::parse(server, words)?;
        for zone in &zones {
            if *zone == Name::root() {
                return Err(server
                    .remark("the root zone is the default block: move its directives to a key *.override"));
            }
            if self
                .by_zone
                .insert(zone.wire().into(), self.blocks.len())
                .is_some()
            {
                return Err(server.remark(format_args!("the zone {zone} has two blocks: merge them")));
            }
        }
        let mut block = Block::default();
        parser.fill(&mut block, &server.block, &zones)?;
        self.blocks.push(block);
        Ok(())
    }

    fn collect_resolvers(&mut self) -> Result<(), String> {
        for forward in self
            .blocks
            .iter()
            .chain([&self.default])
            .flat_map(|block| &block.forwards)
        {
            if let Target::Resolvers(list) = &forward.to
                && !self.resolvers.contains(list)
            {
                self.resolvers.push(list.clone());
            }
        }
        if self.resolvers.len() > RESOLVER_LISTS_MAX {
            return Err(format!(
                "there are more than {RESOLVER_LISTS_MAX} different lists of resolvers: remove some"
            ));
        }
        Ok(())
    }

    fn affected_cluster_names(&self) -> Affected {
        let is_below_apex = |zone: &[u8]| zone != self.apex.wire() && zones::is_within(zone, &self.apex);
        if self.default.hosts.has_name_in(&self.apex) || self.by_zone.keys().any(|zone| is_below_apex(zone)) {
            return Affected::Any;
        }

        let apex = self.apex.to_string();
        let rewrites = self
            .default
            .rewrites
            .iter()
            .filter_map(|rule| rule.pattern_within(&apex));
        let templates = self
            .default
            .templates
            .iter()
            .flat_map(|template| template.patterns_within(&self.apex));
        let patterns = rewrites.chain(templates).map(|pattern| format!("(?:{pattern})"));
        let patterns: Vec<String> = patterns.collect();
        if patterns.is_empty() {
            return Affected::None;
        }
        let combined = RegexBuilder::new(&patterns.join("|")).unicode(false).build();
        combined.map_or(Affected::Any, Affected::Matching)
    }

    /// Whether the cluster zone's own answer for a name may be wrong.
    pub(crate) fn may_apply(&self, name: &[u8]) -> bool {
        match &self.cluster_names {
            _ if !zones::is_within(name, &self.apex) => true,
            Affected::None => false,
            Affected::Matching(names) => names.is_match(Text::of(name).as_str().as_bytes()),
            Affected::Any => true,
        }
    }

    /// The lists that [`Resolvers::Listed`] refers to.
    pub(crate) fn resolvers(&self) -> &[Vec<SocketAddr>] {
        &self.resolvers
    }

    pub(crate) fn summary(&self) -> String {
        let sum = |count: fn(&Block) -> usize| {
            self.blocks
                .iter()
                .chain([&self.default])
                .map(count)
                .sum::<usize>()
        };
        format!(
            "hosts {}, rewrite {}, template {}, forward {}",
            sum(|block| block.hosts.count()),
            sum(|block| block.rewrites.len()),
            sum(|block| block.templates.len()),
            sum(|block| block.forwards.len())
        )
    }
}

impl Parser<'_> {
    /// `zones` is empty for the default block.
    fn fill(&mut self, block: &mut Block, directives: &[Directive], zones: &[Name]) -> Result<(), Remark> {
        let root = [Name::root()];
        let ignored = &mut self.ignored;
        let patterns = &mut self.patterns;
        for directive in directives {
            self.rules += usize::from(["rewrite", "template", "forward"].contains(&&*directive.name));
            if self.rules > RULES_MAX {
                return Err(directive.remark(format_args!(
                    "there are more than {RULES_MAX} rules: use `hosts` for single names"
                )));
            }

            match directive.name.as_str() {
                "rewrite" => block
                    .rewrites
                    .extend(Rewrite::parse(directive, patterns, ignored)?),
                "template" => {
                    let zones = if zones.is_empty() { &root[..] } else { zones };
                    block
                        .templates
                        .extend(Template::parse(directive, zones, patterns, ignored)?);
                }
                "hosts" => {
                    block.hosts.add(directive, zones, self.files, ignored)?;
                    self.used.extend(hosts::file_key(directive).map(str::to_string));
                }
                "forward" => block.forwards.push(Forward::parse(directive, self.own, ignored)?),
                "kubernetes" if !zones.is_empty() => block.serves_cluster = true,
                name if BUILT_IN.contains(&name) => {}
                _ => ignored.push(directive.ignored()),
            }
        }
        Ok(())
    }
}
