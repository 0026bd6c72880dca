//! Decides the claims. Limits apply only to new claims, so they never take a name from its holder.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use svcnet_sort::CompactSort as _;

use crate::claims::{Claim, Claimant, Claims, Standing};
use crate::view::{Request, Requests};

/// Bounds the multicast traffic that one namespace causes when a link comes up.
const LOCAL_NAMES_PER_NAMESPACE_MAX: usize = 1000;
/// About 1500 claims.
const NAMESPACE_BYTES_MAX: usize = 100_000;
/// Keeps the ConfigMap within its limit of 1 MiB.
const TOTAL_BYTES_MAX: usize = 900_000;
/// The first decision ignores the size of a namespace up to this total, which leaves room for later claims.
const FIRST_BYTES_MAX: usize = 700_000;

/// Why a claim is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    LocalNames,
    Namespace,
    Cluster,
}

/// What precedes a decision.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Past<'a> {
    /// The names in use go to the objects that had them without claims: the oldest ones with an address.
    Unrecorded {
        has_certificates: bool,
    },
    Claims(&'a Claims),
}

#[derive(Debug, Default)]
pub(crate) struct Decision {
    pub(crate) claims: Claims,
    /// By object, then by name.
    pub(crate) refused: BTreeMap<Claimant, BTreeMap<String, Limit>>,
}

/// A request for one name that has no claim yet.
struct Candidate<'a> {
    name: &'a str,
    claimant: &'a Claimant,
    request: &'a Request,
    has_address: bool,
    verdict: Result<(), Limit>,
}

#[derive(Default)]
struct Usage {
    by_namespace: HashMap<String, NamespaceUsage>,
    bytes: usize,
}

#[derive(Default, Clone, Copy)]
struct NamespaceUsage {
    local_names: usize,
    bytes: usize,
}

/// `is_unknown` is true for an object that cannot be decoded, whose claims stay.
pub(crate) fn decide(
    past: Past<'_>,
    requests: &Requests,
    is_unknown: impl Fn(&Claimant) -> bool,
) -> Decision {
    let mut decision = Decision::default();
    let mut usage = Usage::default();
    if let Past::Claims(previous) = past {
        for (name, claim) in previous.iter() {
            let request = requests.get(&claim.claimant);
            if request.is_some_and(|request| request.keeps(name)) || is_unknown(&claim.claimant) {
                usage.add(name, &claim.claimant);
                decision.claims.push(name.to_string(), claim.clone());
            }
        }
    }

    let mut candidates = candidates(requests, &decision.claims);
    usage.admit(&mut candidates, NAMESPACE_BYTES_MAX, TOTAL_BYTES_MAX);
    if matches!(past, Past::Unrecorded { .. }) {
        usage.admit(&mut candidates, usize::MAX, FIRST_BYTES_MAX);
    }

    for candidate in candidates {
        let name = candidate.name.to_string();
        let claimant = candidate.claimant.clone();
        if let Err(limit) = candidate.verdict {
            decision.refused.entry(claimant).or_default().insert(name, limit);
            continue;
        }

        let standing = standing(&candidate, past, &decision.claims);
        decision.claims.push(name, Claim { claimant, standing });
    }

    if let Past::Claims(previous) = past {
        for (name, claims) in &mut decision.claims.0 {
            pass_on_positions(previous.of(name), claims);
        }
    }

    decision
}

/// Gives the position of each ended claim to the next claim of its namespace. An object can then be replaced by
/// another one, although other namespaces are waiting.
fn pass_on_positions(previous: &[Claim], claims: &mut [Claim]) {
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

/// `earlier` are the claims that precede the candidate's.
fn standing(candidate: &Candidate<'_>, past: Past<'_>, earlier: &Claims) -> Standing {
    let name = candidate.name;
    let namespace = &candidate.claimant.key.namespace;
    let previous = match past {
        Past::Unrecorded { has_certificates } => {
            if has_certificates && candidate.has_address && candidate.request.certified.contains(name) {
                return Standing::Certified;
            }
            earlier
        }
        Past::Claims(previous) => previous,
    };

    let precedes_wildcard = previous
        .of(name)
        .iter()
        .any(|claim| claim.claimant.key.namespace == *namespace && claim.standing != Standing::BelowWildcard);
    match earlier.wildcard_holder(name) {
        Some(holder) if holder.key.namespace != *namespace && !precedes_wildcard => Standing::BelowWildcard,
        _ => Standing::Plain,
    }
}

/// Requests that appear together have no order of their own, so the age of their objects decides.
fn candidates<'a>(requests: &'a Requests, claims: &Claims) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::new();

    for (claimant, request) in requests {
        for (name, addresses) in &request.names {
            if claims.find(name, claimant).is_none() {
                candidates.push(Candidate {
                    name,
                    claimant,
                    request,
                    has_address: !addresses.is_empty(),
                    verdict: Err(Limit::Cluster),
                });
            }
        }
    }

    candidates
        .compact_sort_by_key(|candidate| (!candidate.has_address, candidate.request.since(candidate.name)));
    candidates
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

        namespace.local_names += usize::from(is_local(name));
        namespace.bytes += bytes;
        self.bytes += bytes;
    }

    /// Accepts the remaining candidates that fit.
    fn admit(
        &mut self,
        candidates: &mut [Candidate<'_>],
        namespace_bytes_max: usize,
        total_bytes_max: usize,
    ) {
        for candidate in candidates
            .iter_mut()
            .filter(|candidate| candidate.verdict.is_err())
        {
            let bytes = candidate.claimant.stored_bytes(candidate.name);
            let namespace = self
                .by_namespace
                .get(&candidate.claimant.key.namespace)
                .copied()
                .unwrap_or_default();

            candidate.verdict =
                if is_local(candidate.name) && namespace.local_names >= LOCAL_NAMES_PER_NAMESPACE_MAX {
                    Err(Limit::LocalNames)
                } else if namespace.bytes + bytes > namespace_bytes_max {
                    Err(Limit::Namespace)
                } else if self.bytes + bytes > total_bytes_max {
                    Err(Limit::Cluster)
                } else {
                    self.add(candidate.name, candidate.claimant);
                    Ok(())
                };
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
