//! The result of explaining a URL as data, so that `svcnet why` can check the network on both sides of the
//! ingress.

use std::net::{IpAddr, SocketAddr};

use svcnet_api::types::ObjectKey;

use super::Explanation;
use crate::gateway::{EntryPoint, ports};
use crate::routing::request::Request;
use crate::routing::table::{Backend, Endpoints, Table};
use crate::routing::{Answer, Reason};
use crate::view::{PortRef, View};
use crate::{CONTROLLER, NAMESPACE};

#[derive(Debug)]
#[non_exhaustive]
pub struct Resolution {
    pub explanation: Explanation,
    /// Whether an Ingress or a route has a rule for the host, served or not. A catch-all rule does not count.
    pub knows_host: bool,
    /// The Service through which clients reach the ingress: the ingress Service, or a Gateway's.
    pub entry: ObjectKey,
    /// The addresses in the status of the Ingress.
    pub addresses: Vec<IpAddr>,
    /// The Ingress or route, with the host and the path of its rule.
    pub route: Option<(ObjectKey, String, String)>,
    pub backend: Option<(ObjectKey, PortRef)>,
    /// Empty for an ExternalName.
    pub endpoints: Vec<SocketAddr>,
    /// Whether weights or canaries send some requests to other backends.
    pub has_other_backends: bool,
    /// Why the ingress responds itself instead of forwarding the request.
    pub refusal: Option<Reason>,
    /// Whether the result depends on Secrets that the user may not read.
    pub assumes_secrets: bool,
}

impl Resolution {
    pub(super) fn new(
        view: &View,
        table: &Table,
        request: &Request<'_>,
        outcome: Result<&Backend, Answer>,
        explanation: Explanation,
    ) -> Self {
        let host = request.host_name();
        let route = table.find(request).ok().map(|found| found.route);
        let shares = route
            .and_then(|route| route.gateway.as_ref())
            .map(|entry| entry.backends());
        let backend = outcome.as_ref().ok().copied().or_else(|| match shares {
            Some(shares) => shares.last()?.backend.as_deref().ok(),
            None => Some(&*route?.backend),
        });
        let endpoints = match backend.map(|backend| &backend.endpoints) {
            Some(Ok(Endpoints::Addresses(addresses))) => addresses.clone(),
            _ => Vec::new(),
        };

        let mut ingresses = view.ingresses.iter();
        let is_listed = ingresses.any(|(_, ingress)| ingress.rules.iter().any(|rule| rule.host == host));
        let is_unknown = matches!(&outcome, Err(answer) if answer.reason == Reason::UnknownHost);
        let is_catch_all = route.is_some_and(|route| route.host.is_empty());
        let ingress = route.filter(|route| route.gateway.is_none());
        let ingress = ingress.and_then(|route| view.ingresses.get(&route.ingress));
        let addresses = ingress.iter().flat_map(|ingress| &ingress.addresses);

        Self {
            explanation,
            knows_host: is_listed || !is_unknown && !is_catch_all,
            entry: entry_service(
                view,
                request,
                route.and_then(|route| Some(&route.gateway.as_ref()?.gateway)),
            ),
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            route: route.map(|route| (route.ingress.clone(), route.host.clone(), route.path.clone())),
            backend: backend.map(|backend| (backend.service.clone(), backend.port.clone())),
            endpoints,
            has_other_backends: shares.is_some_and(|shares| shares.len() > 1)
                || route.is_some_and(|route| !route.canaries.is_empty()),
            refusal: outcome.err().map(|answer| answer.reason),
            assumes_secrets: false,
        }
    }
}

fn entry_service(view: &View, request: &Request<'_>, gateway: Option<&ObjectKey>) -> ObjectKey {
    let own = gateway.filter(|gateway| ports::service(view, gateway).is_some());
    let own = own.map(|gateway| ObjectKey::new(&gateway.namespace, ports::service_name(&gateway.name)));
    // TLS routes have no HTTP route, but the Service of their Gateway routes to the same port.
    let by_port = || {
        let EntryPoint::Gateway(port) = request.entrance else {
            return None;
        };
        let mut services = view
            .services
            .iter()
            .filter(|(_, service)| service.gateway.is_some());
        let found = services.find(|(_, service)| {
            service
                .ports
                .iter()
                .any(|one| one.target == PortRef::Number(port.into()))
        });
        found.map(|(key, _)| key.clone())
    };
    own.or_else(by_port)
        .unwrap_or_else(|| ObjectKey::new(NAMESPACE, CONTROLLER))
}
