//! Gateways and their routes. Attachment and references are taken from the conditions that their controller
//! writes.

use std::collections::BTreeSet;

use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_ingress::gateway_view::{Object, Route, RouteKind};
use svcnet_ingress::table::Unavailable;
use svcnet_model::Fields as _;
use svcnet_model::gateway::CONTROLLER;
use svcnet_model::read::service;
use svcnet_model::types::ObjectKey;

use super::ServiceIndex;
use super::routes::{RouteBackend, label, url};
use crate::catalogue::FindingId as Id;
use crate::finding::{Finding, ObjectRef};
use crate::routing_objects::RoutingObjects;

/// `of_backends` are the findings about the routes' backends.
pub(super) fn check(routing: &RoutingObjects, of_backends: &[Finding]) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut existing = BTreeSet::new();
    for gateway in routing.gateways.iter().flatten() {
        found.extend(of_gateway(gateway));
        existing.insert(ObjectKey::of(&gateway.metadata));
    }

    let lacking_backends: BTreeSet<&ObjectRef> = of_backends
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

        let statuses = route.status.list("parents");
        if statuses.is_empty()
            && let Some(gateway) = known.first()
        {
            let predicate = format!("has no status from the controller of the Gateway {gateway}");
            found.push(route_finding(Id::RouteUnclaimed, &object, &predicate));
        }

        for status in statuses {
            if let Some(why) = message(status, "Accepted", "False") {
                let gateway = status.get("parentRef").map_or("", |parent| parent.text("name"));
                let predicate = format!("is not accepted by {gateway}: {why}");
                found.push(route_finding(Id::RouteNotAccepted, &object, &predicate));
            } else if let Some(why) = message(status, "PartiallyInvalid", "True") {
                let predicate = format!("has an invalid rule: {why}");
                found.push(route_finding(Id::RouteInvalid, &object, &predicate));
            } else if let Some(why) = message(status, "ResolvedRefs", "False")
                && !lacking_backends.contains(&object)
            {
                let id = if has_spare_references(&route.spec) {
                    Id::RouteDegraded
                } else {
                    Id::RouteInvalid
                };
                let predicate = format!("has an invalid reference: {why}");
                found.push(route_finding(id, &object, &predicate));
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

/// The condition does not say which reference is invalid. Requests succeed without mirrors and backends of
/// weight 0.
fn has_spare_references(route: &Route) -> bool {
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

fn of_gateway(gateway: &DynamicObject) -> Vec<Finding> {
    let Some(status) = gateway.data.get("status") else {
        return Vec::new();
    };
    let key = ObjectKey::of(&gateway.metadata);

    let mut found = Vec::new();
    for listener in status.list("listeners") {
        let name = listener.text("name");
        let certificate = listener.list("conditions").iter().find(|condition| {
            condition.text("status") == "False" && condition.text("reason") == "InvalidCertificateRef"
        });

        if let Some(invalid) = certificate {
            let remedy = format!(
                "to create a Secret: kubectl -n {} create secret tls NAME --cert FILE --key FILE",
                key.namespace
            );
            let why = format!("listener {name}: {}", invalid.text("message"));
            found.push(gateway_finding(Id::CertificateUnusable, &key, &why).remedy(remedy));
        } else if let Some(why) = why_not_programmed(listener) {
            let why = format!("listener {name}: {why}");
            found.push(gateway_finding(Id::GatewayNotProgrammed, &key, &why));
        }
    }

    if found.is_empty()
        && let Some(why) = why_not_programmed(status)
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

/// `status` is that of a Gateway or of a listener.
fn why_not_programmed(status: &Value) -> Option<&str> {
    message(status, "Accepted", "False").or(message(status, "Programmed", "False"))
}

pub(super) fn backends(routing: &RoutingObjects, index: &ServiceIndex<'_>) -> Vec<RouteBackend> {
    let mut found = Vec::new();
    for (kind, object, route) in routes(routing) {
        let is_http = matches!(kind, RouteKind::Http | RouteKind::Grpc);
        // The kernel forwards TCP and UDP, with the client's address.
        let is_proxied = !matches!(kind, RouteKind::Tcp | RouteKind::Udp)
            && route
                .status
                .list("parents")
                .iter()
                .any(|parent| parent.text("controllerName") == CONTROLLER);
        let host = route.spec.hostnames.first().map_or("", String::as_str);

        for rule in route.spec.rules.iter().filter(|rule| rule.redirect.is_none()) {
            let path = rule.matches.first().map_or("/", |matched| &matched.path);
            for backend in rule.backends.iter().filter(|backend| backend.weight > 0) {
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
                        Some(url(false, host, path))
                    } else {
                        None
                    },
                    service: service.clone(),
                    port: backend.port.to_string(),
                    endpoints: endpoints(index, service, backend.port),
                    is_proxied,
                    is_optional: false,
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

/// The message of a condition that has this status.
fn message<'a>(holder: &'a Value, type_: &str, status: &str) -> Option<&'a str> {
    let found = holder
        .list("conditions")
        .iter()
        .find(|condition| condition.text("type") == type_ && condition.text("status") == status)?;
    Some(found.text("message"))
}
