//! Converts the attached routes to entries of the table.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::gateway::Reference;
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use super::attach::{Attachments, Attempt, GatewayListener, attach_with_claims};
use super::challenge_port::CHALLENGE_PORT;
use super::claims::Claims;
use super::ports::{GatewayPorts, gateway_ports_with_holders};
use super::set_claims::{RetainedHosts, retained_hosts};
use super::shadowing::Shadowing;
use super::tls_conflicts::{OverriddenPassthrough, TlsConflicts};
use super::tls_policies::backend_tls;
use crate::routing::backend_tls::BackendTls;
use crate::routing::certificate::Certificate;
use crate::routing::entry_point::EntryPoint;
use crate::routing::gateway::auth_filter::{AuthProtocol, Authorizer};
use crate::routing::gateway::backend_ref::{BackendRef, MirrorRef};
use crate::routing::path::PathMatch;
use crate::routing::request::Scheme;
use crate::routing::rules::Access;
use crate::routing::settings::{BackendProtocol, Settings};
use crate::routing::table::gateway_port::{GatewayPort, TlsListener};
use crate::routing::table::passthrough::Passthrough;
use crate::routing::table::routes::{Action, Entry, Weighted};
use crate::routing::table::{Backend, Destination, Mirror, Route, Table};
use crate::view::backends::Backends;
use crate::view::gateway::rule::Rule;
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

impl Unusable {
    /// Like `Display`, but distinguishes a missing Service from a missing port.
    pub(super) fn describe(&self, view: &View, backend: &BackendRef) -> String {
        match self {
            Self::BackendNotFound(service) if view.services.get(service).is_some() => {
                format!("the Service {service} has no port {}", backend.port)
            }
            Self::BackendNotFound(service) => format!("the Service {service} does not exist"),
            other => other.to_string(),
        }
    }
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
) -> Vec<OverriddenPassthrough> {
    let attached = attach_with_claims(view, order);
    let retained = retained_hosts(&attached, order);
    let claims = Claims::of(view, order);
    let mut tls_conflicts = TlsConflicts::new(view, &claims, table);
    let gateway_ports = gateway_ports_with_holders(view, &attached, port_holders);
    let mut ports: HashMap<EntryPoint, GatewayPort> = HashMap::new();

    // `ssl-passthrough` of Ingresses comes first.
    let passthrough = Arc::unwrap_or_clone(std::mem::take(&mut table.passthrough));
    ports.entry(EntryPoint::Ingress).or_default().passthrough = passthrough;

    add_listeners(&attached, &retained, &gateway_ports, &mut ports, table);

    let mut parents: Vec<&Attempt<'_>> = attached.parents.iter().collect();
    parents.sort_by_key(|attempt| (attempt.route.created, attempt.key, attempt.kind));
    for attempt in parents {
        for binding in attempt.outcome.iter().flatten() {
            let Some(gateway_listener) = attached.listeners.get(binding.listener) else {
                continue;
            };
            if !gateway_listener.is_programmed() {
                continue;
            }

            let shadowing = Shadowing::of(&attached, &retained, binding.listener);
            for entry_point in gateway_ports.of(gateway_listener.gateway, gateway_listener.listener.port) {
                let hostnames: Vec<&String> = binding
                    .hostnames
                    .iter()
                    // The table does not record the listener of a TLSRoute.
                    .filter(|host| attempt.kind != RouteKind::Tls || !shadowing.is_foreign(host))
                    .filter(|host| {
                        *entry_point != EntryPoint::Ingress
                            || claims.holder(host, attempt, gateway_listener).is_none()
                    })
                    .collect();

                let port = ports.entry(*entry_point).or_default();
                for host in &hostnames {
                    if *entry_point == EntryPoint::Ingress && !shadowing.covers(host) {
                        tls_conflicts.override_ingress_tls(
                            host,
                            attempt,
                            gateway_listener,
                            table,
                            &mut port.passthrough,
                        );
                    }
                }

                add_route(
                    view,
                    gateway_listener,
                    &shadowing,
                    attempt,
                    &hostnames,
                    backends,
                    port,
                );
            }
        }
    }

    install_ports(ports, table);
    tls_conflicts.overridden
}

fn add_listeners(
    attached: &Attachments<'_>,
    retained: &RetainedHosts<'_>,
    gateway_ports: &GatewayPorts<'_>,
    ports: &mut HashMap<EntryPoint, GatewayPort>,
    table: &mut Table,
) {
    for target in &gateway_ports.challenge_targets {
        ports.entry(EntryPoint::Gateway(*target)).or_default().number = CHALLENGE_PORT;
    }

    // A retained host gets a copy of its listener, which is more specific than any wildcard.
    let hostnames = attached
        .listeners
        .iter()
        .map(|own| own.listener.hostname.as_str());
    for (index, hostname) in hostnames.enumerate().chain(retained.iter().copied()) {
        let gateway_listener = &attached.listeners[index];
        if !gateway_listener.is_programmed() {
            continue;
        }

        for entry_point in gateway_ports.of(gateway_listener.gateway, gateway_listener.listener.port) {
            if *entry_point == EntryPoint::Ingress {
                table.has_gateways = true;
                let shadowing = Shadowing::of(attached, retained, index);
                add_certificates(gateway_listener, hostname, &shadowing, table);
            }
            ports
                .entry(*entry_point)
                .or_default()
                .add_listener(gateway_listener, hostname);
        }
    }
}

/// Moves the routes of all entry points into the table, in the order of their precedence.
fn install_ports(mut ports: HashMap<EntryPoint, GatewayPort>, table: &mut Table) {
    for routes in ports
        .values_mut()
        .flat_map(|port| port.routes.by_hostname.values_mut())
    {
        // The sort is stable, so ties stay ordered by age and then by rule.
        routes.sort_by_key(precedence);
    }

    let mut shared = ports.remove(&EntryPoint::Ingress).unwrap_or_default();
    table.gateway = Arc::new(std::mem::take(&mut shared.routes));
    table.passthrough = Arc::new(std::mem::take(&mut shared.passthrough));
    table.shared = Arc::new(shared);

    let dedicated = ports
        .into_iter()
        .filter_map(|(entry_point, port)| match entry_point {
            EntryPoint::Ingress => None,
            EntryPoint::Gateway(number) => Some((number, port)),
        });
    table.ports = Arc::new(dedicated.collect());
}

impl GatewayPort {
    fn add_listener(&mut self, gateway_listener: &GatewayListener<'_>, hostname: &str) {
        self.number = u16::try_from(gateway_listener.listener.port).unwrap_or_default();
        if gateway_listener.listener.protocol != Protocol::Http {
            self.listeners.push(TlsListener {
                hostname: hostname.to_string(),
                certificates: gateway_listener.certificates.usable.clone(),
                protocol: gateway_listener.listener.protocol,
                client_auth: gateway_listener.clients.auth.clone(),
            });
        }
    }
}

fn add_certificates(
    gateway_listener: &GatewayListener<'_>,
    hostname: &str,
    shadowing: &Shadowing<'_>,
    table: &mut Table,
) {
    if gateway_listener.listener.protocol != Protocol::Https {
        return;
    }

    let mut certificates: Vec<_> = gateway_listener.certificates.usable.iter().collect();
    certificates.sort_by_key(|certificate| !certificate.covers(hostname));
    for certificate in certificates {
        for name in certificate.names.iter().map(String::as_str).chain([hostname]) {
            if covers(hostname, name) && !shadowing.is_foreign(name) {
                Arc::make_mut(&mut table.certificates)
                    .entry(name.to_string())
                    .or_insert_with(|| certificate.clone());
            }
        }
    }
}

/// Adds the rules of a route at a listener.
fn add_route(
    view: &View,
    gateway_listener: &GatewayListener<'_>,
    shadowing: &Shadowing<'_>,
    attempt: &Attempt<'_>,
    hostnames: &[&String],
    backends: &mut Backends<'_>,
    port: &mut GatewayPort,
) {
    let scheme = match gateway_listener.listener.protocol {
        Protocol::Http => Scheme::Http,
        Protocol::Https => Scheme::Https,
        Protocol::Passthrough => {
            return add_tls_route(view, attempt, hostnames, backends, &mut port.passthrough);
        }
        Protocol::Tls => return add_tls_route(view, attempt, hostnames, backends, &mut port.terminated),
        // The kernel forwards TCP and UDP directly to the pods.
        Protocol::Tcp | Protocol::Udp | Protocol::Unsupported => return,
    };

    for rule in &attempt.route.spec.rules {
        let (action, authorizer) = match authorizer(view, attempt, rule, backends) {
            Ok(authorizer) => (action(view, attempt, rule, backends), authorizer),
            Err(error) => (Action::Fail(format!("the filter ExternalAuth: {error}")), None),
        };
        let access = Access::with_authorizer(authorizer);

        let usable = match &action {
            Action::Forward(backends) => backends
                .iter()
                .find_map(|weighted| weighted.backend.as_ref().ok())
                .cloned(),
            Action::Redirect(_) | Action::Fail(_) => None,
        };
        let backend = usable.unwrap_or_else(|| Backend::none(&attempt.key.namespace));
        let mirrors = mirrors(view, attempt, rule, &rule.mirrors, backends);

        for host in hostnames {
            if rule.requires_auth() {
                port.routes.authorized.insert(host.to_string());
            }

            let routes = port.routes.by_hostname.entry(host.to_string()).or_default();
            routes.reserve(rule.matches.len());

            for matches in &rule.matches {
                let entry = Entry {
                    kind: attempt.kind,
                    gateway: gateway_listener.gateway.clone(),
                    scheme,
                    port: u16::try_from(gateway_listener.listener.port).unwrap_or_default(),
                    shadowed_by: shadowing.hostnames_for(host),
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
                    access: access.clone(),
                    client_auth: gateway_listener.clients.auth.clone(),
                    gateway: Some(Box::new(entry)),
                    ..Route::new(attempt.key.clone(), rule.settings.clone(), backend.clone())
                });
            }
        }
    }
}

/// Adds a TLSRoute. If several routes have the same hostname, the oldest gets its connections.
fn add_tls_route(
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

fn action(view: &View, attempt: &Attempt<'_>, rule: &Rule, backends: &mut Backends<'_>) -> Action {
    if let Some(reason) = &rule.unsupported {
        return Action::Fail(reason.clone());
    }
    if let Some(redirect) = &rule.redirect {
        return Action::Redirect(redirect.clone());
    }

    let mut weighted = Vec::with_capacity(rule.backends.len());
    for reference in &rule.backends {
        let (backend, tls) = match resolve_backend(view, attempt, reference, backends) {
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

/// Resolves the service of a rule's ExternalAuth filter, if it has one.
fn authorizer(
    view: &View,
    attempt: &Attempt<'_>,
    rule: &Rule,
    backends: &mut Backends<'_>,
) -> anyhow::Result<Option<Arc<Authorizer>>> {
    let Some(filter) = rule.auth_filter() else {
        return Ok(None);
    };

    let (backend, tls) = resolve_backend(view, attempt, &filter.backend, backends)?;
    let protocol = if filter.protocol == AuthProtocol::Grpc || uses_h2c(view, &backend) {
        BackendProtocol::Grpc
    } else {
        BackendProtocol::Http
    };

    Ok(Some(Arc::new(Authorizer {
        filter: filter.clone(),
        backend,
        tls,
        settings: Settings {
            protocol,
            ..Settings::default()
        },
    })))
}

/// The settings of a rule, with the protocol that the Service port specifies.
fn settings(view: &View, rule: &Rule, backend: &Backend) -> Arc<Settings> {
    if !uses_h2c(view, backend) {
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
            let (backend, tls) = resolve_backend(view, attempt, &mirror.backend, backends).ok()?;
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

/// Resolves a backend and how to connect to it. With an invalid BackendTLSPolicy, no connection is made.
fn resolve_backend(
    view: &View,
    attempt: &Attempt<'_>,
    backend: &BackendRef,
    backends: &mut Backends<'_>,
) -> anyhow::Result<(Arc<Backend>, Option<BackendTls>)> {
    let service = check_backend_ref(view, attempt.kind, attempt.key, backend)
        .map_err(|error| anyhow!(error.describe(view, backend)))?;

    let port = view::BackendRef {
        service: service.name.clone(),
        port: PortRef::Number(backend.port),
    };
    let backend = backends.get(&service.namespace, &port);

    let tls = backend_tls(view, attempt.gateway, &backend).map_err(|error| anyhow!("{error}"))?;
    Ok((backend, tls))
}

/// The Service of a reference, if the route may use it.
pub(super) fn check_backend_ref<'r>(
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
        Some(target) if target.external_name.is_some() => Err(Unusable::ExternalName(service.clone())),
        Some(target) if target.ports.iter().any(|port| port.number == backend.port) => Ok(service),
        _ => Err(Unusable::BackendNotFound(service.clone())),
    }
}

/// The sort key: exact paths, then the longest path, then method, header and query matches.
fn precedence(route: &Route) -> impl Ord + use<> {
    let matches = route.gateway.as_ref().map(|entry| &entry.matches);
    let method = matches.is_some_and(|matches| matches.method.is_some());
    let headers = matches.map_or(0, |matches| matches.headers.len());
    let query = matches.map_or(0, |matches| matches.query.len());

    let is_exact = matches!(route.matcher, PathMatch::Exact(_));
    let length = route.path.trim_end_matches('/').len();

    // An invalid rule with ExternalAuth may have lost the conditions that gave it precedence.
    let auth_url = route.settings.external_auth.url.as_ref();
    let fails_closed = auth_url.is_some_and(|url| url.auth_filter().is_none());
    Reverse((is_exact, length, fails_closed, method, headers, query))
}

fn uses_h2c(view: &View, backend: &Backend) -> bool {
    view.services.get(&backend.service).is_some_and(|service| {
        service
            .ports
            .iter()
            .any(|port| port.h2c && backend.port == PortRef::Number(port.number))
    })
}
