//! The table's entries for the Gateway API, and their lookup.

use std::sync::Arc;

use foldhash::fast::RandomState;
use rpds::HashTrieMapSync;
use svcnet_model::types::ObjectKey;

use super::host_routes::{HostRoutes, RankedRoute};
use super::{Backend, Mirror, Route};
use crate::routing::backend_tls::BackendTls;
use crate::routing::gateway::backend_ref::HeaderChanges;
use crate::routing::gateway::cors::Cors;
use crate::routing::gateway::matches::Match;
use crate::routing::gateway::redirect::{PathChange, Redirect};
use crate::routing::gateway::{RouteKind, covers};
use crate::routing::path::has_dot_segment;
use crate::routing::regex::Captures;
use crate::routing::request::{Request, Scheme};
use crate::routing::settings::Settings;

/// Routes by hostname: `a.test`, `*.test` for any number of labels, or empty for any host. The first match
/// serves a request.
#[derive(Debug, Clone, Default)]
pub struct Routes {
    pub(crate) by_hostname: HashTrieMapSync<String, HostRoutes, RandomState>,
    /// The hostnames that have a rule with an ExternalAuth filter, with the number of such attachments.
    pub(crate) authorized: HashTrieMapSync<String, usize, RandomState>,
}

/// The rules of one route for one hostname of one listener.
#[derive(Debug)]
pub(crate) struct Attachment {
    pub(crate) requires_auth: bool,
    pub(crate) matches: Vec<Arc<RankedRoute>>,
}

/// The properties of a route of the Gateway API that an Ingress does not have.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    pub kind: RouteKind,
    pub gateway: ObjectKey,
    /// The listener's scheme.
    pub scheme: Scheme,
    pub port: u16,
    /// Hostnames of more specific listeners of the Gateway, which get these requests instead.
    pub shadowed_by: Arc<[String]>,
    pub matches: Match,
    pub action: Action,
    pub rewrite: Option<PathChange>,
    pub cors: Option<Arc<Cors>>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Redirect(Arc<Redirect>),
    Forward(Arc<[Weighted]>),
    /// Responds 500.
    Fail(String),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Weighted {
    pub weight: u32,
    /// The backend, or why the reference is invalid.
    pub backend: Result<Arc<Backend>, String>,
    /// The filters for requests to this backend and for its responses.
    pub changes: Option<Arc<HeaderChanges>>,
    /// The TLS settings from a BackendTLSPolicy.
    pub tls: Option<BackendTls>,
    /// The rule's settings, with the protocol of this backend.
    pub settings: Arc<Settings>,
    /// The mirrors that receive copies of requests to this backend only.
    pub mirrors: Vec<Arc<Mirror>>,
}

impl Routes {
    pub fn is_empty(&self) -> bool {
        self.by_hostname.is_empty()
    }

    pub fn hostnames(&self) -> impl Iterator<Item = &String> {
        self.by_hostname.keys()
    }

    pub(crate) fn attach(&mut self, hostname: &str, attachment: &Attachment) {
        let mut routes = self
            .by_hostname
            .get_mut(hostname)
            .map(std::mem::take)
            .unwrap_or_default();
        routes.attachments += 1;
        for ranked in &attachment.matches {
            routes.insert(ranked);
        }
        self.by_hostname.insert_mut(hostname.to_string(), routes);

        if attachment.requires_auth {
            let count = self.authorized.get(hostname).copied().unwrap_or_default();
            self.authorized.insert_mut(hostname.to_string(), count + 1);
        }
    }

    /// Undoes [`Self::attach`].
    pub(crate) fn detach(&mut self, hostname: &str, attachment: &Attachment) {
        match self.by_hostname.get_mut(hostname) {
            Some(routes) if routes.attachments > 1 => {
                routes.attachments -= 1;
                for ranked in &attachment.matches {
                    routes.remove(ranked);
                }
            }
            _ => _ = self.by_hostname.remove_mut(hostname),
        }

        if attachment.requires_auth {
            match self.authorized.get_mut(hostname) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.authorized.remove_mut(hostname),
            }
        }
    }

    /// The most specific hostname with an ExternalAuth filter that a request could evade. With dot segments,
    /// a path can match one rule here, and mean another path to the backend or to the authorization service.
    pub(crate) fn evaded_hostname(&self, request: &Request<'_>, host: &str) -> Option<String> {
        if self.authorized.is_empty() || !has_dot_segment(request.path()) {
            return None;
        }
        hostnames(host).find(|name| self.authorized.contains_key(name))
    }

    /// The route for a request to a host, with the hostname under which it is listed. `path` is the
    /// normalised one.
    pub fn find(&self, request: &Request<'_>, host: &str, path: &str) -> Option<(&str, &Route, Captures)> {
        for (name, routes) in hostnames(host).filter_map(|name| self.by_hostname.get_key_value(&name)) {
            let mut matched = first_match(routes, request.scheme, request, host, path);

            // Behind a proxy that terminates TLS, requests for HTTPS may arrive at the listener for HTTP.
            if matched.is_none() && request.trusted {
                let other = match request.scheme {
                    Scheme::Http => Scheme::Https,
                    Scheme::Https => Scheme::Http,
                };
                matched = first_match(routes, other, request, host, path);
            }

            if let Some((route, captures)) = matched {
                return Some((name, route, captures));
            }
        }

        None
    }
}

/// The first route that matches the request, among those at a listener with this scheme.
fn first_match<'r>(
    routes: &'r HostRoutes,
    scheme: Scheme,
    request: &Request<'_>,
    host: &str,
    path: &str,
) -> Option<(&'r Route, Captures)> {
    routes.find(path, |route| {
        route
            .gateway
            .as_ref()
            .is_some_and(|entry| entry.scheme == scheme && entry.accepts(request, host))
    })
}

/// The hostnames that match a host, most specific first.
pub(super) fn hostnames(host: &str) -> impl Iterator<Item = String> {
    let wildcards = host
        .match_indices('.')
        .map(|(dot, _)| format!("*{}", &host[dot..]));
    std::iter::once(host.to_string())
        .chain(wildcards)
        .chain([String::new()])
}

/// Selects a backend by weight. `random` is a random number from 0 to 1; 1 selects the last backend.
pub(crate) fn pick(backends: &[Weighted], random: f64) -> Result<(&Arc<Backend>, &Weighted), &str> {
    let total: f64 = backends.iter().map(|backend| f64::from(backend.weight)).sum();
    let mut cumulative = 0.0;
    for weighted in backends.iter().filter(|backend| backend.weight > 0) {
        cumulative += f64::from(weighted.weight);
        if random * total < cumulative || cumulative >= total {
            let backend = weighted.backend.as_ref().map_err(String::as_str)?;
            return Ok((backend, weighted));
        }
    }

    Err("the rule has no backend")
}

impl Entry {
    fn accepts(&self, request: &Request<'_>, host: &str) -> bool {
        !self.shadowed_by.iter().any(|hostname| covers(hostname, host)) && self.matches.accepts(request)
    }

    /// The backends of the rule, if it has any.
    pub fn backends(&self) -> &[Weighted] {
        match &self.action {
            Action::Forward(backends) => backends,
            Action::Redirect(_) | Action::Fail(_) => &[],
        }
    }
}
