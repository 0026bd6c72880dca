//! The prober's part of `/status`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use svcnet_firewall::Leftover;

use crate::cause::Cause;
use crate::target::ProbeTarget;

/// The maximum number of nodes listed in a message.
const LISTED_NODES_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Facts {
    /// The source addresses of the probes; empty if they come from the host itself.
    pub from: Vec<IpAddr>,
    /// The number of other nodes that are expected to reply.
    pub peers: usize,
    /// The address of the probed Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<SocketAddr>,
    pub dns: Vec<IpAddr>,
    pub faults: Vec<Fault>,
    /// Leftovers of other software on this host that interfere without causing probes to fail.
    #[serde(default)]
    pub leftovers: Vec<Leftover>,
}

/// Probes that failed for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fault {
    pub node: String,
    pub subjects: Vec<ProbeTarget>,
    pub how: String,
    /// Why this host loses the packets, if the cause was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

impl Fault {
    /// The nodes that do not reply.
    pub(crate) fn nodes(&self) -> Vec<&str> {
        self.subjects
            .iter()
            .filter_map(|subject| match subject {
                ProbeTarget::Peer { node } => Some(node.as_str()),
                _ => None,
            })
            .collect()
    }

    /// The text without the cause's remedy.
    pub fn summary(&self) -> String {
        match &self.cause {
            Some(cause) => format!("{}: {}", self.unreachable(), cause.summary()),
            None => self.to_string(),
        }
    }

    /// As in `pods on n1 cannot reach n2`.
    fn unreachable(&self) -> String {
        let mut all: Vec<String> = self
            .subjects
            .iter()
            .filter(|subject| !subject.is_peer())
            .map(ToString::to_string)
            .collect();

        let nodes = self.nodes();
        if !nodes.is_empty() {
            all.push(list(&nodes));
        }
        format!("pods on {} cannot reach {}", self.node, all.join(", "))
    }
}

/// The line that all commands print.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes();
        if self.cause.is_none()
            && let [first, rest @ ..] = &nodes[..]
        {
            let (verb, location) = if rest.is_empty() {
                ("does", format!("on {first}"))
            } else {
                ("do", "there".to_string())
            };
            let all = list(&nodes);
            return write!(
                f,
                "{all} {verb} not answer pings from the pod network: run `svcnet status` {location}"
            );
        }

        let subject = self.unreachable();
        match &self.cause {
            Some(cause) => write!(f, "{subject}: {cause}"),
            None => write!(f, "{subject}: {}", self.how),
        }
    }
}

fn list(nodes: &[&str]) -> String {
    let listed: Vec<&str> = nodes.iter().copied().take(LISTED_NODES_MAX).collect();
    let mut text = listed.join(", ");
    if nodes.len() > LISTED_NODES_MAX {
        text += &format!(" and {} other nodes", nodes.len() - LISTED_NODES_MAX);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(names: &[&str]) -> Vec<ProbeTarget> {
        names
            .iter()
            .map(|name| ProbeTarget::Peer {
                node: name.to_string(),
            })
            .collect()
    }

    fn text(subjects: Vec<ProbeTarget>, cause: Option<Cause>) -> String {
        let how = "no answer".to_string();
        let node = "n1".to_string();
        Fault {
            node,
            subjects,
            how,
            cause,
        }
        .to_string()
    }

    #[test]
    fn silent_nodes_are_named_with_the_next_command() {
        assert_eq!(
            text(peers(&["n3"]), None),
            "n3 does not answer pings from the pod network: run `svcnet status` on n3"
        );
        assert_eq!(
            text(peers(&["n1", "n2", "n3", "n4", "n5"]), None),
            "n1, n2, n3 and 2 other nodes do not answer pings from the pod network: run `svcnet status` there"
        );
    }

    #[test]
    fn one_cause_has_one_line() {
        let service = ProbeTarget::Service {
            address: "10.96.0.1:443".parse().unwrap(),
        };
        assert_eq!(
            text(vec![service.clone()], None),
            "pods on n1 cannot reach Services (10.96.0.1:443): no answer"
        );

        let cause = Cause::Route {
            link: "br0".to_string(),
            network: "10.244.1.0/24".parse().unwrap(),
        };
        let all = [vec![service], peers(&["n2"])].concat();
        let line = text(all, Some(cause));
        assert!(
            line.starts_with("pods on n1 cannot reach Services (10.96.0.1:443), n2: "),
            "{line}"
        );
        assert!(line.contains("10.244.1.0/24"), "{line}");
    }
}
