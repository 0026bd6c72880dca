//! The names that objects request, and their addresses.

mod gateway;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Namespace, ObjectReference, Service};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use rpds::RedBlackTreeMapSync;
use svcnet_model::acme;
use svcnet_model::read::{ingress, service};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::GROUP_GATEWAY;
use svcnet_runtime::controller::{Events, changes};
use svcnet_runtime::{Change, Index, Informers, ResourceName, Scope, Update};

use self::gateway::{Gateway, ListenerSet, Parents, Route};
use crate::claims::{Claimant, Kind};

/// Annotations of a Service with its names, comma-separated. Only the first one that it has counts.
/// external-dns dropped `alpha` from its prefix in version 0.22.
const ANNOTATIONS_HOSTNAME: [&str; 3] = [
    "svcnet.io/hostname",
    "external-dns.alpha.kubernetes.io/hostname",
    "external-dns.kubernetes.io/hostname",
];
const ANNOTATION_ALIASES: &str = "nginx.ingress.kubernetes.io/server-alias";
const ANNOTATION_WWW: &str = "nginx.ingress.kubernetes.io/from-to-www-redirect";
/// The maximum number of addresses per name. More would not fit into one packet.
const ADDRESSES_MAX: usize = 32;
/// The maximum number of names per object, which bounds the work. The ConfigMap cannot store more anyway.
const NAMES_MAX: usize = 12_000;
pub(crate) const ROUTES: [(Kind, &str); 3] = [
    (Kind::HttpRoute, "httproutes"),
    (Kind::GrpcRoute, "grpcroutes"),
    (Kind::TlsRoute, "tlsroutes"),
];

pub(crate) type Requests = RedBlackTreeMapSync<Claimant, Request>;

/// What one object requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    uid: Option<String>,
    /// The creation time, in seconds since the epoch.
    created: i64,
    /// The addresses of each name. Names are lowercase, have no trailing dot, and may start with `*`. A name
    /// without addresses is claimed, but not published.
    pub(crate) names: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The names in a route's spec and in the listeners that it refers to. Claims to them are kept while no
    /// Gateway accepts the route, because another tenant may be able to cause that.
    referenced_hosts: BTreeSet<String>,
    /// The names that a route has from a listener, each with the creation time of the listener's object.
    inherited: BTreeMap<String, i64>,
    /// The names for which the object requests a certificate.
    pub(crate) certificate_hosts: BTreeSet<String>,
    /// The Gateways whose own listeners serve a route.
    pub(crate) gateways: BTreeSet<ObjectKey>,
}

pub(crate) enum Event {
    Namespace(Change<Namespace>),
    Service(Change<Service>),
    Ingress(Change<Ingress>),
    Gateway(Change<DynamicObject>),
    ListenerSet(Change<DynamicObject>),
    /// An index into [`ROUTES`].
    Route(usize, Change<DynamicObject>),
}

#[derive(Debug, Default)]
pub(crate) struct View {
    /// The labels of each namespace.
    namespaces: Index<BTreeMap<String, String>>,
    services: Index<Request>,
    ingresses: Index<Request>,
    gateways: Index<Gateway>,
    listener_sets: Index<ListenerSet>,
    routes: [Index<Route>; ROUTES.len()],
    /// The requests as of the last [`Self::refresh`].
    pub(crate) requests: Requests,
    /// The objects whose requests may differ from those.
    stale: BTreeSet<Claimant>,
    /// Whether a Gateway or ListenerSet has changed, on which any route may depend.
    has_changed_parent: bool,
}

pub(crate) fn subscribe(informers: &Informers) -> Events<Event> {
    let mut events = Events::from_iter([
        changes(informers, Scope::default(), Event::Namespace),
        changes(informers, Scope::default(), Event::Service),
        changes(informers, Scope::default(), Event::Ingress),
        changes(
            informers,
            gateway_scope(Kind::Gateway, "gateways"),
            Event::Gateway,
        ),
        changes(
            informers,
            gateway_scope(Kind::ListenerSet, "listenersets"),
            Event::ListenerSet,
        ),
    ]);

    for (index, (kind, plural)) in ROUTES.into_iter().enumerate() {
        events.push(changes(informers, gateway_scope(kind, plural), move |change| {
            Event::Route(index, change)
        }));
    }

    events
}

fn gateway_scope(kind: Kind, plural: &'static str) -> Scope {
    Scope {
        resource: Some(ResourceName {
            group: GROUP_GATEWAY,
            version: "v1",
            kind: kind.name(),
            plural,
        }),
        ..Scope::default()
    }
}

impl View {
    pub(crate) fn is_synced(&self) -> bool {
        self.namespaces.is_synced()
            && self.services.is_synced()
            && self.ingresses.is_synced()
            && self.gateways.is_synced()
            && self.listener_sets.is_synced()
            && self.routes.iter().all(Index::is_synced)
    }

    /// Returns whether the requests may have changed.
    pub(crate) fn observe(&mut self, event: Event) -> bool {
        match event {
            Event::Namespace(change) => {
                let updates = self
                    .namespaces
                    .take(change, |namespace| namespace.metadata.labels.clone());
                for update in &updates {
                    self.mark_routes_in(&update.key.name);
                }
                !updates.is_empty()
            }
            Event::Service(change) => {
                let updates = self.services.take(change, Request::of_service);
                self.mark(Kind::Service, updates)
            }
            Event::Ingress(change) => {
                let updates = self.ingresses.take(change, Request::of_ingress);
                self.mark(Kind::Ingress, updates)
            }
            Event::Gateway(change) => {
                let updates = self.gateways.take(change, |gateway| Some(Gateway::of(gateway)));
                self.mark(Kind::Gateway, updates)
            }
            Event::ListenerSet(change) => {
                let updates = self.listener_sets.take(change, ListenerSet::of);
                self.mark(Kind::ListenerSet, updates)
            }
            Event::Route(index, change) => {
                let (kind, _) = ROUTES[index];
                let updates = self.routes[index].take(change, Route::of);
                self.mark(kind, updates)
            }
        }
    }

    /// Marks the updated objects as stale, and returns whether there are any.
    fn mark<V>(&mut self, kind: Kind, updates: Vec<Update<V>>) -> bool {
        let is_changed = !updates.is_empty();
        self.has_changed_parent |= is_changed && matches!(kind, Kind::Gateway | Kind::ListenerSet);
        self.stale
            .extend(updates.into_iter().map(|update| Claimant::new(kind, update.key)));
        is_changed
    }

    fn mark_routes_in(&mut self, namespace: &str) {
        for (kind, _) in ROUTES {
            let routes = self
                .requests
                .range(Claimant::new(kind, ObjectKey::new(namespace, ""))..)
                .map(|(route, _)| route)
                .take_while(|route| route.kind == kind && route.key.namespace == namespace);
            self.stale.extend(routes.cloned());
        }
    }

    /// Whether the object exists, but cannot be decoded. Gateway API objects are untyped, so they always
    /// decode.
    pub(crate) fn is_unknown(&self, claimant: &Claimant) -> bool {
        match claimant.kind {
            Kind::Service => self.services.is_unknown(&claimant.key),
            Kind::Ingress => self.ingresses.is_unknown(&claimant.key),
            Kind::Gateway | Kind::ListenerSet | Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => false,
        }
    }

    /// Updates the stale requests, and returns the objects whose requests have changed.
    pub(crate) fn refresh(&mut self) -> BTreeSet<Claimant> {
        let mut changed = std::mem::take(&mut self.stale);
        if std::mem::take(&mut self.has_changed_parent) {
            changed.extend(self.requests.keys().cloned());
        }

        changed.retain(|claimant| {
            match self.request(claimant) {
                Some(request) if self.requests.get(claimant) == Some(&request) => return false,
                Some(request) => self.requests.insert_mut(claimant.clone(), request),
                // An undecodable object has claims, but no request.
                None => _ = self.requests.remove_mut(claimant),
            }
            true
        });
        changed
    }

    fn request(&self, claimant: &Claimant) -> Option<Request> {
        let key = &claimant.key;
        match claimant.kind {
            Kind::Service => self.services.get(key).cloned(),
            Kind::Ingress => self.ingresses.get(key).cloned(),
            Kind::Gateway => Some(self.gateways.get(key)?.request.clone()),
            Kind::ListenerSet => Some(self.listener_sets.get(key)?.request(&self.gateways)),
            Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {
                let index = ROUTES.iter().position(|(kind, _)| *kind == claimant.kind)?;
                let labels = self.namespaces.get(&ObjectKey::new("", &key.namespace));
                let parents = Parents {
                    gateways: &self.gateways,
                    listener_sets: &self.listener_sets,
                };
                Some(self.routes[index].get(key)?.request(claimant, labels, parents))
            }
        }
    }
}

impl Request {
    /// The requested names with their addresses.
    pub fn names(&self) -> impl Iterator<Item = (&str, &BTreeSet<IpAddr>)> {
        self.names
            .iter()
            .map(|(name, addresses)| (name.as_str(), addresses))
    }

    /// The object, for an Event.
    pub fn reference(&self, claimant: &Claimant) -> ObjectReference {
        let api_version = match claimant.kind {
            Kind::Service => "v1".to_string(),
            Kind::Ingress => "networking.k8s.io/v1".to_string(),
            Kind::Gateway | Kind::ListenerSet | Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {
                format!("{GROUP_GATEWAY}/v1")
            }
        };

        ObjectReference {
            api_version: Some(api_version),
            kind: Some(claimant.kind.name().to_string()),
            namespace: Some(claimant.key.namespace.clone()),
            name: Some(claimant.key.name.clone()),
            uid: self.uid.clone(),
            ..ObjectReference::default()
        }
    }

    /// The earliest time at which the object can have requested a name. A route never precedes the listener
    /// from which it has the name.
    pub(crate) fn requested_since(&self, name: &str) -> i64 {
        self.inherited
            .get(name)
            .map_or(self.created, |created| self.created.max(*created))
    }

    /// Whether the object keeps an existing claim to the name.
    pub(crate) fn retains_claim(&self, name: &str) -> bool {
        self.names.contains_key(name) || self.referenced_hosts.contains(name)
    }

    /// The names for which [`Self::retains_claim`] is true.
    pub(crate) fn retained_names(&self) -> impl Iterator<Item = &String> {
        self.names.keys().chain(&self.referenced_hosts)
    }

    fn new(meta: &ObjectMeta) -> Self {
        Self {
            uid: meta.uid.clone(),
            created: meta
                .creation_timestamp
                .as_ref()
                .map_or(0, |time| time.0.as_second()),
            names: BTreeMap::new(),
            referenced_hosts: BTreeSet::new(),
            inherited: BTreeMap::new(),
            certificate_hosts: BTreeSet::new(),
            gateways: BTreeSet::new(),
        }
    }

    /// Adds a name with its addresses. Ignores invalid host names.
    fn add(&mut self, host: &str, addresses: &[IpAddr]) {
        let name = host.trim().trim_end_matches('.').to_ascii_lowercase();
        if self.names.len() < NAMES_MAX && is_host(name.strip_prefix("*.").unwrap_or(&name)) {
            let known = self.names.entry(name).or_default();
            let capacity = ADDRESSES_MAX - known.len();
            known.extend(addresses.iter().take(capacity));
        }
    }

    fn of_service(object: &Service) -> Option<Self> {
        let hosts = ANNOTATIONS_HOSTNAME
            .iter()
            .find_map(|name| annotation(&object.metadata, name))?;
        if !service::is_load_balancer(object) {
            return None;
        }

        let addresses = parse_addresses(
            service::load_balancer_ingress(object)
                .iter()
                .filter_map(|ingress| ingress.ip.as_deref()),
        );
        let mut request = Self::new(&object.metadata);
        for host in hosts.split(',') {
            request.add(host, &addresses);
        }

        Some(request)
    }

    fn of_ingress(object: &Ingress) -> Option<Self> {
        object.spec.as_ref()?;
        let entries = ingress::load_balancer_ingress(object);
        let addresses = parse_addresses(entries.iter().filter_map(|entry| entry.ip.as_deref()));

        let mut request = Self::new(&object.metadata);
        for host in ingress::hosts(object) {
            request.add(host, &addresses);
            if annotation(&object.metadata, ANNOTATION_WWW) == Some("true") {
                let redirected = host
                    .strip_prefix("www.")
                    .map_or_else(|| format!("www.{host}"), str::to_string);
                request.add(&redirected, &[]);
            }
        }

        let aliases = annotation(&object.metadata, ANNOTATION_ALIASES).unwrap_or_default();
        for alias in aliases.split(',') {
            request.add(alias, &[]);
        }

        for host in ingress::tls(object).flat_map(|tls| tls.hosts) {
            request.add(host, &[]);
            if acme::is_requested(&object.metadata) {
                request.certificate_hosts.insert(host.to_ascii_lowercase());
            }
        }

        Some(request)
    }
}

fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

fn parse_addresses<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<IpAddr> {
    texts.filter_map(|text| text.parse().ok()).collect()
}

/// Whether the text is a DNS name without a wildcard or a trailing dot.
pub fn is_host(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
