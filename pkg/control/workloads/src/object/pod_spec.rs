//! The fields of a pod template's `spec` that the controllers read.

use k8s_openapi::api::core::v1::Toleration;
use serde::Deserialize;
use serde_json::Value;
use svcnet_model::selector::NodeSelector;

use super::meta::Labels;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TemplateSpec {
    pub(crate) node_name: Option<String>,
    pub(crate) tolerations: Vec<Toleration>,
    pub(crate) host_network: bool,
    pub(crate) restart_policy: RestartPolicy,
    node_selector: Labels,
    affinity: Option<Value>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) enum RestartPolicy {
    OnFailure,
    Never,
    #[default]
    #[serde(other)]
    Always,
}

impl TemplateSpec {
    /// Combines `nodeSelector` with the required node affinity.
    pub(crate) fn node_selector(&self) -> NodeSelector {
        NodeSelector::new(&self.node_selector, self.affinity.as_ref())
    }
}
