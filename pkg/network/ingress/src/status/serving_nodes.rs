//! The nodes on which clients reach the ingress, and its ports there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::read::node;
use svcnet_model::types;
use svcnet_model::wellknown::CONDITION_PROXY_MODE;
use svcnet_runtime::{Change, Context, Index, Scope};
use tokio::sync::mpsc::Receiver;

use crate::NAMESPACE;
use crate::gateway::services::ServingNode;
use crate::status::entrances::EntranceNodes;
use crate::status::pod::{LABELS, Pod};
use crate::status::registration::{annotated_holders, annotated_ports, parse_entrance_entry};

/// The Nodes, whose annotations work with any API server.
pub(crate) struct ServingNodes {
    nodes: Index<ServingNode>,
    /// Each node with its ports for an entrance, by the name of the entrance's Service.
    entrances: Index<BTreeMap<String, ServingNode>>,
    changes: Receiver<Change<Node>>,
    /// The Pods that represent the ingress in svcnet's own API, including those of nodes that run an earlier
    /// release.
    pods: Option<PodWatch>,
}

struct PodWatch {
    index: Index<Pod>,
    changes: Receiver<Change<types::Pod>>,
}

impl ServingNodes {
    pub(crate) fn subscribe(context: &Context, has_pods: bool) -> Self {
        let informers = &context.informers;
        let labels = LABELS.map(|(label, value)| format!("{label}={value}"));
        let pods = Scope {
            namespace: Some(NAMESPACE.to_string()),
            labels: Some(labels.join(",")),
            ..Scope::default()
        };
        Self {
            nodes: Index::default(),
            entrances: Index::default(),
            changes: informers.subscribe(Scope::default()),
            pods: if has_pods {
                Some(PodWatch {
                    index: Index::default(),
                    changes: informers.subscribe(pods),
                })
            } else {
                None
            },
        }
    }

    /// Waits for a change, and returns whether it is relevant. Cancel-safe.
    pub(crate) async fn next(&mut self) -> bool {
        let pods = async {
            match &mut self.pods {
                Some(pods) => {
                    let change = pods.changes.recv().await?;
                    Some(!pods.index.take(change, Pod::of).is_empty())
                }
                None => std::future::pending().await,
            }
        };

        let changed = tokio::select! {
            change = self.changes.recv() => {
                change.map(|change| {
                    let entrances = self.entrances.take(change.clone(), served_entrances);
                    let nodes = self.nodes.take(change, serving_node);
                    !entrances.is_empty() || !nodes.is_empty()
                })
            }
            changed = pods => changed,
        };
        match changed {
            Some(changed) => changed,
            // The process is stopping.
            None => std::future::pending().await,
        }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.nodes.is_synced() && self.pods.as_ref().is_none_or(|pods| pods.index.is_synced())
    }

    /// The addresses of the nodes that serve Ingresses at port 80.
    pub(crate) fn addresses(&self) -> BTreeSet<IpAddr> {
        match &self.pods {
            Some(pods) => pods
                .index
                .iter()
                .filter(|(_, pod)| pod.has_host_port())
                .filter_map(|(_, pod)| pod.addresses.first().copied())
                .collect(),
            None => self
                .nodes
                .iter()
                .filter(|(_, node)| node.ports.contains(&80))
                .filter_map(|(_, node)| node.addresses.first().copied())
                .collect(),
        }
    }

    pub(crate) fn nodes(&self) -> Vec<ServingNode> {
        self.nodes.iter().map(|(_, node)| node.clone()).collect()
    }

    pub(crate) fn entrance_nodes(&self) -> EntranceNodes {
        let mut nodes = EntranceNodes::new();
        for (service, node) in self.entrances.iter().flat_map(|(_, served)| served) {
            nodes.entry(service.clone()).or_default().push(node.clone());
        }
        nodes
    }
}

/// The entrances for which a Node listens, if it is ready and there are any.
fn served_entrances(node: &Node) -> Option<BTreeMap<String, ServingNode>> {
    let mut served = BTreeMap::new();
    for (port, service) in annotated_ports(node).split(',').filter_map(parse_entrance_entry) {
        let serving = served.entry(service.to_string()).or_insert_with(|| ServingNode {
            name: node.metadata.name.clone().unwrap_or_default(),
            addresses: node::internal_ips(node).collect(),
            ports: Vec::new(),
            forwarded: Vec::new(),
        });
        serving.ports.push(port);
    }

    if served.is_empty() || !node::is_ready(node) {
        return None;
    }
    Some(served)
}

/// A Node that is ready and serves a port.
fn serving_node(node: &Node) -> Option<ServingNode> {
    let ports: Vec<u16> = annotated_ports(node)
        .split(',')
        .filter_map(|port| port.parse().ok())
        .collect();

    let mut forwarded = Vec::new();
    // Other proxies do not read the annotation.
    if node::condition(node, CONDITION_PROXY_MODE).is_some() {
        forwarded.extend(ForwardedPort::of(node));
    }
    forwarded.extend(annotated_holders(node).filter(|holder| ports.contains(&holder.port)));

    let serves = !ports.is_empty() || !forwarded.is_empty();
    if !serves || !node::is_ready(node) {
        return None;
    }

    Some(ServingNode {
        name: node.metadata.name.clone().unwrap_or_default(),
        addresses: node::internal_ips(node).collect(),
        ports,
        forwarded,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn served_ports(ports: &str, ready: &str) -> Option<Vec<u16>> {
        let node = json!({
            "metadata": {"name": "n1", "annotations": {"svcnet.io/ingress-ports": ports}},
            "status": {
                "conditions": [{"type": "Ready", "status": ready}],
                "addresses": [
                    {"type": "Hostname", "address": "n1"},
                    {"type": "InternalIP", "address": "192.0.2.1"},
                ],
            },
        });
        serving_node(&serde_json::from_value(node).unwrap()).map(|node| node.ports)
    }

    #[test]
    fn only_ready_nodes_with_ports_count() {
        assert_eq!(served_ports("80,11000", "True"), Some(vec![80, 11_000]));
        assert_eq!(served_ports("", "True"), None);
        assert_eq!(served_ports("11000@svcnet-entrance-private", "True"), None);
        assert_eq!(served_ports("80", "False"), None);
    }
}
