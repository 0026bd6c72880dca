//! Gateways and their routes. Attachment and references are taken from the conditions that their controller
//! writes.

use std::collections::BTreeSet;

use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::gateway::CONTROLLER;
use svcnet_api::read::service;
use svcnet_api::types::ObjectKey;
use svcnet_ingress::gateway_view::{Object, Route, RouteKind};
use svcnet_ingress::table::Unavailable;

use super::ServiceIndex;
use super::routes::{RouteBackend, label, url};
use crate::catalogue::FindingId as Id;
use crate::finding::{Finding, ObjectRef};
use crate::routing_objects::RoutingObjects;

/// `of_backends` are the findings about the routes' backends.
pub(super) fn check(routing: &RoutingObjects, of_backends: &[Finding]) -> Vec<Finding> {
    let gateways = routing.gateways.iter().flatten();
    let mut found: Vec<Finding> = gateways.clone().flat_map(of_gateway).collect();
    let existing: BTreeSet<ObjectKey> = gateways.map(|gateway| ObjectKey::of(&gateway.metadata)).collect();
    let lacking = of_backends
        .iter()
        .filter(|finding| finding.id == Id::RouteBackendMissing);
    let lacking: BTreeSet<&ObjectRef> = lacking.map(|finding| &finding.object).collect();

    for (_, object, route) in routes(routing) {
        let mut add = |id: Id, predicate: String| {
            let cause = format!("{} {} {predicate}", object.kind, object.name);
            found.push(Finding::new(id, object.clone(), cause).remedy(id.remedy()));
        };

        let parents = route
            .spec
            .parents
            .iter()
            .filter_map(|parent| parent.gateway.as_ref());
        let (known, missing): (Vec<_>, Vec<_>) =
            parents.partition(|key| routing.gateways.is_none() || existing.contains(key));
        for gateway in missing {
            add(
                Id::RouteNotAccepted,
                format!("is not served: the Gateway {gateway} does not exist"),
            );
        }
        if let (Some(gateway), []) = (known.first(), route.status.list("parents")) {
            add(
                Id::RouteUnclaimed,
                format!("has no status from the controller of the Gateway {gateway}"),
            );
        }

        for parent in route.status.list("parents") {
            let gateway = parent["parentRef"].text("name");
            if let Some(why) = message(parent, "Accepted", "False") {
                add(
                    Id::RouteNotAccepted,
                    format!("is not accepted by {gateway}: {why}"),
                );
            } else if let Some(why) = message(parent, "PartiallyInvalid", "True") {
                add(Id::RouteInvalid, format!("has an invalid rule: {why}"));
            } else if let Some(why) =
                message(parent, "ResolvedRefs", "False").filter(|_| !lacking.contains(&object))
            {
                let id = if has_spare_references(&route.spec) {
                    Id::RouteDegraded
                } else {
                    Id::RouteInvalid
                };
                add(id, format!("has an invalid reference: {why}"));
            }
        }
    }
    found
}

/// The condition does not say which reference is invalid. Requests succeed without mirrors and backends of
/// weight 0.
fn has_spare_references(route: &Route) -> bool {
    route.rules.iter().any(|rule| {
        let mut backends = rule.backends.iter();
        !rule.mirrors.is_empty()
            || backends.any(|backend| {
                backend.weight == 0
                    || backend
                        .changes
                        .as_ref()
                        .is_some_and(|changes| !changes.mirrors.is_empty())
            })
    })
}

fn of_gateway(gateway: &DynamicObject) -> Vec<Finding> {
    let (key, status) = (ObjectKey::of(&gateway.metadata), &gateway.data["status"]);
    let finding = |id, why: &str| {
        Finding::new(
            id,
            ObjectRef::new("Gateway", &key),
            format!("Gateway {key}: {why}"),
        )
    };
    let mut found = Vec::new();

    for listener in status.list("listeners") {
        let name = listener.text("name");
        let mut conditions = listener.list("conditions").iter();
        let certificate = conditions.find(|condition| {
            condition.text("status") == "False" && condition.text("reason") == "InvalidCertificateRef"
        });

        if let Some(invalid) = certificate {
            let remedy = format!(
                "to create a Secret: kubectl -n {} create secret tls NAME --cert FILE --key FILE",
                key.namespace
            );
            let why = format!("listener {name}: {}", invalid.text("message"));
            found.push(finding(Id::CertificateUnusable, &why).remedy(remedy));
        } else if let Some(why) =
            message(listener, "Accepted", "False").or(message(listener, "Programmed", "False"))
        {
            found.push(finding(
                Id::GatewayNotProgrammed,
                &format!("listener {name}: {why}"),
            ));
        }
    }

    if found.is_empty() {
        let why = message(status, "Accepted", "False").or(message(status, "Programmed", "False"));
        found.extend(why.map(|why| finding(Id::GatewayNotProgrammed, why)));
    }
    found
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
                let (Ok(service), false) = (&backend.service, redirects) else {
                    continue;
                };
                found.push(RouteBackend {
                    route: object.clone(),
                    label: if is_http {
                        label(host, path)
                    } else {
                        "its connections".to_string()
                    },
                    url: is_http.then(|| url(false, host, path)),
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
    ports.peek().ok_or(Unavailable::NoPort)?;
    let endpoints = ports.flat_map(|port| index.endpoints(key, port));
    let addresses: Vec<_> = endpoints.map(|endpoint| endpoint.address).collect();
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
    let mut conditions = holder.list("conditions").iter();
    let found =
        conditions.find(|condition| (condition.text("type"), condition.text("status")) == (type_, status))?;
    Some(found.text("message"))
}
