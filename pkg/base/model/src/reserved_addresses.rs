//! The addresses that servers and nodes reserve, so that no pool assigns them.
//!
//! Each server lists its addresses under one key of a ConfigMap in `kube-system`, as in
//! `server: api=192.168.1.10 server=192.168.1.11 pods=10.244.0.0/16`. It writes the entry before it serves
//! requests, and the entry stays while the server is down.
//!
//! A node reserves the addresses in its status and in [`ANNOTATION_HOST_ADDRESSES`].

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::read::{annotation, node};

pub const CONFIG_MAP: &str = "svcnet-reserved-addresses";
/// The annotation of a Node with the host's addresses that are not in its status, comma-separated.
pub const ANNOTATION_HOST_ADDRESSES: &str = "svcnet.io/host-addresses";
/// Bounds the length of that annotation, and the work for one Node.
pub const NODE_ADDRESSES_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reserved {
    /// `--api-address`.
    pub api: BTreeSet<IpAddr>,
    /// The advertised addresses. A server without an agent has no Node.
    pub servers: BTreeSet<IpAddr>,
    pub services: BTreeSet<IpNet>,
    pub pods: BTreeSet<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the key {key} of the ConfigMap kube-system/{CONFIG_MAP} is invalid: correct or remove it")]
pub struct InvalidEntry {
    key: String,
}

/// The key of a server's entry. Servers that share a datastore are distinguished by their addresses.
pub fn key(shared_by: Option<IpAddr>) -> String {
    match shared_by {
        Some(address) => format!("server-{address}").replace(':', "_"),
        None => "server".to_string(),
    }
}

/// The addresses of a node: its InternalIPs, the rest of its status, then those in the annotation.
pub fn of_node(node: &Node) -> Vec<IpAddr> {
    let annotated = annotation(&node.metadata, ANNOTATION_HOST_ADDRESSES)
        .into_iter()
        .flat_map(|text| text.split(','))
        .filter_map(|word| word.parse::<IpAddr>().ok());

    let mut seen = BTreeSet::new();
    node::addresses(node)
        .chain(annotated)
        .filter(|address| seen.insert(*address))
        .take(NODE_ADDRESSES_MAX)
        .collect()
}

impl Reserved {
    /// Combines the entries of all servers.
    pub fn read<'a>(entries: impl Iterator<Item = (&'a String, &'a str)>) -> Result<Self, InvalidEntry> {
        let mut reserved = Self::default();
        for (key, text) in entries {
            for word in text.split_whitespace() {
                reserved
                    .add(word)
                    .ok_or_else(|| InvalidEntry { key: key.clone() })?;
            }
        }

        Ok(reserved)
    }

    fn add(&mut self, word: &str) -> Option<()> {
        match word.split_once('=')? {
            ("api", address) => {
                self.api.insert(address.parse().ok()?);
            }
            ("server", address) => {
                self.servers.insert(address.parse().ok()?);
            }
            ("services", net) => {
                self.services.insert(net.parse().ok()?);
            }
            ("pods", net) => {
                self.pods.insert(net.parse().ok()?);
            }
            // Ignore the keys that a later release has written.
            _ => {}
        }

        Some(())
    }
}

impl fmt::Display for Reserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::new();
        words.extend(self.api.iter().map(|address| format!("api={address}")));
        words.extend(self.servers.iter().map(|address| format!("server={address}")));
        words.extend(self.services.iter().map(|net| format!("services={net}")));
        words.extend(self.pods.iter().map(|net| format!("pods={net}")));
        f.write_str(&words.join(" "))
    }
}
