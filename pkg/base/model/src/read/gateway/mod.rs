//! Gateways, ListenerSets, routes and BackendTLSPolicies. The readers borrow an object's JSON and apply the
//! API's defaults.
//!
//! The CustomResourceDefinitions in a cluster may be of any release, so a field that is missing or has
//! another type reads as absent, and does not invalidate its object.

mod duration;
mod filter;
mod listener;
mod reference;
mod rule;
mod status;

#[cfg(test)]
mod tests;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::fields::Fields as _;

pub use self::duration::duration;
pub use self::filter::{
    AuthProtocol, Cors, ExternalAuth, Filter, FilterConfig, HeaderModifier, Mirror, PathModifier, Redirect,
    Rewrite, Scheme,
};
pub use self::listener::{Listener, Namespaces, Protocol, TlsMode};
pub use self::reference::{BackendRef, ObjectRef, ParentRef};
pub use self::rule::{GrpcMethod, Match, PathType, Retry, Rule, RuleBackend, Timeouts, ValueMatch};
pub use self::status::{Condition, Conditions, ListenerStatus, ParentStatus, Status};

#[derive(Debug, Clone, Copy)]
pub struct Gateway<'a> {
    object: Object<'a>,
}

#[derive(Debug, Clone, Copy)]
pub struct ListenerSet<'a> {
    object: Object<'a>,
}

/// A route of any kind.
#[derive(Debug, Clone, Copy)]
pub struct Route<'a> {
    object: Object<'a>,
}

#[derive(Debug, Clone, Copy)]
pub struct BackendTlsPolicy<'a> {
    object: Object<'a>,
}

/// An entry of a Gateway's `spec.addresses`.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Address<'a> {
    /// Empty if any address may be assigned.
    pub value: &'a str,
    pub is_ip: bool,
}

/// An entry of a BackendTLSPolicy's `targetRefs`.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct PolicyTarget<'a> {
    pub target: ObjectRef<'a>,
    /// The name of a port; `None` for all.
    pub section: Option<&'a str>,
}

/// An entry of a BackendTLSPolicy's `subjectAltNames`.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct AltName<'a> {
    /// A URI or a hostname.
    pub value: &'a str,
    pub is_uri: bool,
}

/// How a Gateway validates client certificates.
#[derive(Debug, Clone, Copy)]
pub struct ClientValidation<'a> {
    json: &'a Value,
    namespace: &'a str,
}

#[derive(Debug, Clone, Copy)]
struct Object<'a> {
    namespace: &'a str,
    spec: &'a Value,
    status: Status<'a>,
}

/// `spec.controllerName` of a GatewayClass.
pub fn controller_name(class: &Value) -> &str {
    class["spec"].text("controllerName")
}

/// `spec` of a ReferenceGrant, for [`Reference::is_permitted`](crate::gateway::Reference::is_permitted).
pub fn grant_spec(grant: &Value) -> &Value {
    &grant["spec"]
}

/// Whether every host that matches `narrow` also matches `wide`. An empty name matches all hosts, and a
/// wildcard one or more labels.
#[inline] // The ingress calls it for each request.
pub fn covers(wide: &str, narrow: &str) -> bool {
    match wide.strip_prefix('*') {
        Some(suffix) => narrow.len() > suffix.len() && narrow.ends_with(suffix),
        None => wide.is_empty() || wide == narrow,
    }
}

impl<'a> Gateway<'a> {
    /// Takes the two parts of a `DynamicObject`.
    pub fn new(meta: &'a ObjectMeta, data: &'a Value) -> Self {
        Self {
            object: Object::new(meta, data),
        }
    }

    /// Takes an object that includes its metadata.
    pub fn from_json(object: &'a Value) -> Self {
        Self {
            object: Object::from_json(object),
        }
    }

    pub fn class_name(self) -> &'a str {
        self.object.spec.text("gatewayClassName")
    }

    pub fn listeners(self) -> impl Iterator<Item = Listener<'a>> {
        self.object.listeners()
    }

    /// The namespaces that may contain its ListenerSets; `None` if it accepts none.
    pub fn allowed_listeners(self) -> Option<Namespaces> {
        Namespaces::parse(&self.object.spec["allowedListeners"]["namespaces"], None)
    }

    pub fn requested_addresses(self) -> impl Iterator<Item = Address<'a>> {
        self.object.spec.list("addresses").iter().map(|address| Address {
            value: address.text("value"),
            is_ip: matches!(address.text("type"), "" | "IPAddress"),
        })
    }

    /// The certificate that the Gateway presents to backends.
    pub fn client_certificate(self) -> Option<ObjectRef<'a>> {
        let secret = &self.object.spec["tls"]["backend"]["clientCertificateRef"];
        if !secret.is_object() {
            return None;
        }
        Some(ObjectRef::new(secret, "", "Secret", self.object.namespace))
    }

    pub fn default_validation(self) -> Option<ClientValidation<'a>> {
        ClientValidation::new(
            &self.object.spec["tls"]["frontend"]["default"],
            self.object.namespace,
        )
    }

    /// The ports that override the default validation. `None` exempts a port from it.
    pub fn port_validations(self) -> impl Iterator<Item = (i64, Option<ClientValidation<'a>>)> {
        let ports = self.object.spec["tls"]["frontend"].list("perPort");
        ports.iter().map(move |entry| {
            let validation = ClientValidation::new(&entry["tls"], self.object.namespace);
            (entry.number("port"), validation)
        })
    }

    pub fn infrastructure_labels(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        strings(&self.object.spec["infrastructure"]["labels"])
    }

    pub fn infrastructure_annotations(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        strings(&self.object.spec["infrastructure"]["annotations"])
    }

    pub fn has_parameters(self) -> bool {
        self.object.spec["infrastructure"].has("parametersRef")
    }

    pub fn status(self) -> Status<'a> {
        self.object.status
    }
}

impl<'a> ListenerSet<'a> {
    /// Takes the two parts of a `DynamicObject`.
    pub fn new(meta: &'a ObjectMeta, data: &'a Value) -> Self {
        Self {
            object: Object::new(meta, data),
        }
    }

    /// Takes an object that includes its metadata.
    pub fn from_json(object: &'a Value) -> Self {
        Self {
            object: Object::from_json(object),
        }
    }

    pub fn parent(self) -> ObjectRef<'a> {
        ParentRef::new(&self.object.spec["parentRef"], self.object.namespace).target
    }

    pub fn listeners(self) -> impl Iterator<Item = Listener<'a>> {
        self.object.listeners()
    }

    pub fn status(self) -> Status<'a> {
        self.object.status
    }
}

impl<'a> Route<'a> {
    /// Takes the two parts of a `DynamicObject`.
    pub fn new(meta: &'a ObjectMeta, data: &'a Value) -> Self {
        Self {
            object: Object::new(meta, data),
        }
    }

    pub fn hostnames(self) -> impl Iterator<Item = &'a str> {
        self.object
            .spec
            .list("hostnames")
            .iter()
            .filter_map(Value::as_str)
    }

    pub fn parents(self) -> impl Iterator<Item = ParentRef<'a>> {
        self.object
            .spec
            .list("parentRefs")
            .iter()
            .map(move |reference| ParentRef::new(reference, self.object.namespace))
    }

    /// The parents whose controllers report that they have accepted the route.
    pub fn accepted_parents(self) -> impl Iterator<Item = ParentRef<'a>> {
        self.object
            .status
            .parents()
            .filter(|parent| parent.conditions().find_true("Accepted").is_some())
            .map(move |parent| ParentRef::new(parent.reference(), self.object.namespace))
    }

    pub fn rules(self) -> impl Iterator<Item = Rule<'a>> {
        let rules = self.object.spec.list("rules");
        rules
            .iter()
            .map(move |rule| Rule::new(rule, self.object.namespace))
    }
}

impl<'a> BackendTlsPolicy<'a> {
    /// Takes the two parts of a `DynamicObject`.
    pub fn new(meta: &'a ObjectMeta, data: &'a Value) -> Self {
        Self {
            object: Object::new(meta, data),
        }
    }

    /// Takes an object that includes its metadata.
    pub fn from_json(object: &'a Value) -> Self {
        Self {
            object: Object::from_json(object),
        }
    }

    pub fn targets(self) -> impl Iterator<Item = PolicyTarget<'a>> {
        let references = self.object.spec.list("targetRefs");
        references.iter().map(move |reference| PolicyTarget {
            target: self.local_reference(reference),
            section: reference["sectionName"].as_str(),
        })
    }

    /// The CA certificates.
    pub fn authorities(self) -> impl Iterator<Item = ObjectRef<'a>> {
        self.object.spec["validation"]
            .list("caCertificateRefs")
            .iter()
            .map(move |reference| self.local_reference(reference))
    }

    pub fn uses_system_authorities(self) -> bool {
        self.object.spec["validation"].text("wellKnownCACertificates") == "System"
    }

    /// The server name (SNI) for connections to the backends.
    pub fn hostname(self) -> &'a str {
        self.object.spec["validation"].text("hostname")
    }

    pub fn alt_names(self) -> impl Iterator<Item = AltName<'a>> {
        let names = self.object.spec["validation"].list("subjectAltNames");
        names.iter().map(|name| {
            let is_uri = name.text("type") == "URI";
            let value = name.text(if is_uri { "uri" } else { "hostname" });
            AltName { value, is_uri }
        })
    }

    /// A policy refers only to objects in its own namespace, and their kind has no default.
    fn local_reference(self, reference: &'a Value) -> ObjectRef<'a> {
        ObjectRef {
            namespace: self.object.namespace,
            ..ObjectRef::new(reference, "", "", "")
        }
    }
}

impl<'a> ClientValidation<'a> {
    fn new(tls: &'a Value, namespace: &'a str) -> Option<Self> {
        let json = tls.get("validation").filter(|json| json.is_object())?;
        Some(Self { json, namespace })
    }

    pub fn authorities(self) -> impl Iterator<Item = ObjectRef<'a>> {
        self.json
            .list("caCertificateRefs")
            .iter()
            .map(move |reference| ObjectRef::new(reference, "", "ConfigMap", self.namespace))
    }

    /// Whether clients without a valid certificate are accepted too.
    pub fn allows_insecure_fallback(self) -> bool {
        self.json.text("mode") == "AllowInsecureFallback"
    }
}

impl<'a> Object<'a> {
    fn new(meta: &'a ObjectMeta, data: &'a Value) -> Self {
        Self::in_namespace(meta.namespace.as_deref().unwrap_or_default(), data)
    }

    fn from_json(object: &'a Value) -> Self {
        Self::in_namespace(object["metadata"].text("namespace"), object)
    }

    fn in_namespace(namespace: &'a str, object: &'a Value) -> Self {
        Self {
            namespace,
            spec: &object["spec"],
            status: Status::of(object),
        }
    }

    fn listeners(self) -> impl Iterator<Item = Listener<'a>> {
        self.spec
            .list("listeners")
            .iter()
            .map(move |listener| Listener::new(listener, self.namespace))
    }
}

fn strings(map: &Value) -> impl Iterator<Item = (&str, &str)> {
    map.as_object()
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
}
