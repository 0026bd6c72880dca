//! Restricted paths that are patterns in ingress-nginx only because another Ingress of their host has
//! `use-regex` or `rewrite-target`. If that is in another namespace, they are only reported.

use std::collections::{BTreeSet, HashSet};

use svcnet_model::types::ObjectKey;

use super::problem::{Problem, format_rule};
use super::{Builder, Desired};
use crate::nginx::annotations::{Effect, Finding};
use crate::routing::path::PathMatch;
use crate::routing::regex::Regex;
use crate::routing::table::{Host, Name, Route};

/// These patterns are compiled with each table and outside the budget of their Ingress, so they must be small.
const PATTERN_BYTES_MAX: usize = 256;
const NEEDS_ANNOTATION: &str = "only another Ingress of the host enables regular expressions: set use-regex";

impl Builder<'_> {
    pub(super) fn add_implied_patterns(&mut self) {
        let mut problems = Vec::new();
        for (name, host) in &mut self.hosts {
            let with_regex = host.routes.iter().filter(|route| route.enables_regex());
            let namespaces: HashSet<_> = with_regex.map(|route| &route.ingress.namespace).collect();
            if namespaces.is_empty() {
                continue;
            }

            let mut patterns = Vec::new();
            let mut evadable = BTreeSet::new();
            for route in host.routes.iter().filter(|route| !route.enables_regex()) {
                if namespaces.contains(&route.ingress.namespace) {
                    patterns.extend(implied_route(route, &mut problems));
                } else if has_weaker_parent(host, route) {
                    evadable.insert(route.ingress.clone());
                }
            }
            host.routes.extend(patterns);
            problems.extend(evadable.into_iter().map(|key| (key, foreign_regex(name))));
        }

        // The order of the hosts is random.
        problems.sort_by_key(|(_, problem)| problem.to_string());
        for (key, problem) in problems {
            self.report(&key, problem);
        }
    }
}

impl Desired {
    /// Whether a path of an Ingress is matched as a regular expression.
    pub(crate) fn is_pattern(&self, ingress: &ObjectKey, host: &str, path: &str) -> bool {
        self.tables().any(|table| match table.names.get(host) {
            Some(Name::Serves(host)) => host.routes.iter().any(|route| {
                matches!(route.matcher, PathMatch::Regex(_))
                    && route.path == path
                    && route.ingress == *ingress
            }),
            _ => false,
        })
    }
}

/// Whether a path is probably meant as a regular expression.
pub(crate) fn looks_like_pattern(path: &str) -> bool {
    path.contains(['*', '|', '[', '^'])
}

fn implied_route(route: &Route, problems: &mut Vec<(ObjectKey, Problem)>) -> Option<Route> {
    let path = &route.path;
    // Literal paths may have some metacharacters, as in `/odata/$metadata` and `/c++`.
    if !path.contains(['*', '|', '[', '^', '?', '\\']) && !path.contains(".+") && !path.ends_with('$') {
        return None;
    }

    let placeholder = route.clone().into_placeholder(NEEDS_ANNOTATION)?;
    if path.len() <= PATTERN_BYTES_MAX
        && !path.contains('{')
        && let Ok(regex) = Regex::compile(path, true)
    {
        return Some(Route {
            matcher: PathMatch::Regex(regex),
            ..route.clone()
        });
    }

    let problem = Problem::Path {
        path: path.clone(),
        reason: NEEDS_ANNOTATION.to_string(),
    };
    problems.push((route.ingress.clone(), problem));
    Some(placeholder)
}

fn has_weaker_parent(host: &Host, route: &Route) -> bool {
    host.routes
        .iter()
        .any(|other| route.path.starts_with(&other.path) && route.is_evaded_by(other))
}

fn foreign_regex(host: &str) -> Problem {
    let reason = format!(
        "only another namespace enables it for {}, so the restrictions of this Ingress do not cover variants \
         of its paths, such as those in upper case: set it here too",
        format_rule(host, "")
    );
    Problem::Annotation(Finding {
        name: "use-regex".to_string(),
        effect: Effect::refused(reason, false),
    })
}
