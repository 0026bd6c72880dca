//! Decides the claims. Limits apply only to new claims, so they never take a name from its holder.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;

use crate::claims::{CertificateStatus, Claim, Claimant, Claims, first_of_each_object};
use crate::view::{Request, Requests};

/// Bounds the multicast traffic that one namespace causes when a link comes up.
const LOCAL_NAMES_PER_NAMESPACE_MAX: usize = 1000;
/// The stored size of one namespace's claims, enough for about 1500.
const NAMESPACE_BYTES_MAX: usize = 100_000;
/// Keeps the ConfigMap within its limit of 1 MiB.
const TOTAL_BYTES_MAX: usize = 900_000;
/// The first decision ignores the per-namespace limit until this total is reached, which leaves room for
/// later claims.
const INITIAL_BYTES_MAX: usize = 700_000;

/// Why a claim is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    LocalNames,
    Namespace,
    Cluster,
}

/// The inputs of a decision, and which of them have changed since the last one.
pub(crate) struct Inputs<'a> {
    /// `None` if no claims are recorded.
    pub(crate) recorded: Option<&'a Claims>,
    pub(crate) requests: &'a Requests,
    /// Whether an object cannot be decoded. Such an object keeps its claims.
    pub(crate) is_unknown: &'a dyn Fn(&Claimant) -> bool,
    /// Whether ACME has ordered certificates in this cluster.
    pub(crate) has_certificates: bool,
    pub(crate) changed_objects: BTreeSet<Claimant>,
    /// The names whose recorded claims have changed.
    pub(crate) changed_names: BTreeSet<String>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Decision {
    pub(crate) claims: Claims,
    /// The limit that each rejected request exceeded, by object and name.
    pub(crate) rejected: RedBlackTreeMapSync<(Claimant, String), Limit>,
}

/// The last decision, which may not be recorded yet, with the indexes for revising it.
#[derive(Debug, Default)]
pub(crate) struct Decider {
    pub(crate) decision: Decision,
    has_decided: bool,
    /// The decided claims and the rejected requests, by object and name.
    states: BTreeMap<(Claimant, String), State>,
    /// The rejected requests, in the order in which they get free capacity.
    waiting: BTreeMap<Candidate, Limit>,
    /// The names with a released claim that is still recorded. A new claim may inherit its position.
    vacated: BTreeSet<String>,
    usage: Usage,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Claimed,
    Waiting(Priority),
}

/// A request for one name that has no claim yet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    priority: Priority,
    claimant: Claimant,
    name: String,
}

/// Requests with an address come first, then the oldest. So the first decision gives each name to the object
/// that already serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    lacks_address: bool,
    requested_since: i64,
}

#[derive(Debug, Default)]
struct Usage {
    by_namespace: BTreeMap<String, NamespaceUsage>,
    bytes: usize,
    /// Whether a claim was released since the rejected requests were last tried.
    has_shrunk: bool,
}

#[derive(Debug, Default, Clone, Copy)]
struct NamespaceUsage {
    local_names: usize,
    bytes: usize,
}

impl Inputs<'_> {
    fn retains(&self, name: &str, claimant: &Claimant) -> bool {
        let request = self.requests.get(claimant);
        request.is_some_and(|request| request.retains_claim(name)) || (self.is_unknown)(claimant)
    }

    fn changed_requests(&self) -> impl Iterator<Item = (&Claimant, &Request)> {
        self.changed_objects
            .iter()
            .filter_map(|claimant| self.requests.get_key_value(claimant))
    }
}

impl Decider {
    /// Revises the decision, and returns the names that it has visited.
    pub(crate) fn decide(&mut self, inputs: &Inputs<'_>) -> BTreeSet<String> {
        let is_initial = !self.has_decided && inputs.recorded.is_none();
        self.has_decided = true;

        let mut visited = inputs.changed_names.clone();
        let mut reopened = inputs.changed_names.clone();
        for claimant in &inputs.changed_objects {
            for (name, state) in self.states_of(claimant) {
                if state != State::Claimed {
                    self.set_state(claimant, &name, None);
                } else if !inputs.retains(&name, claimant) {
                    reopened.insert(name.clone());
                }
                visited.insert(name);
            }
        }
        for (_, request) in inputs.changed_requests() {
            visited.extend(request.retained_names().cloned());
        }
        reopened.extend(visited.intersection(&self.vacated).cloned());

        let mut previous = Claims::default();
        for name in &reopened {
            previous.set(name, self.reopen(name, inputs));
        }

        let admitted = self.admit(self.candidates(inputs), is_initial, &mut visited);
        for Candidate { name, .. } in &admitted {
            if self.vacated.contains(name) && reopened.insert(name.clone()) {
                previous.set(name, self.reopen(name, inputs));
            }
        }
        self.add_claims(admitted, inputs, (!is_initial).then_some(&previous));

        for name in &reopened {
            let mut claims = self.decision.claims.of(name).to_vec();
            inherit_positions(previous.of(name), &mut claims);
            self.decision.claims.set(name, claims);
        }
        visited
    }

    fn states_of(&self, claimant: &Claimant) -> Vec<(String, State)> {
        self.states
            .range((claimant.clone(), String::new())..)
            .take_while(|((other, _), _)| other == claimant)
            .map(|((_, name), state)| (name.clone(), *state))
            .collect()
    }

    /// Replaces the state of a request, and withdraws its rejection if it had one.
    fn set_state(&mut self, claimant: &Claimant, name: &str, state: Option<State>) {
        let key = (claimant.clone(), name.to_string());
        let old = match state {
            Some(state) => self.states.insert(key.clone(), state),
            None => self.states.remove(&key),
        };

        if let Some(State::Waiting(priority)) = old {
            self.decision.rejected.remove_mut(&key);
            let (claimant, name) = key;
            self.waiting.remove(&Candidate {
                priority,
                claimant,
                name,
            });
        }
    }

    /// Merges the recorded and the decided claims to a name, and keeps those that are still requested.
    /// Returns all of them.
    fn reopen(&mut self, name: &str, inputs: &Inputs<'_>) -> Vec<Arc<Claim>> {
        let recorded = inputs.recorded.map_or(&[][..], |claims| claims.of(name));
        let decided = self.decision.claims.of(name).to_vec();
        let claimants: HashSet<&Claimant> = decided.iter().map(|claim| &claim.claimant).collect();
        // The recorded order comes first, so that an administrator can change it.
        let merged = first_of_each_object(recorded.iter().chain(&decided));

        self.vacated.remove(name);
        let mut retained = Vec::new();
        for (position, claim) in merged.iter().enumerate() {
            let claimant = &claim.claimant;
            let was_claimed = claimants.contains(claimant);
            let is_unchanged = was_claimed && !inputs.changed_objects.contains(claimant);

            if is_unchanged || inputs.retains(name, claimant) {
                retained.push(claim.clone());
                if !was_claimed {
                    self.usage.add(name, claimant);
                    self.set_state(claimant, name, Some(State::Claimed));
                }
                continue;
            }

            if was_claimed {
                self.usage.remove(name, claimant);
                self.set_state(claimant, name, None);
            }
            if position < recorded.len() {
                self.vacated.insert(name.to_string());
            }
        }

        self.decision.claims.set(name, retained);
        merged
    }

    /// Collects the requests of changed objects that have no claim yet.
    fn candidates(&self, inputs: &Inputs<'_>) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (claimant, request) in inputs.changed_requests() {
            for (name, addresses) in &request.names {
                let key = (claimant.clone(), name.clone());
                if !self.states.contains_key(&key) {
                    let priority = Priority {
                        lacks_address: addresses.is_empty(),
                        requested_since: request.requested_since(name),
                    };
                    let (claimant, name) = key;
                    candidates.push(Candidate {
                        priority,
                        claimant,
                        name,
                    });
                }
            }
        }
        candidates
    }

    /// Returns the candidates that stay within the limits, by priority, and rejects the others. Those that
    /// were rejected earlier compete with them if there is new capacity.
    fn admit(
        &mut self,
        new: Vec<Candidate>,
        is_initial: bool,
        visited: &mut BTreeSet<String>,
    ) -> Vec<Candidate> {
        let mut candidates: Vec<_> = new.iter().map(|candidate| (candidate, None)).collect();
        if std::mem::take(&mut self.usage.has_shrunk) {
            candidates.extend(
                self.waiting
                    .iter()
                    .map(|(candidate, limit)| (candidate, Some(*limit))),
            );
        }
        candidates.sort_by_key(|(candidate, _)| *candidate);

        let mut outcomes = Vec::new();
        for (candidate, exceeded) in candidates {
            let outcome = self.usage.admit(candidate, NAMESPACE_BYTES_MAX, TOTAL_BYTES_MAX);
            if outcome.is_ok() || outcome.err() != exceeded {
                outcomes.push((candidate.clone(), outcome));
            }
        }

        let mut admitted = Vec::new();
        for (candidate, mut outcome) in outcomes {
            if is_initial && outcome.is_err() {
                outcome = self.usage.admit(&candidate, usize::MAX, INITIAL_BYTES_MAX);
            }

            let Candidate {
                priority,
                claimant,
                name,
            } = &candidate;
            visited.insert(name.clone());
            if let Err(limit) = outcome {
                self.set_state(claimant, name, Some(State::Waiting(*priority)));
                self.decision
                    .rejected
                    .insert_mut((claimant.clone(), name.clone()), limit);
                self.waiting.insert(candidate, limit);
            } else {
                self.set_state(claimant, name, Some(State::Claimed));
                admitted.push(candidate);
            }
        }
        admitted
    }

    /// Appends new claims, and classifies them for certificates. `previous` has the claims to the reopened
    /// names, including the released ones. It is `None` for the first decision of a cluster.
    fn add_claims(&mut self, admitted: Vec<Candidate>, inputs: &Inputs<'_>, previous: Option<&Claims>) {
        let claims = &mut self.decision.claims;
        let before = claims.clone();

        for Candidate {
            priority,
            claimant,
            name,
        } in admitted
        {
            let namespace = &claimant.key.namespace;
            let earlier = match previous.map(|previous| previous.of(&name)) {
                None => claims.of(&name),
                Some([]) => before.of(&name),
                Some(reopened) => reopened,
            };

            let request = inputs.requests.get(&claimant);
            let is_certified = previous.is_none()
                && inputs.has_certificates
                && !priority.lacks_address
                && request.is_some_and(|request| request.certificate_hosts.contains(&name));
            let certificate_status = match claims.wildcard_holder(&name) {
                _ if is_certified => CertificateStatus::Certified,
                Some(holder)
                    if holder.key.namespace != *namespace && !precedes_wildcard(earlier, namespace) =>
                {
                    CertificateStatus::BelowWildcard
                }
                _ => CertificateStatus::Plain,
            };

            claims.push(
                &name,
                Claim {
                    claimant,
                    certificate_status,
                },
            );
        }
    }
}

/// Gives the position of each released claim to the next claim of the same namespace, so that a namespace can
/// replace an object without losing the name to other namespaces that are waiting for it.
fn inherit_positions(previous: &[Arc<Claim>], claims: &mut [Arc<Claim>]) {
    let mut position = 0;
    for claim in previous {
        let namespace = &claim.claimant.key.namespace;
        let remaining = &mut claims[position..];
        if let Some(next) = remaining
            .iter()
            .position(|next| next.claimant.key.namespace == *namespace)
        {
            remaining[..=next].rotate_right(1);
            position += 1;
        }
    }
}

/// Whether a namespace claimed a name before another one claimed the wildcard above it.
fn precedes_wildcard(claims: &[Arc<Claim>], namespace: &str) -> bool {
    claims.iter().any(|claim| {
        claim.claimant.key.namespace == namespace
            && claim.certificate_status != CertificateStatus::BelowWildcard
    })
}

fn is_local(name: &str) -> bool {
    name.ends_with(".local")
}

impl Usage {
    fn add(&mut self, name: &str, claimant: &Claimant) {
        let bytes = claimant.stored_bytes(name);
        let namespace = self
            .by_namespace
            .entry(claimant.key.namespace.clone())
            .or_default();

        if is_local(name) {
            namespace.local_names += 1;
        }
        namespace.bytes += bytes;
        self.bytes += bytes;
    }

    fn remove(&mut self, name: &str, claimant: &Claimant) {
        let bytes = claimant.stored_bytes(name);
        self.bytes -= bytes;
        self.has_shrunk = true;

        if let Some(namespace) = self.by_namespace.get_mut(&claimant.key.namespace) {
            namespace.local_names -= usize::from(is_local(name));
            namespace.bytes -= bytes;
            if namespace.bytes == 0 {
                self.by_namespace.remove(&claimant.key.namespace);
            }
        }
    }

    /// Adds a candidate if it stays within the limits.
    fn admit(
        &mut self,
        Candidate { claimant, name, .. }: &Candidate,
        namespace_bytes_max: usize,
        total_bytes_max: usize,
    ) -> Result<(), Limit> {
        let bytes = claimant.stored_bytes(name);
        let namespace = self
            .by_namespace
            .get(&claimant.key.namespace)
            .copied()
            .unwrap_or_default();

        if is_local(name) && namespace.local_names >= LOCAL_NAMES_PER_NAMESPACE_MAX {
            Err(Limit::LocalNames)
        } else if namespace.bytes + bytes > namespace_bytes_max {
            Err(Limit::Namespace)
        } else if self.bytes + bytes > total_bytes_max {
            Err(Limit::Cluster)
        } else {
            self.add(name, claimant);
            Ok(())
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LocalNames => write!(
                f,
                "its namespace already has {LOCAL_NAMES_PER_NAMESPACE_MAX} names under .local"
            ),
            Self::Namespace => f.write_str("its namespace has too many host names"),
            Self::Cluster => f.write_str("the cluster has too many host names"),
        }
    }
}
