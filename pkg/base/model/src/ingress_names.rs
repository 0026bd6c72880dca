//! Names of the objects and files that the ingress creates. Builds without the ingress need them too, to
//! recognize what other nodes or an earlier installation created.

use svcnet_fnv::{BASIS_32, fnv1a_32};

use crate::types::ObjectKey;

/// The namespace of ingress-nginx, where users and their tools expect the ingress.
pub const NAMESPACE: &str = "ingress-nginx";
/// The name of the ingress's Service and ConfigMap, and the prefix of its Pods.
pub const CONTROLLER: &str = "ingress-nginx-controller";
/// The prefix of the ingress's files in the run directory.
pub const FILE_PREFIX: &str = "ingress-";
/// The label of objects that belong to a Gateway, as in other implementations.
pub const LABEL_GATEWAY: &str = "gateway.networking.k8s.io/gateway-name";
/// The name prefix of the Services behind svcnet's Gateways.
pub const SERVICE_PREFIX: &str = "svcnet-gateway-";
/// The label of the Service and EndpointSlices of an entrance, with the name of its IngressClass.
pub const LABEL_ENTRANCE: &str = "svcnet.io/entrance";
/// The name prefix of the Services of entrances, which are in [`NAMESPACE`].
pub const ENTRANCE_PREFIX: &str = "svcnet-entrance-";

const NAME_MAX: usize = 63;

/// The name of the Service behind a Gateway.
pub fn service_name(gateway: &str) -> String {
    prefixed_name(SERVICE_PREFIX, gateway)
}

/// The Service of the entrance with this IngressClass.
pub fn entrance_service(class: &str) -> ObjectKey {
    ObjectKey::new(NAMESPACE, prefixed_name(ENTRANCE_PREFIX, class))
}

fn prefixed_name(prefix: &str, owner: &str) -> String {
    let name = format!("{prefix}{owner}");
    if name.len() <= NAME_MAX && !name.contains('.') {
        name
    } else {
        truncate_with_hash(&name, owner)
    }
}

/// The value of [`LABEL_GATEWAY`]. A Gateway's name is shortened if it is too long for a label.
pub fn label_value(gateway: &str) -> String {
    if gateway.len() <= NAME_MAX {
        gateway.to_string()
    } else {
        truncate_with_hash(gateway, gateway)
    }
}

fn truncate_with_hash(name: &str, gateway: &str) -> String {
    // The hash distinguishes names that are truncated or differ only by dots.
    let hash = fnv1a_32(BASIS_32, gateway.as_bytes());
    let prefix: String = name.replace('.', "-").chars().take(NAME_MAX - 9).collect();
    format!("{}-{hash:08x}", prefix.trim_end_matches('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Gateway would get another Service, and another address, if this changed.
    #[test]
    fn the_hash_in_a_name_is_fixed() {
        assert_eq!(service_name("a.b"), "svcnet-gateway-a-b-108bf50c");
    }
}
