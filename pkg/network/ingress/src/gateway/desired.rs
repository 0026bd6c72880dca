//! Converts the attached routes to entries of the table.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use svcnet_api::forwarded_port::ForwardedPort;
use svcnet_api::gateway::Reference;
use svcnet_api::types::ObjectKey;
use svcnet_names::ClaimOrder;
use svcnet_sort::CompactSort as _;

use super::attach::{Attachments, Attempt, GatewayListener, attach};
use super::claims::Claims;
use super::held_hosts::{HeldHosts, Overruled};
use super::ports::held_gateway_ports;
use super::tls_policies::backend_tls;
use crate::routing::backend_tls::BackendTls;
use crate::routing::certificate::Certificate;
use crate::routing::entry_point::EntryPoint;
use crate::routing::gateway::backend_ref::{BackendRef, MirrorRef};
use crate::routing::path::PathMatch;
use crate::routing::request::Scheme;
use crate::routing::settings::{BackendProtocol, Settings};
use crate::routing::table::gateway_port::{GatewayPort, TlsListener};
use crate::routing::table::passthrough::Passthrough;
use crate::routing::table::routes::{Action, Entry, Weighted};
use crate::routing::table::{Backend, Destination, Mirror, Route, Table};
use crate::view::backends::Backends;
use crate::view::gateway::rule::{Match, Rule};
use crate::view::gateway::{Protocol, RouteKind, covers};
use crate::view::{self, PortRef, View};

/// Why a backend of a route cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("{0} is not a Service")]
    InvalidKind(String),
    #[error("no ReferenceGrant allows {kind}s of the namespace {from} to use the Service {service}")]
    RefNotPermitted {
        kind: &'static str,
        from: String,
        service: ObjectKey,
    },
    #[error("the Service {0} does not exist, or lacks the port")]
    BackendNotFound(ObjectKey),
    /// An ExternalName Service. Its owner could direct requests to Services that no ReferenceGrant allows.
    #[error("the Service {0} has the type ExternalName, which routes must not refer to")]
    ExternalName(ObjectKey),
}

/// The certificate in a Secret.
pub(crate) fn certificate(view: &View, secret: &ObjectKey) -> anyhow::Result<Arc<Certificate>> {
    match view.secrets.get(secret).map(|secret| &secret.certificate) {
        Some(Ok(certificate)) => Ok(Arc::new(certificate.clone())),
        Some(Err(error)) => bail!("{error}"),
        None => bail!("it does not exist"),
    }
}

/// Adds the routes and certificates of all Gateways.
pub(crate) fn add(
    view: &View,
    port_holders: &[ForwardedPort],
    order: &ClaimOrder,
    backends: &mut Backends<'_>,
    table: &mut Table,
) -> Vec<Overruled> {
    let attached = attach(view);
    let claims = Claims::of(view, order);
    let mut held = HeldHosts::new(view, &claims, table);
    let gateway_ports = held_gateway_ports(view, &attached, port_holders);
    let mut ports: HashMap<EntryPoint, GatewayPort> = HashMap::new();

    // `ssl-passthrough` of Ingresses comes first.
    let passthrough = Arc::unwrap_or_clone(std::mem::take(&mut table.passthrough));
    ports.entry(EntryPoint::Ingress).or_default().passthrough = passthrough;

    for bound in attached.listeners.iter().filter(|bound| bound.is_programmed()) {
        for entrance in gateway_ports.of(bound.gateway, bound.listener.port) {
            if *entrance == EntryPoint::Ingress {
                table.has_gateways = true;
                add_certificates(bound, table);
            }
            ports.entry(*entrance).or_default().add_listener(bound);
        }
    }

    let mut parents: Vec<&Attempt<'_>> = attached.parents.iter().collect();
    parents.compact_sort_by_key(|attempt| (attempt.route.created, attempt.key, attempt.kind));
    for attempt in parents {
        for binding in attempt.outcome.iter().flatten() {
            let bound = attached.listeners.get(binding.listener);
            let Some(bound) = bound.filter(|bound| bound.is_programmed()) else {
                continue;
            };

            for entrance in gateway_ports.of(bound.gateway, bound.listener.port) {
                let hostnames: Vec<&String> = binding
                    .hostnames
                    .iter()
                    .filter(|host| {
                        *entrance != EntryPoint::Ingress || claims.holder(host, attempt, bound).is_none()
                    })
                    .collect();
                let shadowed_by = more_specific(&attached, bound);
                let port = ports.entry(*entrance).or_default();
                for host in &hostnames {
                    let is_shadowed = shadowed_by.iter().any(|other| covers(other, host));
                    if *entrance == EntryPoint::Ingress && !is_shadowed {
                        held.secure(host, attempt, bound, table, &mut port.passthrough);
                    }
                }
                add_route(view, (bound, shadowed_by), attempt, &hostnames, backends, port);
            }
        }
    }

    publish(ports, table);
    held.overruled
}

/// Moves the routes of all entry points into the table, in the order of their precedence.
fn publish(mut ports: HashMap<EntryPoint, GatewayPort>, table: &mut Table) {
    for routes in ports.values_mut().flat_map(|port| port.routes.0.values_mut()) {
        // The sort is stable, so ties stay ordered by age and then by rule.
        routes.compact_sort_by_key(precedence);
    }

    let mut shared = ports.remove(&EntryPoint::Ingress).unwrap_or_default();
    table.gateway = Arc::new(std::mem::take(&mut shared.routes));
    table.passthrough = Arc::new(std::mem::take(&mut shared.passthrough));
    table.shared = Arc::new(shared);

    let own = ports.into_iter().filter_map(|(entrance, port)| match entrance {
        EntryPoint::Ingress => None,
        EntryPoint::Gateway(number) => Some((number, port)),
    });
    table.ports = Arc::new(own.collect());
}

impl GatewayPort {
    fn add_listener(&mut self, bound: &GatewayListener<'_>) {
        self.number = u16::try_from(bound.listener.port).unwrap_or_default();
        if bound.listener.protocol != Protocol::Http {
            self.listeners.push(TlsListener {
                hostname: bound.listener.hostname.clone(),
                certificates: bound.certificates.usable.clone(),
                protocol: bound.listener.protocol,
                client_auth: bound.clients.auth.clone(),
            });
        }
    }
}

fn add_certificates(bound: &GatewayListener<'_>, table: &mut Table) {
    if bound.listener.protocol != Protocol::Https {
        return;
    }

    for certificate in &bound.certificates.usable {
        let names = &certificate.names;
        for name in names.iter().chain([&bound.listener.hostname]) {
            if covers(&bound.listener.hostname, name) {
                Arc::make_mut(&mut table.certificates)
                    .entry(name.clone())
                    .or_insert_with(|| certificate.clone());
            }
        }
    }
}

/// Adds the rules of a route at a listener.
fn add_route(
    view: &View,
    (bound, shadowed_by): (&GatewayListener<'_>, Arc<[String]>),
    attempt: &Attempt<'_>,
    hostnames: &[&String],
    backends: &mut Backends<'_>,
    port: &mut GatewayPort,
) {
    let scheme = match bound.listener.protocol {
        Protocol::Http => Scheme::Http,
        Protocol::Https => Scheme::Https,
        Protocol::Passthrough => {
            return add_connections(view, attempt, hostnames, backends, &mut port.passthrough);
        }
        Protocol::Tls => return add_connections(view, attempt, hostnames, backends, &mut port.terminated),
        // The kernel forwards TCP and UDP directly to the pods.
        Protocol::Tcp | Protocol::Udp | Protocol::Unsupported => return,
    };

    for rule in &attempt.route.spec.rules {
        let action = action(view, attempt, rule, backends);
        let usable = match &action {
            Action::Forward(all) => all.iter().find_map(|one| one.backend.as_ref().ok()).cloned(),
            Action::Redirect(_) | Action::Fail(_) => None,
        };
        let backend = usable.unwrap_or_else(|| Backend::none(&attempt.key.namespace));
        let mirrors = mirrors(view, attempt, rule, &rule.mirrors, backends);

        for host in hostnames {
            let routes = port.routes.0.entry(host.to_string()).or_default();
            routes.reserve(rule.matches.len());

            for matches in &rule.matches {
                let entry = Entry {
                    kind: attempt.kind,
                    gateway: bound.gateway.clone(),
                    scheme,
                    port: u16::try_from(bound.listener.port).unwrap_or_default(),
                    shadowed_by: shadowed_by.clone(),
                    matches: matches.clone(),
                    action: action.clone(),
                    rewrite: rule.rewrite.clone(),
                    cors: rule.cors.clone(),
                };
                routes.push(Route {
                    host: host.to_string(),
                    path: matches.path.clone(),
                    matcher: matches.matcher.clone(),
                    mirrors: mirrors.clone(),
                    client_auth: bound.clients.auth.clone(),
                    gateway: Some(Box::new(entry)),
                    ..Route::new(attempt.key.clone(), rule.settings.clone(), backend.clone())
                });
            }
        }
    }
}

/// The oldest route of a hostname gets its connections.
fn add_connections(
    view: &View,
    attempt: &Attempt<'_>,
    hostnames: &[&String],
    backends: &mut Backends<'_>,
    connections: &mut Passthrough,
) {
    let Some(rule) = attempt.route.spec.rules.first() else {
        return;
    };
    if let Action::Forward(weighted) = action(view, attempt, rule, backends) {
        for host in hostnames {
            connections.add_route(host, &weighted);
        }
    }
}

/// The hostnames that more specific listeners on the same port take from this one.
fn more_specific(attached: &Attachments<'_>, bound: &GatewayListener<'_>) -> Arc<[String]> {
    let hostname = &bound.listener.hostname;
    attached
        .listeners
        .iter()
        .filter(|other| {
            other.gateway == bound.gateway
                && other.listener.port == bound.listener.port
                && other.accepted.is_ok()
                && other.listener.hostname != *hostname
                && covers(hostname, &other.listener.hostname)
        })
        .map(|other| other.listener.hostname.clone())
        .collect()
}

fn action(view: &View, attempt: &Attempt<'_>, rule: &Rule, backends: &mut Backends<'_>) -> Action {
    if let Some(reason) = &rule.unsupported {
        return Action::Fail(reason.clone());
    }
    if let Some(redirect) = &rule.redirect {
        return Action::Redirect(redirect.clone());
    }

    let mut weighted = Vec::with_capacity(rule.backends.len());
    for reference in &rule.backends {
        let (backend, tls) = match usable(view, attempt, reference, backends) {
            Ok((backend, tls)) => (Ok(backend), tls),
            Err(error) => (Err(error.to_string()), None),
        };
        weighted.push(Weighted {
            weight: reference.weight,
            changes: reference.changes.clone(),
            settings: match &backend {
                Ok(backend) => settings(view, rule, backend),
                Err(_) => rule.settings.clone(),
            },
            backend,
            tls,
            mirrors: mirrors(view, attempt, rule, reference.mirrors(), backends),
        });
    }

    Action::Forward(weighted.into())
}

/// The settings of a rule, with the protocol that the Service port specifies.
fn settings(view: &View, rule: &Rule, backend: &Backend) -> Arc<Settings> {
    if !speaks_h2c(view, backend) {
        return rule.settings.clone();
    }
    Arc::new(Settings {
        protocol: BackendProtocol::Grpc,
        ..Settings::clone(&rule.settings)
    })
}

/// Resolves the mirrors. Invalid references are skipped, and reported in the `ResolvedRefs` condition.
fn mirrors(
    view: &View,
    attempt: &Attempt<'_>,
    rule: &Rule,
    filters: &[MirrorRef],
    backends: &mut Backends<'_>,
) -> Vec<Arc<Mirror>> {
    filters
        .iter()
        .filter_map(|mirror| {
            let (backend, tls) = usable(view, attempt, &mirror.backend, backends).ok()?;
            let protocol = settings(view, rule, &backend).protocol;
            Some(Arc::new(Mirror {
                destination: Destination::Service {
                    backend,
                    protocol,
                    tls,
                },
                share: mirror.share,
                without_body: false,
            }))
        })
        .collect()
}

/// A backend and how to connect to it. With an invalid BackendTLSPolicy, no connection is made.
fn usable(
    view: &View,
    attempt: &Attempt<'_>,
    backend: &BackendRef,
    backends: &mut Backends<'_>,
) -> anyhow::Result<(Arc<Backend>, Option<BackendTls>)> {
    let service = check(view, attempt.kind, attempt.key, backend).map_err(|why| match why {
        Unusable::BackendNotFound(service) if view.services.get(&service).is_some() => {
            anyhow!("the Service {service} has no port {}", backend.port)
        }
        why => anyhow!("{why}"),
    })?;

    let port = view::BackendRef {
        service: service.name.clone(),
        port: PortRef::Number(backend.port),
    };
    let backend = backends.get(&service.namespace, &port);

    let tls = backend_tls(view, attempt.gateway, &backend).map_err(|why| anyhow!("{why}"))?;
    Ok((backend, tls))
}

/// The Service of a reference, if the route may use it.
pub(super) fn check<'r>(
    view: &View,
    kind: RouteKind,
    route: &ObjectKey,
    backend: &'r BackendRef,
) -> Result<&'r ObjectKey, Unusable> {
    let service = backend
        .service
        .as_ref()
        .map_err(|kind| Unusable::InvalidKind(kind.clone()))?;

    let reference = Reference {
        from_kind: kind.name(),
        from_namespace: &route.namespace,
        kind: "Service",
        namespace: &service.namespace,
        name: &service.name,
    };
    if !view.gateway.is_permitted(&reference) {
        return Err(Unusable::RefNotPermitted {
            kind: kind.name(),
            from: route.namespace.clone(),
            service: service.clone(),
        });
    }

    match view.services.get(service) {
        Some(found) if found.external_name.is_some() => Err(Unusable::ExternalName(service.clone())),
        Some(found) if found.ports.iter().any(|port| port.number == backend.port) => Ok(service),
        _ => Err(Unusable::BackendNotFound(service.clone())),
    }
}

/// The sort key: exact paths, then the longest path, then method, header and query matches.
fn precedence(route: &Route) -> impl Ord + use<> {
    let (method, headers, query) = route.gateway.as_ref().map_or((false, 0, 0), |entry| {
        let Match {
            method,
            headers,
            query,
            ..
        } = &entry.matches;
        (method.is_some(), headers.len(), query.len())
    });

    let is_exact = matches!(route.matcher, PathMatch::Exact(_));
    let length = route.path.trim_end_matches('/').len();
    Reverse((is_exact, length, method, headers, query))
}

fn speaks_h2c(view: &View, backend: &Backend) -> bool {
    view.services.get(&backend.service).is_some_and(|service| {
        service
            .ports
            .iter()
            .any(|port| port.h2c && backend.port == PortRef::Number(port.number))
    })
}
