//! The names of ClusterNetworkPolicy (kubernetes-sigs/network-policy-api). It is not a built-in kind: svcnet
//! enforces it once its CustomResourceDefinition is installed.

pub const GROUP: &str = "policy.networking.k8s.io";
pub const VERSION: &str = "v1alpha2";
pub const KIND: &str = "ClusterNetworkPolicy";
pub const PLURAL: &str = "clusternetworkpolicies";
/// The name of the CustomResourceDefinition.
pub const DEFINITION: &str = "clusternetworkpolicies.policy.networking.k8s.io";
