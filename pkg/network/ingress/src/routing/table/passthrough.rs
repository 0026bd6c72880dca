//! TLS connections that are passed through to a backend: those of `ssl-passthrough` and of TLSRoutes.

use std::sync::Arc;

use rpds::HashTrieMapSync;

use super::host_routes::HostRoutes;
use super::routes::{Weighted, hostnames, pick};
use super::{Backend, Table};
use crate::routing::certificate::wildcard;
use crate::routing::gateway::Protocol;
use crate::routing::request::Scheme;

/// The passthrough entries by server name, as in [`Routes`](super::routes::Routes). The first owner of a name
/// keeps it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Passthrough {
    by_name: HashTrieMapSync<String, Entry>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Entry {
    /// An Ingress, whose wildcard (`*.test`) matches one label.
    Ingress(Arc<Backend>),
    TlsRoute(Arc<[Weighted]>),
}

impl Passthrough {
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// The backend of the most specific TLSRoute for a server name, or why there is none. See [`pick`] for
    /// `random`.
    pub fn find(&self, name: &str, random: f64) -> Option<Result<&Arc<Backend>, &str>> {
        let entry = hostnames(name).find_map(|hostname| self.by_name.get(&hostname))?;
        match entry {
            Entry::Ingress(backend) => Some(Ok(backend)),
            Entry::TlsRoute(backends) => Some(pick(backends, random).map(|(backend, _)| backend)),
        }
    }

    /// The backends of the most specific TLSRoute for a server name.
    pub(crate) fn route(&self, name: &str) -> Option<&[Weighted]> {
        match hostnames(name).find_map(|hostname| self.by_name.get(&hostname))? {
            Entry::TlsRoute(backends) => Some(backends),
            Entry::Ingress(_) => None,
        }
    }

    /// `None` removes the name.
    pub(crate) fn set(&mut self, name: &str, entry: Option<Entry>) {
        match entry {
            Some(entry) => self.by_name.insert_mut(name.to_string(), entry),
            None => _ = self.by_name.remove_mut(name),
        }
    }
}

impl Table {
    /// The backend for TLS connections with a server name, or why there is none. `None` if the ingress
    /// terminates the connections. See [`pick`] for `random`.
    pub fn pass_through(&self, name: &str, random: f64) -> Option<Result<&Arc<Backend>, &str>> {
        let (hostname, entry) = hostnames(name)
            .filter_map(|hostname| self.passthrough.by_name.get_key_value(&hostname))
            .find(|(hostname, entry)| match entry {
                Entry::Ingress(_) => *hostname == name || wildcard(name).as_ref() == Some(hostname),
                Entry::TlsRoute(_) => true,
            })?;
        if self.is_more_specific(name, hostname) {
            return None;
        }

        match entry {
            Entry::Ingress(backend)
                if hostname != name && self.terminates_for_route(name, &backend.service.namespace) =>
            {
                None
            }
            Entry::Ingress(backend) => Some(Ok(backend)),
            // A listener that terminates TLS matches the name.
            Entry::TlsRoute(_) if !self.shared.has_listener(name, Protocol::Passthrough) => None,
            Entry::TlsRoute(_) if hostname != name && self.certificates.contains_key(name) => None,
            Entry::TlsRoute(backends) => Some(pick(backends, random).map(|(backend, _)| backend)),
        }
    }

    /// Whether a route outside the namespace has exactly this host at a listener that terminates TLS.
    fn terminates_for_route(&self, host: &str, namespace: &str) -> bool {
        let routes = self.gateway.by_hostname.get(host);
        let has_https_route = routes.into_iter().flat_map(HostRoutes::iter).any(|route| {
            let is_https = route
                .gateway
                .as_ref()
                .is_some_and(|entry| entry.scheme == Scheme::Https);
            is_https && route.ingress.namespace != namespace
        });

        // The entry of a TLSRoute does not record its namespace, so use those of its backends.
        let has_tls_route = match self.shared.terminated.by_name.get(host) {
            Some(Entry::TlsRoute(backends)) => backends
                .iter()
                .filter_map(|weighted| weighted.backend.as_ref().ok())
                .any(|backend| backend.service.namespace != namespace),
            Some(Entry::Ingress(_)) | None => false,
        };
        has_https_route || has_tls_route
    }
}
