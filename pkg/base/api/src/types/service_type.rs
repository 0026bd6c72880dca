//! The type of a Service, on which its defaults, validation and columns depend.

use serde_json::Value;
use svcnet_model::Fields;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceType {
    ClusterIp,
    NodePort,
    LoadBalancer,
    ExternalName,
}

impl ServiceType {
    /// Returns `None` if the type is missing or unknown.
    pub(crate) fn of(spec: &Value) -> Option<Self> {
        match spec.text("type") {
            "ClusterIP" => Some(Self::ClusterIp),
            "NodePort" => Some(Self::NodePort),
            "LoadBalancer" => Some(Self::LoadBalancer),
            "ExternalName" => Some(Self::ExternalName),
            _ => None,
        }
    }

    pub(crate) fn has_cluster_ip(self) -> bool {
        self != Self::ExternalName
    }
}
