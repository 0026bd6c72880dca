//! Gateways and their routes. Attachment and references are taken from the conditions that their controller
//! writes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use kube::api::DynamicObject;
use svcnet_ingress::gateway_view::{Object, Route, RouteKind};
use svcnet_ingress::table::Unavailable;
use svcnet_model::acme;
use svcnet_model::gateway::CONTROLLER;
use svcnet_model::ingress_names::LABEL_GATEWAY;
use svcnet_model::read::gateway::{Conditions, Gateway, Listener, Status};
use svcnet_model::read::service;
use svcnet_model::types::ObjectKey;

use super::ServiceIndex;
use super::routes::{Purpose, RouteBackend, Scheme, label, url};
use crate::catalogue::FindingId as Id;
use crate::finding::{Finding, ObjectRef, Remedy};
use crate::routing_objects::RoutingObjects;

/// Checks the Gateways and the status of their routes. `backend_findings` are the findings about the routes'
/// backends.
pub(super) fn check(routing: &RoutingObjects, backend_findings: &[Finding]) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut existing = BTreeSet::new();
    for gateway in routing.gateways.iter().flatten() {
        found.extend(gateway_findings(gateway));
        existing.insert(ObjectKey::of(&gateway.metadata));
    }

    let routes_missing_backends: BTreeSet<&ObjectRef> = backend_findings
        .iter()
        .filter(|finding| finding.id == Id::RouteBackendMissing)
        .map(|finding| &finding.object)
        .collect();

    for (_, object, route) in routes(routing) {
        let (known, missing): (Vec<_>, Vec<_>) = route
            .spec
            .parents
            .iter()
            .filter_map(|parent| parent.gateway.as_ref())
            .partition(|key| routing.gateways.is_none() || existing.contains(key));
        for gateway in missing {
            let predicate = format!("is not served: the Gateway {gateway} does not exist");
            found.push(route_finding(Id::RouteNotAccepted, &object, &predicate));
        }

        let status = Status::new(&route.status);
        if status.parents().next().is_none()
            && let Some(gateway) = known.first()
        {
            let predicate = format!("has no status from the controller of the Gateway {gateway}");
            found.push(route_finding(Id::RouteUnclaimed, &object, &predicate));
        }

        for parent in status.parents() {
            let conditions = parent.conditions();
            if let Some(condition) = conditions.find_false("Accepted") {
                let predicate = format!(
                    "is not accepted by {}: {}",
                    parent.parent_name(),
                    condition.message()
                );
                found.push(route_finding(Id::RouteNotAccepted, &object, &predicate));
            } else if let Some(condition) = conditions.find_true("PartiallyInvalid") {
                let predicate = format!("has an invalid rule: {}", condition.message());
                found.push(route_finding(Id::RouteInvalid, &object, &predicate));
            } else if let Some(condition) = conditions.find_false("ResolvedRefs")
                && !routes_missing_backends.contains(&object)
            {
                let id = if has_optional_references(&route.spec) {
                    Id::RouteDegraded
                } else {
                    Id::RouteInvalid
                };

                let predicate = format!("has an invalid reference: {}", condition.message());
                let remedy = if condition.reason() == "RefNotPermitted" {
                    "add a ReferenceGrant in the namespace of the Service"
                } else {
                    "correct the reference"
                };
                found.push(route_finding(id, &object, &predicate).remedy(remedy));
            }
        }
    }

    found
}

/// `predicate` continues a sentence whose subject is the route.
fn route_finding(id: Id, route: &ObjectRef, predicate: &str) -> Finding {
    let cause = format!("{} {} {predicate}", route.kind, route.name);
    Finding::new(id, route.clone(), cause).remedy(id.remedy())
}

/// Whether a route has references that requests do not need: mirrors, and backends of weight 0. The condition
/// `ResolvedRefs` does not say which reference is invalid.
fn has_optional_references(route: &Route) -> bool {
    route.rules.iter().any(|rule| {
        !rule.mirrors.is_empty()
            || rule.backends.iter().any(|backend| {
                backend.weight == 0
                    || backend
                        .changes
                        .as_ref()
                        .is_some_and(|changes| !changes.mirrors.is_empty())
            })
    })
}

fn certificate_remedy(gateway: &DynamicObject, listener_name: &str) -> Remedy {
    let uses_wildcard = Gateway::new(&gateway.metadata, &gateway.data)
        .listeners()
        .filter(|listener| listener.name() == listener_name)
        .flat_map(Listener::certificates)
        .any(|secret| ObjectKey::new(secret.namespace, secret.name) == acme::wildcard_secret());
    if uses_wildcard {
        return "a server with --acme-wildcard creates this Secret: wait for its order, or see AcmeOrderFailed".into();
    }

    let namespace = ObjectKey::of(&gateway.metadata).namespace;
    let create = format!("kubectl -n {namespace} create secret tls NAME --cert FILE --key FILE");
    Remedy::with_command("to create a Secret", create)
}

fn gateway_findings(gateway: &DynamicObject) -> Vec<Finding> {
    let status = Gateway::new(&gateway.metadata, &gateway.data).status();
    let key = ObjectKey::of(&gateway.metadata);

    let mut found = Vec::new();
    for listener in status.listeners() {
        let name = listener.name();
        let certificate = listener.conditions().iter().find(|condition| {
            condition.status() == Some(false) && condition.reason() == "InvalidCertificateRef"
        });

        if let Some(invalid) = certificate {
            let remedy = certificate_remedy(gateway, name);
            let why = format!("listener {name}: {}", invalid.message());
            found.push(gateway_finding(Id::CertificateUnusable, &key, &why).remedy(remedy));
        } else if let Some(why) = why_not_programmed(listener.conditions()) {
            let why = format!("listener {name}: {why}");
            found.push(gateway_finding(Id::GatewayNotProgrammed, &key, &why));
        }
    }

    if found.is_empty()
        && let Some(why) = why_not_programmed(status.conditions())
    {
        found.push(gateway_finding(Id::GatewayNotProgrammed, &key, why));
    }

    found
}

fn gateway_finding(id: Id, key: &ObjectKey, why: &str) -> Finding {
    Finding::new(
        id,
        ObjectRef::new("Gateway", key),
        format!("Gateway {key}: {why}"),
    )
}

/// Why a Gateway or a listener is not served, according to its conditions.
fn why_not_programmed(conditions: Conditions<'_>) -> Option<&str> {
    let condition = conditions
        .find_false("Accepted")
        .or(conditions.find_false("Programmed"))?;

    // `Programmed` does not say which reference is invalid.
    let cause = conditions
        .find_false("Accepted")
        .or(conditions.find_false("ResolvedRefs"));
    Some(cause.unwrap_or(condition).message())
}

/// Whether a Service belongs to a Gateway with a finding, which explains why a port has no endpoints.
pub(super) fn is_service_of_faulty_gateway(routing: &RoutingObjects, service: &Service) -> bool {
    let metadata = &service.metadata;
    let Some(name) = metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(LABEL_GATEWAY))
    else {
        return false;
    };

    routing.gateways.iter().flatten().any(|gateway| {
        gateway.metadata.name.as_ref() == Some(name)
            && gateway.metadata.namespace == metadata.namespace
            && !gateway_findings(gateway).is_empty()
    })
}

pub(super) fn backends(routing: &RoutingObjects, index: &ServiceIndex<'_>) -> Vec<RouteBackend> {
    let mut found = Vec::new();
    for (kind, object, route) in routes(routing) {
        let is_http = matches!(kind, RouteKind::Http | RouteKind::Grpc);
        // The kernel forwards TCP and UDP, with the client's address.
        let is_proxied = !matches!(kind, RouteKind::Tcp | RouteKind::Udp)
            && Status::new(&route.status)
                .parents()
                .any(|parent| parent.controller_name() == CONTROLLER);
        let host = route.spec.hostnames.first().map_or("", String::as_str);

        for rule in route.spec.rules.iter().filter(|rule| rule.redirect.is_none()) {
            let path = rule.matches.first().map_or("/", |matched| &matched.path);
            let weighted = rule.backends.iter().filter(|backend| backend.weight > 0);
            let backends = weighted.map(|backend| (backend, Purpose::Content));
            let authorizer = rule
                .auth_service()
                .map(|backend| (backend, Purpose::Authorization));
            for (backend, purpose) in backends.chain(authorizer) {
                let redirects = backend
                    .changes
                    .as_ref()
                    .is_some_and(|changes| changes.redirect.is_some());
                if redirects {
                    continue;
                }
                let Ok(service) = &backend.service else {
                    continue;
                };

                found.push(RouteBackend {
                    route: object.clone(),
                    label: if is_http {
                        label(host, path)
                    } else {
                        "its connections".to_string()
                    },
                    url: if is_http {
                        Some(url(Scheme::Http, host, path))
                    } else {
                        None
                    },
                    service: service.clone(),
                    port: backend.port.to_string(),
                    endpoints: endpoints(index, service, backend.port),
                    is_proxied,
                    is_optional: false,
                    purpose,
                });
            }
        }
    }

    found
}

fn endpoints(
    index: &ServiceIndex<'_>,
    key: &ObjectKey,
    number: i32,
) -> Result<Vec<std::net::SocketAddr>, Unavailable> {
    let found = index.get(key).ok_or(Unavailable::NoService)?;
    if service::external_name(found).is_some() {
        return Ok(Vec::new());
    }

    let mut ports = service::ports(found)
        .filter(|port| i32::from(port.number) == number)
        .peekable();
    if ports.peek().is_none() {
        return Err(Unavailable::NoPort);
    }

    let addresses: Vec<_> = ports
        .flat_map(|port| index.endpoints(key, port))
        .map(|endpoint| endpoint.address)
        .collect();
    if addresses.is_empty() {
        Err(Unavailable::NoEndpoint)
    } else {
        Ok(addresses)
    }
}

fn routes(routing: &RoutingObjects) -> impl Iterator<Item = (RouteKind, ObjectRef, Object<Route>)> {
    routing.routes.iter().map(|(kind, route)| {
        let object = ObjectRef::new(kind.name(), ObjectKey::of(&route.metadata));
        (*kind, object, Object::route(*kind, route, true))
    })
}
