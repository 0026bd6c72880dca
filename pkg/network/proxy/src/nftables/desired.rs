//! Converts a frontend to the set elements and chains that implement it.

use std::collections::BTreeMap;

use super::affinity;
use super::choice::{self, Choice};
use super::elements::{ElementKey, List, Value};
use super::shared_chain::{Pool, SharedChain, Spread};
use crate::model::{Action, Frontend, Masquerade};

/// The elements of a frontend, excluding shared ones.
pub(super) fn elements(frontend: &Frontend) -> Vec<(ElementKey, Value)> {
    let key = frontend.key;
    if frontend.action == Action::Reject {
        return vec![(ElementKey::Frontend(List::Refused, key), Value::Member)];
    }

    let mut elements = Vec::with_capacity(frontend.action.endpoints().len() + 2);
    if let Some(sources) = &frontend.sources {
        elements.push((ElementKey::Frontend(List::Restricted, key), Value::Member));
        for net in sources {
            elements.push((ElementKey::Source(key, *net), Value::Member));
        }
    }

    let (main, external) = chain_pair(frontend);
    if let Some(chain) = main {
        elements.push((ElementKey::Frontend(List::Services, key), Value::Chain(chain)));
    }
    if let Some(chain) = external {
        elements.push((ElementKey::Frontend(List::External, key), Value::Chain(chain)));
    }

    push_endpoints(frontend, &mut elements);

    match frontend.masquerade {
        Masquerade::ByServiceNetwork => {}
        Masquerade::AllButPods => elements.push((ElementKey::Frontend(List::Masquerade, key), Value::Member)),
        Masquerade::OwnOnly => elements.push((ElementKey::Frontend(List::MasqueradeOwn, key), Value::Member)),
    }
    if let Some(seconds) = frontend.affinity_seconds {
        elements.push((ElementKey::Frontend(List::Affinity(seconds), key), Value::Member));
    }

    elements
}

/// Appends the endpoints by index, and with session affinity also by id.
fn push_endpoints(frontend: &Frontend, elements: &mut Vec<(ElementKey, Value)>) {
    let key = frontend.key;
    let ids = match frontend.affinity_seconds {
        Some(_) => affinity::ids(frontend.endpoints().map(|endpoint| endpoint.at)),
        None => BTreeMap::new(),
    };
    elements.extend(
        ids.iter()
            .map(|(at, id)| (ElementKey::Endpoint(key, *id), Value::Endpoint(*at))),
    );

    for (pool, action) in [
        (Pool::All, Some(&frontend.action)),
        (Pool::Local, frontend.outside.as_ref()),
    ] {
        let endpoints = action.map_or(&[][..], Action::endpoints);
        let table = choice::table(frontend.scheduler, endpoints);
        for (index, at) in (pool.first()..).zip(table) {
            elements.push((ElementKey::Endpoint(key, index), Value::Endpoint(at)));
            if let Some(&id) = ids.get(&at) {
                elements.push((ElementKey::Id(key, pool, index), Value::Id(id)));
            }
        }

        for endpoint in endpoints {
            if let Some(&id) = ids.get(&endpoint.at) {
                elements.push((ElementKey::Id(key, pool, id), Value::Id(id)));
            }
        }
    }
}

/// The chain for all clients (or for in-cluster clients), and the chain for external clients.
pub(super) fn chain_pair(frontend: &Frontend) -> (Option<SharedChain>, Option<SharedChain>) {
    let main = match (&frontend.action, &frontend.outside) {
        (Action::Reject, _) => return (None, None),
        (Action::Drop, _) => SharedChain::Drop,
        (action, None) => SharedChain::Balance(spread(frontend, action)),
        (action, Some(_)) => SharedChain::Policy(spread(frontend, action)),
    };
    let external = frontend.outside.as_ref().map(|action| match action {
        Action::Balance(_) => SharedChain::Local(spread(frontend, action)),
        Action::Reject | Action::Drop => SharedChain::LocalDrop,
    });

    (Some(main), external)
}

fn spread(frontend: &Frontend, action: &Action) -> Spread {
    let count = choice::table_len(frontend.scheduler, action.endpoints());
    Spread {
        count: u16::try_from(count).unwrap_or(u16::MAX),
        affinity: frontend.affinity_seconds.is_some(),
        choice: Choice::of(frontend.scheduler, frontend.key),
    }
}
