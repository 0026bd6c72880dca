//! Combines the results of paths of which each connection takes one: the next hops of a router, or the
//! backends of a route.

use crate::explain::{BrokenEndpoint, Endpoint, Outcome};
use crate::reason::Reason;

/// The outcome of one path.
pub(super) struct Alternative {
    /// Represents the path among the broken endpoints, if it reaches none.
    pub(super) entry: Endpoint,
    pub(super) outcome: Outcome,
}

/// Returns `None` without alternatives.
pub(super) fn combine(alternatives: Vec<Alternative>) -> Option<Outcome> {
    let mut all_endpoints = Vec::new();
    let mut all_broken = Vec::new();
    let mut all_stale = Vec::new();
    let mut elsewhere = None;

    for Alternative { entry, outcome } in alternatives {
        match outcome {
            Outcome::Reaches {
                endpoints,
                broken,
                stale,
            } => {
                add_new(&mut all_endpoints, endpoints);
                add_new(&mut all_broken, broken);
                add_new(&mut all_stale, stale);
            }
            Outcome::NotReached(reason) => all_broken.push(BrokenEndpoint {
                endpoint: entry,
                reason,
            }),
            Outcome::Leads(to) => elsewhere = Some(Outcome::Leads(to)),
        }
    }

    if all_endpoints.is_empty() {
        let reason = all_broken
            .into_iter()
            .map(|broken| broken.reason)
            .min_by_key(Reason::is_suspected);
        return reason.map(Outcome::NotReached).or(elsewhere);
    }

    Some(Outcome::Reaches {
        endpoints: all_endpoints,
        broken: all_broken,
        stale: all_stale,
    })
}

pub(super) fn add_new<T: PartialEq>(known: &mut Vec<T>, items: Vec<T>) {
    for item in items {
        if !known.contains(&item) {
            known.push(item);
        }
    }
}
