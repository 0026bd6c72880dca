//! The names of health components that one crate reports and another looks up.
//!
//! They are the keys of a process's `/status`, which other releases read too, so they must not change.

/// The ACME client, on a server that orders certificates.
pub const ACME: &str = "acme";
pub const ANNOUNCER: &str = "announcer";
/// Present on a server that takes part in the election for `--api-address`.
pub const API_ADDRESS: &str = "api-address";
/// Present on an agent that has BGP sessions, or problems with their configuration.
pub const BGP: &str = "bgp";
/// Present on an agent that knows a ClusterNetworkPolicy.
pub const CLUSTER_POLICIES: &str = "cluster-policies";
pub const CNI: &str = "cni";
pub const DNS: &str = "dns";
/// Present on an agent that has custom DNS entries.
pub const DNS_ENTRIES: &str = "dns-entries";
/// Present on an agent that forwards DNS queries over TLS.
pub const DNS_TLS: &str = "dns-tls";
pub const INGRESS: &str = "ingress";
/// Present on an agent that runs with `--lan-zone`. Messages use the name as that of the flag.
pub const LAN_ZONE: &str = "lan-zone";
/// Present on an agent that runs with `--mdns`. Messages use the name as that of the flag.
pub const MDNS: &str = "mdns";
pub const NODE: &str = "node";
pub const OVERLAY: &str = "overlay";
pub const POLICY: &str = "policy";
/// The probes of the pod network.
pub const PROBE: &str = "probe";
pub const PROXY: &str = "proxy";
/// The process itself, which is not ready until it has started its roles.
pub const START: &str = "start";
