//! The objects through which clients reach the ingress of the agents.

use k8s_openapi::api::core::v1::{Namespace, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{IngressClass, IngressClassSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::agent;
use crate::meta::{INGRESS_CLASS, INGRESS_SERVICE, NAMESPACE, NAMESPACE_NGINX, labels, object_meta};

/// The ports on which the agents serve the ingress.
const AGENT_HTTP_PORT: i32 = 10080;
const AGENT_HTTPS_PORT: i32 = 10443;

pub(crate) fn namespace() -> Namespace {
    Namespace {
        metadata: object_meta(NAMESPACE_NGINX, None),
        ..Namespace::default()
    }
}

pub(crate) fn class() -> IngressClass {
    IngressClass {
        metadata: object_meta(INGRESS_CLASS, None),
        spec: Some(IngressClassSpec {
            controller: Some("k8s.io/ingress-nginx".to_string()),
            ..IngressClassSpec::default()
        }),
    }
}

fn service_port(name: &str, port: i32, target: i32) -> ServicePort {
    ServicePort {
        name: Some(name.to_string()),
        app_protocol: Some(name.to_string()),
        port,
        target_port: Some(IntOrString::Int(target)),
        ..ServicePort::default()
    }
}

pub(crate) fn service() -> Service {
    Service {
        metadata: object_meta(INGRESS_SERVICE, Some(NAMESPACE)),
        spec: Some(ServiceSpec {
            type_: Some("LoadBalancer".to_string()),
            // Preserves the client's address.
            external_traffic_policy: Some("Local".to_string()),
            ip_family_policy: Some("PreferDualStack".to_string()),
            selector: Some(labels(agent::NAME)),
            ports: Some(vec![
                service_port("http", 80, AGENT_HTTP_PORT),
                service_port("https", 443, AGENT_HTTPS_PORT),
            ]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}
