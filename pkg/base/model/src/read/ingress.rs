//! The classes, hosts, certificates and addresses of Ingresses.

use k8s_openapi::api::networking::v1::{Ingress, IngressLoadBalancerIngress};
use serde_json::Value;

use super::annotation;
use crate::fields::Fields as _;

const ANNOTATION_CLASS: &str = "kubernetes.io/ingress.class";

/// How an Ingress selects its class.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClassName {
    /// `spec.ingressClassName`
    Spec(String),
    /// The annotation `kubernetes.io/ingress.class`.
    Annotation(String),
    Default,
}

/// An entry of `spec.tls`.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Tls<'a> {
    pub hosts: &'a [String],
    pub secret: Option<&'a str>,
}

/// An Ingress as JSON, for code that has no typed objects. A malformed field reads as absent.
#[derive(Debug, Clone, Copy)]
pub struct RawIngress<'a> {
    json: &'a Value,
}

pub fn class(ingress: &Ingress) -> ClassName {
    let from_spec = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.ingress_class_name.as_deref());
    class_name(from_spec, annotation(&ingress.metadata, ANNOTATION_CLASS))
}

/// The hosts of the rules.
pub fn hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten())
        .filter_map(|rule| rule.host.as_deref())
}

pub fn tls(ingress: &Ingress) -> impl Iterator<Item = Tls<'_>> {
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    entries.map(|entry| Tls {
        hosts: entry.hosts.as_deref().unwrap_or_default(),
        secret: entry.secret_name.as_deref(),
    })
}

/// The addresses in the status.
pub fn load_balancer_ingress(ingress: &Ingress) -> &[IngressLoadBalancerIngress] {
    ingress
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref())
        .unwrap_or_default()
}

impl<'a> RawIngress<'a> {
    pub fn new(ingress: &'a Value) -> Self {
        Self { json: ingress }
    }

    pub fn namespace(self) -> &'a str {
        self.json["metadata"].text("namespace")
    }

    pub fn annotation(self, name: &str) -> Option<&'a str> {
        self.json["metadata"]["annotations"][name].as_str()
    }

    /// An empty `ingressClassName` reads as absent.
    pub fn class(self) -> ClassName {
        let from_spec = self.json["spec"]["ingressClassName"].as_str();
        class_name(
            from_spec.filter(|name| !name.is_empty()),
            self.annotation(ANNOTATION_CLASS),
        )
    }

    /// The hosts of the rules.
    pub fn hosts(self) -> impl Iterator<Item = &'a str> {
        let rules = self.json["spec"].list("rules");
        rules.iter().filter_map(|rule| rule["host"].as_str())
    }

    pub fn tls_secrets(self) -> impl Iterator<Item = &'a str> {
        let entries = self.json["spec"].list("tls");
        entries.iter().filter_map(|entry| entry["secretName"].as_str())
    }
}

fn class_name(from_spec: Option<&str>, from_annotation: Option<&str>) -> ClassName {
    match (from_spec, from_annotation) {
        (Some(name), _) => ClassName::Spec(name.to_string()),
        (None, Some(name)) => ClassName::Annotation(name.to_string()),
        (None, None) => ClassName::Default,
    }
}
