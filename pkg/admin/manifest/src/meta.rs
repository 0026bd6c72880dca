//! Names and labels of objects.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
pub(crate) use svcnet_agent_api::NAMESPACE;

/// The namespace with the ConfigMap of ingress-nginx. NetworkPolicies select the ingress by it.
pub(crate) const NAMESPACE_NGINX: &str = "ingress-nginx";
/// The IngressClass name that manifests for ingress-nginx use.
pub(crate) const INGRESS_CLASS: &str = "nginx";
/// The Service whose addresses are published for Ingresses and Gateways.
pub(crate) const INGRESS_SERVICE: &str = "svcnet-ingress";

pub(crate) fn object_meta(name: &str, namespace: Option<&str>) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.to_string()),
        namespace: namespace.map(str::to_string),
        ..ObjectMeta::default()
    }
}

pub(crate) fn labels(name: &str) -> BTreeMap<String, String> {
    [("app.kubernetes.io/name".to_string(), name.to_string())].into()
}

pub(crate) fn selector(name: &str) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels(name)),
        ..LabelSelector::default()
    }
}
