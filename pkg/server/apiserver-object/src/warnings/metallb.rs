//! Warnings about MetalLB's objects: those outside `metallb-system`, pools with unusable addresses, and
//! inline passwords.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::meta::annotation;
use svcnet_api::metallb::{ANNOTATION_IGNORED, AddressRange, SpecialRange};
use svcnet_api::wellknown::NAMESPACE_METALLB;

/// MetalLB accepts loopback and multicast ranges, so they are not errors.
pub(super) fn of_pool(pool: &Value, is_new: bool) -> Vec<String> {
    let ranges: Vec<AddressRange> = pool["spec"]
        .list("addresses")
        .iter()
        .filter_map(|text| text.as_str()?.parse().ok())
        .collect();

    let mut warnings = of_metallb(pool, is_new);
    for warning in SpecialRange::warnings(&ranges) {
        warnings.push(format!("spec.addresses: {warning}"));
    }
    warnings
}

pub(super) fn of_peer(peer: &Value, is_new: bool) -> Vec<String> {
    let mut warnings = of_metallb(peer, is_new);
    if !peer["spec"].text("password").is_empty() {
        let warning = "spec.password: it is stored unencrypted, and all nodes and everyone who may read \
                       BGPPeers can read it: use passwordSecret";
        warnings.push(warning.into());
    }
    warnings
}

/// The warnings for a MetalLB object in another namespace, which state whether it has an effect.
pub(super) fn of_metallb(object: &Value, _is_new: bool) -> Vec<String> {
    if object["metadata"].text("namespace") == NAMESPACE_METALLB {
        return Vec::new();
    }

    let kind = object.text("kind");
    let message = if annotation(object, ANNOTATION_IGNORED).is_some() {
        format!("this {kind} has no effect: create it in the namespace {NAMESPACE_METALLB:?}")
    } else {
        format!(
            "svcnet uses this {kind} only because it predates the requirement to be in the namespace \
             {NAMESPACE_METALLB:?}: create it there, then delete it here"
        )
    };
    vec![format!("metadata.namespace: {message}")]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn range_warnings(range: &str) -> Vec<String> {
        let pool = json!({"metadata": {"namespace": "metallb-system"}, "spec": {"addresses": [range]}});
        of_pool(&pool, true)
    }

    #[test]
    fn a_pool_with_special_addresses_gets_a_warning() {
        assert!(range_warnings("169.254.0.0/16").is_empty());
        assert_eq!(
            range_warnings("223.255.255.250-224.0.0.1"),
            [
                "spec.addresses: the range 223.255.255.250-224.0.0.1 contains a multicast address: such \
                 addresses are not assigned to any Service"
            ]
        );
    }

    fn namespace_warnings(metadata: Value) -> Vec<String> {
        let pool = json!({"kind": "IPAddressPool", "metadata": metadata});
        of_metallb(&pool, true)
    }

    #[test]
    fn the_warning_names_the_right_namespace() {
        assert!(namespace_warnings(json!({"namespace": "metallb-system"})).is_empty());
        assert_eq!(
            namespace_warnings(json!({"namespace": "default", "annotations": {ANNOTATION_IGNORED: "x"}})),
            [
                "metadata.namespace: this IPAddressPool has no effect: create it in the namespace \
                 \"metallb-system\""
            ]
        );

        let predating = namespace_warnings(json!({"namespace": "default"}));
        assert!(predating[0].contains("create it there"), "{predating:?}");
    }
}
