//! Lets a Pod tolerate a failed node for a while (kube-apiserver's admission plugin `DefaultTolerationSeconds`).
//!
//! The taint controller assumes these tolerations, but a kubelet does not: when it starts, it fails every pod
//! that does not tolerate its node's NoExecute taints, and a node that has been down has one.

use serde_json::{Value, json};
use svcnet_api::Fields as _;
use svcnet_api::wellknown::ANNOTATION_NOT_FOR_KUBELETS;

const KEYS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];
const EFFECT: &str = "NoExecute";
const SECONDS: u32 = 300;

/// This also applies to updates, because one from a manifest omits the tolerations, and must not remove them.
pub(super) fn set(pod: &mut Value) {
    if pod["metadata"]["annotations"]
        .get(ANNOTATION_NOT_FOR_KUBELETS)
        .is_some()
        || !pod["spec"].is_object()
    {
        return;
    }

    let mut tolerations = pod["spec"].list("tolerations").to_vec();
    for key in KEYS {
        let is_tolerated = tolerations.iter().any(|toleration| {
            ["", key].contains(&toleration.text("key")) && ["", EFFECT].contains(&toleration.text("effect"))
        });
        if !is_tolerated {
            tolerations.push(
                json!({"key": key, "operator": "Exists", "effect": EFFECT, "tolerationSeconds": SECONDS}),
            );
        }
    }
    pod["spec"]["tolerations"] = tolerations.into();
}
