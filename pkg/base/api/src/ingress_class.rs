//! Which IngressClasses the built-in ingress serves.
//!
//! The ingress has one set of addresses. A second installation of ingress-nginx exists to have other ones,
//! usually for private hosts, so its class is not served unless an administrator requests that.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::IngressClass;

/// The class that svcnet creates, and that the legacy annotation of an Ingress selects.
pub const BUILT_IN: &str = "nginx";
/// The default `spec.controller` of ingress-nginx.
pub const CONTROLLER_NGINX: &str = "k8s.io/ingress-nginx";
/// The `spec.controller` that the documentation of ingress-nginx suggests for a second controller.
pub const CONTROLLER_INTERNAL: &str = "k8s.io/internal-ingress-nginx";
pub const CONTROLLER_SVCNET: &str = "svcnet.io/ingress";

/// With the value `true`, the class of a second installation is served like any other.
const ANNOTATION_SERVE: &str = "svcnet.io/serve";
/// The name of upstream's chart, and the release and namespace that the built-in ingress stands in for.
const INGRESS_NGINX: &str = "ingress-nginx";

/// Who is responsible for the Ingresses of a class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Owner {
    BuiltIn,
    /// Another installation of ingress-nginx, which may not run.
    SecondInstallation,
    Foreign,
}

pub fn owner(class: &IngressClass) -> Owner {
    let controller = class.spec.as_ref().and_then(|spec| spec.controller.as_deref());
    let is_second = match controller {
        Some(CONTROLLER_SVCNET) => false,
        Some(CONTROLLER_NGINX) => is_of_second_release(class),
        Some(CONTROLLER_INTERNAL) => true,
        _ => return Owner::Foreign,
    };

    if is_second && entry(class.metadata.annotations.as_ref(), ANNOTATION_SERVE) != Some("true") {
        Owner::SecondInstallation
    } else {
        Owner::BuiltIn
    }
}

/// Why the Ingresses of a second installation's class are not served, with the remedies.
pub fn why_not_served(class: &str) -> String {
    format!(
        "the class {class} belongs to a second installation of ingress-nginx, and the built-in ingress \
         would expose it at the same addresses as all other Ingresses. For separate addresses, run that \
         installation with a --controller-class of its own, or use a Gateway. To share the addresses: \
         kubectl annotate ingressclass {class} {ANNOTATION_SERVE}=true"
    )
}

/// A class without the marks of a release is another name for the same controller, as in ingress-nginx.
fn is_of_second_release(class: &IngressClass) -> bool {
    let labels = class.metadata.labels.as_ref();
    let is_upstream = entry(labels, "app.kubernetes.io/name") == Some(INGRESS_NGINX)
        || entry(labels, "helm.sh/chart").is_some_and(|chart| chart.starts_with(INGRESS_NGINX));
    if !is_upstream || class.metadata.name.as_deref() == Some(BUILT_IN) {
        return false;
    }

    let release = entry(labels, "app.kubernetes.io/instance");
    let namespace = entry(
        class.metadata.annotations.as_ref(),
        "meta.helm.sh/release-namespace",
    );
    [release, namespace]
        .into_iter()
        .flatten()
        .any(|name| name != INGRESS_NGINX)
}

fn entry<'a>(map: Option<&'a BTreeMap<String, String>>, key: &str) -> Option<&'a str> {
    map?.get(key).map(String::as_str)
}
