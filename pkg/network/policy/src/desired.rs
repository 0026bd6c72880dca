//! The desired content of the tables, as entries that policies and pods contribute. An entry exists while
//! anything contributes it, so the result does not depend on the order of changes.
//!
//! - A policy contributes its chains, and the sets that their rules look up.
//! - A pod contributes its address to the set of each selector that matches it. A pod of this node also
//!   contributes the chain that applies to it in each direction in which a policy isolates it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::IpAddr;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use svcnet_netlink::nft::Family;

use crate::model::{Direction, Namespaces, ObjectKey, Peer, PodSelector, Policy, PortMatch, Protocol, Rule};
use crate::ranges::{self, Range};
use crate::ref_counts::RefCounts;
use crate::view::{PodFacts, View};

/// The name of a set or chain. Names are derived from the content, so that they are the same after a restart.
pub type Name = Arc<str>;

/// Maximum length of a chain name; longer names are hashed. The kernel accepts 255 bytes.
const NAME_LENGTH_MAX: usize = 160;

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SetSpec {
    pub name: Name,
    pub content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Content {
    /// The addresses of the pods that a selector matches, as [`Entry::Element`].
    Pods,
    /// Addresses and ports of the pods that have a port of some name, as [`Entry::Element`].
    NamedPorts,
    /// IPv4 and IPv6 ranges.
    Blocks(Vec<Range>, Vec<Range>),
    Ports(Vec<(u16, u16)>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Element {
    pub address: IpAddr,
    /// The port, in sets of named ports.
    pub port: Option<u16>,
}

/// The rules of a policy in one direction, or jumps to all policies of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChainSpec {
    pub name: Name,
    pub rules: Vec<RuleSpec>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RuleSpec {
    Jump(Name),
    Accept {
        direction: Direction,
        peer: PeerMatch,
        port: PortsMatch,
        /// The rule, described in the terms of the policy.
        comment: String,
    },
}

/// Matches the address at the other end.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerMatch {
    Any,
    In(Name),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PortsMatch {
    Any,
    Protocol(Protocol),
    /// An inclusive port range.
    Range(Protocol, u16, u16),
    In(Protocol, Name),
    /// A named port, looked up in a set of addresses and ports.
    Named(Protocol, Name),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Entry {
    Set(Arc<SetSpec>),
    Element(Name, Element),
    Chain(Arc<ChainSpec>),
    /// An isolated address in one direction, and the chain with its rules. Without a chain, all connections
    /// are denied.
    Isolated(Direction, IpAddr, Option<Name>),
}

impl Entry {
    /// The address whose family selects the table. Entries without one are in all tables.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Element(_, Element { address, .. }) | Self::Isolated(_, address, _) => Some(*address),
            Self::Set(_) | Self::Chain(_) => None,
        }
    }
}

/// A set to which pods contribute elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodSet {
    pub name: Name,
    pub members: Members,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Members {
    Selected(Arc<PodSelector>),
    NamedPort(Protocol, String),
}

/// The sets that policies use.
#[derive(Debug, Clone, Default)]
pub struct PodSets {
    counts: RefCounts<Name>,
    /// Selectors by the namespace whose pods they select; `None` for selectors with a namespace selector.
    selectors: BTreeMap<Option<String>, BTreeMap<Name, Arc<PodSelector>>>,
    ports: BTreeMap<(Protocol, String), Name>,
}

impl PodSets {
    /// Adds a reference to the set, and returns whether the set is new.
    pub fn add(&mut self, set: &PodSet) -> bool {
        if !self.counts.add(set.name.clone()) {
            return false;
        }

        match &set.members {
            Members::Selected(selector) => {
                let selectors = self.selectors.entry(namespace(selector)).or_default();
                selectors.insert(set.name.clone(), Arc::clone(selector));
            }
            Members::NamedPort(protocol, port) => {
                self.ports.insert((*protocol, port.clone()), set.name.clone());
            }
        }
        true
    }

    /// Removes a reference to the set, and returns whether no policy uses it any more.
    pub fn remove(&mut self, set: &PodSet) -> bool {
        if !self.counts.remove(&set.name) {
            return false;
        }

        match &set.members {
            Members::Selected(selector) => {
                let namespace = namespace(selector);
                if let Some(selectors) = self.selectors.get_mut(&namespace) {
                    selectors.remove(&set.name);
                    if selectors.is_empty() {
                        self.selectors.remove(&namespace);
                    }
                }
            }
            Members::NamedPort(protocol, port) => {
                self.ports.remove(&(*protocol, port.clone()));
            }
        }
        true
    }

    /// The selectors of pods in one namespace. `None` returns the selectors that have a namespace selector.
    pub(crate) fn selectors(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = (&Name, &Arc<PodSelector>)> {
        self.selectors
            .get(&namespace.map(str::to_string))
            .into_iter()
            .flatten()
    }
}

fn namespace(selector: &PodSelector) -> Option<String> {
    match &selector.namespaces {
        Namespaces::Own(namespace) => Some(namespace.clone()),
        Namespaces::Labelled(_) => None,
    }
}

/// The sets of pods that a policy uses, each once.
pub fn pod_sets(policy: &Policy) -> Vec<PodSet> {
    let rules = Direction::BOTH
        .into_iter()
        .filter_map(|direction| policy.rules(direction));
    pod_sets_of(rules.flatten())
}

pub(crate) fn pod_sets_of<'a>(rules: impl Iterator<Item = &'a Rule>) -> Vec<PodSet> {
    let mut sets = BTreeMap::new();
    for rule in rules {
        for peer in rule.peers.iter().flatten() {
            if let Peer::Pods(selector) = peer {
                let name = selector_name(selector);
                let members = Members::Selected(Arc::new(selector.clone()));
                sets.insert(name.clone(), PodSet { name, members });
            }
        }

        for port in rule.ports.iter().flatten() {
            if let PortMatch::Named(named) = &port.at {
                let name = port_name(port.protocol, named);
                let members = Members::NamedPort(port.protocol, named.clone());
                sets.insert(name.clone(), PodSet { name, members });
            }
        }
    }

    sets.into_values().collect()
}

pub(crate) fn pod_set_entry(PodSet { name, members }: PodSet) -> Entry {
    let content = match members {
        Members::Selected(_) => Content::Pods,
        Members::NamedPort(..) => Content::NamedPorts,
    };
    Entry::Set(Arc::new(SetSpec { name, content }))
}

pub fn policy_entries(key: &ObjectKey, policy: &Policy) -> Vec<Entry> {
    let mut entries: BTreeSet<Entry> = pod_sets(policy).into_iter().map(pod_set_entry).collect();

    for direction in Direction::BOTH {
        let Some(rules) = policy.rules(direction) else {
            continue;
        };

        let mut specs = Vec::new();
        for rule in rules {
            let ports = port_matches(rule, &mut entries);
            for (peer, peer_text) in peer_matches(direction, rule, &mut entries) {
                specs.extend(ports.iter().map(|(port, port_text)| RuleSpec::Accept {
                    direction,
                    peer: peer.clone(),
                    port: port.clone(),
                    comment: format!("{peer_text}{port_text}"),
                }));
            }
        }
        specs.dedup();

        let name = chain_name(direction, key);
        entries.insert(Entry::Chain(Arc::new(ChainSpec { name, rules: specs })));
    }

    entries.into_iter().collect()
}

/// The peers of a rule, with their part of the comment: one for each selector, and one for all blocks.
pub(crate) fn peer_matches(
    direction: Direction,
    rule: &Rule,
    entries: &mut BTreeSet<Entry>,
) -> Vec<(PeerMatch, String)> {
    let word = match direction {
        Direction::Ingress => "from",
        Direction::Egress => "to",
    };
    let Some(peers) = &rule.peers else {
        return vec![(PeerMatch::Any, format!("{word} anywhere"))];
    };

    let mut matches = Vec::new();
    let mut blocks = Vec::new();
    for peer in peers {
        match peer {
            Peer::Pods(selector) => {
                matches.push((
                    PeerMatch::In(selector_name(selector)),
                    format!("{word} {selector}"),
                ));
            }
            Peer::Block(block) => blocks.push(block),
        }
    }

    if !blocks.is_empty() {
        let v4 = ranges::union(Family::Ip, &blocks);
        let v6 = ranges::union(Family::Ip6, &blocks);
        let name = hashed_name(
            "blocks",
            &format!("{} {}", format_ranges(&v4), format_ranges(&v6)),
        );

        let texts: Vec<String> = blocks.iter().map(ToString::to_string).collect();
        matches.push((
            PeerMatch::In(name.clone()),
            format!("{word} {}", texts.join(" or ")),
        ));

        let content = Content::Blocks(v4, v6);
        entries.insert(Entry::Set(Arc::new(SetSpec { name, content })));
    }

    matches
}

/// Address ranges as `[(1, 2), (5, 9)]`. The names of sets are hashes of this text, so a change would rebuild
/// the tables during an upgrade.
fn format_ranges(ranges: &[Range]) -> String {
    let texts: Vec<String> = ranges
        .iter()
        .map(|(first, last)| format!("({first}, {last})"))
        .collect();
    format!("[{}]", texts.join(", "))
}

/// The ports of a rule, with their part of the comment. Each protocol has one match for all port numbers, and
/// one for each named port.
pub(crate) fn port_matches(rule: &Rule, entries: &mut BTreeSet<Entry>) -> Vec<(PortsMatch, String)> {
    let Some(ports) = &rule.ports else {
        return vec![(PortsMatch::Any, String::new())];
    };

    let mut matches = Vec::new();
    for protocol in Protocol::ALL {
        let mut any = false;
        let mut numbers = Vec::new();
        let mut names = BTreeSet::new();
        for port in ports.iter().filter(|port| port.protocol == protocol) {
            match &port.at {
                PortMatch::Any => any = true,
                PortMatch::Range(first, last) => numbers.push((*first, *last)),
                PortMatch::Named(name) => {
                    names.insert(name);
                }
            }
        }

        if any {
            matches.push((PortsMatch::Protocol(protocol), format!(", {protocol}")));
            continue;
        }

        ranges::merge(&mut numbers);
        let texts: Vec<String> = numbers
            .iter()
            .map(|&(first, last)| format_port_range(first, last))
            .collect();
        let text = texts.join(",");
        let comment = format!(", {protocol} {text}");

        match numbers[..] {
            [] => {}
            [(first, last)] => matches.push((PortsMatch::Range(protocol, first, last), comment)),
            _ => {
                let name = hashed_name("ports", &text);
                matches.push((PortsMatch::In(protocol, name.clone()), comment));
                let content = Content::Ports(numbers);
                entries.insert(Entry::Set(Arc::new(SetSpec { name, content })));
            }
        }

        for name in names {
            let port = PortsMatch::Named(protocol, port_name(protocol, name));
            matches.push((port, format!(", {protocol} {name}")));
        }
    }

    matches
}

fn format_port_range(first: u16, last: u16) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    }
}

pub fn pod_entries(view: &View, sets: &PodSets, key: &ObjectKey, pod: &PodFacts) -> BTreeSet<Entry> {
    let mut entries = BTreeSet::new();
    if pod.addresses.is_empty() {
        return entries;
    }

    for (set, selector) in sets.selectors(Some(&key.namespace)).chain(sets.selectors(None)) {
        if view.selects(selector, key, pod) {
            add_elements(&mut entries, set, pod, None);
        }
    }

    for port in &pod.ports {
        if let Some(set) = sets.ports.get(&(port.protocol, port.name.clone())) {
            add_elements(&mut entries, set, pod, Some(port.number));
        }
    }

    if pod.local {
        for direction in Direction::BOTH {
            isolate(view, direction, key, pod, &mut entries);
        }
    }

    entries
}

fn add_elements(entries: &mut BTreeSet<Entry>, set: &Name, pod: &PodFacts, port: Option<u16>) {
    for &address in &pod.addresses {
        entries.insert(Entry::Element(set.clone(), Element { address, port }));
    }
}

fn isolate(
    view: &View,
    direction: Direction,
    key: &ObjectKey,
    pod: &PodFacts,
    entries: &mut BTreeSet<Entry>,
) {
    let mut chains: Vec<Name> = view
        .isolating(key, pod, direction)
        .map(|(policy, _)| chain_name(direction, policy))
        .collect();
    let chain = match &chains[..] {
        [] => return,
        [chain] => chain.clone(),
        _ => {
            chains.sort();
            let name = hashed_name(&format!("{}-all", chain_prefix(direction)), &chains.join(" "));
            let rules = chains.into_iter().map(RuleSpec::Jump).collect();
            entries.insert(Entry::Chain(Arc::new(ChainSpec {
                name: name.clone(),
                rules,
            })));
            name
        }
    };

    for &address in &pod.addresses {
        entries.insert(Entry::Isolated(direction, address, Some(chain.clone())));
    }
}

pub(crate) fn chain_prefix(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "in",
        Direction::Egress => "out",
    }
}

/// The chain of a policy in a direction, as in `in/default/web`.
pub fn chain_name(direction: Direction, policy: &ObjectKey) -> Name {
    bounded_name(format!("{}/{policy}", chain_prefix(direction)))
}

/// Shortens a name that is too long for the kernel, and keeps it unique.
pub(crate) fn bounded_name(full: String) -> Name {
    if full.len() <= NAME_LENGTH_MAX {
        return full.into();
    }

    // Names of objects are ASCII.
    hashed_name(full.get(..NAME_LENGTH_MAX - 17).unwrap_or_default(), &full)
}

pub fn selector_name(selector: &PodSelector) -> Name {
    hashed_name("pods", &selector.to_string())
}

fn port_name(protocol: Protocol, name: &str) -> Name {
    format!("named-{protocol}-{name}").into()
}

/// `PREFIX-` and 16 hexadecimal digits of the content's hash.
pub(crate) fn hashed_name(prefix: &str, content: &str) -> Name {
    let mut name = format!("{prefix}-");
    for byte in Sha256::digest(content.as_bytes()).iter().take(8) {
        _ = write!(name, "{byte:02x}");
    }
    name.into()
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(f, "{} . {port}", self.address),
            None => self.address.fmt(f),
        }
    }
}

impl fmt::Display for RuleSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Jump(chain) => write!(f, "jump {chain}"),
            Self::Accept { comment, .. } => f.write_str(comment),
        }
    }
}
