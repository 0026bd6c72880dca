//! Decides between a route and the Ingresses of other namespaces that use its host at the same address.
//!
//! The earlier claim wins ([`svcnet_names`]), and any recorded claim precedes one that is not recorded. The
//! age of the objects decides only if neither is recorded, because an old object can be given any host.

use std::collections::{BTreeMap, HashMap};

use svcnet_api::types::ObjectKey;
use svcnet_names::{ClaimOrder, Claimant, Kind};

use super::attach::{Attempt, GatewayListener};
use crate::view::{Ingress, View};

pub(super) struct Claims<'v> {
    /// The served Ingresses of each host.
    ingresses: HashMap<&'v str, BTreeMap<&'v ObjectKey, &'v Ingress>>,
    order: &'v ClaimOrder,
}

impl<'v> Claims<'v> {
    pub(super) fn of(view: &'v View, order: &'v ClaimOrder) -> Self {
        let mut ingresses: HashMap<_, BTreeMap<_, _>> = HashMap::new();
        let served = view
            .ingresses
            .iter()
            .filter(|(_, ingress)| view.serves(&ingress.class));
        for (key, ingress) in served {
            let hosts = ingress.rules.iter().map(|rule| &rule.host);
            let aliases = &ingress.annotations.settings.aliases;
            for host in hosts.chain(aliases).filter(|host| !host.is_empty()) {
                ingresses.entry(host.as_str()).or_default().insert(key, ingress);
            }
        }
        Self { ingresses, order }
    }

    /// Returns an Ingress in another namespace that had the host before the route at this listener.
    pub(super) fn holder(
        &self,
        host: &str,
        attempt: &Attempt<'_>,
        bound: &GatewayListener<'_>,
    ) -> Option<&'v ObjectKey> {
        let ingresses = self.ingresses.get(host)?;
        let namespace = &attempt.key.namespace;

        for claimant in self.order.claimants(host) {
            if counts_for_route(claimant, host, namespace, bound) {
                return None;
            }
            if claimant.kind == Kind::Ingress
                && claimant.key.namespace != *namespace
                && ingresses.contains_key(&claimant.key)
            {
                return Some(&claimant.key);
            }
        }

        let older = ingresses
            .iter()
            .find(|(key, ingress)| key.namespace != *namespace && ingress.created < attempt.route.created);
        older.map(|(key, _)| *key)
    }

    /// The served Ingresses that use a host.
    pub(super) fn ingresses(&self, host: &str) -> impl Iterator<Item = (&'v ObjectKey, &'v Ingress)> {
        let found = self.ingresses.get(host).into_iter().flatten();
        found.map(|(key, ingress)| (*key, *ingress))
    }
}

/// A namespace can add and replace its routes, and a route may inherit its host from the listener.
fn counts_for_route(claimant: &Claimant, host: &str, namespace: &str, bound: &GatewayListener<'_>) -> bool {
    let is_inherited = bound.listener.hostname == host;
    match claimant.kind {
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => claimant.key.namespace == namespace,
        Kind::Gateway => is_inherited && bound.set.is_none() && claimant.key == *bound.gateway,
        Kind::ListenerSet => is_inherited && bound.set == Some(&claimant.key),
        _ => false,
    }
}
