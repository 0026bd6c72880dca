//! Builds the routing table from the watched objects, and lists the problems of each Ingress.

mod access;
mod changes;
mod endpoints;
mod guards;
mod headers;
mod implied_patterns;
mod ingress_index;
pub mod problem;
mod table_state;
#[cfg(test)]
mod tests;
mod tls_hosts;
mod unapplied;
mod update;

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use crate::desired::problem::Problem;
use crate::desired::table_state::TableState;
use crate::desired::tls_hosts::{CertificateOffer, CertificateRank};
use crate::gateway::index::RouteIndex;
use crate::gateway::layout::Fingerprint;
use crate::nginx::annotations::{Effect, Finding, is_snippet};
use crate::relation::Relation;
use crate::routing::certificate::wildcard;
use crate::routing::path::PathMatch;
use crate::routing::rules::Access;
use crate::routing::settings::Settings;
use crate::routing::table::{Backend, Canary, Destination, Host, Mirror, Name, Route, Table};
use crate::view::backends::Backends;
use crate::view::service_index::ServiceIndex;
use crate::view::{BackendRef, Ingress, PathType, Rule, Tls, View};

pub use changes::Changes;
pub(crate) use headers::missing_headers;
pub(crate) use implied_patterns::looks_like_pattern;

#[derive(Debug, Default)]
pub struct Desired {
    /// The table of the default entrance and of all Gateways.
    pub table: Arc<Table>,
    /// The tables of the other entrances, by name.
    pub(crate) entrances: BTreeMap<String, Arc<Table>>,
    /// The problems of each Ingress that svcnet serves, at any entrance.
    pub problems: BTreeMap<ObjectKey, Vec<Problem>>,
    pub(crate) services: ServiceIndex,
    pub(crate) routes: RouteIndex,
    /// The BackendTLSPolicies of each Service.
    tls_policies: Relation<ObjectKey, ObjectKey>,
    /// The origins of the entries of `table`, and of those of each of the `entrances`.
    state: TableState,
    entrance_states: Vec<TableState>,
    /// The listeners for which the table was built; `None` before the first update.
    layout: Option<Fingerprint>,
    /// The Gateways that hold ports of this node.
    port_holders: Vec<ForwardedPort>,
    /// The order of the claims to hosts.
    pub(crate) order: Arc<ClaimOrder>,
}

/// A host, path type and path, which only one Ingress can claim.
#[derive(PartialEq, Eq, Hash)]
struct Claim<'v> {
    host: &'v str,
    path_type: PathType,
    path: &'v str,
}

/// Builds the hosts of some Ingresses, which must include all that share a host with one of them.
struct Builder<'v> {
    view: &'v View,
    backends: Backends<'v>,
    hosts: HashMap<String, Host>,
    /// The index of the route that holds each claim.
    claims: HashMap<Claim<'v>, usize>,
    names: HashMap<String, Name>,
    fallback: Option<Route>,
    default_backend: Option<Arc<Backend>>,
    /// The backends of the hosts with `ssl-passthrough`.
    passthrough: HashMap<String, Arc<Backend>>,
    /// The certificates and the backends of each Ingress.
    certificates: HashMap<&'v ObjectKey, Vec<CertificateOffer>>,
    used: HashMap<&'v ObjectKey, Vec<Arc<Backend>>>,
    problems: BTreeMap<ObjectKey, Vec<Problem>>,
    /// The access rules for Ingresses that have none of their own.
    default_access: Access,
}

/// Builds the table as if no claims to hosts were recorded.
pub fn desired(view: &View) -> Desired {
    desired_with_claims(view, Arc::default())
}

/// Like [`desired`], but `order` decides between routes and Ingresses that have the same host.
pub fn desired_with_claims(view: &View, order: Arc<ClaimOrder>) -> Desired {
    let mut desired = Desired {
        order,
        ..Desired::default()
    };
    desired.update(view, &Changes::all());
    desired
}

type IngressEntry<'v> = (&'v ObjectKey, &'v Ingress);

fn refused_annotations(ingress: &Ingress, snippets: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    for finding in &ingress.annotations.findings {
        if !snippets && is_snippet(&finding.name) {
            let reason = "allow-snippet-annotations of the controller's ConfigMap is false";
            problems.push(Problem::Annotation(Finding {
                name: finding.name.clone(),
                effect: Effect::refused(reason, false),
            }));
        } else if matches!(finding.effect, Effect::Refused { .. }) {
            problems.push(Problem::Annotation(finding.clone()));
        }
    }
    problems
}

impl<'v> Builder<'v> {
    fn new(view: &'v View, services: &'v mut ServiceIndex) -> Self {
        Self {
            view,
            backends: Backends::new(view, services),
            hosts: HashMap::new(),
            claims: HashMap::new(),
            names: HashMap::new(),
            fallback: None,
            default_backend: None,
            passthrough: HashMap::new(),
            certificates: HashMap::new(),
            used: HashMap::new(),
            problems: BTreeMap::new(),
            default_access: guards::source_ranges(&Settings::default(), &view.defaults.restrictions),
        }
    }

    /// Adds Ingresses, which must be sorted oldest first.
    fn add_all(&mut self, ingresses: &[IngressEntry<'v>]) {
        self.claims.reserve(ingresses.len());
        self.used.reserve(ingresses.len());

        for (key, ingress) in ingresses {
            for problem in refused_annotations(ingress, self.view.defaults.snippets) {
                self.report(key, problem);
            }
        }

        let (canaries, primaries): (Vec<IngressEntry<'v>>, Vec<IngressEntry<'v>>) = ingresses
            .iter()
            .partition(|(_, ingress)| ingress.annotations.settings.canary.enabled);
        for (key, ingress) in &primaries {
            self.add(key, ingress);
            self.record_backends(key);
        }
        for (key, ingress) in &canaries {
            self.add_canary(key, ingress);
            self.record_backends(key);
        }

        self.add_implied_patterns();
        self.add_client_auth(&primaries);
        self.add_guards(&primaries);
        self.close_for_unapplied_directives();
        self.add_passthrough(&primaries);
        self.add_default_service();
        self.add_certificates(&primaries);
        self.add_names(&primaries);
    }

    fn record_backends(&mut self, ingress: &'v ObjectKey) {
        self.used
            .entry(ingress)
            .or_default()
            .extend(self.backends.take_used());
    }

    fn report(&mut self, ingress: &ObjectKey, problem: Problem) {
        self.problems.entry(ingress.clone()).or_default().push(problem);
    }

    /// Builds a template with the fields that all routes of an Ingress share.
    fn base_route(&mut self, key: &ObjectKey, ingress: &Ingress) -> Route {
        let (users, mut closed) = match self.authentication(key, ingress) {
            Ok(users) => (users, None),
            Err(error) => (None, Some(error.to_string())),
        };

        let settings = ingress.annotations.effective(self.view.defaults.snippets);
        let settings = &self.with_headers(key, settings, &mut closed);
        let backend_tls = self.backend_tls(key, ingress, &mut closed);
        let default_backend = settings.default_backend.as_ref();

        Route {
            closed,
            users,
            access: self.access(settings),
            auth_service: self.auth_service(settings),
            backend_tls,
            default_backend: default_backend
                .map(|service| self.backends.first_port(&ObjectKey::new(&key.namespace, service))),
            mirrors: self.mirror(settings).into_iter().collect(),
            ..Route::new(key.clone(), settings.clone(), Backend::none(&key.namespace))
        }
    }

    fn add(&mut self, key: &ObjectKey, ingress: &'v Ingress) {
        let base_route = self.base_route(key, ingress);
        let mut problems = Vec::new();

        let fallback = ingress.default_backend.as_ref();
        if ingress.rules.is_empty()
            && let Some(backend) = fallback
        {
            match &self.fallback {
                Some(other) => problems.push(Problem::Taken {
                    host: String::new(),
                    path: String::new(),
                    by: other.ingress.clone(),
                }),
                None => {
                    let route = self.route(&base_route, "", "", PathMatch::Fallback, backend);
                    self.fallback = Some(route);
                }
            }
        }

        for rule in &ingress.rules {
            let mut host = self.hosts.remove(&rule.host).unwrap_or_default();
            if host.app_root.is_none() {
                host.app_root = ingress.annotations.settings.app_root.clone();
            }

            for path in &rule.paths {
                let matcher = match &path.matcher {
                    Ok(matcher) => matcher.clone(),
                    Err(reason) => {
                        problems.push(Problem::Path {
                            path: path.path.clone(),
                            reason: reason.clone(),
                        });
                        let route = self.route(
                            &base_route,
                            &rule.host,
                            &path.path,
                            PathMatch::Fallback,
                            &path.backend,
                        );
                        host.routes.extend(route.into_placeholder(reason));
                        continue;
                    }
                };

                let claim = Claim {
                    host: &rule.host,
                    path_type: path.kind,
                    path: path.claimed(),
                };

                match self.claims.entry(claim) {
                    Entry::Vacant(vacant) => {
                        vacant.insert(host.routes.len());
                        host.routes.push(self.route(
                            &base_route,
                            &rule.host,
                            &path.path,
                            matcher,
                            &path.backend,
                        ));
                    }
                    Entry::Occupied(occupied) => problems.push(Problem::Taken {
                        host: rule.host.clone(),
                        path: path.path.clone(),
                        by: host.routes[*occupied.get()].ingress.clone(),
                    }),
                }
            }

            if let Some(backend) = fallback {
                host.routes
                    .push(self.route(&base_route, &rule.host, "", PathMatch::Fallback, backend));
            }
            self.hosts.insert(rule.host.clone(), host);
        }

        for problem in problems {
            self.report(key, problem);
        }
    }

    fn route(
        &mut self,
        base_route: &Route,
        host: &str,
        path: &str,
        matcher: PathMatch,
        backend: &BackendRef,
    ) -> Route {
        let defaults = &self.view.defaults;
        Route {
            host: host.to_string(),
            path: path.to_string(),
            matcher,
            needs_no_auth: is_below(path, &defaults.no_auth),
            stays_http: is_below(path, &defaults.no_https_redirect),
            backend: self.backends.get(&base_route.ingress.namespace, backend),
            ..base_route.clone()
        }
    }

    fn mirror(&mut self, settings: &Settings) -> Option<Arc<Mirror>> {
        let url = settings.mirror.target.clone()?;
        Some(Arc::new(Mirror {
            destination: Destination::Url {
                backend: self.backends.for_url(url.prefix()),
                url,
                host: settings.mirror.host.clone(),
            },
            share: 1.0,
            without_body: settings.mirror.without_body,
        }))
    }

    fn add_canary(&mut self, key: &ObjectKey, ingress: &'v Ingress) {
        for rule in &ingress.rules {
            for path in &rule.paths {
                let claim = Claim {
                    host: &rule.host,
                    path_type: path.kind,
                    path: path.claimed(),
                };

                let primary = match (self.hosts.get_mut(&rule.host), self.claims.get(&claim)) {
                    (Some(host), Some(index)) => host.routes.get_mut(*index),
                    _ => None,
                };

                match primary {
                    Some(route) if route.ingress.namespace == key.namespace => {
                        let backend = self.backends.get(&key.namespace, &path.backend);
                        let settings = ingress.annotations.settings.clone();
                        route.canaries.push(Canary {
                            ingress: key.clone(),
                            settings,
                            backend,
                        });
                    }
                    _ => {
                        let problem = Problem::NoMainIngress {
                            host: rule.host.clone(),
                            path: path.path.clone(),
                        };
                        self.report(key, problem);
                    }
                }
            }
        }
    }

    fn add_default_service(&mut self) {
        let Some(key) = &self.view.default_service else {
            return;
        };

        let backend = self.backends.first_port(key);
        self.default_backend = Some(backend.clone());
        if self.fallback.is_none() {
            self.fallback = Some(Route::new(ObjectKey::new("", ""), Arc::default(), backend));
        }
    }

    /// A TLS connection has no path: the backend of `/` gets all connections to the host.
    fn add_passthrough(&mut self, ingresses: &[IngressEntry<'v>]) {
        if !self.view.defaults.ssl_passthrough {
            return;
        }

        let with_passthrough = ingresses
            .iter()
            .filter(|(_, ingress)| ingress.annotations.settings.ssl_passthrough);
        for (key, ingress) in with_passthrough {
            for rule in ingress.rules.iter().filter(|rule| !rule.host.is_empty()) {
                match self.passthrough(key, ingress, rule) {
                    Ok(backend) => {
                        self.passthrough.entry(rule.host.clone()).or_insert(backend);
                        self.record_backends(key);
                    }
                    Err(error) => {
                        let problem = Problem::NoPassthrough {
                            host: rule.host.clone(),
                            reason: error.to_string(),
                        };
                        self.report(key, problem);
                    }
                }
            }
        }
    }

    fn passthrough(
        &mut self,
        key: &ObjectKey,
        ingress: &Ingress,
        rule: &Rule,
    ) -> anyhow::Result<Arc<Backend>> {
        if let Some(finding) = ingress.annotations.closed_by(self.view.defaults.snippets) {
            bail!("{finding}");
        }

        // The backend would also get requests to the paths of other Ingresses.
        if let Some(host) = self.hosts.get(&rule.host)
            && let Some(route) = host
                .routes
                .iter()
                .find(|route| route.ingress.namespace != key.namespace)
        {
            bail!(
                "Ingress {} in another namespace also uses the host",
                route.ingress
            );
        }

        let root = rule
            .paths
            .iter()
            .find(|path| path.path == "/")
            .context("the Ingress has no rule for the path /")?;
        Ok(self.backends.get(&key.namespace, &root.backend))
    }

    /// Offers each certificate for the hosts of its `tls` entry, and for its own names.
    fn add_certificates(&mut self, ingresses: &[IngressEntry<'v>]) {
        for (key, ingress) in ingresses.iter().filter(|(_, ingress)| !ingress.tls.is_empty()) {
            let mut offers = Vec::new();
            for tls in ingress.tls.iter().filter(|tls| !tls.secret.is_empty()) {
                let secret = self
                    .view
                    .secrets
                    .get(&ObjectKey::new(&key.namespace, &tls.secret));
                let certificate = match secret.map(|secret| &secret.certificate) {
                    Some(Ok(certificate)) => Arc::new(certificate.clone()),
                    Some(Err(error)) => {
                        self.report(key, tls.problem(error.to_string()));
                        continue;
                    }
                    None => {
                        self.report(key, tls.problem("it does not exist".to_string()));
                        continue;
                    }
                };

                let mut offer = |host: &str, is_implied| {
                    let rank = CertificateRank {
                        is_implied,
                        created: ingress.created,
                        ingress: (*key).clone(),
                        index: offers.len(),
                    };
                    offers.push(CertificateOffer {
                        host: host.to_string(),
                        rank,
                        certificate: certificate.clone(),
                    });
                };
                for host in &tls.hosts {
                    if certificate.covers(host) {
                        offer(host, false);
                    } else {
                        let reason = format!("it is for {}, not for {host}", certificate.names.join(", "));
                        self.report(key, tls.problem(reason));
                    }
                }

                for name in &certificate.names {
                    offer(name, true);
                }
            }
            self.certificates.insert(key, offers);
        }
    }

    /// Completes the hosts, then adds their aliases.
    fn add_names(&mut self, ingresses: &[(&ObjectKey, &Ingress)]) {
        for (name, mut host) in std::mem::take(&mut self.hosts) {
            host.routes.sort_by_cached_key(Route::precedence);
            self.names.insert(name, Name::Serves(host));
        }

        for (key, ingress) in ingresses {
            let settings = &ingress.annotations.settings;
            for host in ingress.rules.iter().map(|rule| &rule.host) {
                if let Some(Name::Serves(served)) = self.names.get_mut(host) {
                    served.tls |= ingress.tls.iter().any(|tls| tls.is_for(host));
                }
            }

            let Some(host) = ingress.rules.first().map(|rule| &rule.host) else {
                continue;
            };

            for alias in &settings.aliases {
                match self.names.entry(alias.clone()) {
                    Entry::Vacant(vacant) => {
                        vacant.insert(Name::AliasOf(host.clone()));
                    }
                    Entry::Occupied(_) => self.report(key, Problem::AliasTaken(alias.clone())),
                }
            }
        }

        // Redirects are added last, so that they never take a name that another Ingress serves.
        let redirecting = ingresses
            .iter()
            .filter(|(_, ingress)| ingress.annotations.settings.from_to_www_redirect)
            .flat_map(|(_, ingress)| &ingress.rules)
            .map(|rule| &rule.host);
        for host in redirecting {
            if !host.is_empty() && !host.starts_with('*') {
                self.names
                    .entry(www_counterpart(host))
                    .or_insert_with(|| Name::RedirectsTo(host.clone()));
            }
        }
    }
}

/// Whether a rule's path equals or is below one of `parents`. This depends only on the rule: if it depended
/// on the request, a client could bypass authentication.
fn is_below(path: &str, parents: &[String]) -> bool {
    parents.iter().any(|parent| {
        path.strip_prefix(parent.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Maps `www.a.test` to `a.test`, and vice versa.
fn www_counterpart(host: &str) -> String {
    match host.strip_prefix("www.") {
        Some(bare) => bare.to_string(),
        None => format!("www.{host}"),
    }
}

impl Tls {
    pub(crate) fn is_for(&self, host: &str) -> bool {
        let wildcard = wildcard(host);
        self.hosts.is_empty()
            || self
                .hosts
                .iter()
                .any(|name| name == host || Some(name) == wildcard.as_ref())
    }

    fn problem(&self, reason: String) -> Problem {
        Problem::Certificate {
            secret: self.secret.clone(),
            reason,
        }
    }
}

impl Route {
    /// The sort key: exact paths first, then longer paths and regexes before shorter ones.
    fn precedence(&self) -> (u8, Reverse<usize>) {
        let kind = match self.matcher {
            PathMatch::Exact(_) => 0,
            PathMatch::Prefix(_) | PathMatch::Text(_) | PathMatch::Regex(_) => 1,
            PathMatch::Fallback => 2,
        };
        let length = self.path.trim_end_matches('/').len();
        (kind, Reverse(length))
    }
}
