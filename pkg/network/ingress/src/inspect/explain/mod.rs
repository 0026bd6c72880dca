//! Explains how a request to a URL is handled, step by step: `svcnet why outside https://shop.test/api`.

mod doubts;
mod entrance;
mod remarks;
mod resolution;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::{HeaderMap, Method, StatusCode, Uri};
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use crate::desired::problem::format_rule;
use crate::desired::{Desired, desired_with_claims};
use crate::gateway::{self, EntryPoint};
use crate::inspect::report::{Objects, missing_class};
use crate::routing::path::PathMatch;
use crate::routing::request::{Request, Scheme};
use crate::routing::table::routes::pick;
use crate::routing::table::{Backend, Endpoints, Name, Route, Table, Unavailable};
use crate::routing::{Answer, Reason, RouteMatch};
use crate::view::assumed_secrets::assume_valid;
use crate::view::entrance::Entrances;
use crate::view::{ClassName, View};
pub use entrance::Arrival;
pub use remarks::Remarks;
pub use resolution::{OtherBackend, Resolution, ServedCertificate};

#[derive(Debug, PartialEq, Eq, serde::Serialize)]
pub struct Explanation {
    pub steps: Vec<String>,
    /// Whether the request reaches a backend.
    pub arrives: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a URL like https://shop.test/api")]
pub struct InvalidUrl(String);

impl Objects {
    /// Like [`explain`], but assumes that Secrets the user may not read are valid, and reports if the request
    /// depends on one.
    pub fn explain(
        &self,
        url: &str,
        client: Option<IpAddr>,
        denied: &dyn Fn(SocketAddr) -> Option<String>,
    ) -> anyhow::Result<Explanation> {
        Ok(self.resolve(url, client, denied)?.explanation)
    }

    /// Like [`Self::explain`], with the route and the endpoints as data.
    pub fn resolve(
        &self,
        url: &str,
        client: Option<IpAddr>,
        denied: &dyn Fn(SocketAddr) -> Option<String>,
    ) -> anyhow::Result<Resolution> {
        self.resolve_at(Arrival::Unknown, url, client, denied)
    }

    /// Like [`Self::resolve`], at the entrance to which the client connects.
    pub fn resolve_at(
        &self,
        arrival: Arrival<'_>,
        url: &str,
        client: Option<IpAddr>,
        denied: &dyn Fn(SocketAddr) -> Option<String>,
    ) -> anyhow::Result<Resolution> {
        let without_secrets = resolve(
            &self.view,
            &self.entrances,
            &self.order,
            arrival,
            url,
            client,
            denied,
        )?;
        if self.forbidden_secrets.is_empty() {
            return Ok(without_secrets);
        }

        let view = assume_valid(&self.view, &self.forbidden_secrets)?;
        let mut resolution = resolve(&view, &self.entrances, &self.order, arrival, url, client, denied)?;
        if resolution.explanation != without_secrets.explanation {
            let unchecked =
                "not checked: whether its Secrets exist and are valid (requires permission to get Secrets)";
            resolution.explanation.steps.push(unchecked.to_string());
            resolution.assumes_secrets = true;
        }

        Ok(resolution)
    }
}

/// Explains a URL. Without a client, source ranges are shown but not applied. `denied` returns why
/// NetworkPolicies deny connections from the ingress to an endpoint.
pub fn explain(
    view: &View,
    url: &str,
    client: Option<IpAddr>,
    denied: &dyn Fn(SocketAddr) -> Option<String>,
) -> Result<Explanation, InvalidUrl> {
    let entrances = Entrances::default();
    let resolution = resolve(
        view,
        &entrances,
        &Arc::default(),
        Arrival::Unknown,
        url,
        client,
        denied,
    )?;
    Ok(resolution.explanation)
}

fn resolve(
    view: &View,
    entrances: &Entrances,
    order: &Arc<ClaimOrder>,
    arrival: Arrival<'_>,
    url: &str,
    client: Option<IpAddr>,
    denied: &dyn Fn(SocketAddr) -> Option<String>,
) -> Result<Resolution, InvalidUrl> {
    let uri: Uri = url.parse().map_err(|_| InvalidUrl(url.to_string()))?;
    let scheme = uri.scheme_str().ok_or_else(|| InvalidUrl(url.to_string()))?;
    let authority = uri.authority().ok_or_else(|| InvalidUrl(url.to_string()))?;

    let request = Request {
        scheme: if scheme == "https" {
            Scheme::Https
        } else {
            Scheme::Http
        },
        method: &Method::GET,
        host: authority.as_str(),
        uri: uri.path_and_query().map_or("/", |uri| uri.as_str()),
        headers: &HeaderMap::new(),
        client: client.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        trusted: false,
        handshake: None,
        id: "",
        entrance: EntryPoint::Ingress,
    };

    let mut steps = Vec::new();
    let mut desired = desired_with_claims(view, order.clone());
    let entrance = entrance::select(&desired, &request, uri.port_u16(), arrival);
    if let Some(name) = &entrance {
        desired.table = desired.entrances.remove(name).unwrap_or_default();
        steps.push(entrance::describe(view, name));
    }

    let request = Request {
        entrance: entrance::entry_point_at(view, &desired.table, &request, uri.port_u16(), arrival),
        ..request
    };

    let invalid_entrance = entrance.as_ref().and_then(|name| entrances.problem(name));
    let outcome = match &invalid_entrance {
        Some(problem) => Err(Answer::new(
            StatusCode::SERVICE_UNAVAILABLE,
            Reason::Closed(problem.clone()),
        )),
        None => trace_request(view, &desired, &request, client.is_some(), &mut steps)
            .and_then(|backend| check_network_policies(backend, denied, &mut steps).map(|()| backend)),
    };

    let mut response_step = None;
    if let Some(problem) = invalid_entrance {
        response_step = Some(steps.len());
        steps.push(format!("not served: {problem}"));
    } else if let Err(answer) = &outcome {
        response_step = Some(steps.len());
        let location = answer
            .location
            .as_ref()
            .map_or_else(String::new, |location| format!(" to {location}"));
        let mut step = format!("responds {}{location}: {}", answer.status, answer.reason);
        if answer.reason == Reason::UnknownHost
            && gateway::status::unattached_reason(view, &request.host_name()).is_some()
        {
            step += "; the Gateway's own address may refuse the connection instead";
        }
        steps.push(step);
    }

    let host = request.host_name();
    let terminates_tls = request.scheme == Scheme::Https && desired.table.pass_through(&host, 1.0).is_none();
    let mut arrives = outcome.is_ok();
    if terminates_tls
        && let Some(certificate) = desired.table.certificate(&host)
        && let Some(problem) = crate::routing::expiry::expiry_problem(certificate, jiff::Timestamp::now())
    {
        steps.push(problem);
        arrives = false;
    }

    let explanation = Explanation { steps, arrives };
    let resolution = Resolution::new(
        view,
        &desired.table,
        &request,
        outcome,
        explanation,
        response_step,
    );
    Ok(resolution.at_entrance(entrance))
}

/// Selects the entry point for a URL. Several Gateways may use the URL's port. The ingress wins if it serves
/// the URL; otherwise, a Gateway with a matching route.
fn entry_point(table: &Table, request: &Request<'_>, port: Option<u16>) -> EntryPoint {
    let number = port.unwrap_or(request.scheme.port());
    if number == request.scheme.port() && serves(table, request, EntryPoint::Ingress) {
        return EntryPoint::Ingress;
    }

    table
        .ports
        .iter()
        .filter(|(_, port)| port.number == number && port.scheme() == request.scheme)
        .map(|(entrance, _)| EntryPoint::Gateway(*entrance))
        .find(|entrance| serves(table, request, *entrance))
        .unwrap_or_default()
}

/// Whether an entry point has a route for the request.
fn serves(table: &Table, request: &Request<'_>, entrance: EntryPoint) -> bool {
    let request = Request { entrance, ..*request };
    if table.find(&request).is_ok() {
        return true;
    }

    let host = request.host_name();
    let is_passthrough = match entrance {
        EntryPoint::Ingress => false,
        EntryPoint::Gateway(port) => table.ports[&port].pass_through(&host, 1.0).is_some(),
    };
    request.scheme == Scheme::Https && (is_passthrough || table.terminated(entrance, &host).is_some())
}

/// Follows the request to its backend.
fn trace_request<'t>(
    view: &View,
    desired: &'t Desired,
    request: &Request<'_>,
    has_client: bool,
    steps: &mut Vec<String>,
) -> Result<&'t Backend, Answer> {
    let host = request.host_name();
    let table = &desired.table;
    let is_tls = request.scheme == Scheme::Https;

    // A random value of 1 selects the last of several backends.
    let passthrough = match request.entrance {
        EntryPoint::Ingress => table.pass_through(&host, 1.0),
        EntryPoint::Gateway(port) => table
            .ports
            .get(&port)
            .and_then(|port| port.pass_through(&host, 1.0)),
    };
    let relayed = match passthrough {
        Some(backend) => Some((backend, "passed through")),
        None => table.terminated(request.entrance, &host).map(|backends| {
            let backend = pick(backends, 1.0).map(|(backend, _)| backend);
            (backend, "terminated, and the stream is forwarded")
        }),
    };

    if is_tls && let Some((backend, mode)) = relayed {
        let backend = backend.map_err(|reason| {
            Answer::new(
                StatusCode::SERVICE_UNAVAILABLE,
                Reason::Closed(reason.to_string()),
            )
        })?;

        steps.push(format!("TLS is {mode} to Service {backend}"));
        return match &backend.endpoints {
            Ok(_) => Ok(backend),
            Err(reason) => Err(Answer::new(
                StatusCode::SERVICE_UNAVAILABLE,
                Reason::Unavailable(reason.clone()),
            )),
        };
    }

    if is_tls {
        let choice = table.tls(request.entrance, Some(&host));
        steps.push(match choice.map(|choice| choice.certificate) {
            Some(Some(certificate)) => format!("certificate for {}", certificate.names.join(", ")),
            Some(None) => "the default certificate: no tls entry has a certificate for this host".to_string(),
            None => "the TLS handshake is rejected: no listener serves this server name".to_string(),
        });
    }

    match desired.table.find(request) {
        Ok(matched) => {
            let problems = match &matched.route.gateway {
                Some(entry) => gateway::status::problems(view, &entry.gateway),
                None => Vec::new(),
            };
            let problems = problems.iter().map(|problem| format!("  {problem}"));
            trace_route(desired, &matched, problems, request, has_client, steps)
        }
        Err(answer) => {
            steps.push(describe_no_match(view, &desired.table, request, &answer));
            Err(answer)
        }
    }
}

fn trace_route<'t>(
    desired: &Desired,
    matched: &RouteMatch<'t>,
    gateway_problems: impl Iterator<Item = String>,
    request: &Request<'_>,
    has_client: bool,
    steps: &mut Vec<String>,
) -> Result<&'t Backend, Answer> {
    let route = matched.route;
    let settings = &route.settings;

    let path = if route.path.is_empty() {
        " (default backend)"
    } else {
        &route.path
    };
    let kind = match &route.gateway {
        Some(entry) => format!("Gateway {}, {}", entry.gateway, entry.kind.name()),
        None => "Ingress".to_string(),
    };
    steps.push(format!(
        "{kind} {}: {}",
        route.ingress,
        format_rule(&route.host, path)
    ));

    let problems = desired.problems.get(&route.ingress).into_iter().flatten();
    steps.extend(problems.map(|problem| format!("  {problem}")));
    steps.extend(gateway_problems);

    // The URL does not show whether the client has a certificate.
    match matched.answer(&desired.table, request) {
        Some(Answer {
            reason: Reason::ClientCertificate(_),
            ..
        }) if request.scheme == Scheme::Https => {
            let source = match route.gateway {
                Some(_) => "spec.tls.frontend of the Gateway".to_string(),
                None => format!("Secret {}", settings.client_auth.secret),
            };
            steps.push(format!(
                "requests a client certificate signed by the CA in {source}"
            ));
            if let Some(answer) = &matched.snippet_response {
                return Err(Answer::clone(answer));
            }
        }
        Some(answer) => return Err(answer),
        None => {}
    }

    trace_access_checks(matched, request, has_client, steps)?;

    let weighted_backends = route.gateway.as_ref().map_or(&[][..], |entry| entry.backends());
    if weighted_backends.len() > 1 {
        for weighted in weighted_backends {
            steps.push(match &weighted.backend {
                Ok(backend) => format!("weight {}: {backend}", weighted.weight),
                Err(reason) => format!("weight {}: responds 500: {reason}", weighted.weight),
            });
        }
    }

    for canary in &route.canaries {
        steps.push(format!("canary {}: {}", canary.ingress, canary.backend));
    }
    for mirror in &route.mirrors {
        steps.push(format!("mirrored to {}", mirror.destination));
    }

    // A random value of 1 exceeds every canary weight, so it selects the main backend.
    let selected = matched.backend(request, 1.0)?;
    for mirror in selected.share.iter().flat_map(|share| &share.mirrors) {
        steps.push(format!("mirrored to {}", mirror.destination));
    }

    let endpoints = match &selected.backend.endpoints {
        Ok(Endpoints::Addresses(addresses)) => addresses
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", "),
        Ok(Endpoints::Name { host, port }) => format!("{host}:{port}"),
        Err(reason) => reason.to_string(),
    };
    steps.push(format!("Service {}: {endpoints}", selected.backend));

    let forwarded = matched.uri(request);
    if forwarded != request.uri {
        steps.push(format!("forwarded as {forwarded}"));
    }
    Ok(selected.backend)
}

/// Shows the access checks, or rejects a client that does not pass them.
fn trace_access_checks(
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    has_client: bool,
    steps: &mut Vec<String>,
) -> Result<(), Answer> {
    let route = matched.route;
    let settings = &route.settings;
    let mut checks = 0;
    if !route.access.is_empty() {
        checks += 1;
    }

    if has_client && !settings.satisfy_any {
        if let Some(answer) = matched.refuse_source(request.client) {
            return Err(answer);
        }
    } else if !route.access.is_empty() {
        steps.push(route.access.to_string());
    }

    if route.users.is_some() {
        checks += 1;
        steps.push(format!(
            "requires a user and password from Secret {}",
            settings.basic_auth.secret
        ));
    }

    if let Some(service) = &route.auth_service {
        checks += 1;
        steps.push(format!("authorizes the client with {}", service.url));
    }

    if let Some(authorizer) = &route.access.authorizer {
        let service = &authorizer.backend;
        if let Err(reason) = &service.endpoints {
            let reason = Reason::ExternalAuth(format!("Service {service}: {reason}"));
            return Err(Answer::new(StatusCode::INTERNAL_SERVER_ERROR, reason));
        }
        steps.push(format!("authorizes the client with Service {service}"));
    }

    if settings.satisfy_any && checks > 1 {
        steps.push("any one of these checks is sufficient".to_string());
    }

    Ok(())
}

/// Shows the endpoints that NetworkPolicies deny.
fn check_network_policies(
    backend: &Backend,
    denied: &dyn Fn(SocketAddr) -> Option<String>,
    steps: &mut Vec<String>,
) -> Result<(), Answer> {
    let Ok(Endpoints::Addresses(addresses)) = &backend.endpoints else {
        return Ok(());
    };

    let reasons: Vec<String> = addresses
        .iter()
        .filter_map(|address| denied(*address).map(|reason| format!("{address}: {reason}")))
        .collect();
    let all_denied = reasons.len() == addresses.len();
    steps.extend(reasons);

    if all_denied {
        let reason = Reason::Unavailable(Unavailable::Denied);
        return Err(Answer::new(StatusCode::SERVICE_UNAVAILABLE, reason));
    }
    Ok(())
}

/// Why svcnet does not serve the Ingresses of a class where the request has arrived.
fn unserved_class(view: &View, class: &ClassName) -> String {
    if let Some(name) = view.entrance(class) {
        return format!("it is served only at the {}", entrance::describe(view, name));
    }
    if view.serves(class) {
        return "it is served only at the default entrance".to_string();
    }

    if let Some(reason) = view.withheld(class).or_else(|| missing_class(view, class)) {
        return reason;
    }
    match class {
        ClassName::Spec(name) | ClassName::Annotation(name) => {
            match view.classes.get(&ObjectKey::new("", name)) {
                Some(class) => format!(
                    "its class {name} belongs to another controller, {}",
                    class.controller
                ),
                None => format!("its class {name} belongs to another controller"),
            }
        }
        ClassName::Default => "the default class belongs to another controller".to_string(),
    }
}

/// Why no route matches, with similar hosts and paths.
fn describe_no_match(view: &View, table: &Table, request: &Request<'_>, answer: &Answer) -> String {
    let host = request.host_name();
    match &answer.reason {
        Reason::UnknownHost if request.entrance != EntryPoint::Ingress => {
            gateway::status::unattached_reason(view, &host).unwrap_or_else(|| {
                format!(
                    "the Gateway at this address has no route for {host}{}",
                    request.path()
                )
            })
        }

        Reason::UnknownHost => {
            let other = view
                .ingresses
                .iter()
                .find(|(_, ingress)| ingress.rules.iter().any(|rule| rule.host == host));
            if let Some((key, ingress)) = other {
                return format!(
                    "Ingress {key} matches the host, but {}",
                    unserved_class(view, &ingress.class)
                );
            }

            if let Some(reason) = gateway::status::unattached_reason(view, &host) {
                return reason;
            }

            if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
                let effect = match request.scheme {
                    Scheme::Https => {
                        "a client that connects by address sends no SNI, so it gets the default certificate even with a Host header"
                    }
                    Scheme::Http => "rules match the name in the Host header",
                };
                return format!("no Ingress matches the host {host}; {effect}");
            }

            let mut wildcards = host
                .match_indices('.')
                .skip(1)
                .map(|(at, _)| format!("*{}", &host[at..]));
            if let Some(name) = wildcards.find(|name| table.names.get(name).is_some()) {
                return format!(
                    "no Ingress matches the host {host}; the wildcard of {name} matches only one label"
                );
            }

            match similar_host(table, &host) {
                Some(name) => format!("no Ingress matches the host {host}; similar: {name}"),
                None => format!("no Ingress matches the host {host}"),
            }
        }

        Reason::UnknownPath => {
            let paths = match table.name(&host) {
                Some(Name::Serves(host)) => host
                    .routes
                    .iter()
                    .map(|route| describe_path(route, request))
                    .collect(),
                Some(Name::AliasOf(_) | Name::RedirectsTo(_)) | None => Vec::new(),
            };
            format!("the host has only the paths {}", paths.join(", "))
        }
        reason => reason.to_string(),
    }
}

/// The path of a rule, and why it does not match a request that resembles it.
fn describe_path(route: &Route, request: &Request<'_>) -> String {
    let path = &route.path;
    let prefix = path.trim_end_matches('/');
    let is_prefix = request.path().starts_with(prefix);
    match route.matcher {
        PathMatch::Exact(_) if is_prefix => format!("{path} (pathType Exact matches no other path)"),
        PathMatch::Prefix(_) if is_prefix => format!("{path} (pathType Prefix matches whole segments)"),
        _ if !is_prefix && request.path().to_lowercase().starts_with(&prefix.to_lowercase()) => {
            format!("{path} (paths are case-sensitive)")
        }
        _ if route.settings.rewrite_target.is_some() => {
            format!("{path} (rewrite-target does not add the prefix to the application's own links)")
        }
        _ => path.clone(),
    }
}

fn similar_host<'t>(table: &'t Table, host: &str) -> Option<&'t str> {
    let (distance, name) = table
        .names
        .iter()
        .map(|(name, _)| name)
        .chain(table.gateway.hostnames().map(String::as_str))
        .filter(|name| !name.is_empty())
        .map(|name| (strsim::levenshtein(name, host), name))
        .min()?;
    (distance <= 1 + host.len() / 4).then_some(name)
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}
