//! The connections that the test tries, and the expected result of each. This module is pure.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use svcnet_overlay::wireguard::Path;
use svcnet_why::trace::DnsExpected;

use crate::agent::{Attempt, AttemptResult, PodRole};
use crate::sockets::{PORT, RESTRICTED_PORT};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckKind {
    PodToPod,
    NodeToPod,
    Service,
    Dns,
    NodePort,
    LoadBalancer,
    Policy,
}

impl CheckKind {
    /// All kinds, in the order in which they run. The policy check is last, because the policy would block
    /// the others.
    pub const ALL: [Self; 7] = [
        Self::PodToPod,
        Self::NodeToPod,
        Self::Service,
        Self::Dns,
        Self::NodePort,
        Self::LoadBalancer,
        Self::Policy,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::PodToPod => "pod-to-pod",
            Self::NodeToPod => "node-to-pod",
            Self::Service => "service",
            Self::Dns => "dns",
            Self::NodePort => "node-port",
            Self::LoadBalancer => "load-balancer",
            Self::Policy => "policy",
        }
    }
}

/// A node with its two pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TestNode {
    pub(crate) node: String,
    pub(crate) addresses: Vec<IpAddr>,
    /// The node's WireGuard paths, by peer. The map is empty with other overlays.
    pub(crate) paths: BTreeMap<String, Path>,
    pub(crate) client: Vec<IpAddr>,
    pub(crate) server: Vec<IpAddr>,
}

/// Where the servers can be reached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    pub(crate) test_nodes: Vec<TestNode>,
    pub(crate) cluster_ips: Vec<IpAddr>,
    /// The full name of the Service.
    pub(crate) name: String,
    pub(crate) dns_servers: Vec<IpAddr>,
    pub(crate) node_port: Option<u16>,
    pub(crate) load_balancer: LoadBalancer,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LoadBalancer {
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the addresses are those of nodes, instead of from a pool.
    pub(crate) is_on_nodes: bool,
}

/// Where a connection starts: in a pod of the node, or on the node itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    pub(crate) node: String,
    pub(crate) pod: Option<PodRole>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    Response,
    /// A response from a server that sees this client address.
    ClientAddress(IpAddr),
    NoResponse,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) from: Source,
    /// A description of the destination.
    pub(crate) to: String,
    pub(crate) attempt: Attempt,
    pub(crate) expected: Expected,
}

impl Check {
    /// Why the result is unexpected, if it is.
    pub(crate) fn failure(&self, result: &AttemptResult) -> Option<String> {
        match (self.expected, result) {
            (Expected::NoResponse, Ok(_)) => {
                Some("connected, although the NetworkPolicy denies it".to_string())
            }
            (Expected::NoResponse, Err(_)) | (Expected::Response, Ok(_)) => None,
            (Expected::ClientAddress(client), Ok(reply)) => {
                let observed = reply.seen_as.filter(|observed| *observed != client)?;
                Some(format!(
                    "the server sees {observed}, not the client's address {client}"
                ))
            }
            (_, Err(error)) => Some(error.clone()),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pod {
            Some(role) => write!(f, "the {} pod on {}", role.name(), self.node),
            None => write!(f, "the node {}", self.node),
        }
    }
}

impl TestNode {
    pub(crate) fn source(&self, pod: Option<PodRole>) -> Source {
        Source {
            node: self.node.clone(),
            pod,
        }
    }

    /// Whether this node can be expected to reach the addresses of another one. Other overlays require that.
    /// WireGuard does not: behind NAT or a relay, the peer's address may be unreachable here, or belong to a
    /// different machine.
    fn can_reach(&self, other: &Self) -> bool {
        match self.paths.get(&other.node) {
            None | Some(Path::Unencrypted) => true,
            Some(Path::Direct { endpoint }) => {
                endpoint.is_some_and(|endpoint| other.addresses.contains(&endpoint.ip().to_canonical()))
            }
            Some(Path::Relayed { .. } | Path::Connecting | Path::None) => false,
        }
    }

    fn server_name(&self) -> String {
        format!("the server pod on {}", self.node)
    }
}

fn tcp_check(from: Source, to: &str, address: SocketAddr, expected: Expected) -> Check {
    Check {
        from,
        to: format!("{to} ({address}/tcp)"),
        attempt: Attempt::Tcp(address),
        expected,
    }
}

fn tcp_and_udp_checks(from: Source, to: &str, address: SocketAddr, expected: Expected) -> [Check; 2] {
    let udp = Check {
        from: from.clone(),
        to: format!("{to} ({address}/udp)"),
        attempt: Attempt::Udp(address),
        expected,
    };
    [tcp_check(from, to, address, expected), udp]
}

fn with_port(addresses: &[IpAddr], port: u16) -> impl Iterator<Item = SocketAddr> {
    addresses.iter().map(move |ip| SocketAddr::new(*ip, port))
}

fn same_family_address(addresses: &[IpAddr], reference: IpAddr) -> Option<IpAddr> {
    addresses
        .iter()
        .copied()
        .find(|ip| ip.is_ipv4() == reference.is_ipv4())
}

impl Targets {
    /// The checks of one kind. Only `PodToPod` covers every pair of nodes. The others connect each node to
    /// the next, so their number grows linearly.
    pub(crate) fn checks(&self, kind: CheckKind) -> Vec<Check> {
        let successors = self.test_nodes.iter().cycle().skip(1);
        self.test_nodes
            .iter()
            .zip(successors)
            .flat_map(|(test_node, next)| self.checks_from(kind, test_node, next))
            .collect()
    }

    /// Whether some nodes are not expected to reach each other's node ports.
    pub(crate) fn spans_networks(&self) -> bool {
        self.test_nodes
            .iter()
            .any(|test_node| self.test_nodes.iter().any(|other| !test_node.can_reach(other)))
    }

    fn checks_from(&self, kind: CheckKind, test_node: &TestNode, next: &TestNode) -> Vec<Check> {
        let pod = test_node.source(Some(PodRole::Client));
        let host = test_node.source(None);

        let mut checks = Vec::new();
        match kind {
            CheckKind::PodToPod => {
                for other in &self.test_nodes {
                    checks.extend(pod_to_pod_checks(test_node, other));
                }
            }
            CheckKind::NodeToPod => {
                for address in with_port(&next.server, PORT) {
                    checks.push(tcp_check(
                        host.clone(),
                        &next.server_name(),
                        address,
                        Expected::Response,
                    ));
                }
            }
            CheckKind::Service => {
                for address in with_port(&self.cluster_ips, PORT) {
                    for from in [&pod, &host] {
                        checks.extend(tcp_and_udp_checks(
                            from.clone(),
                            "the Service",
                            address,
                            Expected::Response,
                        ));
                    }
                }
            }
            CheckKind::Dns => {
                for server in &self.dns_servers {
                    checks.push(self.dns_check(&pod, *server));
                }
            }
            CheckKind::NodePort => {
                let next = self.first_reachable(test_node, next);
                let to = format!("the node port of {}", next.node);
                for address in self.node_port_addresses(next) {
                    for from in [&pod, &host] {
                        checks.push(tcp_check(from.clone(), &to, address, Expected::Response));
                    }
                }
            }
            CheckKind::LoadBalancer => {
                let mut addresses = self.load_balancer.addresses.clone();
                if self.load_balancer.is_on_nodes {
                    let next = self.first_reachable(test_node, next);
                    addresses.retain(|address| next.addresses.contains(address));
                }

                let to = "the LoadBalancer address";
                for address in with_port(&addresses, PORT) {
                    for from in [&pod, &host] {
                        checks.push(tcp_check(from.clone(), to, address, Expected::Response));
                    }
                }
            }
            CheckKind::Policy => {
                for (role, port) in [
                    (PodRole::Client, PORT),
                    (PodRole::Client, RESTRICTED_PORT),
                    (PodRole::Server, RESTRICTED_PORT),
                ] {
                    let is_denied = matches!(role, PodRole::Client) && port == RESTRICTED_PORT;
                    let expected = if is_denied {
                        Expected::NoResponse
                    } else {
                        Expected::Response
                    };

                    for address in with_port(&next.server, port) {
                        checks.push(tcp_check(
                            test_node.source(Some(role)),
                            &next.server_name(),
                            address,
                            expected,
                        ));
                    }
                }
            }
        }

        checks
    }

    /// The node port on a node, in each family of the Service.
    fn node_port_addresses(&self, node: &TestNode) -> Vec<SocketAddr> {
        let Some(port) = self.node_port else {
            return Vec::new();
        };
        self.cluster_ips
            .iter()
            .filter_map(|ip| same_family_address(&node.addresses, *ip))
            .map(|ip| SocketAddr::new(ip, port))
            .collect()
    }

    /// The first node of the ring, starting at `next`, whose own addresses `test_node` is expected to reach.
    fn first_reachable<'a>(&'a self, test_node: &'a TestNode, next: &TestNode) -> &'a TestNode {
        self.test_nodes
            .iter()
            .skip_while(|other| *other != next)
            .chain(&self.test_nodes)
            .find(|other| test_node.can_reach(other))
            .unwrap_or(test_node)
    }

    fn dns_check(&self, from: &Source, server: IpAddr) -> Check {
        let expected = DnsExpected {
            name: self.name.clone(),
            addresses: self.cluster_ips.clone(),
        };
        Check {
            from: from.clone(),
            to: format!("the cluster DNS ({server})"),
            attempt: Attempt::Dns { server, expected },
            expected: Expected::Response,
        }
    }
}

/// Checks pod-to-pod traffic, which must preserve the client's address.
fn pod_to_pod_checks(from: &TestNode, to: &TestNode) -> Vec<Check> {
    let mut checks = Vec::new();
    for address in with_port(&to.server, PORT) {
        if let Some(client) = same_family_address(&from.client, address.ip()) {
            let source = from.source(Some(PodRole::Client));
            checks.extend(tcp_and_udp_checks(
                source,
                &to.server_name(),
                address,
                Expected::ClientAddress(client),
            ));
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sockets::Reply;

    fn test_node(number: u8) -> TestNode {
        TestNode {
            node: format!("n{number}"),
            addresses: vec![[192, 0, 2, number].into()],
            paths: BTreeMap::new(),
            client: vec![[10, 244, number, 2].into()],
            server: vec![[10, 244, number, 3].into()],
        }
    }

    fn targets(nodes: u8) -> Targets {
        Targets {
            test_nodes: (1..=nodes).map(test_node).collect(),
            cluster_ips: vec![[10, 96, 0, 80].into()],
            node_port: Some(30080),
            ..Targets::default()
        }
    }

    fn count(nodes: u8, kind: CheckKind) -> usize {
        targets(nodes).checks(kind).len()
    }

    #[test]
    fn pods_try_each_pair_and_the_rest_the_next_node() {
        assert_eq!(count(1, CheckKind::PodToPod), 2);
        assert_eq!(count(10, CheckKind::PodToPod), 200);

        for nodes in [1, 10] {
            let number = usize::from(nodes);
            assert_eq!(count(nodes, CheckKind::NodeToPod), number);
            assert_eq!(count(nodes, CheckKind::Service), 4 * number);
            assert_eq!(count(nodes, CheckKind::Dns), 0);
            assert_eq!(count(nodes, CheckKind::NodePort), 2 * number);
            assert_eq!(count(nodes, CheckKind::LoadBalancer), 0);
            assert_eq!(count(nodes, CheckKind::Policy), 3 * number);
        }

        let last = targets(3).checks(CheckKind::NodePort).pop().unwrap();
        assert_eq!(last.from.to_string(), "the node n3");
        assert_eq!(last.to, "the node port of n1 (192.0.2.1:30080/tcp)");
    }

    /// The checks that start in a pod. Each has a twin that starts on the pod's node.
    fn pod_checks(targets: &Targets, kind: CheckKind) -> Vec<Check> {
        let mut checks = targets.checks(kind);
        checks.retain(|check| check.from.pod.is_some());
        checks
    }

    #[test]
    fn each_published_address_of_a_node_is_tried_from_one_other_node() {
        let mut targets = targets(3);
        targets.load_balancer = LoadBalancer {
            addresses: vec![[192, 0, 2, 1].into(), [192, 0, 2, 2].into()],
            is_on_nodes: true,
        };

        let checks = pod_checks(&targets, CheckKind::LoadBalancer);
        let [first, second] = &checks[..] else {
            panic!("{checks:?}");
        };
        assert_eq!(first.from.node, "n1");
        assert_eq!(first.to, "the LoadBalancer address (192.0.2.2:7000/tcp)");
        assert_eq!(second.from.node, "n3");
        assert_eq!(second.to, "the LoadBalancer address (192.0.2.1:7000/tcp)");
    }

    /// The node port that each node tries, if `path` gives the path between two nodes by their numbers.
    fn node_port_destinations(nodes: u8, path: impl Fn(u8, u8) -> Path) -> Vec<Attempt> {
        let mut targets = targets(nodes);
        assert!(!targets.spans_networks());

        for (from, test_node) in (1..).zip(&mut targets.test_nodes) {
            let peers = (1..=nodes).filter(|to| *to != from);
            test_node.paths = peers.map(|to| (format!("n{to}"), path(from, to))).collect();
        }
        assert!(targets.spans_networks());

        let checks = pod_checks(&targets, CheckKind::NodePort);
        checks.into_iter().map(|check| check.attempt).collect()
    }

    fn node_port_of(node: u8) -> Attempt {
        Attempt::Tcp(([192, 0, 2, node], 30080).into())
    }

    fn direct(address: [u8; 4]) -> Path {
        Path::Direct {
            endpoint: Some((address, 51820).into()),
        }
    }

    #[test]
    fn node_ports_behind_other_routers_are_left_out() {
        // n1 is public, n2 and n3 share a router, and n4 has its own.
        let destinations = node_port_destinations(4, |from, to| match (from, to) {
            (_, 1) | (2, 3) | (3, 2) => direct([192, 0, 2, to]),
            _ => direct([203, 0, 113, to]),
        });

        assert_eq!(destinations, [1, 3, 1, 1].map(node_port_of));
    }

    #[test]
    fn node_ports_beside_a_server_behind_forwarded_ports_are_left_out() {
        // n1 and n2 share a router that forwards ports to n1. n3 is public.
        let destinations = node_port_destinations(3, |from, to| match (from, to) {
            (3, 1) => direct([203, 0, 113, 1]),
            (3, 2) => Path::Relayed {
                relay: "n1".to_string(),
            },
            _ => direct([192, 0, 2, to]),
        });

        assert_eq!(destinations, [2, 3, 3].map(node_port_of));
    }

    #[test]
    fn a_replaced_address_and_a_policy_without_effect_are_failures() {
        let response = Ok(Reply {
            seen_as: Some([192, 0, 2, 1].into()),
            bits_per_second: None,
        });
        assert_eq!(
            targets(2).checks(CheckKind::PodToPod)[0]
                .failure(&response)
                .unwrap(),
            "the server sees 192.0.2.1, not the client's address 10.244.1.2"
        );

        let denied = &targets(2).checks(CheckKind::Policy)[1];
        assert!(denied.failure(&response).is_some());
        assert_eq!(denied.failure(&Err("no response".into())), None);
    }
}
