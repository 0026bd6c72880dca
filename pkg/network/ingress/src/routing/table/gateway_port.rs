//! A port of a Gateway: its listeners and their routes.

use std::sync::Arc;

use super::passthrough::Passthrough;
use super::routes::{Routes, Weighted};
use super::{Backend, TlsChoice};
use crate::routing::certificate::Certificate;
use crate::routing::client_auth::ClientAuth;
use crate::routing::gateway::{Protocol, covers};
use crate::routing::request::Scheme;

#[derive(Debug, Clone, Default)]
pub struct GatewayPort {
    /// The port number of the listeners.
    pub number: u16,
    pub routes: Routes,
    /// TLS connections that their backends terminate.
    pub passthrough: Passthrough,
    /// TLS connections that svcnet terminates and relays as opaque streams.
    pub terminated: Passthrough,
    /// The HTTPS and TLS listeners; empty for HTTP.
    pub listeners: Vec<TlsListener>,
}

#[derive(Debug, Clone)]
pub struct TlsListener {
    /// The listener's hostname; empty for any.
    pub hostname: String,
    /// Empty if the backends terminate TLS.
    pub certificates: Vec<Arc<Certificate>>,
    pub protocol: Protocol,
    /// `spec.tls.frontend` of the Gateway.
    pub client_auth: Option<Arc<ClientAuth>>,
}

impl GatewayPort {
    pub fn scheme(&self) -> Scheme {
        if self.listeners.is_empty() {
            Scheme::Http
        } else {
            Scheme::Https
        }
    }

    /// The most specific listener for a host.
    pub(crate) fn listener(&self, host: &str) -> Option<&TlsListener> {
        self.listeners
            .iter()
            .filter(|listener| covers(&listener.hostname, host))
            .max_by_key(|listener| (listener.hostname == host, listener.hostname.len()))
    }

    pub(super) fn has_listener(&self, name: &str, protocol: Protocol) -> bool {
        self.listener(name)
            .is_some_and(|listener| listener.protocol == protocol)
    }

    /// As [`Passthrough::find`], unless a more specific listener terminates the connection.
    pub(crate) fn pass_through(&self, name: &str, random: f64) -> Option<Result<&Arc<Backend>, &str>> {
        if !self.has_listener(name, Protocol::Passthrough) {
            return None;
        }
        self.passthrough.find(name, random)
    }

    /// The backends of the TLSRoute for a server name, if svcnet terminates its connections.
    pub(super) fn terminated(&self, name: &str) -> Option<&[Weighted]> {
        if !self.has_listener(name, Protocol::Tls) {
            return None;
        }
        self.terminated.route(name)
    }

    /// Selects the TLS settings. `None` rejects the handshake, because no listener or TLSRoute matches the
    /// server name.
    pub(super) fn tls(&self, name: &str) -> Option<TlsChoice<'_>> {
        let listener = self.listener(name)?;
        let is_http = listener.protocol == Protocol::Https;
        if !is_http {
            self.terminated(name)?;
        }

        let matching = listener
            .certificates
            .iter()
            .find(|certificate| certificate.covers(name));
        let certificate = matching.or(listener.certificates.first())?;

        Some(TlsChoice {
            certificate: Some(certificate),
            asks_for_certificate: listener.client_auth.is_some(),
            client_auth: listener.client_auth.as_deref().filter(|auth| auth.is_required()),
            is_http,
        })
    }

    /// Whether the request's host belongs to a different listener than the connection's server name.
    pub fn is_misdirected(&self, server_name: &str, host: &str) -> bool {
        let Some(requested) = self.listener(host) else {
            return false;
        };
        self.listener(server_name)
            .is_none_or(|connected| connected.hostname != requested.hostname)
    }
}
