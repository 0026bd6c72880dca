//! The Node annotations that flannel uses for peer discovery. svcnet writes and reads them, so that pods on
//! flannel nodes and on svcnet nodes can reach each other.
//!
//! Names and formats follow flannel's pkg/subnet/kube/annotations.go, pkg/backend/vxlan and
//! pkg/backend/wireguard.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub use crate::compat::flannel::*;
use crate::read::annotation;
use crate::types::MacAddr;
use crate::wireguard_key::PublicKey;

/// flannel ignores Nodes without this annotation, whose value is `true`.
const MANAGED: &str = "flannel.alpha.coreos.com/kube-subnet-manager";
const BACKEND: &str = "flannel.alpha.coreos.com/backend-type";
/// The annotation keys of each address family, IPv4 first.
const FAMILY_ANNOTATIONS: [FamilyKeys; 2] = [
    FamilyKeys {
        data: "flannel.alpha.coreos.com/backend-data",
        address: "flannel.alpha.coreos.com/public-ip",
    },
    FamilyKeys {
        data: "flannel.alpha.coreos.com/backend-v6-data",
        address: "flannel.alpha.coreos.com/public-ipv6",
    },
];
const VXLAN: &str = "vxlan";
/// The backend that routes without encapsulation.
const HOST_GW: &str = "host-gw";
const WIREGUARD: &str = "wireguard";

struct FamilyKeys {
    data: &'static str,
    address: &'static str,
}

/// The MAC address of a node's VXLAN link. All svcnet nodes compute it from the node's name.
pub fn vxlan_mac(node: &str) -> MacAddr {
    let digest = Sha256::digest(node.as_bytes());
    let mut first = [0; 6];
    first.copy_from_slice(digest.get(..6).unwrap_or(&[0; 6]));
    MacAddr::local_from(&first)
}

/// The endpoints at which a node receives packets for its pods. flannel uses one link for each address
/// family.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Announcement {
    pub v4: Option<FlannelEndpoint>,
    pub v6: Option<FlannelEndpoint>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlannelEndpoint {
    pub address: IpAddr,
    /// `None` if packets are routed without encapsulation.
    pub vtep: Option<Vtep>,
}

/// A VXLAN tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vtep {
    pub mac: MacAddr,
    /// The lower 16 bits of the VNI. Old releases of flannel do not announce it.
    pub vni: Option<u16>,
}

#[derive(Serialize, Deserialize)]
struct BackendData {
    #[serde(rename = "VNI", default, skip_serializing_if = "Option::is_none")]
    vni: Option<u16>,
    #[serde(rename = "VtepMAC")]
    mac: String,
}

impl Announcement {
    /// Reads the annotations. Returns `None` if they are missing, or if the backend is neither `vxlan` nor
    /// `host-gw`.
    pub fn of(node: &Node) -> Option<Self> {
        if annotation(&node.metadata, MANAGED) != Some("true") {
            return None;
        }

        let backend = annotation(&node.metadata, BACKEND)?;
        let [v4, v6] = FAMILY_ANNOTATIONS.map(|FamilyKeys { data, address }| {
            let address = annotation(&node.metadata, address)?.parse().ok()?;
            let vtep = match backend {
                VXLAN => {
                    let text = annotation(&node.metadata, data)?;
                    let vtep = Vtep::parse(text)?;
                    Some(vtep)
                }
                HOST_GW => None,
                _ => return None,
            };
            Some(FlannelEndpoint { address, vtep })
        });
        if v4.is_none() && v6.is_none() {
            return None;
        }

        Some(Self { v4, v6 })
    }

    /// Whether flannel, rather than svcnet, runs the node's pod network. Without encapsulation, their
    /// annotations are identical.
    pub fn is_managed_by_flannel(&self, node: &str) -> bool {
        let svcnet_mac = vxlan_mac(node);
        self.vteps().any(|vtep| vtep.mac != svcnet_mac)
    }

    pub fn vteps(&self) -> impl Iterator<Item = Vtep> {
        self.v4
            .into_iter()
            .chain(self.v6)
            .filter_map(|endpoint| endpoint.vtep)
    }

    /// All of flannel's annotations. A value of `None` removes the annotation.
    pub fn annotations(&self) -> BTreeMap<&'static str, Option<String>> {
        let backend = if self.vteps().next().is_some() {
            VXLAN
        } else {
            HOST_GW
        };

        let mut annotations = BTreeMap::from([
            (MANAGED, Some("true".to_string())),
            (BACKEND, Some(backend.to_string())),
        ]);

        for (keys, endpoint) in FAMILY_ANNOTATIONS.into_iter().zip([self.v4, self.v6]) {
            let data = endpoint.map(|endpoint| match endpoint.vtep {
                Some(vtep) => vtep.to_json(),
                None => "null".to_string(),
            });
            annotations.insert(keys.data, data);
            annotations.insert(
                keys.address,
                endpoint.map(|endpoint| endpoint.address.to_string()),
            );
        }

        annotations
    }
}

impl Vtep {
    fn parse(text: &str) -> Option<Self> {
        let data: BackendData = serde_json::from_str(text).ok()?;
        Some(Self {
            mac: data.mac.parse().ok()?,
            vni: data.vni,
        })
    }

    fn to_json(self) -> String {
        let data = BackendData {
            vni: self.vni,
            mac: self.mac.to_string(),
        };
        serde_json::to_string(&data).unwrap_or_default()
    }
}

/// A node with flannel's backend `wireguard`. flannel announces no ports: they are the same on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WireguardAnnouncement {
    pub key: PublicKey,
    /// The address at which the node receives pod traffic, for each family.
    pub v4: Option<IpAddr>,
    pub v6: Option<IpAddr>,
}

#[derive(Serialize, Deserialize)]
struct WireguardData {
    #[serde(rename = "PublicKey")]
    key: PublicKey,
}

impl WireguardAnnouncement {
    pub fn of(node: &Node) -> Option<Self> {
        if annotation(&node.metadata, MANAGED) != Some("true")
            || annotation(&node.metadata, BACKEND) != Some(WIREGUARD)
        {
            return None;
        }

        let [v4, v6] = FAMILY_ANNOTATIONS.map(|keys| {
            let text = annotation(&node.metadata, keys.data)?;
            let data: WireguardData = serde_json::from_str(text).ok()?;
            let address = annotation(&node.metadata, keys.address)?.parse().ok()?;
            Some((data.key, address))
        });
        let (key, _) = v4.or(v6)?;

        Some(Self {
            key,
            v4: v4.map(|(_, address)| address),
            v6: v6.map(|(_, address)| address),
        })
    }

    /// All of flannel's annotations. A value of `None` removes the annotation.
    pub fn annotations(&self) -> BTreeMap<&'static str, Option<String>> {
        let mut annotations = BTreeMap::from([
            (MANAGED, Some("true".to_string())),
            (BACKEND, Some(WIREGUARD.to_string())),
        ]);

        let text = serde_json::to_string(&WireguardData { key: self.key }).ok();
        for (keys, address) in FAMILY_ANNOTATIONS.into_iter().zip([self.v4, self.v6]) {
            annotations.insert(keys.data, address.and(text.clone()));
            annotations.insert(keys.address, address.map(|address| address.to_string()));
        }

        annotations
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(annotations: serde_json::Value) -> Node {
        serde_json::from_value(json!({ "metadata": { "name": "n1", "annotations": annotations } })).unwrap()
    }

    fn annotated_node(announcement: &Announcement) -> Node {
        let mut annotations = announcement.annotations();
        annotations.retain(|_, text| text.is_some());
        node(json!(annotations))
    }

    fn endpoint(address: &str, mac: Option<&str>) -> Option<FlannelEndpoint> {
        let vtep = mac.map(|mac| Vtep {
            mac: mac.parse().unwrap(),
            vni: Some(1),
        });
        let address = address.parse().unwrap();
        Some(FlannelEndpoint { address, vtep })
    }

    #[test]
    fn annotations_are_written_as_flannel_writes_them() {
        let flannel = json!({
            "flannel.alpha.coreos.com/backend-data": r#"{"VNI":1,"VtepMAC":"c6:3e:32:b2:0a:7f"}"#,
            "flannel.alpha.coreos.com/backend-type": "vxlan",
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": "172.30.0.12",
        });
        let announcement = Announcement {
            v4: endpoint("172.30.0.12", Some("c6:3e:32:b2:0a:7f")),
            v6: None,
        };

        assert_eq!(Announcement::of(&node(flannel.clone())), Some(announcement));
        assert_eq!(annotated_node(&announcement), node(flannel));
    }

    #[test]
    fn both_families_and_backends_are_read_as_written() {
        for mac in [Some("c6:3e:32:b2:0a:7f"), None] {
            for (v4, v6) in [
                (endpoint("172.30.0.12", mac), endpoint("fd00::12", mac)),
                (None, endpoint("fd00::12", mac)),
            ] {
                let announcement = Announcement { v4, v6 };
                assert_eq!(
                    Announcement::of(&annotated_node(&announcement)),
                    Some(announcement)
                );
            }
        }

        let host_gw = annotated_node(&Announcement {
            v4: endpoint("172.30.0.12", None),
            v6: None,
        });
        let annotations = host_gw.metadata.annotations.unwrap();

        assert_eq!(annotations["flannel.alpha.coreos.com/backend-data"], "null");
        assert_eq!(annotations["flannel.alpha.coreos.com/backend-type"], "host-gw");
    }

    fn parse_annotations(backend: &str, data: &str, managed: &str) -> Option<Announcement> {
        Announcement::of(&node(json!({
            "flannel.alpha.coreos.com/backend-data": data,
            "flannel.alpha.coreos.com/backend-type": backend,
            "flannel.alpha.coreos.com/kube-subnet-manager": managed,
            "flannel.alpha.coreos.com/public-ip": "172.30.0.12",
        })))
    }

    #[test]
    fn other_backends_and_damaged_annotations_count_as_none() {
        let data = r#"{"VtepMAC":"c6:3e:32:b2:0a:7f"}"#;
        let announcement = parse_annotations("vxlan", data, "true").unwrap();
        let vtep = announcement.v4.unwrap().vtep.unwrap();

        assert_eq!(vtep.vni, None, "an old release");
        assert_eq!(parse_annotations("wireguard", data, "true"), None);
        assert_eq!(parse_annotations("vxlan", data, "false"), None);
        assert_eq!(parse_annotations("vxlan", "null", "true"), None);
        assert_eq!(parse_annotations("vxlan", r#"{"VtepMAC":"c6:3e"}"#, "true"), None);
        assert_eq!(Announcement::of(&Node::default()), None);
    }

    #[test]
    fn wireguard_is_announced_as_flannel_announces_it() {
        let flannel = json!({
            "flannel.alpha.coreos.com/backend-data": r#"{"PublicKey":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="}"#,
            "flannel.alpha.coreos.com/backend-type": "wireguard",
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": "172.30.0.12",
        });
        let announcement = WireguardAnnouncement {
            key: PublicKey([1; 32]),
            v4: Some([172, 30, 0, 12].into()),
            v6: None,
        };

        assert_eq!(
            WireguardAnnouncement::of(&node(flannel.clone())),
            Some(announcement)
        );

        let mut annotations = announcement.annotations();
        annotations.retain(|_, text| text.is_some());
        assert_eq!(json!(annotations), flannel);
    }

    #[test]
    fn svcnets_own_annotations_are_not_flannels() {
        let announcement = Announcement {
            v4: endpoint("172.30.0.12", Some(&vxlan_mac("n1").to_string())),
            v6: None,
        };

        assert!(!announcement.is_managed_by_flannel("n1"));
        assert!(announcement.is_managed_by_flannel("n2"));
    }
}
