//! Converts the attached routes to entries of the table.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use svcnet_model::gateway::Reference;
use svcnet_model::types::ObjectKey;

use super::attach::{Attempt, Binding, GatewayListener};
use super::layout::Layout;
use super::shadowing::Shadowing;
use super::tls_policies::backend_tls;
use crate::routing::backend_tls::BackendTls;
use crate::routing::certificate::Certificate;
use crate::routing::entry_point::EntryPoint;
use crate::routing::gateway::auth_filter::{AuthProtocol, Authorizer};
use crate::routing::gateway::backend_ref::{BackendRef, MirrorRef};
use crate::routing::request::Scheme;
use crate::routing::rules::Access;
use crate::routing::settings::{BackendProtocol, Settings};
use crate::routing::table::host_routes::{Position, RankedRoute};
use crate::routing::table::routes::{Action, Attachment, Entry, Weighted};
use crate::routing::table::{Backend, Destination, Mirror, Route};
use crate::view::backends::Backends;
use crate::view::gateway::rule::Rule;
use crate::view::gateway::{Protocol, RouteKind};
use crate::view::selection::RouteId;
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

/// What a route adds to the table for one hostname at one port.
#[derive(Debug)]
pub(crate) struct TableEntry {
    pub(crate) entry_point: EntryPoint,
    pub(crate) host: String,
    pub(crate) content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
    Requests(Attachment),
    /// A TLSRoute. If several have the same hostname, the oldest gets its connections.
    Connections {
        position: Position,
        is_terminated: bool,
        backends: Arc<[Weighted]>,
    },
    /// The route holds the host at the ingress's port for TLS. Its listener may have a certificate for it.
    TlsClaim(Position, Option<Arc<Certificate>>),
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

impl Layout<'_> {
    /// Builds the entries of a route. There are none if it is deleted or not served.
    pub(crate) fn entries(&self, (kind, key): &RouteId, backends: &mut Backends<'_>) -> Vec<TableEntry> {
        let attempts = self.attached.attempts(&self.view.gateway, *kind, key);
        let mut entries = Vec::new();
        let mut position = Position {
            created: attempts.first().and_then(|attempt| attempt.route.created),
            key: Arc::new(key.clone()),
            kind: *kind,
            index: 0,
        };

        for attempt in &attempts {
            for binding in attempt.outcome.iter().flatten() {
                self.add_binding(attempt, binding, backends, &mut position, &mut entries);
            }
        }
        entries.shrink_to_fit();
        entries
    }

    fn add_binding(
        &self,
        attempt: &Attempt<'_>,
        binding: &Binding,
        backends: &mut Backends<'_>,
        position: &mut Position,
        entries: &mut Vec<TableEntry>,
    ) {
        let at = &self.attached.listeners[binding.listener];
        if !at.is_programmed() {
            return;
        }

        let shadowing = Shadowing::of(&self.attached, &self.retained, binding.listener);
        for &entry_point in self.ports.of(at.gateway, at.listener.port) {
            let is_shared = entry_point == EntryPoint::Ingress;
            let hostnames: Vec<&String> = binding
                .hostnames
                .iter()
                // The table does not record the listener of a TLSRoute.
                .filter(|host| attempt.kind != RouteKind::Tls || !shadowing.is_foreign(host))
                .filter(|host| !is_shared || self.claims.holder(host, attempt, at).is_none())
                .collect();
            let mut add = |host: &str, content| {
                entries.push(TableEntry {
                    entry_point,
                    host: host.to_string(),
                    content,
                })
            };

            let protocol = at.listener.protocol;
            for host in &hostnames {
                if is_shared && protocol != Protocol::Http && !host.is_empty() && !shadowing.covers(host) {
                    let mut usable = at.certificates.usable.iter();
                    let certificate =
                        usable.find(|certificate| protocol == Protocol::Https && certificate.covers(host));
                    add(host, Content::TlsClaim(position.advance(), certificate.cloned()));
                }
            }

            let Some(first_rule) = attempt.route.spec.rules.first() else {
                continue;
            };
            match protocol {
                Protocol::Http | Protocol::Https => {
                    let attachments =
                        attachments(self.view, at, &shadowing, attempt, &hostnames, backends, position);
                    for (host, attachment) in hostnames.iter().zip(attachments) {
                        add(host, Content::Requests(attachment));
                    }
                }
                Protocol::Passthrough | Protocol::Tls => {
                    let Action::Forward(weighted) = action(self.view, attempt, first_rule, backends) else {
                        continue;
                    };
                    for host in &hostnames {
                        let content = Content::Connections {
                            position: position.advance(),
                            is_terminated: protocol == Protocol::Tls,
                            backends: weighted.clone(),
                        };
                        add(host, content);
                    }
                }
                // The kernel forwards TCP and UDP directly to the pods.
                Protocol::Tcp | Protocol::Udp | Protocol::Unsupported => {}
            }
        }
    }
}

impl Position {
    fn advance(&mut self) -> Self {
        self.index += 1;
        self.clone()
    }
}

/// Converts the rules of a route at an HTTP or HTTPS listener, for each of the hostnames.
fn attachments(
    view: &View,
    gateway_listener: &GatewayListener<'_>,
    shadowing: &Shadowing<'_>,
    attempt: &Attempt<'_>,
    hostnames: &[&String],
    backends: &mut Backends<'_>,
    position: &mut Position,
) -> Vec<Attachment> {
    let scheme = match gateway_listener.listener.protocol {
        Protocol::Http => Scheme::Http,
        _ => Scheme::Https,
    };
    let requires_auth = attempt.route.spec.rules.iter().any(Rule::requires_auth);
    let mut attachments: Vec<_> = hostnames
        .iter()
        .map(|_| Attachment {
            requires_auth,
            matches: Vec::new(),
        })
        .collect();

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

        for (host, attachment) in hostnames.iter().zip(&mut attachments) {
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
                let route = Route {
                    host: host.to_string(),
                    path: matches.path.clone(),
                    matcher: matches.matcher.clone(),
                    mirrors: mirrors.clone(),
                    access: access.clone(),
                    client_auth: gateway_listener.clients.auth.clone(),
                    gateway: Some(Box::new(entry)),
                    ..Route::new(attempt.key.clone(), rule.settings.clone(), backend.clone())
                };
                attachment
                    .matches
                    .push(Arc::new(RankedRoute::new(route, position.advance())));
            }
        }
    }
    attachments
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

fn uses_h2c(view: &View, backend: &Backend) -> bool {
    view.services.get(&backend.service).is_some_and(|service| {
        service
            .ports
            .iter()
            .any(|port| port.h2c && backend.port == PortRef::Number(port.number))
    })
}
