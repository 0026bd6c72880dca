//! The names to publish with their addresses, and the objects that do not get a name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use svcnet_model::read::node;
use svcnet_names::{Claimant, Holders, Refusal, Tracker};
use svcnet_runtime::controller::{Events, changes};
use svcnet_runtime::feature::{Problem, ProblemId};
use svcnet_runtime::{Change, Informers, Scope, one_node};

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Names {
    /// The published names, which are lowercase, have no trailing dot, and may start with `*`.
    pub(crate) entries: BTreeMap<String, Entry>,
    /// The names whose holders have no address. They exist nevertheless, so that no wildcard applies to them.
    pub(crate) without_addresses: Vec<String>,
    /// For each object, its first refused name under `.local`, and its first one in the zone.
    pub(crate) refused: Vec<RefusedName>,
    /// The addresses of this node.
    pub(crate) node_addresses: Vec<IpAddr>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) owner: Owner,
}

/// The object that a name resolves to.
#[derive(Debug, PartialEq)]
pub(crate) struct Owner {
    pub(crate) kind: &'static str,
    /// `NAMESPACE/NAME`
    pub(crate) key: String,
}

/// A name that does not resolve to an object that requests it.
#[derive(Debug, PartialEq)]
pub(crate) struct RefusedName {
    pub(crate) service: NameService,
    pub(crate) object: ObjectReference,
    pub(crate) problem: Problem,
}

/// How a name is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameService {
    Mdns,
    Zone,
}

pub(crate) enum Event {
    Node(Change<Node>),
    Names(svcnet_names::Event),
}

#[derive(Debug, Default)]
pub(crate) struct View {
    node_addresses: Option<Vec<IpAddr>>,
    tracker: Tracker,
    holders: Holders,
    /// Whether [`Self::names`] may differ from its last result.
    is_outdated: bool,
}

pub(crate) fn subscribe(informers: &Informers) -> Events<Event> {
    Events::from_iter([
        changes(informers, Scope::default(), Event::Node),
        Tracker::subscribe(informers).map(Event::Names).boxed(),
    ])
}

impl View {
    pub(crate) fn is_synced(&self) -> bool {
        self.node_addresses.is_some() && self.tracker.is_synced()
    }

    /// Returns whether the names may have changed.
    pub(crate) fn observe(&mut self, event: Event, node: &str) -> bool {
        match event {
            Event::Node(change) => {
                let Some(Some(own_node)) = one_node(&change, node) else {
                    return false;
                };

                let addresses = Some(node::internal_ips(own_node).collect());
                let differs = self.node_addresses != addresses;
                self.node_addresses = addresses;
                self.is_outdated |= differs;
                differs
            }
            Event::Names(event) => self.tracker.observe(event),
        }
    }

    /// Decides the observed changes. `is_served` returns whether this node publishes a name.
    pub(crate) fn update(&mut self, is_served: impl Fn(&str) -> bool) {
        let holders = self.tracker.update();
        self.is_outdated |=
            holders.is_recorded() != self.holders.is_recorded() || holders.changed().any(is_served);
        self.holders = holders;
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated && self.is_synced()
    }

    /// Computes the names to publish. `service_of` returns how this node publishes a name, if it does.
    pub(crate) fn names(&mut self, service_of: impl Fn(&str) -> Option<NameService>) -> Names {
        self.is_outdated = false;
        let holders = &self.holders;
        let mut entries = BTreeMap::new();
        for (name, claimant, addresses) in holders.published() {
            let entry = Entry {
                addresses: addresses.clone(),
                owner: Owner {
                    kind: claimant.kind.name(),
                    key: claimant.key.to_string(),
                },
            };
            entries.insert(name.to_string(), entry);
        }

        let without_addresses = holders
            .held()
            .filter(|name| !entries.contains_key(*name))
            .map(str::to_string)
            .collect();
        Names {
            without_addresses,
            entries,
            refused: refused_names(holders, service_of),
            node_addresses: self.node_addresses.clone().unwrap_or_default(),
        }
    }
}

fn refused_names(holders: &Holders, service_of: impl Fn(&str) -> Option<NameService>) -> Vec<RefusedName> {
    let mut refused = Vec::new();
    for (claimant, request) in holders.requests() {
        for service in [NameService::Mdns, NameService::Zone] {
            let problem = request
                .names()
                .filter(|(name, addresses)| !addresses.is_empty() && service_of(name) == Some(service))
                .find_map(|(name, _)| {
                    let refusal = holders.check_address(name, claimant).err()?;
                    problem(name, claimant, refusal)
                });

            if let Some(problem) = problem {
                let object = request.reference(claimant);
                refused.push(RefusedName {
                    service,
                    object,
                    problem,
                });
            }
        }
    }

    refused
}

fn problem(name: &str, claimant: &Claimant, refusal: Refusal<'_>) -> Option<Problem> {
    let (id, cause, remedy) = match refusal {
        Refusal::HeldBy(holder) => (
            ProblemId::LanNameConflict,
            format!("{claimant}: the name {name} is held by {holder}, which claimed it first"),
            "give one of them another name",
        ),
        Refusal::Limit(limit) => (
            ProblemId::LanNamesUnavailable,
            format!("{claimant}: the name {name} is not published: {limit}"),
            "request fewer names, or use a wildcard in the zone of --lan-zone",
        ),
        _ => return None,
    };

    Some(Problem::new(
        id,
        (claimant.kind.name(), &claimant.key.to_string()),
        cause,
        remedy,
    ))
}
