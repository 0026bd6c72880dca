//! Warnings about MetalLB's objects outside the namespace `metallb-system`.

use serde_json::Value;
use svcnet_api::metallb::ANNOTATION_IGNORED;
use svcnet_api::wellknown::NAMESPACE_METALLB;

use super::{annotation, text};

/// The warnings for a MetalLB object in another namespace, which state whether it has an effect.
pub(super) fn of_metallb(object: &Value, _: bool) -> Vec<String> {
    let kind = text(object, "kind");
    if text(&object["metadata"], "namespace") == NAMESPACE_METALLB {
        return Vec::new();
    }
    let what = if annotation(object, ANNOTATION_IGNORED).is_some() {
        format!("this {kind} has no effect: create it in the namespace {NAMESPACE_METALLB:?}")
    } else {
        format!(
            "svcnet uses this {kind} only because it predates the requirement to be in the namespace \
             {NAMESPACE_METALLB:?}: create it there, then delete it here"
        )
    };
    vec![format!("metadata.namespace: {what}")]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_warning_names_the_right_namespace() {
        let said = |metadata: Value| {
            let pool = json!({"kind": "IPAddressPool", "metadata": metadata});
            of_metallb(&pool, true).concat()
        };
        assert_eq!(said(json!({"namespace": "metallb-system"})), "");
        assert_eq!(
            said(json!({"namespace": "default", "annotations": {ANNOTATION_IGNORED: "x"}})),
            "metadata.namespace: this IPAddressPool has no effect: create it in the namespace \"metallb-system\""
        );
        assert!(said(json!({"namespace": "default"})).contains("create it there"));
    }
}
