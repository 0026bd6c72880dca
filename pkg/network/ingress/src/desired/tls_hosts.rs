//! Selects the certificate of each host, and the backend of its TLS connections.
//!
//! Certificates and `ssl-passthrough` of Ingresses take precedence over those of Gateways, unless a route in
//! another namespace claimed the host first. A later Ingress would otherwise get the connections, or break
//! them. The route's own namespace may still be migrating the host from an Ingress.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::ops::shrink::Shrink as _;

use crate::relation::{Edit, Ranked};
use crate::routing::certificate::{Certificate, wildcard};
use crate::routing::entry_point::EntryPoint;
use crate::routing::table::host_routes::Position;
use crate::routing::table::passthrough::Entry;
use crate::routing::table::routes::Weighted;
use crate::routing::table::{Backend, Table};

#[derive(Debug, Default)]
pub(super) struct TlsHosts {
    pub(super) listener_certificates: Arc<HashMap<String, Arc<Certificate>>>,
    ingress_certificates: Ranked<String, CertificateRank, Arc<Certificate>>,
    ingress_passthrough: BTreeMap<String, Arc<Backend>>,
    /// The routes that hold each host, with the certificates of their listeners.
    claims: Ranked<String, Position, Option<Arc<Certificate>>>,
    tls_routes: Ranked<ServerName, Position, Arc<[Weighted]>>,
    /// The namespace of the Ingress that provides the certificate for each wildcard.
    wildcard_owners: BTreeMap<String, String>,
    /// The hosts whose `ssl-passthrough` does not apply, each with the route that overrides it.
    pub(super) overridden: BTreeMap<String, Position>,
    changed_certificates: BTreeSet<String>,
    changed_connections: BTreeSet<ServerName>,
}

/// A certificate that an Ingress has for a host.
#[derive(Debug)]
pub(super) struct CertificateOffer {
    pub(super) host: String,
    pub(super) rank: CertificateRank,
    pub(super) certificate: Arc<Certificate>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CertificateRank {
    /// Whether the host is from the certificate, and not from a `tls` entry.
    pub(super) is_implied: bool,
    pub(super) created: Option<Timestamp>,
    pub(super) ingress: ObjectKey,
    pub(super) index: usize,
}

/// The connections for which TLSRoutes compete.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServerName {
    pub(super) entry_point: EntryPoint,
    pub(super) is_terminated: bool,
    pub(super) host: String,
}

impl ServerName {
    /// The connections for which Ingresses compete too.
    fn shared(host: &str) -> Self {
        Self {
            entry_point: EntryPoint::Ingress,
            is_terminated: false,
            host: host.to_string(),
        }
    }
}

impl TlsHosts {
    pub(super) fn edit_certificate(&mut self, edit: Edit, offer: &CertificateOffer) {
        self.ingress_certificates
            .edit(edit, &offer.host, &offer.rank, &offer.certificate);
        self.changed_certificates.insert(offer.host.clone());
    }

    pub(super) fn set_passthrough(&mut self, host: &str, backend: Option<Arc<Backend>>) {
        match backend {
            Some(backend) => self.ingress_passthrough.insert(host.to_string(), backend),
            None => self.ingress_passthrough.remove(host),
        };
        self.changed_connections.insert(ServerName::shared(host));
    }

    pub(super) fn edit_claim(
        &mut self,
        edit: Edit,
        host: String,
        position: &Position,
        certificate: Option<Arc<Certificate>>,
    ) {
        self.claims.edit(edit, &host, position, &certificate);
        self.changed_connections.insert(ServerName::shared(&host));
        self.changed_certificates.insert(host);
    }

    pub(super) fn edit_tls_route(
        &mut self,
        edit: Edit,
        name: ServerName,
        position: &Position,
        backends: &Arc<[Weighted]>,
    ) {
        self.tls_routes.edit(edit, &name, position, backends);
        self.changed_connections.insert(name);
    }

    /// Applies the edits to a table, and returns the hosts whose entry in `overridden` has changed.
    pub(super) fn flush(&mut self, table: &mut Table) -> Vec<String> {
        self.flush_certificates(&mut table.certificates);

        let mut changed = Vec::new();
        for name in std::mem::take(&mut self.changed_connections) {
            let connections = match (name.entry_point, name.is_terminated) {
                (EntryPoint::Ingress, false) => {
                    let before = self.overridden.remove(&name.host);
                    let entry = self.resolve_shared(&name);
                    Arc::make_mut(&mut table.passthrough).set(&name.host, entry);
                    if before.as_ref() != self.overridden.get(&name.host) {
                        changed.push(name.host);
                    }
                    continue;
                }
                (EntryPoint::Ingress, true) => &mut Arc::make_mut(&mut table.shared).terminated,
                (EntryPoint::Gateway(number), false) => &mut table.port_mut(number).passthrough,
                (EntryPoint::Gateway(number), true) => &mut table.port_mut(number).terminated,
            };
            connections.set(&name.host, self.oldest_tls_route(&name, None));
        }
        changed
    }

    fn resolve_shared(&mut self, name: &ServerName) -> Option<Entry> {
        let Some(backend) = self.ingress_passthrough.get(&name.host) else {
            return self.oldest_tls_route(name, None);
        };

        let mut claims = self.claims.get(&name.host).map(|(route, _)| route);
        let Some(route) = claims.find(|route| route.key.namespace != backend.service.namespace) else {
            return Some(Entry::Ingress(backend.clone()));
        };
        self.overridden.insert(name.host.clone(), route.clone());
        self.oldest_tls_route(name, Some(route))
    }

    fn oldest_tls_route(&self, name: &ServerName, from: Option<&Position>) -> Option<Entry> {
        let (_, backends) = self
            .tls_routes
            .get(name)
            .find(|(position, _)| Some(*position) >= from)?;
        Some(Entry::TlsRoute(backends.clone()))
    }

    fn flush_certificates(&mut self, certificates: &mut Arc<HashMap<String, Arc<Certificate>>>) {
        let mut hosts = std::mem::take(&mut self.changed_certificates);

        let mut has_new_owner = false;
        for host in hosts.iter().filter(|host| host.starts_with('*')) {
            let before = match self.ingress_certificates.get(host).next() {
                Some((rank, _)) => self
                    .wildcard_owners
                    .insert(host.clone(), rank.ingress.namespace.clone()),
                None => self.wildcard_owners.remove(host),
            };
            has_new_owner |= before.as_ref() != self.wildcard_owners.get(host);
        }
        if has_new_owner {
            hosts.extend(self.claims.pairs().map(|(host, _)| host.clone()));
        }

        for host in hosts {
            // The map is copied only if it differs.
            match (certificates.get(&host), self.certificate(&host)) {
                (None, None) => {}
                (Some(old), Some(new)) if Arc::ptr_eq(&old.key, &new.key) => {}
                (_, Some(new)) => _ = Arc::make_mut(certificates).insert(host, new.clone()),
                (Some(_), None) => {
                    let certificates = Arc::make_mut(certificates);
                    certificates.remove(&host);
                    certificates.shrink_if_sparse();
                }
            }
        }
    }

    /// The certificate for exactly this host. Without one, that of its wildcard applies.
    fn certificate(&self, host: &str) -> Option<&Arc<Certificate>> {
        let (owner, certificate) = match (
            self.ingress_certificates.get(host).next(),
            self.listener_certificates.get(host),
        ) {
            (Some((rank, certificate)), _) => (&rank.ingress.namespace, Some(certificate)),
            (None, Some(certificate)) => return Some(certificate),
            (None, None) => (self.wildcard_owners.get(&wildcard(host)?)?, None),
        };

        self.claims
            .get(host)
            .filter(|(route, _)| route.key.namespace != *owner)
            .find_map(|(_, certificate)| certificate.as_ref())
            .or(certificate)
    }
}
