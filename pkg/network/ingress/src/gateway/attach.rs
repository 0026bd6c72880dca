//! Determines which routes attach to which listeners, and why others do not, for both the table and the
//! conditions of the objects.

use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::desired::certificate;
use super::mutual_tls::client_auth;
use super::ports::shares_address;
use super::set_claims::SetListeners;
pub use crate::compat::gateway_attach::*;
use crate::routing::certificate::Certificate;
use crate::routing::client_auth::ClientAuth;
use crate::view;
use crate::view::gateway::{Gateway, Listener, Object, Parent, Protocol, Route, RouteKind, View, covers};

#[derive(Debug)]
pub struct Attachments<'v> {
    /// The listeners of svcnet's Gateways.
    pub listeners: Vec<GatewayListener<'v>>,
    pub parents: Vec<Attempt<'v>>,
}

/// A listener of a Gateway.
#[derive(Debug)]
pub struct GatewayListener<'v> {
    pub gateway: &'v ObjectKey,
    /// The ListenerSet that adds it to the Gateway.
    pub set: Option<&'v ObjectKey>,
    pub listener: &'v Listener,
    pub accepted: Result<(), Unaccepted>,
    /// The listener serves the kinds of `allowedRoutes` that its protocol supports, and ignores the others.
    pub kinds: Result<(), Unresolved>,
    pub certificates: Certificates,
    pub clients: Clients,
    pub routes: usize,
}

/// Which clients an HTTPS listener accepts: `spec.tls.frontend` of its Gateway.
#[derive(Debug, Default)]
pub struct Clients {
    /// `None` if clients need no certificate, or if no CA is valid.
    pub auth: Option<Arc<ClientAuth>>,
    pub unusable: Option<Unresolved>,
}

/// The certificates of a listener. An invalid one does not affect the hosts of the others.
#[derive(Debug, Default)]
pub struct Certificates {
    pub usable: Vec<Arc<Certificate>>,
    pub unusable: Option<Unresolved>,
}

/// An attempt to attach a route to one of its parents.
#[derive(Debug)]
pub struct Attempt<'v> {
    pub kind: RouteKind,
    pub key: &'v ObjectKey,
    pub route: &'v Object<Route>,
    pub parent: &'v Parent,
    /// The parent Gateway, or the Gateway of the parent ListenerSet.
    pub gateway: &'v ObjectKey,
    pub outcome: Result<Vec<Binding>, Rejection>,
}

/// The attachment of a route to a listener.
#[derive(Debug)]
pub struct Binding {
    /// The index into [`Attachments::listeners`].
    pub listener: usize,
    /// The hostnames that match both the route and the listener. An empty string matches any host.
    pub hostnames: Vec<String>,
}

/// Why a listener is not programmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unaccepted {
    #[error("only the protocols HTTP, HTTPS, TLS, TCP and UDP are supported")]
    UnsupportedProtocol,
    #[error(
        "the Gateway shares the address of the ingress, which only offers port 80 for HTTP and port 443 \
         for HTTPS and TLS"
    )]
    PortUnavailable,
    #[error("another listener of the Gateway uses the same port with a different protocol")]
    ProtocolConflict,
    #[error(
        "another listener of the Gateway has the same port and hostname, or another namespace claimed the \
         hostname first"
    )]
    HostnameConflict,
    #[error("spec.tls.frontend has no valid CA for client certificates")]
    NoValidAuthority,
    /// The Gateway itself is not accepted.
    #[error("{0}")]
    Gateway(&'static str),
}

/// An invalid reference of a listener.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unresolved {
    #[error("allowedRoutes.kinds has a kind that the protocol does not support")]
    InvalidRouteKinds,
    #[error("certificateRefs: {0}")]
    InvalidCertificateRef(String),
    #[error("no ReferenceGrant allows the use of the Secret {0}")]
    RefNotPermitted(ObjectKey),
    #[error("caCertificateRefs: {0} is not a ConfigMap")]
    InvalidAuthorityKind(String),
    #[error("caCertificateRefs: ConfigMap {0} does not exist, or has no certificate in the key ca.crt")]
    InvalidAuthority(ObjectKey),
    #[error("no ReferenceGrant allows the use of the ConfigMap {0}")]
    AuthorityNotPermitted(ObjectKey),
    #[error("spec.tls.backend.clientCertificateRef: {0}")]
    InvalidClientCertificate(String),
}

/// Why a route is not attached to a Gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the parent has no listener with this name and port")]
    NoMatchingParent,
    #[error("the listener does not allow routes of this kind or from this namespace")]
    NotAllowedByListeners,
    #[error("no hostname of the route matches the listener")]
    NoMatchingListenerHostname,
}

pub fn attach(cluster: &view::View) -> Attachments<'_> {
    let mut attached = listeners(cluster);
    attached.add_routes(&cluster.gateway, cluster.gateway.routes());
    attached
}

/// Like [`attach`], with only the routes that the kernel forwards.
pub(crate) fn attach_forwarded(cluster: &view::View) -> Attachments<'_> {
    let view = &cluster.gateway;
    let mut attached = listeners(cluster);
    for kind in [RouteKind::Tcp, RouteKind::Udp] {
        attached.add_routes(
            view,
            view.routes_of(kind).iter().map(|(key, route)| (kind, key, route)),
        );
    }
    attached
}

/// Like [`attach`], without any route.
pub(crate) fn listeners(cluster: &view::View) -> Attachments<'_> {
    listeners_without(cluster, &SetListeners::new())
}

/// Like [`listeners`], but the `displaced` ones are not accepted. Their positions and ports are the same.
pub(super) fn listeners_without<'v>(
    cluster: &'v view::View,
    displaced: &SetListeners<'v>,
) -> Attachments<'v> {
    Attachments {
        listeners: cluster
            .gateway
            .own_gateways()
            .flat_map(|(key, gateway)| listeners_of(cluster, key, gateway, displaced))
            .collect(),
        parents: Vec::new(),
    }
}

/// The Gateway of a parent, if svcnet serves it.
fn own_gateway<'v>(view: &'v View, parent: &'v Parent) -> Option<&'v ObjectKey> {
    let key = match &parent.gateway {
        Some(key) => key,
        None => {
            let set_key = parent.set.as_ref()?;
            let set = view.listener_sets.get(set_key)?;
            set.spec.gateway.as_ref()?
        }
    };

    let class = &view.gateways.get(key)?.spec.class;
    if view.serves(class) { Some(key) } else { None }
}

/// Collects the listeners of a Gateway. If two listeners conflict, the first one is served, unless it is
/// `displaced`.
fn listeners_of<'v>(
    cluster: &'v view::View,
    key: &'v ObjectKey,
    gateway: &'v Object<Gateway>,
    displaced: &SetListeners<'v>,
) -> Vec<GatewayListener<'v>> {
    let is_shared = shares_address(cluster, key, gateway);
    let mut listeners: Vec<GatewayListener<'v>> = Vec::new();
    let mut displaced_here: Vec<&Listener> = Vec::new();
    for (set, listener) in cluster.gateway.listeners(key, &gateway.spec) {
        let conflict = if set.is_some_and(|set| displaced.contains(&(set, listener.name.as_str()))) {
            displaced_here.push(listener);
            Some(Unaccepted::HostnameConflict)
        } else if displaced_here
            .iter()
            .any(|other| other.conflict(listener) == Some(Unaccepted::ProtocolConflict))
        {
            // The port keeps its protocol for the listener that has won the hostname.
            Some(Unaccepted::ProtocolConflict)
        } else {
            listeners
                .iter()
                .filter(|other| other.has_port())
                .find_map(|other| other.listener.conflict(listener))
        };
        let clients = match gateway.spec.tls.validation(listener.port) {
            Some(validation) if listener.protocol == Protocol::Https => {
                Some(client_auth(cluster, key, validation))
            }
            _ => None,
        };

        let accepted = if let Some(conflict) = conflict {
            Err(conflict)
        } else if let Err(invalid) = listener.check(is_shared) {
            Err(invalid)
        } else if let Some(reason) = gateway.spec.unsupported {
            Err(Unaccepted::Gateway(reason))
        } else if clients.as_ref().is_some_and(|clients| clients.auth.is_none()) {
            Err(Unaccepted::NoValidAuthority)
        } else {
            Ok(())
        };

        listeners.push(GatewayListener {
            gateway: key,
            set,
            listener,
            accepted,
            kinds: listener.check_kinds(),
            certificates: resolve_certificates(cluster, key, set, listener),
            clients: clients.unwrap_or_default(),
            routes: 0,
        });
    }

    listeners
}

impl<'v> Attachments<'v> {
    /// Attaches a route to each of its parents that svcnet serves. The outcome does not depend on other
    /// routes, or on whether a listener is accepted.
    pub(crate) fn attempts<'r>(
        &self,
        view: &'r View,
        kind: RouteKind,
        key: &'r ObjectKey,
    ) -> Vec<Attempt<'r>> {
        let Some(route) = view.routes_of(kind).get(key) else {
            return Vec::new();
        };

        let attempts = route.spec.parents.iter().filter_map(|parent| {
            let gateway = own_gateway(view, parent)?;
            let outcome = bind(view, &self.listeners, kind, key, &route.spec, gateway, parent);
            Some(Attempt {
                kind,
                key,
                route,
                parent,
                gateway,
                outcome,
            })
        });
        attempts.collect()
    }

    fn add_routes(
        &mut self,
        view: &'v View,
        routes: impl Iterator<Item = (RouteKind, &'v ObjectKey, &'v Object<Route>)>,
    ) {
        for (kind, key, _) in routes {
            for attempt in self.attempts(view, kind, key) {
                for binding in attempt.outcome.iter().flatten() {
                    self.listeners[binding.listener].routes += 1;
                }
                self.parents.push(attempt);
            }
        }
    }

    /// The listeners of a Gateway, with those of its ListenerSets.
    pub fn of(&self, gateway: &ObjectKey) -> impl Iterator<Item = &GatewayListener<'v>> {
        self.listeners
            .iter()
            .filter(move |gateway_listener| gateway_listener.gateway == gateway)
    }
}

impl<'v> GatewayListener<'v> {
    /// The listener's ListenerSet, unless that is in the Gateway's namespace.
    pub(super) fn tenant_set(&self) -> Option<&'v ObjectKey> {
        self.set.filter(|set| set.namespace != self.gateway.namespace)
    }

    /// Whether the listener takes its hosts from a less specific one on the same port.
    pub(super) fn shadows(&self, wide: &GatewayListener<'_>) -> bool {
        self.gateway == wide.gateway
            && self.listener.port == wide.listener.port
            && self.accepted.is_ok()
            && self.listener.hostname != wide.listener.hostname
            && covers(&wide.listener.hostname, &self.listener.hostname)
    }

    /// Whether the listener receives requests.
    pub fn is_programmed(&self) -> bool {
        let certificates = &self.certificates;
        let has_certificates = certificates.unusable.is_none() || !certificates.usable.is_empty();
        self.accepted.is_ok() && has_certificates && !self.listener.route_kinds().is_empty()
    }

    /// Why the listener receives no requests, or only some.
    pub fn problem(&self) -> Option<String> {
        match &self.accepted {
            Err(unaccepted) => Some(unaccepted.to_string()),
            Ok(()) => self.unresolved().map(ToString::to_string),
        }
    }

    pub fn unresolved(&self) -> Option<&Unresolved> {
        let unusable = self
            .certificates
            .unusable
            .as_ref()
            .or(self.clients.unusable.as_ref());
        self.kinds.as_ref().err().or(unusable)
    }

    /// Whether the listener holds its port and hostname. It keeps them while a reference is invalid, so that
    /// no other listener receives its clients.
    pub fn has_port(&self) -> bool {
        matches!(
            self.accepted,
            Ok(()) | Err(Unaccepted::NoValidAuthority | Unaccepted::Gateway(_))
        )
    }
}

fn is_tls(protocol: Protocol) -> bool {
    matches!(protocol, Protocol::Https | Protocol::Passthrough | Protocol::Tls)
}

impl Listener {
    fn conflict(&self, other: &Self) -> Option<Unaccepted> {
        let same_transport = (self.protocol == Protocol::Udp) == (other.protocol == Protocol::Udp);
        if self.port != other.port || !same_transport || other.protocol == Protocol::Unsupported {
            return None;
        }

        if self.protocol != other.protocol && !(is_tls(self.protocol) && is_tls(other.protocol)) {
            Some(Unaccepted::ProtocolConflict)
        } else if self.hostname == other.hostname {
            Some(Unaccepted::HostnameConflict)
        } else {
            None
        }
    }

    fn check_kinds(&self) -> Result<(), Unresolved> {
        let supported = self.route_kinds();
        if self
            .kinds
            .iter()
            .all(|kind| kind.is_some_and(|kind| supported.contains(&kind)))
        {
            Ok(())
        } else {
            Err(Unresolved::InvalidRouteKinds)
        }
    }

    /// Validates the listener. `is_shared` is true if its Gateway shares the address of the ingress.
    fn check(&self, is_shared: bool) -> Result<(), Unaccepted> {
        if self.protocol == Protocol::Unsupported {
            Err(Unaccepted::UnsupportedProtocol)
        } else if is_shared && !self.matches_ingress_port() {
            Err(Unaccepted::PortUnavailable)
        } else {
            Ok(())
        }
    }
}

fn resolve_certificates(
    cluster: &view::View,
    gateway: &ObjectKey,
    set: Option<&ObjectKey>,
    listener: &Listener,
) -> Certificates {
    let mut certificates = Certificates::default();
    let mut invalid = Vec::new();
    for reference in &listener.certificates {
        match reference {
            Err(kind) => invalid.push(format!("{kind} is not a Secret")),
            Ok(secret) if !cluster.gateway.listener_may_use(gateway, set, secret) => {
                // The condition has the reason of the first unusable reference.
                if invalid.is_empty() && certificates.unusable.is_none() {
                    certificates.unusable = Some(Unresolved::RefNotPermitted(secret.clone()));
                }
            }
            Ok(secret) => match certificate(cluster, secret) {
                Ok(certificate) => certificates.usable.push(certificate),
                Err(error) => invalid.push(format!("Secret {secret}: {error}")),
            },
        }
    }

    if certificates.unusable.is_none() && !invalid.is_empty() {
        certificates.unusable = Some(Unresolved::InvalidCertificateRef(invalid.join("; ")));
    }
    certificates
}

fn bind(
    view: &View,
    listeners: &[GatewayListener<'_>],
    kind: RouteKind,
    key: &ObjectKey,
    route: &Route,
    gateway: &ObjectKey,
    parent: &Parent,
) -> Result<Vec<Binding>, Rejection> {
    let matching: Vec<_> = listeners
        .iter()
        .enumerate()
        .filter(|(_, gateway_listener)| {
            gateway_listener.gateway == gateway
                && gateway_listener.set == parent.set.as_ref()
                && (parent.section.is_empty() || parent.section == gateway_listener.listener.name)
                && parent
                    .port
                    .is_none_or(|port| port == gateway_listener.listener.port)
        })
        .collect();
    if matching.is_empty() {
        return Err(Rejection::NoMatchingParent);
    }

    let allowed: Vec<_> = matching
        .into_iter()
        .filter(|(_, gateway_listener)| {
            let owner = gateway_listener.set.unwrap_or(gateway);
            view.includes(
                &gateway_listener.listener.namespaces,
                &owner.namespace,
                &key.namespace,
            ) && gateway_listener.listener.route_kinds().contains(&kind)
        })
        .collect();
    if allowed.is_empty() {
        return Err(Rejection::NotAllowedByListeners);
    }

    let bindings: Vec<Binding> = allowed
        .into_iter()
        .map(|(index, gateway_listener)| Binding {
            listener: index,
            hostnames: common_hostnames(&gateway_listener.listener.hostname, &route.hostnames),
        })
        .filter(|binding| !binding.hostnames.is_empty())
        .collect();
    if bindings.is_empty() {
        return Err(Rejection::NoMatchingListenerHostname);
    }

    Ok(bindings)
}

/// Intersects hostnames: returns the more specific one of each overlapping pair. An empty string matches any
/// host.
fn common_hostnames(listener: &str, route: &[String]) -> Vec<String> {
    if route.is_empty() {
        return vec![listener.to_string()];
    }

    let mut common = Vec::new();
    for host in route {
        if covers(listener, host) {
            common.push(host.clone());
        } else if covers(host, listener) {
            common.push(listener.to_string());
        }
    }
    common
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intersection(listener: &str, route: &[&str]) -> Vec<String> {
        let route: Vec<String> = route.iter().map(ToString::to_string).collect();
        common_hostnames(listener, &route)
    }

    #[test]
    fn the_narrower_hostname_counts() {
        assert_eq!(intersection("", &["a.test", "*.b.test"]), ["a.test", "*.b.test"]);
        assert_eq!(intersection("a.test", &[]), ["a.test"]);
        assert_eq!(intersection("a.test", &["a.test", "b.test"]), ["a.test"]);
        assert_eq!(
            intersection("*.a.test", &["x.a.test", "x.y.a.test", "a.test"]),
            ["x.a.test", "x.y.a.test"]
        );
        assert_eq!(
            intersection("x.a.test", &["*.a.test", "*.test"]),
            ["x.a.test", "x.a.test"]
        );
        assert_eq!(
            intersection("*.a.test", &["*.test", "*.b.a.test"]),
            ["*.a.test", "*.b.a.test"]
        );
        assert!(intersection("a.test", &["b.test"]).is_empty());
    }
}
