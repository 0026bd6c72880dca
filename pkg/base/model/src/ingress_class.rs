//! Which IngressClasses the built-in ingress serves.
//!
//! Most classes share one set of addresses. A second installation of ingress-nginx exists to have different
//! addresses, usually for private hosts, so its class is only served if an administrator opts in.
//!
//! An entrance is a class with an address of its own. It has its own controller name instead of an
//! annotation: that field is immutable, and earlier releases do not serve unknown controllers. So neither a
//! mistake nor a rollback can expose its hosts at the shared addresses.

use k8s_openapi::api::networking::v1::IngressClass;

use crate::read::annotation;
use crate::read::service::ANNOTATION_SOURCE_RANGES;
use crate::selector::{LabelSelector, SelectorError};
use crate::types::legacy;

/// The class that svcnet creates, and that the legacy annotation of an Ingress selects.
pub const BUILT_IN: &str = "nginx";
/// The default `spec.controller` of ingress-nginx.
pub const CONTROLLER_NGINX: &str = "k8s.io/ingress-nginx";
/// The `spec.controller` that the documentation of ingress-nginx suggests for a second controller.
pub const CONTROLLER_INTERNAL: &str = "k8s.io/internal-ingress-nginx";
pub const CONTROLLER_SVCNET: &str = "svcnet.io/ingress";
pub const CONTROLLER_ENTRANCE: &str = "svcnet.io/entrance";
/// A label selector for the nodes that serve an entrance.
pub const ANNOTATION_NODE_SELECTOR: &str = "svcnet.io/node-selector";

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
    /// The built-in ingress, at the address of the class.
    Entrance,
}

/// Why an entrance serves nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidEntrance {
    /// Once such a class was deleted, its Ingresses would be served at the shared addresses.
    #[error("the name {BUILT_IN} is reserved for the default entrance: choose another name")]
    ReservedName,
    #[error("{ANNOTATION_NODE_SELECTOR} must be a label selector such as zone=lan: {0}")]
    NodeSelector(SelectorError),
    /// The API would reject the update of the Service, which would then keep admitting the previous clients.
    #[error("{ANNOTATION_SOURCE_RANGES} must list CIDRs such as 192.168.1.0/24,10.0.0.5/32, not {0:?}")]
    SourceRange(String),
}

pub fn owner(class: &IngressClass) -> Owner {
    let controller = class.spec.as_ref().and_then(|spec| spec.controller.as_deref());
    match controller {
        // As in ingress-nginx, a controller serves all classes that have its name.
        Some(CONTROLLER_SVCNET | CONTROLLER_NGINX) => Owner::BuiltIn,
        Some(CONTROLLER_INTERNAL) if is_opted_in(class) => Owner::BuiltIn,
        Some(CONTROLLER_INTERNAL) => Owner::SecondInstallation,
        Some(CONTROLLER_ENTRANCE) => Owner::Entrance,
        _ => Owner::Foreign,
    }
}

/// The nodes that serve an entrance.
pub fn entrance_nodes(class: &IngressClass) -> Result<LabelSelector, InvalidEntrance> {
    let name = class.metadata.name.as_deref().unwrap_or_default();
    let node_selector = annotation(&class.metadata, ANNOTATION_NODE_SELECTOR);
    let source_ranges = annotation(&class.metadata, ANNOTATION_SOURCE_RANGES);
    parse_entrance(name, node_selector, source_ranges)
}

/// Like [`entrance_nodes`], for the name of a class and its annotations.
pub fn parse_entrance(
    name: &str,
    node_selector: Option<&str>,
    source_ranges: Option<&str>,
) -> Result<LabelSelector, InvalidEntrance> {
    if name == BUILT_IN {
        return Err(InvalidEntrance::ReservedName);
    }

    if let Some(ranges) = source_ranges
        && !ranges.trim().is_empty()
        && let Some(invalid) = ranges
            .split(',')
            .find(|range| legacy::network(range.trim()).is_none())
    {
        return Err(InvalidEntrance::SourceRange(invalid.to_string()));
    }

    match node_selector {
        Some(text) => text.parse().map_err(InvalidEntrance::NodeSelector),
        None => Ok(LabelSelector::everything()),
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
         would expose it at the same addresses as all other Ingresses. For separate addresses, recreate the \
         class with the controller {CONTROLLER_ENTRANCE}, or run that installation with a --controller-class \
         of its own. To share the addresses: kubectl annotate ingressclass {class} {ANNOTATION_SERVE}=true"
    )
}

fn is_opted_in(class: &IngressClass) -> bool {
    annotation(&class.metadata, ANNOTATION_SERVE) == Some("true")
}
