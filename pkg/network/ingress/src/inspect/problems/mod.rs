//! Everything that the ingress ignores, refuses or cannot serve, as the problems that its role publishes.

mod controller;
mod ingresses;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;

use svcnet_model::types::ObjectKey;
use svcnet_runtime::feature::{Problem, ProblemId};

use crate::desired::Desired;
use crate::gateway::refusals::{self, Refusal};
use crate::routing::table::Route;
use crate::routing::template::Template;
use crate::view::backends::service_of;
use crate::view::selection::Selection;
use crate::view::{Ingress, PortRef, View};

/// The component with the problems that only the ingress knows.
pub const SETTINGS: &str = "ingress-settings";
/// The component with the problems that `svcnet status` also derives from the objects, for users without
/// access to the agents. It lists one of these only if its object has no other finding.
pub const ROUTES: &str = "ingress-routes";
/// The component with the routes whose requests have failed. `svcnet status` and `svcnet why` query the
/// responses instead, which show a recovery at once.
pub const REQUESTS: &str = "ingress-requests";

/// The problems by component.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Problems {
    pub(crate) settings: Vec<Problem>,
    pub(crate) routes: Vec<Problem>,
}

/// The problems of each Ingress and route that has any, by kind and name.
#[derive(Default)]
pub(crate) struct ProblemCache {
    by_object: BTreeMap<(String, String), Problems>,
    /// The Ingresses that are checked each time, because they have a problem or not depending on Services
    /// that are not their backends.
    untracked: BTreeSet<ObjectKey>,
}

/// The problems of all objects in the view.
pub fn all(view: &View, desired: &Desired) -> Vec<Problem> {
    let Problems { mut settings, routes } =
        ProblemCache::default().update(view, desired, Selection::all(view), &HashSet::new());
    settings.extend(routes);
    settings
}

impl Problems {
    fn add_refusals(&mut self, refusals: Vec<Refusal<'_>>) {
        for refusal in refusals {
            let list = if refusal.has_finding {
                &mut self.routes
            } else {
                &mut self.settings
            };
            list.push(problem(refusal.id, refusal.kind, refusal.key, &refusal.text));
        }
    }
}

impl ProblemCache {
    fn entry(&mut self, problem: &Problem) -> &mut Problems {
        self.by_object
            .entry((problem.kind.clone(), problem.name.clone()))
            .or_default()
    }

    /// Checks the selected Ingresses and routes and all objects of other kinds, and returns all problems.
    /// `unavailable` are the Secrets that may exist, although the view lacks them.
    pub(crate) fn update(
        &mut self,
        view: &View,
        desired: &Desired,
        mut objects: Selection,
        unavailable: &HashSet<&ObjectKey>,
    ) -> Problems {
        objects.ingresses.append(&mut self.untracked);
        let objects = &objects;
        let untracked = objects
            .ingresses_in(view)
            .filter(|(_, ingress)| has_untracked_services(view, ingress));
        self.untracked = untracked.map(|(key, _)| key.clone()).collect();

        let ingresses = objects.ingresses.iter().map(|key| (ingresses::KIND, key));
        let routes = objects.routes.iter().map(|(kind, key)| (kind.name(), key));
        for (kind, key) in ingresses.chain(routes) {
            self.by_object.remove(&(kind.to_string(), key.to_string()));
        }

        let mut found = Problems::default();
        ingresses::add(view, desired, objects, unavailable, &mut found);
        found.add_refusals(refusals::of_routes(view, objects));
        for problem in found.settings {
            self.entry(&problem).settings.push(problem);
        }
        for problem in found.routes {
            self.entry(&problem).routes.push(problem);
        }

        let mut problems = Problems::default();
        controller::add(view, unavailable, &mut problems.settings);
        problems.add_refusals(refusals::of_other_kinds(
            view,
            &desired.routes,
            &desired.order,
            unavailable,
        ));
        for cached in self.by_object.values() {
            problems.settings.extend_from_slice(&cached.settings);
            problems.routes.extend_from_slice(&cached.routes);
        }

        // The number of published problems is limited, so errors come first.
        let (warnings, errors): (Vec<_>, Vec<_>) = problems
            .settings
            .into_iter()
            .partition(|problem| problem.id == ProblemId::SettingIgnored);
        problems.settings = errors;
        problems.settings.extend(warnings);
        problems
    }
}

/// Whether the checks of an Ingress may look up a Service that the table has not resolved for it.
fn has_untracked_services(view: &View, ingress: &Ingress) -> bool {
    let settings = &ingress.annotations.settings;
    let mut urls = settings.external_auth.url.iter().chain(&settings.mirror.target);
    if settings.canary.enabled {
        return urls.next().is_some() || settings.default_backend.is_some();
    }

    urls.any(|url| service_of(url.prefix(), &view.domain).is_none())
}

/// Whether requests reach the route's backend. An Ingress must have a backend even if it only redirects, so
/// such Ingresses often refer to a Service that does not exist.
pub fn needs_backend(view: &View, route: &Route) -> bool {
    let settings = &route.settings;
    let redirects = settings.permanent_redirect.target.is_some()
        || settings.temporal_redirect.target.is_some()
        || settings.rewrite_target.as_ref().is_some_and(Template::is_url);

    let snippet_returns = view.ingresses.get(&route.ingress).is_some_and(|ingress| {
        ingress
            .annotations
            .texts
            .iter()
            .any(|(name, text)| name.ends_with("-snippet") && always_responds(text))
    });
    !redirects && !snippet_returns
}

/// Whether a snippet starts with a `return`, or with a `rewrite` that redirects every path.
fn always_responds(snippet: &str) -> bool {
    let words: Vec<&str> = snippet.split_whitespace().take(3).collect();
    match words[..] {
        ["return", ..] => true,
        ["rewrite", pattern, target] => {
            matches!(pattern.trim_matches(['^', '$']), "" | "(.*)" | "/(.*)") && target.contains("://")
        }
        _ => false,
    }
}

/// A problem whose remedy is to edit its object.
fn problem(id: ProblemId, kind: &str, key: &ObjectKey, text: &dyn fmt::Display) -> Problem {
    let ObjectKey { namespace, name } = key;
    let remedy = format!(
        "to correct it: kubectl -n {namespace} edit {} {name}",
        kind.to_lowercase()
    );
    Problem::new(
        id,
        (kind, &key.to_string()),
        format!("{kind} {key}: {text}"),
        &remedy,
    )
}

/// Why a URL cannot be reached, if its host is meant to be a Service.
fn missing_service(view: &View, url: &Template) -> Option<String> {
    let mut text = url.prefix().to_string();
    // Otherwise, a variable may complete the host.
    if *url == Template::literal(&text) || url.to_string() == format!("{text}$request_uri") {
        text.push('/');
    }

    if let Some((key, port)) = service_of(&text, &view.domain) {
        let Some(service) = view.services.get(&key) else {
            return Some(format!("the Service {key} does not exist"));
        };
        let has_port = service.external_name.is_some() || service.port(&PortRef::Number(port)).is_some();
        return (!has_port).then(|| format!("the Service {key} has no port {port}"));
    }

    let (authority, _) = text.split_once("://")?.1.split_once('/')?;
    let host = authority.split(':').next()?;
    if host.contains('.')
        || view
            .services
            .get(&ObjectKey::new(crate::NAMESPACE, host))
            .is_some()
    {
        return None;
    }
    view.services.iter().any(|(key, _)| key.name == host).then(|| {
        format!(
            "{host} is looked up in the namespace {}: write {host}.NAMESPACE.svc",
            crate::NAMESPACE
        )
    })
}
