//! Parses ClusterNetworkPolicies. Parsing never fails, because a policy that is skipped would allow what it
//! was meant to deny. Invalid parts fail closed, as the API specifies for unknown peers: an Accept rule
//! matches nothing, and a Deny or Pass rule denies everything.

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use kube::api::DynamicObject;
use serde::Deserialize;
use serde_json::Value;
use svcnet_model::selector::LabelSelector;

use super::model::{Action, ClusterPolicy, ClusterRule, DomainPattern, NodeFacts, Tier, Tiers};
use crate::model::{
    Block, Direction, Namespaces, Peer, PodSelector, Port, PortMatch, Protocol, Rule, parse_network,
};

/// The maximum length of the name of a container's port.
const PORT_NAME_LENGTH_MAX: usize = 15;

// Fields that fail on their own are decoded separately.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    spec: Option<Spec>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    tier: Value,
    priority: Value,
    subject: Value,
    ingress: Option<Vec<Value>>,
    egress: Option<Vec<Value>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuleFields {
    name: Value,
    action: Value,
    from: Value,
    to: Value,
    protocols: Value,
}

/// A subject or a peer. Exactly one field is set.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum PeerFields {
    Namespaces(Value),
    Pods(NamespacedPods),
    Nodes(Value),
    Networks(Vec<String>),
    DomainNames(Vec<String>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamespacedPods {
    #[serde(default)]
    namespace_selector: Value,
    pod_selector: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum ProtocolFields {
    Tcp(Destination),
    Udp(Destination),
    Sctp(Destination),
    DestinationNamedPort(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Destination {
    destination_port: PortFields,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum PortFields {
    Number(u16),
    Range { start: u16, end: u16 },
}

impl Tiers {
    /// Reads objects as the API returns them.
    pub fn of(policies: &[DynamicObject], nodes: &[Node]) -> Self {
        let mut tiers = Self::default();
        for policy in policies {
            let name = policy.metadata.name.clone().unwrap_or_default();
            tiers.policies.insert(name, ClusterPolicy::parse(&policy.data));
        }
        for node in nodes {
            let name = node.metadata.name.clone().unwrap_or_default();
            tiers.nodes.insert(name, NodeFacts::of(node));
        }
        tiers
    }
}

impl ClusterPolicy {
    /// Parses an object, of which only `spec` matters.
    pub fn parse(object: &Value) -> Self {
        let spec = match Object::deserialize(object) {
            Ok(Object { spec: Some(spec) }) => spec,
            Ok(Object { spec: None }) => return Self::undecodable("it is missing"),
            Err(error) => return Self::undecodable(&error.to_string()),
        };

        let mut problems = Vec::new();
        let tier = Tier::deserialize(&spec.tier).unwrap_or_else(|error| {
            problems.push(format!("spec.tier: {error}"));
            Tier::Admin
        });
        let priority = i32::deserialize(&spec.priority).unwrap_or_else(|error| {
            problems.push(format!("spec.priority: {error}"));
            0
        });
        let subject = parse_subject(&spec.subject, &mut problems);

        // If it is unknown where or when the rules apply, none of them can be trusted.
        let is_valid = problems.is_empty();
        for problem in &mut problems {
            problem.push_str(&format!(
                ". Its Accept rules match nothing, and its other rules deny all traffic of {subject}"
            ));
        }

        let ingress = spec.ingress.unwrap_or_default();
        let egress = spec.egress.unwrap_or_default();
        Self {
            tier,
            priority,
            subject,
            ingress: parse_rules(Direction::Ingress, &ingress, is_valid, &mut problems),
            egress: parse_rules(Direction::Egress, &egress, is_valid, &mut problems),
            problems,
        }
    }

    fn undecodable(reason: &str) -> Self {
        let rule = ClusterRule::closed("spec".to_string(), Action::Deny);
        Self {
            tier: Tier::Admin,
            priority: 0,
            subject: all_pods_in(LabelSelector::everything()),
            problems: vec![format!(
                "spec: {reason}. The policy denies all traffic of all pods"
            )],
            ingress: vec![rule.clone()],
            egress: vec![rule],
        }
    }
}

impl ClusterRule {
    fn without_peers(name: String, action: Action) -> Self {
        Self {
            name,
            action,
            matches: Rule {
                peers: Some(Vec::new()),
                ports: None,
            },
            nodes: Vec::new(),
            domains: Vec::new(),
        }
    }

    /// The replacement of an invalid rule.
    fn closed(name: String, action: Action) -> Self {
        let mut rule = Self::without_peers(name, action);
        if action != Action::Accept {
            rule.action = Action::Deny;
            rule.matches.peers = None;
        }
        rule
    }
}

pub(super) fn all_pods_in(namespaces: LabelSelector) -> PodSelector {
    PodSelector {
        namespaces: Namespaces::Labelled(namespaces),
        pods: LabelSelector::everything(),
    }
}

/// Parses the subject. An invalid selector selects everything, so that no intended pod is missed.
fn parse_subject(subject: &Value, problems: &mut Vec<String>) -> PodSelector {
    match PeerFields::deserialize(subject) {
        Ok(PeerFields::Namespaces(namespaces)) => {
            all_pods_in(subject_selector(&namespaces, "namespaces", problems))
        }
        Ok(PeerFields::Pods(pods)) => {
            let namespaces = subject_selector(&pods.namespace_selector, "pods.namespaceSelector", problems);
            PodSelector {
                namespaces: Namespaces::Labelled(namespaces),
                pods: subject_selector(&pods.pod_selector, "pods.podSelector", problems),
            }
        }
        _ => {
            problems.push("spec.subject: exactly one of namespaces and pods must be set".to_string());
            all_pods_in(LabelSelector::everything())
        }
    }
}

fn subject_selector(selector: &Value, field: &str, problems: &mut Vec<String>) -> LabelSelector {
    parse_selector(selector).unwrap_or_else(|error| {
        problems.push(format!("spec.subject.{field}: {error}"));
        LabelSelector::everything()
    })
}

fn parse_selector(selector: &Value) -> anyhow::Result<LabelSelector> {
    if selector.is_null() {
        return Ok(LabelSelector::everything());
    }

    let selector = meta::LabelSelector::deserialize(selector)?;
    Ok(LabelSelector::try_from(&selector)?)
}

fn parse_rules(
    direction: Direction,
    rules: &[Value],
    is_policy_valid: bool,
    problems: &mut Vec<String>,
) -> Vec<ClusterRule> {
    let mut parsed = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        let position = format!("{direction}[{index}]");
        let fields = RuleFields::deserialize(rule).unwrap_or_default();
        let name = match fields.name.as_str() {
            None | Some("") => position.clone(),
            Some(name) => name.to_string(),
        };
        let action = Action::deserialize(&fields.action).unwrap_or(Action::Deny);

        match parse_rule(direction, name.clone(), &fields) {
            Ok(rule) if is_policy_valid => parsed.push(rule),
            Ok(_) => parsed.push(ClusterRule::closed(name, action)),
            Err(error) => {
                let effect = match action {
                    Action::Accept => "matches nothing",
                    Action::Deny | Action::Pass => "denies all traffic",
                };
                problems.push(format!("spec.{position}.{error:#}. The rule {effect}"));
                parsed.push(ClusterRule::closed(name, action));
            }
        }
    }
    parsed
}

/// Parses a rule. An error starts with the path of the field within the rule.
fn parse_rule(direction: Direction, name: String, fields: &RuleFields) -> anyhow::Result<ClusterRule> {
    let action = Action::deserialize(&fields.action).context("action")?;
    let mut rule = ClusterRule::without_peers(name, action);

    let (field, peers) = match direction {
        Direction::Ingress => ("from", &fields.from),
        Direction::Egress => ("to", &fields.to),
    };
    let Some(peers) = peers.as_array().filter(|peers| !peers.is_empty()) else {
        bail!("{field}: at least one peer is required");
    };
    for (index, peer) in peers.iter().enumerate() {
        add_peer(&mut rule, direction, peer).with_context(|| format!("{field}[{index}]"))?;
    }

    let protocols = Option::<Vec<ProtocolFields>>::deserialize(&fields.protocols).context("protocols")?;
    for (index, protocol) in protocols.into_iter().flatten().enumerate() {
        let ports = parse_ports(protocol).with_context(|| format!("protocols[{index}]"))?;
        rule.matches.ports.get_or_insert_default().extend(ports);
    }

    Ok(rule)
}

fn add_peer(rule: &mut ClusterRule, direction: Direction, peer: &Value) -> anyhow::Result<()> {
    // The API server prunes a field that its CustomResourceDefinition lacks, which leaves an empty peer.
    if peer.as_object().is_none_or(|fields| fields.len() != 1) {
        bail!("exactly one known field must be set");
    }

    let peers = rule.matches.peers.get_or_insert_default();
    match PeerFields::deserialize(peer)? {
        PeerFields::Namespaces(namespaces) => {
            let namespaces = parse_selector(&namespaces)?;
            peers.push(Peer::Pods(all_pods_in(namespaces)));
        }
        PeerFields::Pods(pods) => {
            let namespaces = parse_selector(&pods.namespace_selector)?;
            let pods = parse_selector(&pods.pod_selector)?;
            peers.push(Peer::Pods(PodSelector {
                namespaces: Namespaces::Labelled(namespaces),
                pods,
            }));
        }

        _ if direction == Direction::Ingress => bail!("ingress rules support only namespaces and pods"),
        PeerFields::Nodes(nodes) => {
            let nodes = parse_selector(&nodes)?;
            rule.nodes.push(nodes);
        }
        PeerFields::Networks(networks) => {
            for network in networks {
                let net = parse_network(&network)?;
                peers.push(Peer::Block(Block {
                    net,
                    except: Vec::new(),
                }));
            }
        }

        PeerFields::DomainNames(_) if rule.action != Action::Accept => {
            bail!("only Accept rules support domainNames")
        }
        PeerFields::DomainNames(names) => {
            for name in names {
                let pattern = DomainPattern::parse(&name)
                    .ok_or_else(|| anyhow!("{name:?} is not a name such as example.com or *.example.com"))?;
                rule.domains.push(pattern);
            }
        }
    }

    Ok(())
}

fn parse_ports(fields: ProtocolFields) -> anyhow::Result<Vec<Port>> {
    let (protocol, destination) = match fields {
        ProtocolFields::Tcp(destination) => (Protocol::Tcp, destination),
        ProtocolFields::Udp(destination) => (Protocol::Udp, destination),
        ProtocolFields::Sctp(destination) => (Protocol::Sctp, destination),
        ProtocolFields::DestinationNamedPort(name) => return Ok(named_ports(&name)),
    };

    let at = match destination.destination_port {
        PortFields::Number(number) => PortMatch::Range(number, number),
        PortFields::Range { start, end } if start <= end => PortMatch::Range(start, end),
        PortFields::Range { start, end } => bail!("the range starts at {start}, after its end {end}"),
    };
    Ok(vec![Port { protocol, at }])
}

/// The ports with a name, whatever their protocol. A name that no container can declare matches nothing.
fn named_ports(name: &str) -> Vec<Port> {
    let is_valid =
        name.len() <= PORT_NAME_LENGTH_MAX && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if !is_valid {
        return Vec::new();
    }

    Vec::from(Protocol::ALL.map(|protocol| Port {
        protocol,
        at: PortMatch::Named(name.to_string()),
    }))
}
