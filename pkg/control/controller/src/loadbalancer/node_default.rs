//! Decides between a pool and the nodes' addresses.

use k8s_openapi::api::core::v1::Service;
use svcnet_model::node_addresses;
use svcnet_model::read::service;

use super::service::ANNOTATION_POOL;

/// Whether Services without a class get the nodes' addresses (`--node-load-balancer`).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeDefault {
    is_enabled: bool,
    /// Whether other controllers also write Service statuses.
    is_external_cluster: bool,
}

impl NodeDefault {
    pub(crate) fn new(is_enabled: bool, is_external_cluster: bool) -> Self {
        Self {
            is_enabled,
            is_external_cluster,
        }
    }

    /// Whether the Service should get the nodes' addresses. The default does not apply to a Service that
    /// already has an address from a pool.
    pub(crate) fn is_requested(self, object: &Service) -> bool {
        let has_address = !service::load_balancer_ingress(object).is_empty();
        let annotations = object.metadata.annotations.as_ref();
        let is_ours =
            !self.is_external_cluster || annotations.is_some_and(|all| all.contains_key(ANNOTATION_POOL));
        let has_pool_address = has_address && is_ours && !node_addresses::is_in_use(object);
        node_addresses::is_requested(object, self.is_enabled && !has_pool_address)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use svcnet_model::node_addresses::CONDITION;

    use svcnet_model::read::condition::ConditionStatus;

    use super::*;
    use crate::requests::condition;

    fn service(status: Value) -> Service {
        serde_json::from_value(json!({"spec": {"type": "LoadBalancer"}, "status": status})).unwrap()
    }

    #[test]
    fn the_default_does_not_move_a_service_off_its_pool_address() {
        let address = json!({"ingress": [{"ip": "10.0.0.1"}]});
        let on_nodes = condition(CONDITION, ConditionStatus::True, Some("Assigned"), Some(""));

        let default = NodeDefault::new(true, false);
        assert!(default.is_requested(&service(json!({}))));
        assert!(default.is_requested(&service(
            json!({"loadBalancer": address, "conditions": [on_nodes]})
        )));
        assert!(!default.is_requested(&service(json!({"loadBalancer": address}))));
    }
}
