//! How each node reaches the others, from the report of its agent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use svcnet_agent_api::QueryError;
use svcnet_model::wellknown::component;
use svcnet_overlay::OverlayStatus;
use svcnet_readiness::ProbeTarget;
use svcnet_runtime::{Status, reported};
use svcnet_status::NodeReport;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AgentRow {
    /// Why the agent's report is unavailable.
    pub(crate) error: Option<String>,
    /// The interface towards the other nodes.
    link: Option<String>,
    mtu: Option<u32>,
    /// The proxy mode.
    proxy: Option<String>,
    frontends: Option<usize>,
    /// The path to all nodes that are not in `other_paths`. `None` with WireGuard, which has a separate path
    /// for each peer.
    usual_path: Option<NodePath>,
    other_paths: BTreeMap<String, NodePath>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
struct NodePath {
    kind: String,
    /// The MTU between the nodes; with WireGuard, the MTU for pods.
    mtu: Option<u32>,
    /// Whether the path is degraded: a smaller MTU, a detour, or no encryption.
    limited: bool,
    /// WireGuard's last handshake, and why the path is not the best one.
    #[serde(skip_serializing_if = "String::is_empty")]
    detail: String,
    /// Why packets do not arrive.
    problem: Option<String>,
}

impl AgentRow {
    pub(crate) fn from_report(report: &Result<NodeReport, QueryError>) -> Self {
        match report {
            Ok(report) => Self::from_roles(&report.roles),
            Err(error) => Self {
                error: Some(error.to_string()),
                ..Self::default()
            },
        }
    }

    fn from_roles(roles: &Status) -> Self {
        let proxy = reported::<svcnet_proxy::inspect::Facts>(roles, component::PROXY);
        let mut row = Self {
            proxy: proxy.as_ref().map(|proxy| proxy.mode.to_string()),
            frontends: proxy.map(|proxy| proxy.frontends),
            ..Self::default()
        };

        if let Some(overlay) = reported(roles, component::OVERLAY) {
            row.add_overlay(overlay);
        }

        if let Some(OverlayFacts { wireguard }) = reported(roles, component::OVERLAY) {
            row.usual_path = None;
            for (node, peer) in &wireguard.peers {
                row.path_to(node).set_wireguard(peer);
            }
        }

        let probes = reported::<svcnet_readiness::Facts>(roles, component::PROBE);
        for fault in probes.unwrap_or_default().faults {
            for subject in &fault.subjects {
                if let ProbeTarget::Peer { node } = subject {
                    row.path_to(node).problem.get_or_insert_with(|| fault.to_string());
                }
            }
        }

        row
    }

    fn add_overlay(&mut self, overlay: OverlayStatus) {
        let kind = match (overlay.encapsulated, overlay.direct) {
            (_, 0) => "VXLAN",
            (0, _) => "direct",
            _ => "VXLAN or direct",
        };
        self.usual_path = Some(NodePath {
            kind: kind.to_string(),
            mtu: Some(overlay.mtu),
            ..NodePath::default()
        });

        for (node, mtu) in overlay.limited {
            let path = self.path_to(&node);
            path.mtu = Some(mtu);
            path.limited = true;
        }
        for (node, reason) in overlay.unreachable {
            self.path_to(&node).problem = Some(reason);
        }

        self.link = Some(overlay.link);
        self.mtu = Some(overlay.mtu);
    }

    fn path_to(&mut self, node: &str) -> &mut NodePath {
        self.other_paths
            .entry(node.to_string())
            .or_insert_with(|| self.usual_path.clone().unwrap_or_default())
    }

    /// Summarizes the paths, as in `VXLAN, MTU 1500; n3: unreachable`.
    pub(crate) fn paths_text(&self) -> String {
        let mut nodes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (node, path) in &self.other_paths {
            nodes.entry(path.text()).or_default().push(node);
        }

        let mut parts = Vec::new();
        if let Some(path) = &self.usual_path {
            parts.push(path.text());
        }
        for (path, nodes) in &nodes {
            if nodes.len() > 3 {
                parts.push(format!("{} nodes: {path}", nodes.len()));
            } else {
                parts.push(format!("{}: {path}", nodes.join(", ")));
            }
        }

        if parts.is_empty() {
            "unknown".to_string()
        } else {
            parts.join("; ")
        }
    }
}

/// The WireGuard peers in the overlay's facts. Unlike [`OverlayStatus`], this also decodes if a newer agent
/// reports an unknown kind of path.
#[derive(Deserialize)]
struct OverlayFacts {
    wireguard: WireguardFacts,
}

#[derive(Deserialize)]
struct WireguardFacts {
    peers: BTreeMap<String, WireguardPeer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WireguardPeer {
    path: WireguardPath,
    cause: Option<String>,
    mtu: Option<u32>,
    handshake_seconds_ago: Option<u64>,
}

#[derive(Deserialize)]
struct WireguardPath {
    kind: PathKind,
    /// Empty unless the path is relayed.
    #[serde(default)]
    relay: String,
}

#[derive(PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum PathKind {
    Direct,
    Relayed,
    Unencrypted,
    None,
    /// Any other kind, which is shown by its name.
    #[serde(untagged)]
    Other(String),
}

impl NodePath {
    fn set_wireguard(&mut self, peer: &WireguardPeer) {
        let WireguardPath { kind, relay } = &peer.path;
        self.mtu = peer.mtu;
        self.kind = match kind {
            PathKind::Direct => "WireGuard".to_string(),
            PathKind::Relayed => format!("WireGuard through {relay}"),
            PathKind::Unencrypted => "not encrypted".to_string(),
            PathKind::None => "none".to_string(),
            PathKind::Other(name) => name.clone(),
        };

        if *kind != PathKind::Direct {
            self.limited = true;
        }
        if *kind == PathKind::None {
            let cause = peer.cause.as_deref().unwrap_or("WireGuard has no path");
            self.problem = Some(cause.to_string());
        }

        // Use minutes, so that the row does not change with each report. WireGuard rekeys every two minutes.
        self.detail = match peer.handshake_seconds_ago {
            Some(seconds) => format!("handshake within {} min", seconds / 60 + 1),
            None => "no handshake".to_string(),
        };
        if let Some(cause) = &peer.cause {
            self.detail += &format!("; {cause}");
        }
    }

    fn text(&self) -> String {
        match (&self.problem, self.mtu) {
            (Some(_), _) => "unreachable".to_string(),
            (None, Some(mtu)) => format!("{}, MTU {mtu}", self.kind),
            (None, None) => self.kind.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_paths_that_differ_are_listed() {
        let overlay = OverlayStatus {
            mtu: 1500,
            encapsulated: 199,
            limited: [("n2".to_string(), 1400)].into(),
            ..OverlayStatus::default()
        };
        let fault = svcnet_readiness::Fault {
            node: "n1".to_string(),
            subjects: vec![ProbeTarget::Peer {
                node: "n3".to_string(),
            }],
            how: "no answer".to_string(),
            cause: None,
        };

        let probe = svcnet_readiness::Facts {
            faults: vec![fault],
            ..svcnet_readiness::Facts::default()
        };
        let roles =
            json!({"overlay": {"ready": true, "facts": overlay}, "probe": {"ready": true, "facts": probe}});

        let row = AgentRow::from_roles(&serde_json::from_value(roles).unwrap());
        assert_eq!(
            row.paths_text(),
            "VXLAN, MTU 1500; n2: VXLAN, MTU 1400; n3: unreachable"
        );
    }

    #[test]
    fn wireguard_has_a_path_for_each_peer() {
        let direct = json!({"path": {"kind": "direct"}, "mtu": 1420, "handshakeSecondsAgo": 70});
        let relayed =
            json!({"path": {"kind": "relayed", "relay": "n2"}, "mtu": 1360, "cause": "two routers"});
        let peers = json!({"n2": direct, "n3": direct, "n4": relayed, "n5": {"path": {"kind": "none"}}});
        let roles = json!({"overlay": {"ready": true, "facts": {"wireguard": {"peers": peers}}}});

        let row = AgentRow::from_roles(&serde_json::from_value(roles).unwrap());
        assert_eq!(
            row.paths_text(),
            "n4: WireGuard through n2, MTU 1360; n2, n3: WireGuard, MTU 1420; n5: unreachable"
        );
        assert_eq!(row.other_paths["n2"].detail, "handshake within 2 min");
    }
}
