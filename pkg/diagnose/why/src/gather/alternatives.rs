//! Combines the outcomes of alternative paths, such as the next hops of a router or the backends of a route.
//! Each connection takes one of them.

use crate::explain::{BrokenEndpoint, Endpoint, Outcome};
use crate::reason::Reason;

/// The outcome of one path.
pub(super) struct Alternative {
    /// Represents the path among the broken endpoints, if it reaches none.
    pub(super) entry: Endpoint,
    pub(super) outcome: Outcome,
}

/// Merges the outcomes into one. Returns `None` if there are no alternatives.
pub(super) fn combine(alternatives: Vec<Alternative>) -> Option<Outcome> {
    let mut all_endpoints = Vec::new();
    let mut all_broken = Vec::new();
    let mut all_stale = Vec::new();
    let mut external = None;

    for Alternative { entry, outcome } in alternatives {
        match outcome {
            Outcome::Reaches {
                endpoints,
                broken,
                stale,
            } => {
                extend_unique(&mut all_endpoints, endpoints);
                extend_unique(&mut all_broken, broken);
                extend_unique(&mut all_stale, stale);
            }
            Outcome::NotReached(reason) => all_broken.push(BrokenEndpoint {
                endpoint: entry,
                reason,
            }),
            Outcome::Leads(to) => external = Some(Outcome::Leads(to)),
        }
    }

    if all_endpoints.is_empty() {
        let reason = all_broken
            .into_iter()
            .map(|broken| broken.reason)
            .min_by_key(Reason::is_suspected);
        return reason.map(Outcome::NotReached).or(external);
    }

    Some(Outcome::Reaches {
        endpoints: all_endpoints,
        broken: all_broken,
        stale: all_stale,
    })
}

pub(super) fn extend_unique<T: PartialEq>(known: &mut Vec<T>, items: Vec<T>) {
    for item in items {
        if !known.contains(&item) {
            known.push(item);
        }
    }
}
