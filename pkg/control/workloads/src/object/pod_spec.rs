//! The fields of a pod template's `spec` that the controllers read or extend.

use k8s_openapi::api::core::v1::Toleration;
use serde::Deserialize as _;
use serde_json::{Value, json};
use svcnet_model::Fields as _;
use svcnet_model::read::taint::TaintEffect;
use svcnet_model::selector::NodeSelector;

use super::meta::Labels;

/// A `PodSpec` as JSON, so that pods get all fields of their template. It is null if the template has none.
pub(crate) struct RawPodSpec(pub(crate) Value);

impl RawPodSpec {
    pub(crate) fn node_name(&self) -> Option<&str> {
        self.0["nodeName"].as_str().filter(|name| !name.is_empty())
    }

    /// Combines `nodeSelector` with the required node affinity.
    pub(crate) fn node_selector(&self) -> NodeSelector {
        let labels = Labels::deserialize(&self.0["nodeSelector"]).unwrap_or_default();
        NodeSelector::new(&labels, self.0.get("affinity"))
    }

    pub(crate) fn tolerations(&self) -> Vec<Toleration> {
        Vec::deserialize(&self.0["tolerations"]).unwrap_or_default()
    }

    pub(crate) fn is_on_host_network(&self) -> bool {
        self.0.flag("hostNetwork")
    }

    pub(crate) fn restarts_on_failure(&self) -> bool {
        self.0.text("restartPolicy") == "OnFailure"
    }

    /// Appends a toleration for all values of a taint, unless an identical one exists.
    pub(crate) fn tolerate(&mut self, key: &str, effect: TaintEffect) {
        let toleration = json!({"key": key, "operator": "Exists", "effect": effect.as_str()});
        match &mut self.0["tolerations"] {
            Value::Array(tolerations) if tolerations.contains(&toleration) => {}
            Value::Array(tolerations) => tolerations.push(toleration),
            other => *other = json!([toleration]),
        }
    }
}
