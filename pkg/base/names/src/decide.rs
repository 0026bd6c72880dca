//! Decides the claims. Limits apply only to new claims, so they never take a name from its holder.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use crate::claims::{CertificateStatus, Claim, Claimant, Claims};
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

/// The state that a decision starts from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum History<'a> {
    /// No claims are recorded yet. Each name goes to the object that already serves it: the oldest one with
    /// an address.
    Unrecorded {
        has_certificates: bool,
    },
    Claims(&'a Claims),
}

#[derive(Debug, Default)]
pub(crate) struct Decision {
    pub(crate) claims: Claims,
    /// The limit that each rejected request exceeded, by object and name.
    pub(crate) rejected: BTreeMap<Claimant, BTreeMap<String, Limit>>,
}

/// A request for one name that has no claim yet.
struct Candidate<'a> {
    name: &'a str,
    claimant: &'a Claimant,
    request: &'a Request,
    has_address: bool,
    admission: Result<(), Limit>,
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

/// Computes the next claims. `is_unknown` is true for an object that cannot be decoded, which keeps its
/// claims.
pub(crate) fn decide(
    history: History<'_>,
    requests: &Requests,
    is_unknown: impl Fn(&Claimant) -> bool,
) -> Decision {
    let mut decision = Decision::default();
    let mut usage = Usage::default();
    if let History::Claims(previous) = history {
        for (name, claim) in previous.iter() {
            let request = requests.get(&claim.claimant);
            if request.is_some_and(|request| request.retains_claim(name)) || is_unknown(&claim.claimant) {
                usage.add(name, &claim.claimant);
                decision.claims.push(name.to_string(), claim.clone());
            }
        }
    }

    let mut candidates = candidates(requests, &decision.claims);
    usage.admit(&mut candidates, NAMESPACE_BYTES_MAX, TOTAL_BYTES_MAX);
    if matches!(history, History::Unrecorded { .. }) {
        usage.admit(&mut candidates, usize::MAX, INITIAL_BYTES_MAX);
    }

    for candidate in candidates {
        let name = candidate.name.to_string();
        let claimant = candidate.claimant.clone();
        if let Err(limit) = candidate.admission {
            decision.rejected.entry(claimant).or_default().insert(name, limit);
            continue;
        }

        let certificate_status = certificate_status(&candidate, history, &decision.claims);
        decision.claims.push(
            name,
            Claim {
                claimant,
                certificate_status,
            },
        );
    }

    if let History::Claims(previous) = history {
        for (name, claims) in &mut decision.claims.0 {
            inherit_positions(previous.of(name), claims);
        }
    }

    decision
}

/// Gives the position of each released claim to the next claim of the same namespace, so that a namespace can
/// replace an object without losing the name to other namespaces that are waiting for it.
fn inherit_positions(previous: &[Claim], claims: &mut [Claim]) {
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

/// Classifies a new claim for certificates. `preceding` holds the claims that precede it.
fn certificate_status(
    candidate: &Candidate<'_>,
    history: History<'_>,
    preceding: &Claims,
) -> CertificateStatus {
    let name = candidate.name;
    let namespace = &candidate.claimant.key.namespace;
    let previous = match history {
        History::Unrecorded { has_certificates } => {
            if has_certificates && candidate.has_address && candidate.request.certificate_hosts.contains(name)
            {
                return CertificateStatus::Certified;
            }
            preceding
        }
        History::Claims(previous) => previous,
    };

    let precedes_wildcard = previous.of(name).iter().any(|claim| {
        claim.claimant.key.namespace == *namespace
            && claim.certificate_status != CertificateStatus::BelowWildcard
    });
    match preceding.wildcard_holder(name) {
        Some(holder) if holder.key.namespace != *namespace && !precedes_wildcard => {
            CertificateStatus::BelowWildcard
        }
        _ => CertificateStatus::Plain,
    }
}

/// Collects the requests that have no claim yet. Those with an address come first, then the oldest.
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
                    admission: Err(Limit::Cluster),
                });
            }
        }
    }

    candidates.sort_by_key(|candidate| {
        (
            !candidate.has_address,
            candidate.request.requested_since(candidate.name),
        )
    });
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

        if is_local(name) {
            namespace.local_names += 1;
        }
        namespace.bytes += bytes;
        self.bytes += bytes;
    }

    /// Accepts the remaining candidates that stay within the limits.
    fn admit(
        &mut self,
        candidates: &mut [Candidate<'_>],
        namespace_bytes_max: usize,
        total_bytes_max: usize,
    ) {
        for candidate in candidates
            .iter_mut()
            .filter(|candidate| candidate.admission.is_err())
        {
            let bytes = candidate.claimant.stored_bytes(candidate.name);
            let namespace = self
                .by_namespace
                .get(&candidate.claimant.key.namespace)
                .copied()
                .unwrap_or_default();

            candidate.admission =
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
