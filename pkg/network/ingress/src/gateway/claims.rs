//! Decides between a route and the Ingresses of other namespaces that use its host at the same address.
//!
//! The earlier claim wins ([`svcnet_names`]), and any recorded claim precedes one that is not recorded. The
//! age of the objects decides only if neither is recorded, because an old object can be given any host.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use svcnet_model::types::ObjectKey;
use svcnet_names::{ClaimOrder, Claimant, Kind};

use super::attach::{Attempt, GatewayListener};
use crate::view::{Ingress, View};

pub(super) struct Claims<'v> {
    /// The served Ingresses of each host.
    ingresses: HashMap<Cow<'v, str>, BTreeMap<&'v ObjectKey, &'v Ingress>>,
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
            let mut hosts: Vec<Cow<'_, str>> = ingress.names().collect();
            // Without a default backend, an entry of `tls` only provides a certificate.
            if ingress.default_backend.is_some() {
                hosts.extend(ingress.tls.iter().flat_map(|tls| &tls.hosts).map(Cow::from));
            }
            for host in hosts.into_iter().filter(|host| !host.is_empty()) {
                ingresses.entry(host).or_default().insert(key, ingress);
            }
        }

        Self { ingresses, order }
    }

    /// Returns an Ingress in another namespace that had the host before the route at this listener.
    pub(super) fn holder(
        &self,
        host: &str,
        attempt: &Attempt<'_>,
        gateway_listener: &GatewayListener<'_>,
    ) -> Option<&'v ObjectKey> {
        let ingresses = self.ingresses.get(host)?;
        let namespace = &attempt.key.namespace;

        for claimant in self.order.claimants(host) {
            if is_route_claim(claimant, host, namespace, gateway_listener) {
                return None;
            }
            if claimant.kind == Kind::Ingress
                && claimant.key.namespace != *namespace
                && ingresses.contains_key(&claimant.key)
            {
                return Some(&claimant.key);
            }
        }

        // Neither claim is recorded, so age decides, and only for hosts in rules. A rejected route claims
        // nothing, so counting aliases or TLS hosts could take a host from a route that earlier releases
        // served.
        let older = ingresses.iter().find(|(key, ingress)| {
            key.namespace != *namespace
                && ingress.created < attempt.route.created
                && ingress.rules.iter().any(|rule| rule.host == host)
        });
        older.map(|(key, _)| *key)
    }

    /// The served Ingresses that use a host.
    pub(super) fn ingresses(&self, host: &str) -> impl Iterator<Item = (&'v ObjectKey, &'v Ingress)> {
        self.ingresses
            .get(host)
            .into_iter()
            .flatten()
            .map(|(key, ingress)| (*key, *ingress))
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
