//! The Node annotations for WireGuard peer discovery, and for the clients of a node's VPN.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use crate::flannel::{self, WireguardAnnouncement};
use crate::read;
pub use crate::wireguard_key::{BadKey, PublicKey};

/// Annotation of a Node: its [`Announcement`], as JSON.
pub const ANNOTATION: &str = "svcnet.io/wireguard";
/// Annotation of a Node, with any value: requests a key rotation. The node removes it afterwards.
pub const ANNOTATION_REPLACE_KEY: &str = "svcnet.io/replace-wireguard-key";
/// Annotation of a Node: its [`VpnClient`]s, as JSON. The node itself cannot change it.
pub const ANNOTATION_VPN_CLIENTS: &str = "svcnet.io/vpn-clients";

/// The settings that a node with `--overlay wireguard` publishes to its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Announcement {
    pub key: PublicKey,
    /// The UDP port for direct paths. Relayed paths use `port + 1`, and the VPN `port + 2`.
    pub port: u16,
    /// The node's underlay address.
    pub address: IpAddr,
    /// `--wireguard-endpoint`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<SocketAddr>,
    /// The Unix time on the node's clock at which its agent started or the clock was last set.
    pub time: i64,
    /// Present if the node forwards packets between nodes that have no direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<Relay>,
    /// The WireGuard nodes that this node still reaches through VXLAN, while the cluster changes its mode.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub vxlan_to: BTreeSet<String>,
    /// Whether the node has switched to another mode, and keeps WireGuard only until its peers have noticed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// The key of the node's VPN, if it has clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vpn_key: Option<PublicKey>,
}

/// A relay's observations of the other nodes. Only exceptions are listed, so that the annotation stays small
/// in a large cluster on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    /// The nodes behind NAT, with the public address that their packets come from.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub seen: BTreeMap<String, SocketAddr>,
    /// The nodes that do not respond to the relay.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<String>,
    #[serde(default)]
    pub network: ClusterNetwork,
}

/// The settings of a relay that its VPN clients need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetwork {
    pub pods: Vec<IpNet>,
    pub services: Vec<IpNet>,
    pub dns: Vec<IpAddr>,
    pub domain: String,
}

impl Announcement {
    /// Reads the annotation. Returns `None` if it is missing, or if flannel has since taken over the node.
    pub fn of(node: &Node) -> Option<Self> {
        let text = annotation(node, ANNOTATION)?;
        let announcement: Self = serde_json::from_str(text).ok()?;

        let name = node.metadata.name.as_deref().unwrap_or_default();
        let has_flannel = flannel::Announcement::of(node)
            .is_some_and(|vxlan| vxlan.is_managed_by_flannel(name))
            || WireguardAnnouncement::of(node).is_some_and(|flannel| flannel.key != announcement.key);
        if has_flannel {
            return None;
        }

        Some(announcement)
    }

    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    pub fn relayed_port(&self) -> u16 {
        self.port.saturating_add(1)
    }

    pub fn vpn_port(&self) -> u16 {
        self.port.saturating_add(2)
    }
}

/// A machine that reaches the cluster through a node (`svcnet vpn`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VpnClient {
    pub name: String,
    pub key: PublicKey,
    /// One for each address family of the cluster.
    pub addresses: Vec<IpAddr>,
}

impl VpnClient {
    /// The clients of a node.
    pub fn all_of(node: &Node) -> serde_json::Result<Vec<Self>> {
        annotation(node, ANNOTATION_VPN_CLIENTS).map_or(Ok(Vec::new()), serde_json::from_str)
    }
}

pub fn annotation<'a>(node: &'a Node, name: &str) -> Option<&'a str> {
    read::annotation(&node.metadata, name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

    #[test]
    fn keys_are_32_bytes_of_base64() {
        assert_eq!(KEY.parse(), Ok(PublicKey([1; 32])));
        assert_eq!(PublicKey([1; 32]).to_string(), KEY);

        for bad in ["", "AQEB", "not base64", &KEY.repeat(2)] {
            assert_eq!(bad.parse::<PublicKey>(), Err(BadKey));
        }
    }

    /// Reads a Node that has this annotation, and flannel's announcement of `key`.
    fn with_flannel(annotation: &str, key: [u8; 32]) -> Option<Announcement> {
        let flannel = WireguardAnnouncement {
            key: PublicKey(key),
            v4: Some([192, 0, 2, 1].into()),
            v6: None,
        };
        let mut annotations = flannel.annotations();
        annotations.retain(|_, text| text.is_some());
        annotations.insert(ANNOTATION, Some(annotation.to_string()));

        let node = json!({"metadata": {"name": "n1", "annotations": annotations}});
        Announcement::of(&serde_json::from_value(node).unwrap())
    }

    #[test]
    fn the_annotation_is_void_once_flannel_announces_another_key() {
        let text = format!(r#"{{"key":"{KEY}","port":51820,"address":"192.0.2.1","time":7}}"#);

        assert_eq!(with_flannel(&text, [1; 32]).unwrap().text(), text);
        assert_eq!(with_flannel(&text, [2; 32]), None);
    }
}
