//! Validates the pod CIDRs of Nodes: every node has routes to them, so a network outside the cluster's would
//! divert other traffic.

use ipnet::IpNet;
use serde_json::Value;
use svcnet_api::{Admission, ApiError, Kind, Request, Reservation};
use svcnet_model::types::{CidrList, legacy};
use svcnet_model::{FieldError, FieldPath, Fields as _};

/// Rejects Nodes with a pod CIDR outside the cluster's.
#[derive(Debug, Clone)]
pub struct PodNetworkAdmission {
    cluster: CidrList,
}

impl PodNetworkAdmission {
    /// `cluster` is `--cluster-cidr`.
    pub fn new(cluster: CidrList) -> Self {
        Self { cluster }
    }

    /// Validates the networks that the old Node did not have. Stored ones stay valid if the flag changes.
    fn errors(&self, old: Option<&Value>, new: &Value) -> Vec<FieldError> {
        let Some(spec) = new.get("spec") else {
            return Vec::new();
        };
        let single = spec.text("podCIDR");
        let list = spec.list("podCIDRs");

        let path = FieldPath::new("spec");
        let mut candidates = Vec::new();
        for (index, net) in list.iter().enumerate() {
            candidates.push((
                path.child("podCIDRs").index(index),
                net.as_str().unwrap_or_default(),
            ));
        }
        // `podCIDR` contains the first of `podCIDRs`.
        if list.first().is_none_or(|first| first != single) {
            candidates.push((path.child("podCIDR"), single));
        }

        let mut errors = Vec::new();
        for (path, text) in candidates {
            if old.is_some_and(|old| has_network(old, text)) {
                continue;
            }

            // Validation rejects malformed networks.
            if let Some(net) = legacy::network(text)
                && !self.contains(&net)
            {
                let message = format!(
                    "must be within the cluster CIDR, {} (--cluster-cidr)",
                    self.cluster
                );
                errors.push(FieldError::invalid(path, net.to_string(), message));
            }
        }
        errors
    }

    fn contains(&self, net: &IpNet) -> bool {
        self.cluster.iter().any(|cluster| cluster.contains(net))
    }
}

fn has_network(node: &Value, net: &str) -> bool {
    node.get("spec").is_some_and(|spec| {
        spec.text("podCIDR") == net || spec.list("podCIDRs").iter().any(|listed| listed == net)
    })
}

impl Admission for PodNetworkAdmission {
    fn admit(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        if !request.kind.group.is_empty() || request.kind.plural != "nodes" {
            return Ok(None);
        }
        let Some(new) = new else {
            return Ok(None);
        };

        let errors = self.errors(request.old, new);
        if errors.is_empty() {
            Ok(None)
        } else {
            Err(ApiError::invalid(request.kind, request.name, &errors))
        }
    }

    fn restore(&self, _: &'static Kind, _: &Value) {}
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The errors for a Node with this spec. `old` is its previous spec.
    fn errors(old: Option<Value>, spec: Value) -> Vec<String> {
        let admission = PodNetworkAdmission::new("10.244.0.0/16,fd00:244::/48".parse().unwrap());
        let old = old.map(|spec| json!({"spec": spec}));
        let errors = admission.errors(old.as_ref(), &json!({"spec": spec}));
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_pod_network_lies_within_the_clusters() {
        let both = json!({"podCIDR": "10.244.3.0/24", "podCIDRs": ["10.244.3.0/24", "fd00:244:0:3::/64"]});
        assert!(errors(None, both).is_empty());
        assert!(errors(None, json!({})).is_empty());

        let foreign = json!({"podCIDR": "198.51.100.0/24", "podCIDRs": ["198.51.100.0/24"]});
        assert_eq!(
            errors(None, foreign.clone()),
            [
                "spec.podCIDRs[0]: Invalid value: \"198.51.100.0/24\": must be within the cluster CIDR, \
                 10.244.0.0/16,fd00:244::/48 (--cluster-cidr)"
            ]
        );

        for net in [
            "0.0.0.0/1",
            "127.0.0.0/8",
            "10.0.0.0/8",
            "10.244.0.0/15",
            "fd00::/16",
        ] {
            assert_eq!(errors(None, json!({"podCIDRs": [net]})).len(), 1, "{net}");
            assert_eq!(
                errors(None, json!({"podCIDR": net, "podCIDRs": ["10.244.3.0/24"]})).len(),
                1
            );
        }

        // Stored by an earlier release, or before the flag changed: the Node can still be written.
        assert!(errors(Some(foreign.clone()), foreign).is_empty());
    }
}
