//! Decides between a route and the Ingresses of other namespaces that use its host at the same address.
//!
//! The earlier claim wins ([`svcnet_names`]), and any recorded claim precedes one that is not recorded. The
//! age of the objects decides only if neither is recorded, because an old object can be given any host.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use jiff::Timestamp;
use svcnet_model::types::ObjectKey;
use svcnet_names::{ClaimOrder, Claimant, Kind};

use super::attach::{Attempt, GatewayListener};
use crate::relation::{Edit, Ranked};
use crate::view::{Ingress, View};

/// The hosts of the Ingresses that are served at the default entrance.
#[derive(Debug, Default)]
pub(crate) struct IngressHosts {
    by_host: Ranked<String, ObjectKey, HostUse>,
    by_ingress: BTreeMap<ObjectKey, Vec<(String, HostUse)>>,
}

/// Everything about an Ingress that decides who gets one of its hosts.
#[derive(Debug, Clone, PartialEq)]
struct HostUse {
    created: Option<Timestamp>,
    has_rule: bool,
}

pub(super) struct Claims<'v> {
    pub(super) ingresses: &'v IngressHosts,
    pub(super) order: &'v ClaimOrder,
}

impl IngressHosts {
    /// Updates an Ingress, and returns the hosts whose holder may have changed.
    pub(crate) fn update(&mut self, view: &View, key: &ObjectKey) -> Vec<String> {
        let served = view
            .ingresses
            .get(key)
            .filter(|ingress| view.serves(&ingress.class));
        let new = served.map(host_uses).unwrap_or_default();
        let old = self.by_ingress.remove(key).unwrap_or_default();

        let mut changed = Vec::new();
        if old != new {
            for (edit, uses) in [(Edit::Remove, &old), (Edit::Add, &new)] {
                for (host, host_use) in uses {
                    self.by_host.edit(edit, host, key, host_use);
                    changed.push(host.clone());
                }
            }
        }

        if !new.is_empty() {
            self.by_ingress.insert(key.clone(), new);
        }
        changed
    }

    pub(crate) fn ingresses(&self, host: &str) -> impl Iterator<Item = &ObjectKey> {
        self.by_host.get(host).map(|(key, _)| key)
    }

    pub(crate) fn hosts(&self, ingress: &ObjectKey) -> impl Iterator<Item = &String> {
        self.by_ingress
            .get(ingress)
            .into_iter()
            .flatten()
            .map(|(host, _)| host)
    }

    /// Whether a new order of the claims to a host may change the result of [`Claims::holder`].
    pub(crate) fn is_reordered(&self, host: &str, old: &ClaimOrder, new: &ClaimOrder) -> bool {
        self.ingresses(host).next().is_some() && decisive_claims(old, host).ne(decisive_claims(new, host))
    }
}

fn host_uses(ingress: &Ingress) -> Vec<(String, HostUse)> {
    let mut hosts: BTreeSet<Cow<'_, str>> = ingress.names().collect();
    // Without a default backend, an entry of `tls` only provides a certificate.
    if ingress.default_backend.is_some() {
        hosts.extend(ingress.tls.iter().flat_map(|tls| &tls.hosts).map(Cow::from));
    }
    hosts.remove("");

    let with_rule: HashSet<&str> = ingress.rules.iter().map(|rule| rule.host.as_str()).collect();
    hosts
        .iter()
        .map(|host| {
            let host_use = HostUse {
                created: ingress.created,
                has_rule: with_rule.contains(&**host),
            };
            (host.to_string(), host_use)
        })
        .collect()
}

/// The claims to a host, with only the first route of each namespace: see [`is_route_claim`].
fn decisive_claims<'a>(order: &'a ClaimOrder, host: &'a str) -> impl Iterator<Item = &'a Claimant> {
    let mut namespaces = HashSet::new();
    order.claimants(host).filter(move |&claimant| {
        !matches!(claimant.kind, Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute)
            || namespaces.insert(&claimant.key.namespace)
    })
}

impl<'v> Claims<'v> {
    /// Returns an Ingress in another namespace that had the host before the route at this listener.
    pub(super) fn holder(
        &self,
        host: &str,
        attempt: &Attempt<'_>,
        gateway_listener: &GatewayListener<'_>,
    ) -> Option<&'v ObjectKey> {
        let mut ingresses = self.ingresses.by_host.get(host).peekable();
        ingresses.peek()?;
        let namespace = &attempt.key.namespace;

        for claimant in self.order.claimants(host) {
            if is_route_claim(claimant, host, namespace, gateway_listener) {
                return None;
            }
            if claimant.kind == Kind::Ingress
                && claimant.key.namespace != *namespace
                && self.ingresses.hosts(&claimant.key).any(|other| other == host)
            {
                return Some(&claimant.key);
            }
        }

        // Neither claim is recorded, so age decides, and only for hosts in rules. A rejected route claims
        // nothing, so counting aliases or TLS hosts could take a host from a route that earlier releases
        // served.
        let older = ingresses.find(|(key, ingress)| {
            key.namespace != *namespace && ingress.created < attempt.route.created && ingress.has_rule
        });
        older.map(|(key, _)| key)
    }
}

/// Whether a recorded claim counts as the route's. Claims of other routes in the namespace count, as
/// does that of the route's own listener, so that a namespace can add and replace routes without losing the
/// host.
fn is_route_claim(
    claimant: &Claimant,
    host: &str,
    namespace: &str,
    gateway_listener: &GatewayListener<'_>,
) -> bool {
    if claimant.key.namespace != namespace {
        return false;
    }

    let has_host = gateway_listener.listener.hostname == host;
    match claimant.kind {
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => true,
        Kind::Gateway => {
            has_host && gateway_listener.set.is_none() && claimant.key == *gateway_listener.gateway
        }
        Kind::ListenerSet => has_host && gateway_listener.set == Some(&claimant.key),
        _ => false,
    }
}
