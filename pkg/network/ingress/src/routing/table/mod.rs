//! The routing table, in which each request is looked up. A change creates a new table, which replaces the
//! old one atomically and shares its unchanged parts.

pub mod gateway_port;
mod host_names;
pub(crate) mod host_routes;
pub mod passthrough;
pub mod routes;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use svcnet_model::types::ObjectKey;

use crate::routing::backend_tls::BackendTls;
use crate::routing::certificate::{Certificate, wildcard};
use crate::routing::client_auth::ClientAuth;
use crate::routing::defaults::Defaults;
use crate::routing::entry_point::EntryPoint;
use crate::routing::path::PathMatch;
use crate::routing::request::Request;
use crate::routing::rules::{Access, Guards};
use crate::routing::secret::Users;
use crate::routing::settings::{BackendProtocol, ExternalAuth, Settings};
use crate::routing::template::Template;

pub use host_names::HostNames;

#[derive(Debug, Clone, Default)]
pub struct Table {
    /// The hosts, keyed by host name, by wildcard (`*.a.b`), or by the empty name for rules without a host.
    pub names: HostNames,
    /// The `defaultBackend` of an Ingress without rules, or the Service of `--default-backend-service`, for
    /// requests that no rule matches.
    pub fallback: Option<Route>,
    /// The Service of `--default-backend-service`.
    pub default_backend: Option<Arc<Backend>>,
    /// The certificates, keyed by host name or wildcard (`*.a.b`).
    pub certificates: Arc<HashMap<String, Arc<Certificate>>>,
    /// All current endpoints. Connections to any other address are closed.
    pub endpoints: Arc<HashSet<SocketAddr>>,
    pub defaults: Defaults,
    /// The rules of HTTPRoutes and GRPCRoutes.
    pub gateway: Arc<routes::Routes>,
    pub passthrough: Arc<passthrough::Passthrough>,
    /// Whether a Gateway shares the ports of the ingress.
    pub has_gateways: bool,
    /// The TLS listeners of these Gateways, and the connections that svcnet terminates for them.
    pub shared: Arc<gateway_port::GatewayPort>,
    /// The dedicated ports of Gateways, keyed by their port on the nodes; see [`EntryPoint`].
    pub ports: Arc<HashMap<u16, gateway_port::GatewayPort>>,
}

/// The settings for a TLS handshake.
pub struct TlsChoice<'t> {
    /// `None` selects the default certificate.
    pub certificate: Option<&'t Arc<Certificate>>,
    /// Whether to request a client certificate.
    pub asks_for_certificate: bool,
    /// The handshake fails unless this accepts the client's certificate.
    pub client_auth: Option<&'t ClientAuth>,
    /// Whether the connection carries HTTP.
    pub is_http: bool,
}

#[derive(Debug, PartialEq)]
pub enum Name {
    Serves(Host),
    /// A `server-alias` of this host.
    AliasOf(String),
    /// `from-to-www-redirect`
    RedirectsTo(String),
}

#[derive(Debug, Default, PartialEq)]
pub struct Host {
    /// Whether an Ingress has a `tls` entry for the host.
    pub tls: bool,
    /// A route needs client certificates, so the handshake requests them.
    pub asks_for_certificates: bool,
    /// `app-root` of an Ingress, for requests to `/` that no rule matches.
    pub app_root: Option<Template>,
    /// The routes by precedence. The first match serves a request.
    pub routes: Vec<Route>,
}

/// A path of an Ingress, or a match of a route of the Gateway API.
#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    /// The Ingress, or the route.
    pub ingress: ObjectKey,
    /// The rule's host; empty for any.
    pub host: String,
    /// The path as written in the Ingress; empty for a default backend.
    pub path: String,
    pub matcher: PathMatch,
    /// `no-auth-locations` and `no-tls-redirect-locations`
    pub needs_no_auth: bool,
    pub stays_http: bool,
    pub settings: Arc<Settings>,
    /// Why every request gets 503: an access restriction cannot be enforced.
    pub closed: Option<String>,
    /// Clients that these rules do not allow get 403.
    pub access: Access,
    /// `None` if no snippet applies to the path.
    pub guards: Option<Arc<Guards>>,
    /// Users and passwords, if `auth-type` is set.
    pub users: Option<Arc<Users>>,
    pub auth_service: Option<Arc<AuthService>>,
    pub client_auth: Option<Arc<ClientAuth>>,
    pub backend_tls: Option<BackendTls>,
    /// The backend of the `default-backend` annotation.
    pub default_backend: Option<Arc<Backend>>,
    pub backend: Arc<Backend>,
    /// The canaries, oldest first.
    pub canaries: Vec<Canary>,
    /// Servers that receive copies of the requests.
    pub mirrors: Vec<Arc<Mirror>>,
    /// Set only for a Gateway API route.
    pub gateway: Option<Box<routes::Entry>>,
}

/// The service that authorizes clients: `auth-url`, or `global-auth-url` of the ConfigMap.
#[derive(Debug, PartialEq)]
pub struct AuthService {
    pub url: Template,
    pub settings: ExternalAuth,
    /// The Service that the URL refers to. Requests go directly to its endpoints, because NetworkPolicies
    /// apply to pods.
    pub backend: Option<Arc<Backend>>,
}

/// A server that gets copies of requests.
#[derive(Debug, PartialEq)]
pub struct Mirror {
    pub destination: Destination,
    /// The fraction of requests to mirror, from 0 to 1.
    pub share: f64,
    pub without_body: bool,
}

#[derive(Debug, PartialEq)]
pub enum Destination {
    /// `mirror-target`, with the Service that it refers to.
    Url {
        url: Template,
        /// The `Host` header; by default, the URL's host.
        host: Option<Template>,
        backend: Option<Arc<Backend>>,
    },
    /// Copies the request that the backend gets.
    Service {
        backend: Arc<Backend>,
        protocol: BackendProtocol,
        /// The TLS settings from a BackendTLSPolicy.
        tls: Option<BackendTls>,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub struct Canary {
    pub ingress: ObjectKey,
    pub settings: Arc<Settings>,
    pub backend: Arc<Backend>,
}

/// A port of a Service.
#[derive(Debug)]
pub struct Backend {
    pub service: ObjectKey,
    pub port: PortRef,
    pub endpoints: Result<Endpoints, Unavailable>,
    /// The round-robin counter, which selects the next endpoint.
    pub turn: AtomicUsize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoints {
    /// The endpoint addresses. The list is never empty.
    Addresses(Vec<SocketAddr>),
    /// An ExternalName.
    Name { host: String, port: u16 },
}

/// Why a backend serves no requests.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("the Service does not exist")]
    NoService,
    #[error("the Service has no such port")]
    NoPort,
    #[error("the Service has no ready endpoint")]
    NoEndpoint,
    #[error("the Service points to {0}, which belongs to the node or its network")]
    Forbidden(IpAddr),
    #[error("NetworkPolicies deny connections from the ingress to all endpoints")]
    Denied,
}

impl Table {
    /// The entry for a host: an exact match comes before a wildcard, and that before rules without a host.
    pub fn name(&self, host: &str) -> Option<&Name> {
        let (_, entry) = self.lookup(host)?;
        match entry {
            Name::AliasOf(other) => self.names.get(other),
            entry => Some(entry),
        }
    }

    pub(crate) fn port_mut(&mut self, number: u16) -> &mut gateway_port::GatewayPort {
        Arc::make_mut(&mut self.ports).entry(number).or_default()
    }

    /// Finds the entry for a host, together with its key in the table.
    fn lookup(&self, host: &str) -> Option<(&str, &Name)> {
        self.names
            .get_key_value(host)
            .or_else(|| self.names.get_key_value(&wildcard(host)?))
            .or_else(|| self.names.get_key_value(""))
    }

    /// Whether no Ingress matches the host, not even by a wildcard.
    pub(crate) fn is_unknown_host(&self, host: &str) -> bool {
        self.lookup(host).is_none_or(|(name, _)| name.is_empty())
    }

    /// Whether Ingresses match a host more specifically than a route's hostname.
    pub(crate) fn is_more_specific(&self, host: &str, hostname: &str) -> bool {
        self.lookup(host)
            .is_some_and(|(name, _)| specificity(name, host) > specificity(hostname, host))
    }

    /// Selects the certificate for a server name. `None` rejects the handshake.
    pub fn tls(&self, entry_point: EntryPoint, name: Option<&str>) -> Option<TlsChoice<'_>> {
        let server_name = name.unwrap_or_default();
        if let EntryPoint::Gateway(port) = entry_point {
            return self.ports.get(&port)?.tls(server_name);
        }
        if self.terminated(entry_point, server_name).is_some() {
            return self.shared.tls(server_name);
        }

        let certificate = name.and_then(|name| self.certificate(name));
        let is_unknown = certificate.is_none() && name.is_none_or(|name| self.is_unknown_host(name));
        if is_unknown {
            let is_listener_missing = self.has_only_gateways() && self.shared.tls(server_name).is_none();
            if self.defaults.tls.refuses_unknown || is_listener_missing {
                return None;
            }
        }

        // Ingresses may share the host, so a client without a certificate is rejected per request, not in the
        // handshake.
        let gateway_needs_certificate = self.shared.listener(server_name).is_some_and(|listener| {
            let has_host = !self.is_more_specific(server_name, &listener.hostname)
                || self.gateway.by_hostname.contains_key(server_name);
            listener.client_auth.is_some() && has_host
        });

        Some(TlsChoice {
            certificate,
            asks_for_certificate: gateway_needs_certificate || self.requests_client_certificate(server_name),
            client_auth: None,
            is_http: true,
        })
    }

    /// Whether Gateways use the ingress's port for TLS, and no Ingress does.
    fn has_only_gateways(&self) -> bool {
        !self.shared.listeners.is_empty() && self.fallback.is_none() && self.names.iter().next().is_none()
    }

    /// The backends of a TLSRoute for a connection that svcnet terminates.
    pub(crate) fn terminated(&self, entry_point: EntryPoint, name: &str) -> Option<&[routes::Weighted]> {
        match entry_point {
            EntryPoint::Gateway(port) => self.ports.get(&port)?.terminated(name),
            EntryPoint::Ingress => {
                let listener = self.shared.listener(name)?;
                let backends = self.shared.terminated(name)?;
                if self.is_more_specific(name, &listener.hostname) {
                    None
                } else {
                    Some(backends)
                }
            }
        }
    }

    /// Whether an Ingress serves the wildcard above a request's host with a wildcard certificate. As in
    /// ingress-nginx, a wildcard in a certificate alone is not enough.
    pub(crate) fn has_wildcard_tls(&self, request: &Request<'_>) -> bool {
        // Returning early saves two allocations per request on a cluster without TLS.
        if self.certificates.is_empty() {
            return false;
        }
        let Some(name) = wildcard(&request.host_name()) else {
            return false;
        };

        self.certificates.contains_key(&name)
            && matches!(self.names.get(&name), Some(Name::Serves(host)) if host.tls)
    }

    /// Whether the handshake for a host requests a client certificate.
    pub(crate) fn requests_client_certificate(&self, host: &str) -> bool {
        matches!(self.name(host), Some(Name::Serves(host)) if host.asks_for_certificates)
    }

    pub fn certificate(&self, host: &str) -> Option<&Arc<Certificate>> {
        let for_host = self
            .certificates
            .get(host)
            .or_else(|| self.certificates.get(&wildcard(host)?));
        if for_host.is_some() {
            return for_host;
        }

        // Fall back to a Gateway's catch-all listener. Hosts that only Ingresses use keep the default
        // certificate.
        let catch_all = self.certificates.get("")?;
        if self.is_unknown_host(host) || self.gateway.by_hostname.contains_key(host) {
            Some(catch_all)
        } else {
            None
        }
    }
}

/// Orders the names that match a host: the host itself is greatest, then longer wildcards.
fn specificity(name: &str, host: &str) -> (bool, usize) {
    (name == host, name.len())
}

impl Route {
    /// A route for any host and path, open to all.
    pub fn new(ingress: ObjectKey, settings: Arc<Settings>, backend: Arc<Backend>) -> Self {
        Self {
            ingress,
            host: String::new(),
            path: String::new(),
            matcher: PathMatch::Fallback,
            needs_no_auth: false,
            stays_http: false,
            settings,
            closed: None,
            access: Access::default(),
            guards: None,
            users: None,
            auth_service: None,
            client_auth: None,
            backend_tls: None,
            default_backend: None,
            backend,
            canaries: Vec::new(),
            mirrors: Vec::new(),
            gateway: None,
        }
    }
}

impl Backend {
    /// A placeholder backend for routes that forward no requests.
    pub(crate) fn none(namespace: &str) -> Arc<Self> {
        Arc::new(Self {
            service: ObjectKey::new(namespace, ""),
            port: PortRef::Number(0),
            endpoints: Err(Unavailable::NoService),
            turn: 0.into(),
        })
    }
}

/// Ignores the round-robin counter.
impl PartialEq for Backend {
    fn eq(&self, other: &Self) -> bool {
        self.service == other.service && self.port == other.port && self.endpoints == other.endpoints
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url { url, .. } => url.fmt(f),
            Self::Service { backend, .. } => write!(f, "Service {backend}"),
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.service, self.port)
    }
}

impl fmt::Display for PortRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Number(number) => number.fmt(f),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PortRef {
    Name(String),
    Number(i32),
}
