//! MetalLB's configuration of LoadBalancer addresses: `IPAddressPool` and `L2Advertisement`
//! (metallb.io/v1beta1) as types for `kube::Api`, address ranges, the old ConfigMap, and the kinds for BGP.

pub mod bgp;
mod conflict;
pub mod layer2;
mod legacy;
mod range;
mod rank;
mod special;

pub use crate::compat::metallb::*;
pub use conflict::{Conflict, ReservedRanges};
pub use legacy::{CONFIG_MAP_KEY, CONFIG_MAP_NAME, LegacyConfig, LegacyError};
pub use range::{AddressRange, RangeError};
pub use rank::{ANNOTATION_IGNORED, NamespaceEffect, Rank};
pub use special::SpecialRange;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::{ListableResource, Metadata, NamespaceResourceScope, Resource};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};

pub const GROUP: &str = "metallb.io";
pub const VERSION: &str = "v1beta1";
pub const API_VERSION: &str = "metallb.io/v1beta1";

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct IPAddressPool {
    pub metadata: ObjectMeta,
    pub spec: IPAddressPoolSpec,
    /// Read-only, since it is written through its subresource.
    pub status: Option<IPAddressPoolStatus>,
}

/// The address counts of a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IPAddressPoolStatus {
    #[serde(rename = "assignedIPv4")]
    pub assigned_ipv4: i64,
    #[serde(rename = "assignedIPv6")]
    pub assigned_ipv6: i64,
    #[serde(rename = "availableIPv4")]
    pub available_ipv4: i64,
    #[serde(rename = "availableIPv6")]
    pub available_ipv6: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct IPAddressPoolSpec {
    /// Networks (`192.168.10.0/24`) and ranges (`192.168.9.1-192.168.9.5`), which [`AddressRange`] parses.
    pub addresses: Vec<String>,
    /// Whether Services that do not request a pool may get its addresses. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_assign: Option<bool>,
    /// Whether to skip addresses that end in .0 and .255. Default: false.
    #[serde(rename = "avoidBuggyIPs", skip_serializing_if = "Option::is_none")]
    pub avoid_buggy_ips: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_allocation: Option<ServiceAllocation>,
}

/// The Services that may use a pool. If it restricts both namespaces and Services, both must match.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceAllocation {
    /// Lower numbers come first; 0 and none come last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// A namespace must match at least one of these selectors.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespace_selectors: Vec<LabelSelector>,
    /// A Service must match at least one of these selectors.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_selectors: Vec<LabelSelector>,
}

/// Announces the addresses of pools on the local network (ARP, NDP).
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct L2Advertisement {
    pub metadata: ObjectMeta,
    pub spec: L2AdvertisementSpec,
}

/// An empty list matches everything. Pools match by name or by selector.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct L2AdvertisementSpec {
    /// The names of pools in the advertisement's namespace.
    #[serde(rename = "ipAddressPools", skip_serializing_if = "Vec::is_empty")]
    pub ip_address_pools: Vec<String>,
    #[serde(rename = "ipAddressPoolSelectors", skip_serializing_if = "Vec::is_empty")]
    pub ip_address_pool_selectors: Vec<LabelSelector>,
    /// Nodes that may announce.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_selectors: Vec<LabelSelector>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preferred_node_selectors: Vec<PreferredNodeSelector>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_selectors: Vec<LabelSelector>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<String>,
}

/// The node with the highest sum of matching weights wins the election.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreferredNodeSelector {
    /// From 1 to 100.
    pub weight: i32,
    /// Selects nodes.
    pub preference: LabelSelector,
}

/// Condition of a Service that cannot get a LoadBalancer address. The message has the reason.
pub const CONDITION_ADDRESS: &str = "svcnet.io/LoadBalancerAddress";

/// The controller's reason why a Service has no LoadBalancer address.
pub fn refusal(service: &Service) -> Option<&str> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    let found = conditions
        .iter()
        .find(|condition| condition.type_ == CONDITION_ADDRESS)?;
    Some(&found.message)
}

impl IPAddressPool {
    /// Parses `spec.addresses`. An error includes the index.
    pub fn ranges(&self) -> Result<Vec<AddressRange>, (usize, RangeError)> {
        self.spec
            .addresses
            .iter()
            .enumerate()
            .map(|(i, text)| text.parse().map_err(|e| (i, e)))
            .collect()
    }

    pub fn auto_assign(&self) -> bool {
        self.spec.auto_assign.unwrap_or(true)
    }

    pub fn avoid_buggy_ips(&self) -> bool {
        self.spec.avoid_buggy_ips.unwrap_or(false)
    }
}

macro_rules! kind {
    ($type:ident, $kind:literal, $list:literal, $plural:literal) => {
        impl Resource for $type {
            const API_VERSION: &'static str = API_VERSION;
            const GROUP: &'static str = GROUP;
            const KIND: &'static str = $kind;
            const VERSION: &'static str = VERSION;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = NamespaceResourceScope;
        }

        impl ListableResource for $type {
            const LIST_KIND: &'static str = $list;
        }

        impl Metadata for $type {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }

        // Adds `apiVersion` and `kind`, like the types of k8s-openapi.
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut state = serializer.serialize_struct($kind, 4)?;
                state.serialize_field("apiVersion", API_VERSION)?;
                state.serialize_field("kind", $kind)?;
                state.serialize_field("metadata", &self.metadata)?;
                state.serialize_field("spec", &self.spec)?;
                state.end()
            }
        }
    };
}

kind!(
    IPAddressPool,
    "IPAddressPool",
    "IPAddressPoolList",
    "ipaddresspools"
);
kind!(
    L2Advertisement,
    "L2Advertisement",
    "L2AdvertisementList",
    "l2advertisements"
);

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn pools_keep_their_field_names() {
        let wire = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": {"name": "first", "namespace": "metallb-system"},
            "spec": {
                "addresses": ["172.30.0.240-172.30.0.250"],
                "autoAssign": false,
                "avoidBuggyIPs": true,
                "serviceAllocation": {
                    "priority": 50,
                    "namespaces": ["a"],
                    "serviceSelectors": [{"matchLabels": {"app": "web"}}],
                },
            },
        });
        let pool: IPAddressPool = from_value(wire.clone()).unwrap();

        assert!(!pool.auto_assign());
        assert!(pool.avoid_buggy_ips());
        assert_eq!(pool.ranges().unwrap().len(), 1);
        assert_eq!(to_value(&pool).unwrap(), wire);
    }

    #[test]
    fn advertisements_keep_their_field_names() {
        let wire = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "L2Advertisement",
            "metadata": {"name": "first"},
            "spec": {
                "ipAddressPools": ["first"],
                "interfaces": ["eth0"],
                "ipAddressPoolSelectors": [{"matchLabels": {"a": "b"}}],
                "nodeSelectors": [{"matchLabels": {"kubernetes.io/hostname": "n1"}}],
                "preferredNodeSelectors": [{"weight": 9, "preference": {"matchLabels": {"zone": "a"}}}],
                "serviceSelectors": [{"matchLabels": {"exposure": "public"}}],
            },
        });
        let advertisement: L2Advertisement = from_value(wire.clone()).unwrap();

        assert_eq!(to_value(&advertisement).unwrap(), wire);
    }

    #[test]
    fn an_advertisement_without_spec_matches_everything() {
        let wire = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "L2Advertisement",
            "metadata": {"name": "all"},
        });
        let advertisement: L2Advertisement = from_value(wire).unwrap();

        assert_eq!(advertisement.spec, L2AdvertisementSpec::default());
    }
}
