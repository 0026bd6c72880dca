//! The annotations by which nodes find each other's WireGuard devices, and the clients of a node's VPN.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use crate::flannel::{self, WireguardAnnouncement};
pub use crate::wireguard_key::{BadKey, PublicKey};

/// Annotation of a Node: its [`Announcement`], as JSON.
pub const ANNOTATION: &str = "svcnet.io/wireguard";
/// Annotation of a Node, with any value: asks the node to replace its key. The node removes it afterwards.
pub const ANNOTATION_REPLACE_KEY: &str = "svcnet.io/replace-wireguard-key";
/// Annotation of a Node: its [`VpnClient`]s, as JSON. The node itself cannot change it.
pub const ANNOTATION_VPN_CLIENTS: &str = "svcnet.io/vpn-clients";

/// What a node with `--overlay wireguard` tells the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Announcement {
    pub key: PublicKey,
    /// The UDP port of its direct paths. Relayed paths use the next one, and the VPN the one after that.
    pub port: u16,
    /// Its address on the link towards the other nodes.
    pub address: IpAddr,
    /// `--wireguard-endpoint`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<SocketAddr>,
    /// Seconds since 1970 by the node's clock, when its agent started or the clock was last set.
    pub time: i64,
    /// Present if it forwards packets between nodes that have no direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<Relay>,
    /// The nodes with WireGuard to which it still sends through VXLAN, while the cluster changes its mode.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub vxlan_to: BTreeSet<String>,
    /// Whether it has another mode now, and keeps WireGuard only until the others have noticed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// The key of its VPN, if it has clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vpn_key: Option<PublicKey>,
}

/// What a relay observes. It lists only exceptions, so that it stays small in a large cluster on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    /// The nodes whose packets come from another address than their own: that of their router.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub seen: BTreeMap<String, SocketAddr>,
    /// The nodes that do not answer it.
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
    /// `None` without the annotation, and if flannel has taken the node over since.
    pub fn of(node: &Node) -> Option<Self> {
        let announced: Self = serde_json::from_str(annotation(node, ANNOTATION)?).ok()?;
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let has_flannel = flannel::Announcement::of(node).is_some_and(|vxlan| vxlan.is_of_flannel(name))
            || WireguardAnnouncement::of(node).is_some_and(|flannel| flannel.key != announced.key);
        (!has_flannel).then_some(announced)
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
    node.metadata.annotations.as_ref()?.get(name).map(String::as_str)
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

    #[test]
    fn the_annotation_is_void_once_flannel_announces_another_key() {
        let text = format!(r#"{{"key":"{KEY}","port":51820,"address":"192.0.2.1","time":7}}"#);
        let with_flannel = |key: [u8; 32]| {
            let flannel = WireguardAnnouncement {
                key: PublicKey(key),
                v4: Some([192, 0, 2, 1].into()),
                v6: None,
            };
            let mut annotations = flannel.annotations();
            annotations.retain(|_, text| text.is_some());
            annotations.insert(ANNOTATION, Some(text.clone()));
            let node = json!({ "metadata": { "name": "n1", "annotations": annotations } });
            Announcement::of(&serde_json::from_value(node).unwrap())
        };
        assert_eq!(with_flannel([1; 32]).unwrap().text(), text);
        assert_eq!(with_flannel([2; 32]), None);
    }
}
