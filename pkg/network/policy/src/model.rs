//! NetworkPolicies, parsed once from the API's objects.

use std::fmt;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use svcnet_model::selector::{LabelSelector, SelectorError};
use svcnet_model::types::legacy;
pub use svcnet_model::types::{ObjectKey, Protocol};

const POLICY_TYPE_INGRESS: &str = "Ingress";
const POLICY_TYPE_EGRESS: &str = "Egress";

/// The direction of traffic, as seen from the pods that a policy selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The pods in the policy's namespace that it isolates.
    pub selects: LabelSelector,
    /// The ingress rules; `None` if the policy does not isolate pods for ingress.
    pub ingress: Option<Vec<Rule>>,
    /// The egress rules; `None` if the policy does not isolate pods for egress.
    pub egress: Option<Vec<Rule>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The allowed peers; `None` allows all.
    pub peers: Option<Vec<Peer>>,
    /// The allowed ports; `None` allows all ports and protocols.
    pub ports: Option<Vec<Port>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    Pods(PodSelector),
    Block(Block),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PodSelector {
    pub namespaces: Namespaces,
    pub pods: LabelSelector,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Namespaces {
    /// The policy's own namespace.
    Own(String),
    /// All namespaces with matching labels.
    Labelled(LabelSelector),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    pub net: IpNet,
    pub except: Vec<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub protocol: Protocol,
    pub at: PortMatch,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PortMatch {
    Any,
    /// An inclusive port range.
    Range(u16, u16),
    /// The port with this name, as the destination pod declares it.
    Named(String),
}

/// An error in a policy. svcnet's API server rejects invalid policies, but others may not.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("{0}")]
    Selector(#[from] SelectorError),
    #[error("{0:?} is not a CIDR such as 10.0.0.0/8")]
    Network(String),
    #[error("{0:?} is not a protocol: TCP, UDP or SCTP")]
    Protocol(String),
    #[error("{0} is not a port: 1 to 65535")]
    Port(i32),
}

impl Policy {
    /// The rules for a direction; `None` if the policy does not isolate pods in it.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// Parses an object. Invalid rules are returned as errors and allow nothing, so that they cannot open a
    /// pod to more clients than intended. Fails if the selector of the pods to isolate is invalid.
    pub fn parse(namespace: &str, object: &NetworkPolicy) -> Result<(Self, Vec<ParseError>), ParseError> {
        let mut problems = Vec::new();
        let Some(spec) = &object.spec else {
            // The API's default: isolates all pods for ingress.
            let policy = Self {
                selects: LabelSelector::everything(),
                ingress: Some(Vec::new()),
                egress: None,
            };
            return Ok((policy, problems));
        };

        let selects = match &spec.pod_selector {
            Some(selector) => LabelSelector::try_from(selector)?,
            None => LabelSelector::default(),
        };
        let types = spec.policy_types.as_deref().unwrap_or_default();
        let has_egress = spec.egress.as_ref().is_some_and(|rules| !rules.is_empty());

        let mut ingress = None;
        if types.is_empty() || types.iter().any(|name| name == POLICY_TYPE_INGRESS) {
            let parsed = spec
                .ingress
                .iter()
                .flatten()
                .map(|rule| Rule::parse(namespace, &rule.from, &rule.ports));
            ingress = Some(valid_rules(parsed, &mut problems));
        }

        let mut egress = None;
        if (types.is_empty() && has_egress) || types.iter().any(|name| name == POLICY_TYPE_EGRESS) {
            let parsed = spec
                .egress
                .iter()
                .flatten()
                .map(|rule| Rule::parse(namespace, &rule.to, &rule.ports));
            egress = Some(valid_rules(parsed, &mut problems));
        }

        let policy = Self {
            selects,
            ingress,
            egress,
        };
        Ok((policy, problems))
    }
}

/// Returns the valid rules, and adds the errors of the others to `problems`.
fn valid_rules(
    parsed: impl Iterator<Item = Result<Rule, ParseError>>,
    problems: &mut Vec<ParseError>,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    for result in parsed {
        match result {
            Ok(rule) => rules.push(rule),
            Err(error) => problems.push(error),
        }
    }
    rules
}

impl Rule {
    fn parse(
        namespace: &str,
        peers: &Option<Vec<NetworkPolicyPeer>>,
        ports: &Option<Vec<NetworkPolicyPort>>,
    ) -> Result<Self, ParseError> {
        let peers = match peers.as_deref() {
            None | Some([]) => None,
            Some(peers) => Some(
                peers
                    .iter()
                    .map(|peer| Peer::parse(namespace, peer))
                    .collect::<Result<_, _>>()?,
            ),
        };
        let ports = match ports.as_deref() {
            None | Some([]) => None,
            Some(ports) => Some(ports.iter().map(Port::parse).collect::<Result<_, _>>()?),
        };

        Ok(Self { peers, ports })
    }
}

impl Peer {
    fn parse(namespace: &str, peer: &NetworkPolicyPeer) -> Result<Self, ParseError> {
        if let Some(block) = &peer.ip_block {
            let except = block
                .except
                .iter()
                .flatten()
                .map(|text| parse_network(text))
                .collect::<Result<_, _>>()?;
            return Ok(Self::Block(Block {
                net: parse_network(&block.cidr)?,
                except,
            }));
        }

        let namespaces = match &peer.namespace_selector {
            Some(selector) => Namespaces::Labelled(LabelSelector::try_from(selector)?),
            None => Namespaces::Own(namespace.to_string()),
        };
        let pods = match &peer.pod_selector {
            Some(selector) => LabelSelector::try_from(selector)?,
            None => LabelSelector::default(),
        };

        Ok(Self::Pods(PodSelector { namespaces, pods }))
    }
}

pub(crate) fn parse_network(text: &str) -> Result<IpNet, ParseError> {
    match legacy::network(text) {
        Some(net) => Ok(net.trunc()),
        None => Err(ParseError::Network(text.to_string())),
    }
}

fn port_number(number: i32) -> Result<u16, ParseError> {
    u16::try_from(number).map_err(|_| ParseError::Port(number))
}

impl Port {
    fn parse(port: &NetworkPolicyPort) -> Result<Self, ParseError> {
        let protocol = Protocol::parse(port.protocol.as_deref())
            .ok_or_else(|| ParseError::Protocol(port.protocol.clone().unwrap_or_default()))?;
        let at = match &port.port {
            None => PortMatch::Any,
            Some(IntOrString::String(name)) => PortMatch::Named(name.clone()),
            Some(IntOrString::Int(first)) => {
                let last = port.end_port.unwrap_or(*first);
                PortMatch::Range(port_number(*first)?, port_number(last)?)
            }
        };

        Ok(Self { protocol, at })
    }
}

impl fmt::Display for PodSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.pods.is_everything() {
            f.write_str("all pods")?;
        } else {
            write!(f, "pods {}", self.pods)?;
        }

        match &self.namespaces {
            Namespaces::Own(name) => write!(f, " in {name}"),
            Namespaces::Labelled(labels) if labels.is_everything() => f.write_str(" in any namespace"),
            Namespaces::Labelled(labels) => write!(f, " in namespaces {labels}"),
        }
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.net)?;
        for (index, except) in self.except.iter().enumerate() {
            let word = if index == 0 { " except " } else { ", " };
            write!(f, "{word}{except}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.at {
            PortMatch::Any => write!(f, "{}", self.protocol),
            PortMatch::Range(first, last) if first == last => write!(f, "{} {first}", self.protocol),
            PortMatch::Range(first, last) => write!(f, "{} {first}-{last}", self.protocol),
            PortMatch::Named(name) => write!(f, "{} {name}", self.protocol),
        }
    }
}
