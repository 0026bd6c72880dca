//! Validates the pod CIDRs of Nodes: every node has routes to them, so a network outside the cluster's would
//! divert other traffic.

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;
use svcnet_api::{Admission, ApiError, Kind, Request, Reservation};
use svcnet_model::types::{CidrList, legacy};
use svcnet_model::{FieldError, FieldPath};

/// Rejects Nodes with a pod CIDR outside the cluster's.
#[derive(Debug, Clone)]
pub struct PodNetworkAdmission {
    cluster: CidrList,
}

/// A Node before validation, in which any field may be missing or null.
#[derive(Deserialize)]
struct RawNode {
    spec: Option<RawSpec>,
}

#[derive(Default, Deserialize)]
struct RawSpec {
    #[serde(rename = "podCIDR")]
    pod_cidr: Option<String>,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Option<Vec<Option<String>>>,
}

/// A pod CIDR as written, and its field.
struct PodNetwork {
    path: FieldPath,
    text: String,
}

impl PodNetworkAdmission {
    /// `cluster` is `--cluster-cidr`.
    pub fn new(cluster: CidrList) -> Self {
        Self { cluster }
    }

    /// Validates the networks that the old Node did not have. Stored ones stay valid if the flag changes.
    fn errors(&self, old: Option<&Value>, new: &Value) -> Vec<FieldError> {
        let networks = match pod_networks(new) {
            Ok(networks) => networks,
            Err(error) => return vec![FieldError::invalid(FieldPath::new("spec"), "", error.to_string())],
        };
        let stored = old.and_then(|old| pod_networks(old).ok()).unwrap_or_default();

        let mut errors = Vec::new();
        for PodNetwork { path, text } in networks {
            if stored.iter().any(|network| network.text == text) {
                continue;
            }

            // Validation rejects malformed networks.
            if let Some(net) = legacy::network(&text)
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

fn pod_networks(node: &Value) -> serde_json::Result<Vec<PodNetwork>> {
    let spec = RawNode::deserialize(node)?.spec.unwrap_or_default();

    let mut networks = Vec::new();
    for (index, text) in spec.pod_cidrs.into_iter().flatten().enumerate() {
        networks.push(PodNetwork {
            path: FieldPath::new("spec").child("podCIDRs").index(index),
            text: text.unwrap_or_default(),
        });
    }

    // `podCIDR` contains the first of `podCIDRs`.
    if let Some(text) = spec.pod_cidr
        && networks.first().is_none_or(|first| first.text != text)
    {
        networks.push(PodNetwork {
            path: FieldPath::new("spec").child("podCIDR"),
            text,
        });
    }
    Ok(networks)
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
