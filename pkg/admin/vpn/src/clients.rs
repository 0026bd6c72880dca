//! Adds clients to the lists in Nodes, and removes them. No I/O.

use std::net::IpAddr;

use anyhow::{Context as _, anyhow, bail, ensure};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde::Serialize;
use svcnet_model::read::node;
use svcnet_model::wireguard::{ANNOTATION_VPN_CLIENTS, Announcement, ClusterNetwork, PublicKey, VpnClient};

use crate::NewClient;

/// The maximum number of clients per cluster, which fit into one pod CIDR of the default size.
const CLIENTS_MAX: usize = 254;
const NAME_MAX: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Listed {
    #[serde(flatten)]
    pub client: VpnClient,
    pub node: String,
}

/// The updated client list of a node.
#[derive(Debug)]
pub(crate) struct Edit<'a> {
    pub(crate) node: &'a Node,
    pub(crate) clients: Vec<VpnClient>,
    /// The client that is added or removed.
    pub(crate) client: VpnClient,
}

/// Checks the name of a client.
pub fn parse_client_name(text: &str) -> anyhow::Result<String> {
    let has_valid_characters = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    if has_valid_characters && (1..=NAME_MAX).contains(&text.len()) {
        return Ok(text.to_string());
    }

    Err(anyhow!(
        "a name consists of 1 to {NAME_MAX} letters, digits and the characters -_.@, such as anna-laptop"
    ))
}

pub(crate) fn name_of(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

fn clients_of(node: &Node) -> anyhow::Result<Vec<VpnClient>> {
    VpnClient::all_of(node).with_context(|| {
        let name = name_of(node);
        format!(
            "the annotation {ANNOTATION_VPN_CLIENTS} of node {name} is damaged: \
             repair it with kubectl edit node {name}"
        )
    })
}

pub(crate) fn list(nodes: &[Node]) -> anyhow::Result<Vec<Listed>> {
    let mut all = Vec::new();
    for node in nodes {
        all.extend(clients_of(node)?.into_iter().map(|client| Listed {
            client,
            node: name_of(node).to_string(),
        }));
    }

    all.sort_by(|a, b| a.client.name.cmp(&b.client.name));
    Ok(all)
}

pub(crate) fn add<'a>(nodes: &'a [Node], new: &NewClient, key: PublicKey) -> anyhow::Result<Edit<'a>> {
    let name = &new.name;
    let all = list(nodes)?;
    for Listed { client, .. } in &all {
        ensure!(
            client.name != *name,
            "the VPN already has a client {name}: `svcnet vpn rm {name}` removes it"
        );
        ensure!(
            client.key != key,
            "the client {} already has this key: each client needs its own",
            client.name
        );
    }

    let (node, network) = select_relay(nodes, new.node.as_deref())?;
    let addresses = network
        .pods
        .iter()
        .map(|pods| free_address(*pods, nodes, &all))
        .collect::<anyhow::Result<_>>()?;
    let client = VpnClient {
        name: name.clone(),
        key,
        addresses,
    };

    let mut clients = clients_of(node)?;
    clients.push(client.clone());
    Ok(Edit {
        node,
        clients,
        client,
    })
}

pub(crate) fn remove<'a>(nodes: &'a [Node], name: &str) -> anyhow::Result<Edit<'a>> {
    for node in nodes {
        let mut clients = clients_of(node)?;
        if let Some(index) = clients.iter().position(|client| client.name == name) {
            let client = clients.remove(index);
            return Ok(Edit {
                node,
                clients,
                client,
            });
        }
    }

    bail!("the VPN has no client {name}: `svcnet vpn list` shows them")
}

fn select_relay<'a>(nodes: &'a [Node], name: Option<&str>) -> anyhow::Result<(&'a Node, ClusterNetwork)> {
    let best = nodes
        .iter()
        .filter(|node| name.is_none_or(|name| name_of(node) == name))
        .filter_map(|node| {
            let announcement = Announcement::of(node).filter(|announcement| !announcement.leaving)?;
            Some((node, announcement.relay?.network))
        })
        .min_by_key(|(node, _)| !node::is_ready(node));

    match (best, name) {
        (Some(relay), _) => Ok(relay),
        (None, Some(name)) if nodes.iter().all(|node| name_of(node) != name) => {
            bail!("--node: there is no node {name}")
        }
        (None, Some(name)) => {
            bail!("--node: {name} is not a relay: start it with --overlay wireguard --wireguard-relay")
        }
        (None, None) => bail!("the VPN needs a relay: start the server with --overlay wireguard"),
    }
}

/// The highest address of the cluster CIDR that no client and no node has.
fn free_address(pods: IpNet, nodes: &[Node], clients: &[Listed]) -> anyhow::Result<IpAddr> {
    let pod_cidrs: Vec<_> = nodes.iter().flat_map(node::pod_cidrs).collect();
    let candidates = pods
        .hosts()
        .rev()
        .filter(|address| *address != pods.broadcast())
        .take(CLIENTS_MAX);

    for address in candidates {
        let is_used_by_node = pod_cidrs.iter().any(|cidr| cidr.contains(address));
        let is_used_by_client = clients
            .iter()
            .any(|listed| listed.client.addresses.contains(&address));
        if !is_used_by_node && !is_used_by_client {
            return Ok(address);
        }
    }

    bail!(
        "the last {CLIENTS_MAX} addresses of the cluster CIDR {pods} are in use by clients or nodes: \
         remove a client"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_model::wireguard::ANNOTATION;

    use super::*;

    fn node(name: &str, pods: &str, is_relay: bool, clients: &[VpnClient]) -> Node {
        let relay = if is_relay {
            Some(json!({
                "network": {
                    "pods": ["10.244.0.0/16", "fd00::/48"],
                    "services": [],
                    "dns": [],
                    "domain": "",
                },
            }))
        } else {
            None
        };
        let announcement = json!({
            "key": PublicKey([1; 32]),
            "port": 51820,
            "address": "192.0.2.1",
            "time": 0,
            "relay": relay,
        });

        let node = json!({
            "metadata": {
                "name": name,
                "annotations": {
                    ANNOTATION: announcement.to_string(),
                    ANNOTATION_VPN_CLIENTS: json!(clients).to_string(),
                },
            },
            "spec": { "podCIDR": pods },
        });
        serde_json::from_value(node).unwrap()
    }

    fn add_client(nodes: &[Node], name: &str, relay: Option<&str>, key: u8) -> anyhow::Result<VpnClient> {
        let new = NewClient {
            name: name.to_string(),
            node: relay.map(str::to_string),
            endpoint: None,
            key: None,
        };
        let edit = add(nodes, &new, PublicKey([key; 32]))?;
        Ok(edit.client)
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn nodes_with(clients: &[VpnClient]) -> [Node; 2] {
        [
            node("a", "10.244.0.0/24", false, &[]),
            node("b", "10.244.1.0/24", true, clients),
        ]
    }

    #[test]
    fn clients_get_the_last_free_addresses_and_refusals_name_the_remedy() {
        let anna = add_client(&nodes_with(&[]), "anna", None, 2).unwrap();
        assert_eq!(
            anna.addresses,
            [ip("10.244.255.254"), ip("fd00::ffff:ffff:ffff:ffff:fffe")]
        );

        let nodes = nodes_with(&[anna]);
        let ben = add_client(&nodes, "ben", None, 3).unwrap();
        assert_eq!(ben.addresses[0], ip("10.244.255.253"));

        for (name, relay, key, expected) in [
            ("anna", None, 3, "`svcnet vpn rm anna`"),
            ("ben", None, 2, "anna already has this key"),
            ("ben", Some("a"), 3, "a is not a relay"),
            ("ben", Some("c"), 3, "there is no node c"),
        ] {
            let error = add_client(&nodes, name, relay, key).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }

        assert_eq!(remove(&nodes, "anna").unwrap().clients, []);
        assert!(remove(&nodes, "ben").is_err());

        let full = [node("b", "10.244.255.0/24", true, &[])];
        let error = add_client(&full, "anna", None, 2).unwrap_err();
        assert!(error.to_string().contains("the last 254 addresses"), "{error}");
    }
}
