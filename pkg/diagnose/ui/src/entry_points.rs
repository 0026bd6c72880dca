//! Collects the external entry points of each Service: hosts and paths, LoadBalancer addresses,
//! external addresses and node ports.
//!
//! Ingresses and routes are shown as written, regardless of which controller serves them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1 as networking;
use kube::api::DynamicObject;
use serde::{Serialize, Serializer};
use svcnet_ingress::gateway_view::rule::{Match, Rule};
use svcnet_ingress::gateway_view::{self, Listener, Object, Parent, RouteKind, listener_set};
use svcnet_ingress::settings::Canary;
use svcnet_ingress::view::{BackendRef, Class, Ingress, PortRef, View};
use svcnet_model::read::gateway::Status;
use svcnet_model::read::{node, service};
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_why::Cluster;
use svcnet_why::cluster::published_addresses;

use crate::services::port_text;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct EntryPoint {
    /// A stable identifier that is unique within the Service.
    pub(crate) id: String,
    pub(crate) kind: EntryKind,
    pub(crate) label: String,
    /// Which clients use the entry point, or which node announces it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) note: String,
    /// The Ingress or route.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) origin: String,
    /// Where clients reach a route: the addresses in the status of its Ingress or Gateway.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) addresses: Vec<String>,
    /// The target to pass to `svcnet why`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<String>,
    /// The key in [`ServiceTraffic::entry_points`](crate::traffic::ServiceTraffic).
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) counter: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
}

/// The protocol of a route, or the kind of an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum EntryKind {
    #[default]
    Http,
    Https,
    Tls,
    Tcp,
    Udp,
    LoadBalancer,
    ExternalIp,
    NodePort,
}

/// The objects that route requests.
#[derive(Default)]
pub(crate) struct Routing {
    pub(crate) ingresses: Vec<Arc<networking::Ingress>>,
    pub(crate) classes: Vec<Arc<networking::IngressClass>>,
    pub(crate) gateways: Vec<Arc<DynamicObject>>,
    pub(crate) routes: Vec<(RouteKind, Arc<DynamicObject>)>,
    pub(crate) listener_sets: Vec<Arc<DynamicObject>>,
}

/// The objects that routes attach to.
struct Parents {
    gateways: HashMap<ObjectKey, gateway_view::Gateway>,
    sets: HashMap<ObjectKey, listener_set::ListenerSet>,
}

/// A host under which a route is served.
struct Attachment<'a> {
    /// `None` if the route matches no listener.
    listener: Option<&'a Listener>,
    host: String,
    /// The addresses of the listener's Gateway.
    addresses: &'a [String],
}

/// An address of a Service that is reachable from outside the cluster.
struct ExternalAddress<'a> {
    kind: EntryKind,
    ip: IpAddr,
    /// The node that receives its traffic, if known.
    node: Option<&'a String>,
}

#[derive(Clone, Copy)]
enum Scheme {
    Http,
    Https,
}

struct Builder<'a> {
    services: HashMap<ObjectKey, &'a Service>,
    /// A view with only the IngressClasses.
    classes: View,
    entry_points: BTreeMap<String, Vec<EntryPoint>>,
}

/// Collects the entry points, by Service.
pub(crate) fn entry_points(cluster: &Cluster, routing: &Routing) -> BTreeMap<String, Vec<EntryPoint>> {
    let mut builder = Builder {
        services: cluster
            .services
            .iter()
            .map(|service| (ObjectKey::of(&service.metadata), &**service))
            .collect(),
        classes: View::default(),
        entry_points: BTreeMap::new(),
    };

    for class in &routing.classes {
        let key = ObjectKey::of(&class.metadata);
        builder.classes.classes.set(key, Some(Class::of(class)));
    }
    for ingress in &routing.ingresses {
        builder.add_ingress(&ObjectKey::of(&ingress.metadata), &Ingress::of(ingress));
    }

    let parents = Parents::of(routing);
    for (kind, route) in &routing.routes {
        builder.add_route(*kind, route, &parents);
    }

    let ready_node = cluster
        .nodes
        .iter()
        .find(|node| node::is_ready(node))
        .and_then(|node| node.metadata.name.as_deref());
    for service in &cluster.services {
        builder.add_addresses(cluster, service, ready_node);
    }

    builder.entry_points
}

impl EntryKind {
    /// The tag that the dashboard shows.
    fn as_str(self) -> &'static str {
        match self {
            Self::Http => "HTTP",
            Self::Https => "HTTPS",
            Self::Tls => "TLS",
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::LoadBalancer => "LB",
            Self::ExternalIp => "IP",
            Self::NodePort => "NODE",
        }
    }
}

impl Serialize for EntryKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl Parents {
    fn of(routing: &Routing) -> Self {
        let mut gateways = HashMap::new();
        for object in &routing.gateways {
            gateways.insert(
                ObjectKey::of(&object.metadata),
                Object::gateway(object, false).spec,
            );
        }

        let mut sets = HashMap::new();
        for object in &routing.listener_sets {
            sets.insert(
                ObjectKey::of(&object.metadata),
                Object::listener_set(object, false).spec,
            );
        }

        Self { gateways, sets }
    }

    /// The listeners of a Gateway or ListenerSet that a reference selects, each with the addresses of the
    /// Gateway.
    fn listeners(&self, parent: &Parent, kind: RouteKind) -> Vec<(&Listener, &[String])> {
        let set = parent.set.as_ref().and_then(|key| self.sets.get(key));
        let gateway = set
            .map_or(parent.gateway.as_ref(), |set| set.gateway.as_ref())
            .and_then(|key| self.gateways.get(key));
        let addresses = gateway.map_or(&[][..], gateway_view::Gateway::current_addresses);

        let listeners = match (set, gateway) {
            (Some(set), _) => &set.listeners,
            (None, Some(gateway)) => &gateway.listeners,
            (None, None) => return Vec::new(),
        };
        listeners
            .iter()
            .filter(|listener| {
                (parent.section.is_empty() || parent.section == listener.name)
                    && parent.port.is_none_or(|port| port == listener.port)
                    && listener.route_kinds().contains(&kind)
            })
            .map(|listener| (listener, addresses))
            .collect()
    }
}

impl Builder<'_> {
    fn add(&mut self, service: &ObjectKey, mut entry_point: EntryPoint) {
        entry_point.id = format!(
            "{} {} {}",
            entry_point.kind.as_str(),
            entry_point.label,
            entry_point.origin
        );

        let entries = self.entry_points.entry(service.to_string()).or_default();
        match entries.iter_mut().find(|existing| existing.id == entry_point.id) {
            // A route may have several matches for one path.
            Some(existing) if !existing.note.contains(&entry_point.note) => {
                existing.note += &format!("; {}", entry_point.note)
            }
            Some(_) => {}
            None => entries.push(entry_point),
        }
    }

    /// Why a port of a Service cannot be a backend.
    fn backend_error(&self, key: &ObjectKey, port: &PortRef) -> Option<String> {
        let Some(service) = self.services.get(key) else {
            return Some(format!("the Service {key} does not exist"));
        };

        let has_port = service::ports(service).any(|service_port| match port {
            PortRef::Name(name) => service_port.name == name,
            PortRef::Number(number) => i32::from(service_port.number) == *number,
        });
        if has_port || service::external_name(service).is_some() {
            return None;
        }
        Some(format!("the Service {key} has no port {port}"))
    }

    fn add_ingress(&mut self, key: &ObjectKey, ingress: &Ingress) {
        for rule in &ingress.rules {
            for path in &rule.paths {
                self.add_ingress_path(key, ingress, &rule.host, &path.path, &path.backend);
            }
            if let Some(backend) = &ingress.default_backend {
                self.add_ingress_path(key, ingress, &rule.host, "/", backend);
            }
        }

        if ingress.rules.is_empty()
            && let Some(backend) = &ingress.default_backend
        {
            self.add_ingress_path(key, ingress, "", "/", backend);
        }
    }

    fn add_ingress_path(
        &mut self,
        key: &ObjectKey,
        ingress: &Ingress,
        host: &str,
        path: &str,
        backend: &BackendRef,
    ) {
        let is_secure = ingress
            .tls
            .iter()
            .any(|tls| tls.hosts.is_empty() || tls.hosts.iter().any(|name| gateway_view::covers(name, host)));
        let scheme = if is_secure { Scheme::Https } else { Scheme::Http };
        let service = ObjectKey::new(&key.namespace, &backend.service);

        let entry_point = EntryPoint {
            note: self.ingress_note(ingress),
            origin: format!("Ingress {key}"),
            addresses: ingress.addresses.clone(),
            problem: self.backend_error(&service, &backend.port),
            ..http_entry_point(scheme, host, None, path)
        };
        self.add(&service, entry_point);
    }

    fn ingress_note(&self, ingress: &Ingress) -> String {
        let canary = canary_note(&ingress.annotations.settings.canary);
        match self.classes.entrance(&ingress.class) {
            Some(entrance) if canary.is_empty() => format!("entrance {entrance}"),
            Some(entrance) => format!("entrance {entrance}, {canary}"),
            None => canary,
        }
    }

    fn add_route(&mut self, kind: RouteKind, object: &DynamicObject, parents: &Parents) {
        let route = Object::route(kind, object, true);
        let origin = format!("{} {}", kind.name(), ObjectKey::of(&object.metadata));
        let references = &route.spec.parents;

        let mut attachments = Vec::new();
        for (listener, addresses) in references
            .iter()
            .flat_map(|parent| parents.listeners(parent, kind))
        {
            for host in common_hosts(&route.spec.hostnames, listener) {
                attachments.push(Attachment {
                    listener: Some(listener),
                    host,
                    addresses,
                });
            }
        }

        // A route without a listener is still shown: its status reports the problem.
        if attachments.is_empty()
            && references
                .iter()
                .any(|parent| parent.gateway.is_some() || parent.set.is_some())
        {
            attachments.push(Attachment {
                listener: None,
                host: route.spec.hostnames.first().cloned().unwrap_or_default(),
                addresses: &[],
            });
        }

        let rejection = rejection_message(Status::new(&route.status));
        for Attachment {
            listener,
            host,
            addresses,
        } in &attachments
        {
            for rule in &route.spec.rules {
                let mut matches: Vec<Option<&Match>> = rule.matches.iter().map(Some).collect();
                if matches.is_empty() {
                    matches.push(None);
                }

                for matched in matches {
                    let entry_point = EntryPoint {
                        origin: origin.clone(),
                        addresses: addresses.to_vec(),
                        problem: rejection.clone(),
                        ..route_entry_point(kind, *listener, host, matched)
                    };
                    self.add_backends(rule, &entry_point);
                }
            }
        }
    }

    fn add_backends(&mut self, rule: &Rule, entry_point: &EntryPoint) {
        let total: f64 = rule
            .backends
            .iter()
            .map(|backend| f64::from(backend.weight))
            .sum();

        for backend in &rule.backends {
            let Ok(service) = &backend.service else { continue };
            let mut entry_point = entry_point.clone();

            if rule.backends.len() > 1 {
                let share = 100.0 * f64::from(backend.weight) / total.max(1.0);
                entry_point.note = format!("{share:.0}% {}", entry_point.note).trim_end().to_string();
            }

            let missing = self.backend_error(service, &PortRef::Number(backend.port));
            entry_point.problem = missing.or(entry_point.problem);
            self.add(service, entry_point);
        }
    }

    fn add_addresses(&mut self, cluster: &Cluster, service: &Service, ready_node: Option<&str>) {
        let key = ObjectKey::of(&service.metadata);
        let announcer = cluster.announcers.get(&key.to_string());
        let announced = published_addresses(service).map(|ip| {
            let owner = cluster.node_at(ip).and_then(|node| node.metadata.name.as_ref());
            ExternalAddress {
                kind: EntryKind::LoadBalancer,
                ip,
                node: announcer.or(owner),
            }
        });

        let external = service::external_ips(service).map(|ip| ExternalAddress {
            kind: EntryKind::ExternalIp,
            ip,
            node: None,
        });
        let addresses: Vec<ExternalAddress<'_>> = announced.chain(external).collect();

        for port in service::ports(service) {
            for ExternalAddress { kind, ip, node } in &addresses {
                let label = address_label(Some(*ip), port.number, port.protocol);
                let entry_point = EntryPoint {
                    kind: *kind,
                    note: node.map(|node| format!("via {node}")).unwrap_or_default(),
                    target: Some(label.clone()),
                    counter: label.clone(),
                    label,
                    ..EntryPoint::default()
                };
                self.add(&key, entry_point);
            }
        }

        for port in service::ports(service) {
            let Some(number) = port.node_port else {
                continue;
            };

            let label = address_label(None, number, port.protocol);
            let entry_point = EntryPoint {
                kind: EntryKind::NodePort,
                target: ready_node.map(|node| format!("{node}:{}", port_text(number, port.protocol))),
                counter: label.clone(),
                label,
                ..EntryPoint::default()
            };
            self.add(&key, entry_point);
        }
    }
}

/// Formats an address and port. Without an address, the port is a node port.
pub(crate) fn address_label(ip: Option<IpAddr>, port: u16, protocol: Protocol) -> String {
    let port = port_text(port, protocol);
    match ip {
        Some(IpAddr::V4(ip)) => format!("{ip}:{port}"),
        Some(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
        None => format!("any node :{port}"),
    }
}

/// The key under which the ingress counts the requests of a rule.
pub(crate) fn counter_key(host: &str, path: &str) -> String {
    format!("{host}{}", if path.is_empty() { "/" } else { path })
}

impl Scheme {
    fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }

    fn kind(self) -> EntryKind {
        match self {
            Self::Http => EntryKind::Http,
            Self::Https => EntryKind::Https,
        }
    }

    fn default_port(self) -> i64 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

fn http_entry_point(scheme: Scheme, host: &str, port: Option<i64>, path: &str) -> EntryPoint {
    let port = match port {
        Some(port) if port != scheme.default_port() => format!(":{port}"),
        _ => String::new(),
    };
    let (display_host, example) = match host {
        "" => ("*", "any.invalid".to_string()),
        host => (host, host.replace('*', "any")),
    };

    // For a regular expression, use its literal prefix.
    let literal: String = path
        .chars()
        .take_while(|c| c.is_ascii_alphanumeric() || "/-_.~%".contains(*c))
        .collect();

    EntryPoint {
        kind: scheme.kind(),
        label: counter_key(&format!("{display_host}{port}"), path),
        target: Some(format!("{}://{example}{port}{literal}", scheme.name())),
        counter: counter_key(host, path),
        ..EntryPoint::default()
    }
}

fn stream_entry_point(kind: EntryKind, host: &str, port: Option<i64>) -> EntryPoint {
    let host = if host.is_empty() { "*" } else { host };
    EntryPoint {
        kind,
        label: format!("{host}:{}", port.unwrap_or_default()),
        ..EntryPoint::default()
    }
}

fn route_entry_point(
    kind: RouteKind,
    listener: Option<&Listener>,
    host: &str,
    matched: Option<&Match>,
) -> EntryPoint {
    let port = listener.map(|listener| listener.port);
    match kind {
        RouteKind::Tls => stream_entry_point(EntryKind::Tls, host, port),
        RouteKind::Tcp => stream_entry_point(EntryKind::Tcp, host, port),
        RouteKind::Udp => stream_entry_point(EntryKind::Udp, host, port),
        RouteKind::Http | RouteKind::Grpc => {
            let scheme = match listener {
                Some(listener) if listener.protocol == gateway_view::Protocol::Https => Scheme::Https,
                _ => Scheme::Http,
            };
            EntryPoint {
                note: matched.map(conditions).unwrap_or_default(),
                ..http_entry_point(scheme, host, port, matched.map_or("/", |matched| &matched.path))
            }
        }
    }
}

/// Describes the conditions of a match. Header and parameter values are omitted, because they may be
/// passwords.
fn conditions(matched: &Match) -> String {
    let mut conditions = Vec::new();
    if let Some(method) = &matched.method {
        conditions.push(method.to_string());
    }
    conditions.extend(matched.headers.iter().map(|(name, _)| format!("header {name}")));
    conditions.extend(matched.query.iter().map(|(name, _)| format!("?{name}")));
    conditions.join(", ")
}

fn canary_note(canary: &Canary) -> String {
    if !canary.enabled {
        return String::new();
    }

    let mut criteria = Vec::new();
    if let Some(name) = &canary.header {
        criteria.push(format!("header {name}"));
    }
    if let Some(name) = &canary.cookie {
        criteria.push(format!("cookie {name}"));
    }
    if canary.weight > 0 {
        let share = 100.0 * f64::from(canary.weight) / f64::from(canary.weight_total.unwrap_or(100).max(1));
        criteria.push(format!("{share:.0}%"));
    }

    format!("canary {}", criteria.join(", "))
}

/// The hosts of a route that a listener serves. A route without hostnames inherits the listener's.
fn common_hosts(route_hostnames: &[String], listener: &Listener) -> Vec<String> {
    if route_hostnames.is_empty() {
        return vec![listener.hostname.clone()];
    }
    route_hostnames
        .iter()
        .filter_map(|host| intersect_hostnames(host, &listener.hostname))
        .collect()
}

/// The host that a route and its listener have in common.
fn intersect_hostnames(route_hostname: &str, listener_hostname: &str) -> Option<String> {
    if gateway_view::covers(listener_hostname, route_hostname) {
        Some(route_hostname.to_string())
    } else if gateway_view::covers(route_hostname, listener_hostname) {
        Some(listener_hostname.to_string())
    } else {
        None
    }
}

/// Why a Gateway has not accepted a route, according to its controller.
fn rejection_message(status: Status<'_>) -> Option<String> {
    let condition = status
        .parents()
        .find_map(|parent| parent.conditions().find_false("Accepted"))?;
    Some(condition.message().to_string())
}

#[cfg(test)]
#[path = "entry_points_tests.rs"]
mod tests;
