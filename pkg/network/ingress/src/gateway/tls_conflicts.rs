//! Resolves TLS conflicts at the address of the ingress in favour of a route that claimed the host first.
//!
//! Certificates and `ssl-passthrough` of Ingresses otherwise take precedence over those of Gateways, so a
//! later Ingress in another namespace would get the connections, or break them.

use std::collections::HashMap;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::attach::{Attempt, GatewayListener};
use super::claims::Claims;
use crate::routing::certificate::{Certificate, wildcard};
use crate::routing::table::Table;
use crate::routing::table::passthrough::Passthrough;
use crate::view::View;
use crate::view::gateway::Protocol;

/// An Ingress whose `ssl-passthrough` does not apply to a host.
pub(crate) struct OverriddenPassthrough {
    pub(crate) ingress: ObjectKey,
    pub(crate) host: String,
    pub(crate) reason: String,
}

pub(super) struct TlsConflicts<'a, 'v> {
    view: &'v View,
    claims: &'a Claims<'v>,
    /// The certificates of Ingresses, by host.
    ingress_certificates: Arc<HashMap<String, Arc<Certificate>>>,
    pub(super) overridden: Vec<OverriddenPassthrough>,
}

impl<'a, 'v> TlsConflicts<'a, 'v> {
    /// `table` must not have the certificates of Gateways yet.
    pub(super) fn new(view: &'v View, claims: &'a Claims<'v>, table: &Table) -> Self {
        Self {
            view,
            claims,
            ingress_certificates: table.certificates.clone(),
            overridden: Vec::new(),
        }
    }

    /// Overrides the `ssl-passthrough` and the certificate of Ingresses in other namespaces for a host that
    /// the route holds, that is, for which [`Claims::holder`] finds no Ingress.
    pub(super) fn override_ingress_tls(
        &mut self,
        host: &str,
        attempt: &Attempt<'_>,
        gateway_listener: &GatewayListener<'_>,
        table: &mut Table,
        passthrough: &mut Passthrough,
    ) {
        if host.is_empty() || gateway_listener.listener.protocol == Protocol::Http {
            return;
        }

        // The route's own namespace may still be migrating the host from an Ingress.
        let namespace = &attempt.key.namespace;
        if passthrough.remove_ingress_outside(host, namespace) {
            self.report(host, attempt);
        }

        if gateway_listener.listener.protocol != Protocol::Https
            || !self.has_foreign_certificate(host, namespace, table)
        {
            return;
        }

        let certificates = &gateway_listener.certificates.usable;
        if let Some(certificate) = certificates.iter().find(|certificate| certificate.covers(host)) {
            Arc::make_mut(&mut table.certificates).insert(host.to_string(), certificate.clone());
        }
    }

    /// Whether the host's certificate is that of an Ingress in another namespace.
    fn has_foreign_certificate(&self, host: &str, namespace: &str, table: &Table) -> bool {
        let exact = self.ingress_certificates.get(host);
        let from_ingress = exact.or_else(|| {
            let wildcard = wildcard(host)?;
            self.ingress_certificates.get(&wildcard)
        });
        let Some(from_ingress) = from_ingress else {
            return false;
        };
        let Some(selected) = table.certificate(host) else {
            return false;
        };
        if !Arc::ptr_eq(from_ingress, selected) {
            return false;
        }

        !self
            .view
            .secrets
            .iter()
            .filter(|(key, _)| key.namespace == namespace)
            .filter_map(|(_, secret)| secret.certificate.as_ref().ok())
            .any(|certificate| Arc::ptr_eq(&certificate.key, &selected.key))
    }

    fn report(&mut self, host: &str, attempt: &Attempt<'_>) {
        for (key, ingress) in self.claims.ingresses(host) {
            if ingress.annotations.settings.ssl_passthrough && key.namespace != attempt.key.namespace {
                self.overridden.push(OverriddenPassthrough {
                    ingress: key.clone(),
                    host: host.to_string(),
                    reason: format!("{} {} claimed the host first", attempt.kind.name(), attempt.key),
                });
            }
        }
    }
}
