//! The watched objects of the Gateway API, reduced to what affects routes and conditions.

pub mod gateway_tls;
pub mod listener_set;
pub mod rule;
pub mod tls_policy;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_model::acme;
use svcnet_model::gateway::{CONTROLLER, GROUP, Reference};
use svcnet_model::read::gateway::{self as read, ObjectRef, ParentRef, TlsMode};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Index, ResourceName};

use self::gateway_tls::GatewayTls;
use self::listener_set::ListenerSet;
use self::rule::Rule;
use self::tls_policy::TlsPolicy;
use crate::routing::regex::budget;

pub use svcnet_model::read::gateway::Namespaces;

pub use crate::routing::gateway::{Protocol, RouteKind, backend_ref, cors, covers, redirect};

#[derive(Debug, Clone, Default)]
pub struct View {
    pub classes: Index<Object<String>>,
    pub gateways: Index<Object<Gateway>>,
    pub listener_sets: Index<Object<ListenerSet>>,
    /// The routes, indexed by the position of their kind in [`RouteKind::ALL`].
    pub routes: [Index<Object<Route>>; 5],
    /// `spec` of the ReferenceGrants.
    pub grants: Index<Value>,
    pub tls_policies: Index<Object<TlsPolicy>>,
    /// The labels of the namespaces.
    pub namespaces: Index<BTreeMap<String, String>>,
}

/// The fields that all kinds share, with a typed `spec`.
#[derive(Debug, Clone, PartialEq)]
pub struct Object<T> {
    /// The creation time. If two routes match the same request, the older one wins.
    pub created: Option<Timestamp>,
    pub generation: i64,
    pub spec: T,
    /// The status, in the process that writes statuses. It is null in all others, so that status changes do
    /// not affect them.
    pub status: Value,
    /// `metadata.resourceVersion`. Like `status`, it is kept only in the process that writes statuses.
    pub version: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Gateway {
    pub class: String,
    pub listeners: Vec<Listener>,
    /// The namespaces that may contain its ListenerSets; `None` if it accepts none.
    pub allowed_listeners: Option<Namespaces>,
    pub tls: GatewayTls,
    pub uid: String,
    /// `spec.addresses`
    pub addresses: Vec<String>,
    /// `spec.addresses` has a type other than `IPAddress`.
    pub has_unknown_address: bool,
    /// `status.addresses`
    assigned: Vec<String>,
    pub has_address: bool,
    /// `spec.infrastructure`, for the Service.
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// A field that must not be ignored, and that svcnet does not implement.
    pub unsupported: Option<&'static str>,
    /// Whether it has the annotation for ACME.
    pub(crate) requests_certificates: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Listener {
    pub name: String,
    /// The lowercase hostname; empty for any.
    pub hostname: String,
    pub port: i64,
    pub protocol: Protocol,
    /// The Secrets of `tls.certificateRefs`; `Err` is a reference to another kind.
    pub certificates: Vec<Result<ObjectKey, String>>,
    pub namespaces: Namespaces,
    /// `allowedRoutes.kinds`, with `None` for an unknown kind. An empty list allows all kinds that fit the
    /// protocol.
    pub kinds: Vec<Option<RouteKind>>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    /// The lowercase hostnames.
    pub hostnames: Vec<String>,
    pub parents: Vec<Parent>,
    pub rules: Vec<Rule>,
}

/// An entry of `parentRefs`.
#[derive(Debug, Clone, PartialEq)]
pub struct Parent {
    /// The reference as written, which the status must repeat.
    pub reference: Value,
    /// Both are `None` for another kind, such as the Services of a mesh.
    pub gateway: Option<ObjectKey>,
    pub set: Option<ObjectKey>,
    /// `sectionName`; empty for all listeners.
    pub section: String,
    pub port: Option<i64>,
}

const fn resource(version: &'static str, kind: &'static str, plural: &'static str) -> ResourceName {
    ResourceName {
        group: GROUP,
        version,
        kind,
        plural,
    }
}

/// The label on the objects generated for a Gateway, as in other implementations.
pub const LABEL_GATEWAY: &str = svcnet_model::ingress_names::LABEL_GATEWAY;
/// The name prefix of the Services of svcnet's Gateways.
pub const SERVICE_PREFIX: &str = svcnet_model::ingress_names::SERVICE_PREFIX;
pub const CLASSES: ResourceName = resource("v1", "GatewayClass", "gatewayclasses");
pub const GATEWAYS: ResourceName = resource("v1", "Gateway", "gateways");
pub const LISTENER_SETS: ResourceName = resource("v1", "ListenerSet", "listenersets");
/// The version that every release of the Gateway API serves.
pub const GRANTS: ResourceName = resource("v1beta1", "ReferenceGrant", "referencegrants");

pub const TLS_POLICIES: ResourceName = resource("v1", "BackendTLSPolicy", "backendtlspolicies");

impl RouteKind {
    pub const ALL: [Self; 5] = [Self::Http, Self::Grpc, Self::Tls, Self::Tcp, Self::Udp];

    pub fn resource(self) -> ResourceName {
        match self {
            Self::Http => resource("v1", "HTTPRoute", "httproutes"),
            Self::Grpc => resource("v1", "GRPCRoute", "grpcroutes"),
            Self::Tls => resource("v1", "TLSRoute", "tlsroutes"),
            Self::Tcp => resource("v1", "TCPRoute", "tcproutes"),
            Self::Udp => resource("v1", "UDPRoute", "udproutes"),
        }
    }

    pub fn name(self) -> &'static str {
        self.resource().kind
    }
}

impl View {
    /// The kinds that [`add`](Self::add) takes.
    pub fn resources() -> impl Iterator<Item = ResourceName> {
        let routes = RouteKind::ALL.into_iter().map(RouteKind::resource);
        [CLASSES, GATEWAYS, LISTENER_SETS, GRANTS, TLS_POLICIES]
            .into_iter()
            .chain(routes)
    }

    /// Adds an object that was listed, without its status.
    pub fn add(&mut self, resource: ResourceName, object: &DynamicObject) {
        let key = ObjectKey::of(&object.metadata);
        if let Some(kind) = RouteKind::ALL
            .into_iter()
            .find(|kind| kind.resource() == resource)
        {
            self.routes_mut(kind)
                .set(key, Some(Object::route(kind, object, false)));
        } else if resource == CLASSES {
            self.classes.set(key, Some(Object::class(object, false)));
        } else if resource == GATEWAYS {
            self.gateways.set(key, Some(Object::gateway(object, false)));
        } else if resource == LISTENER_SETS {
            self.listener_sets
                .set(key, Some(Object::listener_set(object, false)));
        } else if resource == TLS_POLICIES {
            self.tls_policies
                .set(key, Some(Object::tls_policy(object, false)));
        } else {
            self.grants.set(key, Some(grant(object)));
        }
    }

    /// The Gateways of svcnet's classes.
    pub fn own_gateways(&self) -> impl Iterator<Item = (&ObjectKey, &Object<Gateway>)> {
        self.gateways
            .iter()
            .filter(|(_, gateway)| self.serves(&gateway.spec.class))
    }

    pub fn serves(&self, class: &str) -> bool {
        self.classes
            .get(&ObjectKey::new("", class))
            .is_some_and(|class| class.spec == CONTROLLER)
    }

    pub fn routes(&self) -> impl Iterator<Item = (RouteKind, &ObjectKey, &Object<Route>)> {
        RouteKind::ALL
            .into_iter()
            .zip(&self.routes)
            .flat_map(|(kind, index)| index.iter().map(move |(key, route)| (kind, key, route)))
    }

    pub(crate) fn routes_of(&self, kind: RouteKind) -> &Index<Object<Route>> {
        &self.routes[kind as usize]
    }

    pub fn routes_mut(&mut self, kind: RouteKind) -> &mut Index<Object<Route>> {
        let [http, grpc, tls, tcp, udp] = &mut self.routes;
        match kind {
            RouteKind::Http => http,
            RouteKind::Grpc => grpc,
            RouteKind::Tls => tls,
            RouteKind::Tcp => tcp,
            RouteKind::Udp => udp,
        }
    }

    pub fn is_permitted(&self, reference: &Reference<'_>) -> bool {
        let grants = self
            .grants
            .iter()
            .map(|(key, spec)| (key.namespace.as_str(), spec));
        reference.is_permitted(grants)
    }

    /// Whether a namespace is among those that an object of the namespace `own_namespace` allows.
    pub(crate) fn includes(&self, allowed: &Namespaces, own_namespace: &str, namespace: &str) -> bool {
        match allowed {
            Namespaces::Same => namespace == own_namespace,
            Namespaces::All => true,
            Namespaces::Selected(selector) => {
                selector.matches_labels(self.namespaces.get(&ObjectKey::new("", namespace)))
            }
        }
    }

    /// The Secrets with certificates that Gateways and their ListenerSets may use.
    pub fn secrets_needed(&self) -> impl Iterator<Item = ObjectKey> {
        self.own_gateways().flat_map(move |(key, gateway)| {
            let listener_secrets = self
                .listeners(key, &gateway.spec)
                .flat_map(move |(set, listener)| {
                    listener
                        .certificates
                        .iter()
                        .flatten()
                        .filter(move |secret| self.listener_may_use(key, set, secret))
                });
            let backend_secrets = gateway.spec.tls.backend.iter().flatten();
            listener_secrets
                .chain(backend_secrets.filter(move |secret| self.may_use(key, secret)))
                .cloned()
        })
    }

    /// The ConfigMaps with the CAs for clients and backends.
    pub fn config_maps_needed(&self) -> impl Iterator<Item = ObjectKey> {
        let client_authorities = self.own_gateways().flat_map(move |(key, gateway)| {
            gateway
                .spec
                .tls
                .validations()
                .flat_map(|validation| validation.authorities.iter().flatten())
                .filter(move |name| self.may_refer(GATEWAYS, key, "ConfigMap", name))
                .cloned()
        });
        let backend_authorities = self
            .tls_policies
            .iter()
            .flat_map(|(key, policy)| policy.spec.config_maps(&key.namespace));
        client_authorities.chain(backend_authorities)
    }

    /// Whether a Gateway may use the certificate in a Secret.
    pub fn may_use(&self, gateway: &ObjectKey, secret: &ObjectKey) -> bool {
        self.may_refer(GATEWAYS, gateway, "Secret", secret)
    }

    /// Whether a listener may use a Secret. A ListenerSet does not inherit the grants of its Gateway.
    pub(crate) fn listener_may_use(
        &self,
        gateway: &ObjectKey,
        set: Option<&ObjectKey>,
        secret: &ObjectKey,
    ) -> bool {
        match set {
            Some(set) => self.may_refer(LISTENER_SETS, set, "Secret", secret),
            None => self.may_use(gateway, secret),
        }
    }

    pub(crate) fn may_refer(
        &self,
        resource: ResourceName,
        from: &ObjectKey,
        kind: &str,
        to: &ObjectKey,
    ) -> bool {
        self.is_permitted(&Reference {
            from_kind: resource.kind,
            from_namespace: &from.namespace,
            kind,
            namespace: &to.namespace,
            name: &to.name,
        })
    }
}

/// A ReferenceGrant, reduced to its `spec`.
pub(crate) fn grant(object: &DynamicObject) -> Value {
    read::grant_spec(&object.data).clone()
}

impl<T> Object<T> {
    fn new(object: &DynamicObject, keep_status: bool, spec: T) -> Self {
        let metadata = &object.metadata;
        Self {
            created: metadata.creation_timestamp.as_ref().map(|time| time.0),
            generation: metadata.generation.unwrap_or_default(),
            spec,
            status: if keep_status {
                read::Status::of(&object.data).json().clone()
            } else {
                Value::Null
            },
            version: if keep_status {
                metadata.resource_version.clone()
            } else {
                None
            },
        }
    }
}

impl Object<String> {
    /// A GatewayClass, reduced to its controller.
    pub fn class(object: &DynamicObject, keep_status: bool) -> Self {
        let controller = read::controller_name(&object.data);
        Self::new(object, keep_status, controller.to_string())
    }
}

impl Object<Gateway> {
    pub fn gateway(object: &DynamicObject, keep_status: bool) -> Self {
        let spec = read::Gateway::new(&object.metadata, &object.data);
        let unsupported = if spec.has_parameters() {
            Some("spec.infrastructure.parametersRef: svcnet has no parameters")
        } else {
            None
        };
        let assigned: Vec<String> = spec.status().addresses().map(str::to_string).collect();

        let gateway = Gateway {
            class: spec.class_name().to_string(),
            listeners: spec.listeners().map(Listener::of).collect(),
            addresses: spec
                .requested_addresses()
                .filter(|address| !address.value.is_empty())
                .map(|address| address.value.to_string())
                .collect(),
            unsupported,
            requests_certificates: acme::is_requested(&object.metadata),
            allowed_listeners: spec.allowed_listeners(),
            tls: GatewayTls::of(spec),
            uid: object.metadata.uid.clone().unwrap_or_default(),
            has_unknown_address: spec.requested_addresses().any(|address| !address.is_ip),
            has_address: !assigned.is_empty(),
            assigned,
            labels: to_map(spec.infrastructure_labels()),
            annotations: to_map(spec.infrastructure_annotations()),
        };

        Self::new(object, keep_status, gateway)
    }
}

fn to_map<'a>(entries: impl Iterator<Item = (&'a str, &'a str)>) -> BTreeMap<String, String> {
    entries
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect()
}

impl Gateway {
    pub fn current_addresses(&self) -> &[String] {
        &self.assigned
    }
}

/// The object that a reference points to, or its kind if that is not the `expected` kind of the core group.
fn core_object(reference: ObjectRef<'_>, expected: &str) -> Result<ObjectKey, String> {
    if !reference.is("", expected) {
        let kind = format!("{}.{}", reference.kind, reference.group);
        return Err(kind.trim_end_matches('.').to_string());
    }
    Ok(reference.key())
}

/// The object that a reference points to, if it is of this kind.
fn key_of_kind(reference: ObjectRef<'_>, resource: ResourceName) -> Option<ObjectKey> {
    if reference.is(resource.group, resource.kind) {
        Some(reference.key())
    } else {
        None
    }
}

/// Parses an entry of `allowedRoutes.kinds`.
fn route_kind(spec: ObjectRef<'_>) -> Option<RouteKind> {
    RouteKind::ALL
        .into_iter()
        .find(|known| spec.is(GROUP, known.name()))
}

impl Listener {
    fn of(listener: read::Listener<'_>) -> Self {
        let protocol = match (listener.protocol(), listener.tls_mode()) {
            (Some(read::Protocol::Http), _) => Protocol::Http,
            (Some(read::Protocol::Https), _) => Protocol::Https,
            (Some(read::Protocol::Tls), Some(TlsMode::Passthrough)) => Protocol::Passthrough,
            (Some(read::Protocol::Tls), Some(TlsMode::Terminate)) => Protocol::Tls,
            (Some(read::Protocol::Tcp), _) => Protocol::Tcp,
            (Some(read::Protocol::Udp), _) => Protocol::Udp,
            _ => Protocol::Unsupported,
        };

        Self {
            name: listener.name().to_string(),
            hostname: listener.hostname().unwrap_or_default().to_ascii_lowercase(),
            port: listener.port(),
            protocol,
            certificates: listener
                .certificates()
                .map(|secret| core_object(secret, "Secret"))
                .collect(),
            namespaces: listener.allowed_namespaces().unwrap_or(Namespaces::Same),
            kinds: listener.allowed_kinds().map(route_kind).collect(),
        }
    }

    /// The kinds of routes that may attach.
    pub fn route_kinds(&self) -> Vec<RouteKind> {
        let supported: &[RouteKind] = match self.protocol {
            Protocol::Http | Protocol::Https => &[RouteKind::Http, RouteKind::Grpc],
            Protocol::Passthrough | Protocol::Tls => &[RouteKind::Tls],
            Protocol::Tcp => &[RouteKind::Tcp],
            Protocol::Udp => &[RouteKind::Udp],
            Protocol::Unsupported => &[],
        };

        supported
            .iter()
            .copied()
            .filter(|kind| self.kinds.is_empty() || self.kinds.contains(&Some(*kind)))
            .collect()
    }
}

impl Object<Route> {
    pub fn route(kind: RouteKind, object: &DynamicObject, keep_status: bool) -> Self {
        let spec = read::Route::new(&object.metadata, &object.data);

        let route = Route {
            hostnames: spec.hostnames().map(str::to_ascii_lowercase).collect(),
            parents: spec.parents().map(Parent::of).collect(),
            rules: budget::for_object(|| spec.rules().map(|rule| Rule::of(kind, rule)).collect()),
        };

        Self::new(object, keep_status, route)
    }
}

impl Parent {
    fn of(parent: ParentRef<'_>) -> Self {
        Self {
            reference: parent.json.clone(),
            gateway: key_of_kind(parent.target, GATEWAYS),
            set: key_of_kind(parent.target, LISTENER_SETS),
            section: parent.section.unwrap_or_default().to_string(),
            port: parent.port,
        }
    }
}

pub fn labels(namespace: &Namespace) -> BTreeMap<String, String> {
    namespace.metadata.labels.clone().unwrap_or_default()
}
