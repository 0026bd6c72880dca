//! The matches of all routes for one hostname, indexed by path, so that neither a request nor a change visits
//! the other paths. A clone shares them.

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::Timestamp;
use rpds::RedBlackTreeMapSync;
use svcnet_model::types::ObjectKey;

use super::Route;
use crate::routing::gateway::RouteKind;
use crate::routing::path::PathMatch;
use crate::routing::regex::Captures;

/// Each list is in the order of precedence.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct HostRoutes {
    /// The exact and prefix matches. A hash map would take quadratic time for all prefixes of a long path.
    by_path: RedBlackTreeMapSync<String, Vec<Arc<RankedRoute>>>,
    patterns: Arc<Vec<Arc<RankedRoute>>>,
    /// The number of attachments to the hostname. A route whose matches are all invalid counts too.
    pub(super) attachments: usize,
}

#[derive(Debug, PartialEq)]
pub(crate) struct RankedRoute {
    rank: (Reverse<Specificity>, Position),
    pub(crate) route: Route,
}

/// Breaks ties between entries of the table: by the age of their routes, and then by their order in a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) created: Option<Timestamp>,
    pub(crate) key: Arc<ObjectKey>,
    pub(crate) kind: RouteKind,
    pub(crate) index: usize,
}

/// The criteria for the precedence of a match, most significant first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Specificity {
    is_exact: bool,
    path_length: usize,
    /// An invalid rule with ExternalAuth may have lost the conditions that gave it precedence.
    fails_closed: bool,
    has_method: bool,
    headers: usize,
    query_parameters: usize,
}

impl HostRoutes {
    /// The route with the highest precedence that matches the path and is accepted.
    pub(super) fn find(&self, path: &str, accepts: impl Fn(&Route) -> bool) -> Option<(&Route, Captures)> {
        let parents = path.rmatch_indices('/').map(|(slash, _)| &path[..slash]);
        let lists = std::iter::once(path)
            .chain(parents)
            .filter_map(|prefix| self.by_path.get(prefix))
            .chain([&*self.patterns]);

        let mut best: Option<(&RankedRoute, Captures)> = None;
        for list in lists {
            for ranked in list {
                if best.as_ref().is_some_and(|(best, _)| best.rank < ranked.rank) {
                    break;
                }
                if let Some(captures) = ranked.route.matcher.matches(path)
                    && accepts(&ranked.route)
                {
                    best = Some((ranked, captures));
                    break;
                }
            }
        }
        best.map(|(ranked, captures)| (&ranked.route, captures))
    }

    /// Iterates over the routes, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Route> {
        self.by_path
            .values()
            .chain([&*self.patterns])
            .flatten()
            .map(|ranked| &ranked.route)
    }

    pub(super) fn insert(&mut self, ranked: &Arc<RankedRoute>) {
        self.edit_list(&ranked.route.matcher, |list| {
            let index = list.partition_point(|other| other.rank < ranked.rank);
            list.insert(index, ranked.clone());
        });
    }

    pub(super) fn remove(&mut self, ranked: &RankedRoute) {
        self.edit_list(&ranked.route.matcher, |list| {
            if let Ok(index) = list.binary_search_by(|other| other.rank.cmp(&ranked.rank)) {
                list.remove(index);
            }
        });
    }

    fn edit_list(&mut self, matcher: &PathMatch, edit: impl FnOnce(&mut Vec<Arc<RankedRoute>>)) {
        let (PathMatch::Exact(path) | PathMatch::Prefix(path)) = matcher else {
            return edit(Arc::make_mut(&mut self.patterns));
        };

        let mut list = self.by_path.get_mut(path).map(std::mem::take).unwrap_or_default();
        edit(&mut list);
        if list.is_empty() {
            self.by_path.remove_mut(path);
        } else {
            self.by_path.insert_mut(path.clone(), list);
        }
    }
}

impl RankedRoute {
    pub(crate) fn new(route: Route, position: Position) -> Self {
        let matches = route.gateway.as_ref().map(|entry| &entry.matches);
        let auth_url = route.settings.external_auth.url.as_ref();
        let specificity = Specificity {
            is_exact: matches!(route.matcher, PathMatch::Exact(_)),
            path_length: route.path.trim_end_matches('/').len(),
            fails_closed: auth_url.is_some_and(|url| url.auth_filter().is_none()),
            has_method: matches.is_some_and(|matches| matches.method.is_some()),
            headers: matches.map_or(0, |matches| matches.headers.len()),
            query_parameters: matches.map_or(0, |matches| matches.query.len()),
        };

        Self {
            rank: (Reverse(specificity), position),
            route,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::routing::regex::Regex;
    use crate::routing::table::Backend;

    const PATH: &str = "(/[ab]{0,2}){1,3}";

    fn ranked((index, (path_type, path)): (usize, (u8, String))) -> Arc<RankedRoute> {
        let key = ObjectKey::new("d", index.to_string());
        let matcher = match path_type {
            0 => PathMatch::Exact(path.clone()),
            1 => PathMatch::Regex(Regex::literal_prefix(&path).unwrap()),
            _ => PathMatch::Prefix(path.trim_end_matches('/').to_string()),
        };
        let route = Route {
            path,
            matcher,
            ..Route::new(key.clone(), Arc::default(), Backend::none("d"))
        };
        let position = Position {
            created: None,
            key: Arc::new(key),
            kind: RouteKind::Http,
            index,
        };
        Arc::new(RankedRoute::new(route, position))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

        #[test]
        fn the_index_finds_what_a_scan_finds(rules in vec((0..4_u8, PATH), 0..20), paths in vec(PATH, 20)) {
            let mut all: Vec<_> = rules.into_iter().enumerate().map(ranked).collect();
            let mut routes = HostRoutes::default();
            all.iter().for_each(|ranked| routes.insert(ranked));
            all.drain(..all.len() / 4).for_each(|ranked| routes.remove(&ranked));
            all.sort_by(|a, b| a.rank.cmp(&b.rank));

            let accepts = |route: &Route| !route.ingress.name.ends_with(['0', '5']);
            for path in paths {
                let mut scan = all.iter().map(|ranked| &ranked.route);
                let expected = scan.find(|route| route.matcher.matches(&path).is_some() && accepts(route));
                prop_assert_eq!(routes.find(&path, accepts).map(|(route, _)| route), expected);
            }
        }
    }
}
