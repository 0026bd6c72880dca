//! Finds the connections that new policies would deny, among open connections and among all that pods could
//! open.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::drops::Lookup;
use crate::model::{Direction, ObjectKey, Protocol};
use crate::tiers::{Cause, Connection, Denial, DomainPattern, Tiers};
use crate::verdict::{ConnectionEnd, Target};
use crate::view::View;

/// The maximum number of clients listed in a line.
const LISTED_CLIENTS_MAX: usize = 6;
/// Documentation addresses (RFC 5737, RFC 3849) and a port that stand for any host on the internet.
const INTERNET_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const INTERNET_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
const INTERNET_PORT: u16 = 443;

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

/// A [`Finding`] whose cause may be a rule of a ClusterNetworkPolicy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TierFinding {
    key: FindingKey,
    clients: Clients,
}

/// The policies of all tiers, with the objects that they select.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct State {
    pub view: View,
    pub tiers: Tiers,
}

type Findings = BTreeMap<FindingKey, Clients>;

/// The part of a finding that its connections have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FindingKey {
    direction: Direction,
    to: String,
    port: String,
    causes: Vec<Cause>,
    /// The domains that would allow the connections after a lookup.
    domains: Vec<DomainPattern>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Clients {
    names: BTreeSet<String>,
    open_connections: usize,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let finding = TierFinding {
            key: FindingKey {
                direction: self.direction,
                to: self.to.clone(),
                port: self.port.clone(),
                causes: self.policies.iter().cloned().map(Cause::NetworkPolicy).collect(),
                domains: Vec::new(),
            },
            clients: Clients {
                names: self.from.clone(),
                open_connections: self.open,
            },
        };
        write!(f, "{finding}")
    }
}

impl fmt::Display for TierFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, clients } = self;
        let names: Vec<&str> = clients
            .names
            .iter()
            .take(LISTED_CLIENTS_MAX)
            .map(String::as_str)
            .collect();
        write!(f, "{}", names.join(", "))?;
        if clients.names.len() > LISTED_CLIENTS_MAX {
            write!(f, " and {} more", clients.names.len() - LISTED_CLIENTS_MAX)?;
        }

        let causes: Vec<String> = key.causes.iter().map(ToString::to_string).collect();
        write!(
            f,
            " -> {} {}: {} of {}",
            key.to,
            key.port,
            key.direction,
            causes.join(", ")
        )?;
        if !key.domains.is_empty() {
            let domains: Vec<String> = key.domains.iter().map(ToString::to_string).collect();
            write!(f, ", unless resolved from {}", domains.join(", "))?;
        }

        match clients.open_connections {
            0 => Ok(()),
            1 => write!(f, " (1 connection)"),
            many => write!(f, " ({many} connections)"),
        }
    }
}

impl TierFinding {
    fn into_finding(self) -> Finding {
        let Self { key, clients } = self;
        let mut policies = Vec::new();
        for cause in key.causes {
            if let Cause::NetworkPolicy(policy) = cause {
                policies.push(policy);
            }
        }

        Finding {
            direction: key.direction,
            to: key.to,
            port: key.port,
            policies,
            from: clients.names,
            open: clients.open_connections,
        }
    }
}

impl State {
    pub fn new(view: View, tiers: Tiers) -> Self {
        Self { view, tiers }
    }

    /// The state of a cluster without ClusterNetworkPolicies.
    pub fn of_view(view: &View) -> Self {
        Self::new(view.clone(), Tiers::default())
    }

    /// The open connections that this state would deny. `current` is the state that allows them now, with the
    /// help of `lookups`.
    pub fn denied_flows(
        &self,
        current: &Self,
        flows: impl IntoIterator<Item = Flow>,
        lookups: &[Lookup],
    ) -> Vec<TierFinding> {
        let mut names_by_ends: BTreeMap<(IpAddr, IpAddr), Vec<String>> = BTreeMap::new();
        for lookup in lookups {
            let names = names_by_ends.entry((lookup.client, lookup.address)).or_default();
            names.push(lookup.name.clone());
        }

        let mut findings = Findings::new();
        for flow in flows {
            let names = names_by_ends.get(&(flow.from.ip(), flow.to.ip()));
            let names = names.map(Vec::as_slice).unwrap_or_default();
            let Some(denial) = self.evaluate_flow(flow, names) else {
                continue;
            };

            // Only a domain rule can have allowed such a connection, which outlives its lookup.
            if let Some(now) = current.evaluate_flow(flow, names)
                && !now.domains.is_empty()
                && now.domains.iter().all(|domain| denial.domains.contains(domain))
            {
                continue;
            }

            let from = end_name(self.view.end(flow.from.ip()));
            let mut to = end_name(self.view.end(flow.to.ip()));
            if let Some(name) = names.first() {
                to = format!("{name} ({to})");
            }
            let port = match Protocol::from_number(flow.protocol) {
                Some(protocol) => format!("{protocol} {}", flow.to.port()),
                None => format!("protocol {} {}", flow.protocol, flow.to.port()),
            };
            record(&mut findings, denial, from, to, port, 1);
        }

        list(findings)
    }

    fn evaluate_flow(&self, flow: Flow, names: &[String]) -> Option<Denial> {
        let from = self.view.end(flow.from.ip());
        let to = self.view.end(flow.to.ip());
        let target = Target {
            protocol: Protocol::from_number(flow.protocol),
            port: flow.to.port(),
        };

        let connection = Connection::new(from, to, target).resolved_from(names);
        self.tiers.evaluate(&self.view, connection).denial()
    }

    /// Connections between pods, to declared ports, that are denied in this state and not in `before`.
    pub fn denied_pairs(
        &self,
        before: &Self,
        ports: &BTreeMap<ObjectKey, Vec<(Protocol, u16)>>,
    ) -> Vec<TierFinding> {
        let mut findings = Findings::new();
        for (to, facts) in &self.view.pods {
            let declared = ports.get(to).map(Vec::as_slice).unwrap_or_default();
            for &address in &facts.addresses {
                for (from, other) in self.view.pods.iter().filter(|(from, _)| *from != to) {
                    let Some(&source) = other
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
                        let connection =
                            Connection::new(self.pod_end(from, source), self.pod_end(to, address), target);
                        let Some(mut denial) = self.tiers.evaluate(&self.view, connection).denial() else {
                            continue;
                        };

                        let connection = Connection::new(
                            before.pod_end(from, source),
                            before.pod_end(to, address),
                            target,
                        );
                        if before.tiers.evaluate(&before.view, connection).is_allowed() {
                            // Public names hardly ever point to pods.
                            denial.domains.clear();
                            let port = format!("{protocol} {port}");
                            record(&mut findings, denial, from.to_string(), to.to_string(), port, 0);
                        }
                    }
                }
            }
        }

        list(findings)
    }

    /// The pods that [`Self::denied_pairs`] cannot check because they declare no port, although a new or changed
    /// NetworkPolicy isolates them for ingress.
    pub fn unchecked_pods(
        &self,
        before: &Self,
        ports: &BTreeMap<ObjectKey, Vec<(Protocol, u16)>>,
    ) -> Vec<&ObjectKey> {
        let mut unchecked = Vec::new();
        for (key, pod) in &self.view.pods {
            let old = before.view.isolating(key, pod, Direction::Ingress);
            let new: Vec<_> = self.view.isolating(key, pod, Direction::Ingress).collect();
            if ports.get(key).is_none_or(Vec::is_empty) && !new.is_empty() && !old.eq(new) {
                unchecked.push(key);
            }
        }
        unchecked
    }

    /// The pods that reach the internet in `before`, and that a ClusterNetworkPolicy denies it in this state.
    pub fn denied_internet(&self, before: &Self) -> Vec<TierFinding> {
        let target = Target {
            protocol: Some(Protocol::Tcp),
            port: INTERNET_PORT,
        };

        let mut findings = Findings::new();
        for (key, facts) in &self.view.pods {
            for &source in &facts.addresses {
                let address = match source {
                    IpAddr::V4(_) => INTERNET_V4.into(),
                    IpAddr::V6(_) => INTERNET_V6.into(),
                };
                let to = ConnectionEnd { address, pod: None };
                let earlier = Connection::new(before.pod_end(key, source), to, target);
                let connection = Connection::new(self.pod_end(key, source), to, target);

                if let Some(denial) = self.tiers.evaluate(&self.view, connection).denial()
                    && matches!(denial.causes[..], [Cause::Rule { .. }])
                    && before.tiers.evaluate(&before.view, earlier).is_allowed()
                {
                    let port = format!("tcp {INTERNET_PORT}");
                    record(
                        &mut findings,
                        denial,
                        key.to_string(),
                        "any host".to_string(),
                        port,
                        0,
                    );
                }
            }
        }

        list(findings)
    }

    fn pod_end(&self, key: &ObjectKey, address: IpAddr) -> ConnectionEnd<'_> {
        ConnectionEnd {
            address,
            pod: self.view.pods.get_key_value(key),
        }
    }
}

fn record(findings: &mut Findings, denial: Denial, from: String, to: String, port: String, open: usize) {
    let key = FindingKey {
        direction: denial.direction,
        to,
        port,
        causes: denial.causes,
        domains: denial.domains,
    };
    let clients = findings.entry(key).or_default();
    clients.names.insert(from);
    clients.open_connections += open;
}

fn list(findings: Findings) -> Vec<TierFinding> {
    findings
        .into_iter()
        .map(|(key, clients)| TierFinding { key, clients })
        .collect()
}

fn end_name(end: ConnectionEnd<'_>) -> String {
    match end.pod {
        Some((key, _)) => key.to_string(),
        None => end.address.to_string(),
    }
}

/// Like [`State::denied_flows`], without ClusterNetworkPolicies.
pub fn flows(view: &View, flows: impl IntoIterator<Item = Flow>) -> Vec<Finding> {
    let state = State::of_view(view);
    let findings = state.denied_flows(&state, flows, &[]);
    findings.into_iter().map(TierFinding::into_finding).collect()
}

/// Like [`State::denied_pairs`], without ClusterNetworkPolicies.
pub fn pairs(before: &View, after: &View, ports: &BTreeMap<ObjectKey, Vec<(Protocol, u16)>>) -> Vec<Finding> {
    let findings = State::of_view(after).denied_pairs(&State::of_view(before), ports);
    findings.into_iter().map(TierFinding::into_finding).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::Policy;
    use crate::tiers::ClusterPolicy;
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

    fn allowing_only(domain: &str) -> State {
        let object = json!({"spec": {
            "tier": "Admin",
            "priority": 1,
            "subject": {"namespaces": {}},
            "egress": [
                {"action": "Accept", "to": [{"domainNames": [domain]}]},
                {"name": "rest", "action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]},
            ],
        }});
        let mut state = State::of_view(&view(&[]));
        state
            .tiers
            .policies
            .insert("out".to_string(), ClusterPolicy::parse(&object));
        state
    }

    #[test]
    fn pods_that_lose_the_internet_are_listed() {
        let after = allowing_only("a.test");
        assert_eq!(after.denied_internet(&after), []);

        let findings = after.denied_internet(&State::of_view(&view(&[])));
        assert_eq!(
            findings[0].to_string(),
            "default/spy, default/till, default/web -> any host tcp 443: egress of ClusterNetworkPolicy out \
             (Admin, rule rest), unless resolved from a.test"
        );
    }

    #[test]
    fn a_cut_connection_is_listed_with_its_rule_and_its_domain() {
        let current = allowing_only("a.test");
        let open = [flow("10.0.0.1:40000", "192.0.2.1:443")];
        let lookups = [Lookup {
            client: open[0].from.ip(),
            address: open[0].to.ip(),
            name: "a.test".to_string(),
        }];
        assert_eq!(current.denied_flows(&current, open, &lookups), []);
        assert_eq!(
            current.denied_flows(&current, open, &[]),
            [],
            "it outlives the lookup"
        );

        let findings = allowing_only("b.test").denied_flows(&current, open, &lookups);
        assert_eq!(
            findings[0].to_string(),
            "default/web -> a.test (192.0.2.1) tcp 443: egress of ClusterNetworkPolicy out (Admin, rule rest), \
             unless resolved from b.test (1 connection)"
        );
    }
}
