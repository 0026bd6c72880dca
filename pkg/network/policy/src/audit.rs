//! Finds the connections that new policies would deny, among open connections and among all that pods could
//! open.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use crate::model::{Direction, ObjectKey, Protocol};
use crate::verdict::{ConnectionEnd, Denied, Target, Verdict};
use crate::view::View;

/// The maximum number of clients listed in a line.
const LISTED_CLIENTS_MAX: usize = 6;

/// An open connection, after address translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flow {
    pub from: SocketAddr,
    pub to: SocketAddr,
    /// The IP protocol number.
    pub protocol: u8,
}

/// Connections to one port that would be denied for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub direction: Direction,
    pub to: String,
    /// Protocol and port, such as `tcp 80`.
    pub port: String,
    pub policies: Vec<ObjectKey>,
    pub from: BTreeSet<String>,
    /// The number of open connections.
    pub open: usize,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self
            .from
            .iter()
            .take(LISTED_CLIENTS_MAX)
            .map(String::as_str)
            .collect();
        write!(f, "{}", names.join(", "))?;
        if self.from.len() > LISTED_CLIENTS_MAX {
            write!(f, " and {} more", self.from.len() - LISTED_CLIENTS_MAX)?;
        }

        let policies: Vec<String> = self.policies.iter().map(ToString::to_string).collect();
        write!(
            f,
            " -> {} {}: {} of {}",
            self.to,
            self.port,
            self.direction,
            policies.join(", ")
        )?;

        match self.open {
            0 => Ok(()),
            1 => write!(f, " (1 connection)"),
            many => write!(f, " ({many} connections)"),
        }
    }
}

type Findings = BTreeMap<FindingKey, Clients>;

/// The part of a [`Finding`] that its connections have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FindingKey {
    direction: Direction,
    to: String,
    port: String,
    policies: Vec<ObjectKey>,
}

#[derive(Default)]
struct Clients {
    names: BTreeSet<String>,
    open_connections: usize,
}

fn record(findings: &mut Findings, denied: Denied, from: String, to: String, port: String, open: usize) {
    let key = FindingKey {
        direction: denied.direction,
        to,
        port,
        policies: denied.policies,
    };
    let clients = findings.entry(key).or_default();
    clients.names.insert(from);
    clients.open_connections += open;
}

fn list(findings: Findings) -> Vec<Finding> {
    findings
        .into_iter()
        .map(|(key, clients)| Finding {
            direction: key.direction,
            to: key.to,
            port: key.port,
            policies: key.policies,
            from: clients.names,
            open: clients.open_connections,
        })
        .collect()
}

fn end_name(end: ConnectionEnd<'_>) -> String {
    match end.pod {
        Some((key, _)) => key.to_string(),
        None => end.address.to_string(),
    }
}

fn pod_end<'a>(view: &'a View, key: &ObjectKey, address: IpAddr) -> ConnectionEnd<'a> {
    ConnectionEnd {
        address,
        pod: view.pods.get_key_value(key),
    }
}

/// The open connections that would be denied.
pub fn flows(view: &View, flows: impl IntoIterator<Item = Flow>) -> Vec<Finding> {
    let mut findings = Findings::new();
    for flow in flows {
        let from = view.end(flow.from.ip());
        let to = view.end(flow.to.ip());
        let target = Target {
            protocol: Protocol::from_number(flow.protocol),
            port: flow.to.port(),
        };

        if let Verdict::Denied(denied) = view.evaluate(from, to, target) {
            let port = match target.protocol {
                Some(protocol) => format!("{protocol} {}", target.port),
                None => format!("protocol {} {}", flow.protocol, target.port),
            };
            record(&mut findings, denied, end_name(from), end_name(to), port, 1);
        }
    }

    list(findings)
}

/// Connections between pods, to declared ports, that are denied in `after` and not in `before`.
pub fn pairs(before: &View, after: &View, ports: &BTreeMap<ObjectKey, Vec<(Protocol, u16)>>) -> Vec<Finding> {
    let mut findings = Findings::new();
    for (to, facts) in &after.pods {
        let declared = ports.get(to).map(Vec::as_slice).unwrap_or_default();
        for address in &facts.addresses {
            for (from, other) in after.pods.iter().filter(|(from, _)| *from != to) {
                let Some(source) = other
                    .addresses
                    .iter()
                    .find(|source| source.is_ipv6() == address.is_ipv6())
                else {
                    continue;
                };

                for (protocol, port) in declared {
                    let target = Target {
                        protocol: Some(*protocol),
                        port: *port,
                    };
                    let client = pod_end(after, from, *source);
                    let server = pod_end(after, to, *address);
                    let Verdict::Denied(denied) = after.evaluate(client, server, target) else {
                        continue;
                    };

                    let client = pod_end(before, from, *source);
                    let server = pod_end(before, to, *address);
                    if before.evaluate(client, server, target).is_allowed() {
                        let port = format!("{protocol} {port}");
                        record(&mut findings, denied, from.to_string(), to.to_string(), port, 0);
                    }
                }
            }
        }
    }

    list(findings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::Policy;
    use crate::view::PodFacts;

    fn pod(name: &str, address: &str) -> (ObjectKey, PodFacts) {
        let facts = PodFacts {
            labels: [("app".to_string(), name.to_string())].into(),
            addresses: vec![address.parse().unwrap()],
            ..PodFacts::default()
        };
        (ObjectKey::new("default", name), facts)
    }

    fn policy(name: &str, spec: &serde_json::Value) -> (ObjectKey, Policy) {
        let object = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let (policy, _) = Policy::parse("default", &object).unwrap();
        (ObjectKey::new("default", name), policy)
    }

    fn flow(from: &str, to: &str) -> Flow {
        Flow {
            from: from.parse().unwrap(),
            to: to.parse().unwrap(),
            protocol: 6,
        }
    }

    fn view(policies: &[(&str, serde_json::Value)]) -> View {
        View {
            namespaces: [("default".to_string(), Default::default())].into(),
            pods: [
                pod("web", "10.0.0.1"),
                pod("till", "10.0.0.2"),
                pod("spy", "10.0.0.3"),
            ]
            .into(),
            policies: policies.iter().map(|(name, spec)| policy(name, spec)).collect(),
        }
    }

    #[test]
    fn newly_denied_connections_are_listed() {
        let spec = json!({
            "podSelector": {"matchLabels": {"app": "web"}},
            "ingress": [{
                "from": [{"podSelector": {"matchLabels": {"app": "till"}}}],
                "ports": [{"port": 80}],
            }],
        });
        let before = view(&[]);
        let after = view(&[("only-till", spec)]);
        let ports = [(
            ObjectKey::new("default", "web"),
            vec![(Protocol::Tcp, 80), (Protocol::Tcp, 9100)],
        )]
        .into();

        let lines: Vec<String> = pairs(&before, &after, &ports)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            lines,
            [
                "default/spy -> default/web tcp 80: ingress of default/only-till",
                "default/spy, default/till -> default/web tcp 9100: ingress of default/only-till",
            ]
        );
        assert_eq!(pairs(&after, &after, &ports), []);

        let open = [
            flow("10.0.0.2:40000", "10.0.0.1:80"),
            flow("10.0.0.3:40000", "10.0.0.1:80"),
            flow("10.0.0.3:40001", "10.0.0.1:80"),
            flow("192.0.2.1:40000", "10.0.0.1:80"),
            flow("10.0.0.1:40000", "10.0.0.3:80"),
        ];
        let lines: Vec<String> = flows(&after, open).iter().map(ToString::to_string).collect();
        assert_eq!(
            lines,
            ["192.0.2.1, default/spy -> default/web tcp 80: ingress of default/only-till (3 connections)"]
        );
    }
}
