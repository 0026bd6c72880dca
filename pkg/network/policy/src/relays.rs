//! The pod networks from whose reserved address relays connect (see [`crate::userspace`]).

use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::node::pod_cidrs;
use svcnet_model::types::{CidrList, PodCidr};
use svcnet_model::{ingress_node, proxy_mode};

/// The networks of another node whose relays are accepted. Empty if the node has neither relays nor an
/// ingress, or if the networks are outside a verified cluster CIDR.
pub(crate) fn accepted_networks(node: &Node, range: Option<&CidrList>) -> Vec<PodCidr> {
    if !proxy_mode::relays(node) && !ingress_node::serves(node) {
        return Vec::new();
    }

    let mut networks = pod_cidrs(node);
    networks.retain(|network| range.is_none_or(|range| range.covers(*network)));
    networks
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node_with_mode(mode: &str) -> Node {
        let message = format!("services are implemented by {mode}");
        let object = json!({
            "spec": {"podCIDR": "10.244.2.0/24", "podCIDRs": ["10.244.2.0/24", "198.51.100.0/24"]},
            "status": {"conditions": [{"type": "ProxyMode", "status": "True", "message": message}]},
        });
        serde_json::from_value(object).unwrap()
    }

    fn node_with_ingress(status: &str) -> Node {
        let object = json!({
            "spec": {"podCIDR": "10.244.2.0/24"},
            "status": {"conditions": [{"type": "IngressServing", "status": status}]},
        });
        serde_json::from_value(object).unwrap()
    }

    fn networks_in_mode(mode: &str, range: Option<&CidrList>) -> Vec<PodCidr> {
        accepted_networks(&node_with_mode(mode), range)
    }

    #[test]
    fn only_relays_in_the_pod_range_are_accepted() {
        let range: CidrList = "10.244.0.0/16".parse().unwrap();
        let inside: PodCidr = "10.244.2.0/24".parse().unwrap();
        let outside: PodCidr = "198.51.100.0/24".parse().unwrap();

        assert_eq!(networks_in_mode("nftables", None), []);
        assert_eq!(networks_in_mode("userspace", None), [inside, outside]);
        assert_eq!(networks_in_mode("userspace", Some(&range)), [inside]);

        assert_eq!(accepted_networks(&Node::default(), None), []);
        assert_eq!(accepted_networks(&node_with_ingress("False"), None), []);
        assert_eq!(accepted_networks(&node_with_ingress("True"), None), [inside]);
    }
}
