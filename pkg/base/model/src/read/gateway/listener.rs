//! The listeners of Gateways and ListenerSets.

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::Deserialize as _;
use serde_json::Value;

use super::ObjectRef;
use crate::fields::Fields as _;
use crate::selector::LabelSelector;
use crate::wellknown::GROUP_GATEWAY;

#[derive(Debug, Clone, Copy)]
pub struct Listener<'a> {
    json: &'a Value,
    namespace: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protocol {
    Http,
    Https,
    Tls,
    Tcp,
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMode {
    Terminate,
    Passthrough,
}

/// The namespaces that may contain the routes of a listener, or the ListenerSets of a Gateway.
#[derive(Debug, Clone, PartialEq)]
pub enum Namespaces {
    Same,
    All,
    Selected(LabelSelector),
}

impl<'a> Listener<'a> {
    pub(super) fn new(json: &'a Value, namespace: &'a str) -> Self {
        Self { json, namespace }
    }

    pub fn name(self) -> &'a str {
        self.json.text("name")
    }

    /// `None` for any host.
    pub fn hostname(self) -> Option<&'a str> {
        self.json["hostname"].as_str()
    }

    pub fn port(self) -> i64 {
        self.json.number("port")
    }

    /// `None` for an implementation-specific protocol.
    pub fn protocol(self) -> Option<Protocol> {
        match self.json.text("protocol") {
            "HTTP" => Some(Protocol::Http),
            "HTTPS" => Some(Protocol::Https),
            "TLS" => Some(Protocol::Tls),
            "TCP" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            _ => None,
        }
    }

    pub fn has_tls(self) -> bool {
        self.json.has("tls")
    }

    pub fn tls_mode(self) -> Option<TlsMode> {
        match self.json["tls"].text("mode") {
            "Terminate" => Some(TlsMode::Terminate),
            "Passthrough" => Some(TlsMode::Passthrough),
            _ => None,
        }
    }

    pub fn certificates(self) -> impl Iterator<Item = ObjectRef<'a>> {
        self.json["tls"]
            .list("certificateRefs")
            .iter()
            .map(move |reference| ObjectRef::new(reference, "", "Secret", self.namespace))
    }

    /// `allowedRoutes.kinds`, as references without a name. An empty list allows all kinds that fit the
    /// protocol.
    pub fn allowed_kinds(self) -> impl ExactSizeIterator<Item = ObjectRef<'a>> {
        self.json["allowedRoutes"]
            .list("kinds")
            .iter()
            .map(|kind| ObjectRef::new(kind, GROUP_GATEWAY, "", ""))
    }

    /// `None` if the selector is missing or invalid.
    pub fn allowed_namespaces(self) -> Option<Namespaces> {
        Namespaces::parse(&self.json["allowedRoutes"]["namespaces"], Some(Namespaces::Same))
    }
}

impl Namespaces {
    pub(super) fn parse(json: &Value, default: Option<Self>) -> Option<Self> {
        match json.text("from") {
            "All" => Some(Self::All),
            "Same" => Some(Self::Same),
            "Selector" => {
                let selector = meta::LabelSelector::deserialize(&json["selector"]).ok()?;
                LabelSelector::try_from(&selector).ok().map(Self::Selected)
            }
            _ => default,
        }
    }
}
