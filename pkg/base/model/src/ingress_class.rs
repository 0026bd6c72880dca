//! Which IngressClasses the built-in ingress serves.
//!
//! The ingress has one set of addresses. A second installation of ingress-nginx exists to have different
//! addresses, usually for private hosts, so its class is only served if an administrator opts in.

use k8s_openapi::api::networking::v1::IngressClass;

use crate::read::annotation;

/// The class that svcnet creates, and that the legacy annotation of an Ingress selects.
pub const BUILT_IN: &str = "nginx";
/// The default `spec.controller` of ingress-nginx.
pub const CONTROLLER_NGINX: &str = "k8s.io/ingress-nginx";
/// The `spec.controller` that the documentation of ingress-nginx suggests for a second controller.
pub const CONTROLLER_INTERNAL: &str = "k8s.io/internal-ingress-nginx";
pub const CONTROLLER_SVCNET: &str = "svcnet.io/ingress";

/// With the value `true`, the class of a second installation is served like any other.
const ANNOTATION_SERVE: &str = "svcnet.io/serve";
const ANNOTATION_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

/// The controller that is responsible for the Ingresses of a class.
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
    match controller {
        // As in ingress-nginx, a controller serves all classes that have its name.
        Some(CONTROLLER_SVCNET | CONTROLLER_NGINX) => Owner::BuiltIn,
        Some(CONTROLLER_INTERNAL) if is_opted_in(class) => Owner::BuiltIn,
        Some(CONTROLLER_INTERNAL) => Owner::SecondInstallation,
        _ => Owner::Foreign,
    }
}

/// Whether the class applies to Ingresses that do not specify a class.
pub fn is_default(class: &IngressClass) -> bool {
    annotation(&class.metadata, ANNOTATION_DEFAULT) == Some("true")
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

fn is_opted_in(class: &IngressClass) -> bool {
    annotation(&class.metadata, ANNOTATION_SERVE) == Some("true")
}
