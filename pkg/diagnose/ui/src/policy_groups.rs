//! Groups the pods and addresses that NetworkPolicies cannot tell apart.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpAdd as _, IpNet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::{Serialize, Serializer};
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod, Protocol};
use svcnet_policy::model::{Block, Direction, Peer, PodSelector, PortMatch, Rule};
use svcnet_policy::tiers::{ClusterPolicy, Tiers};
use svcnet_policy::view::{NamedPort, PodFacts, View};

/// Represents the addresses that are in no `ipBlock` (TEST-NET-3, RFC 5737).
const OTHER_ADDRESSES: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Group {
    /// The namespace, which is empty for addresses outside the cluster.
    pub(crate) namespace: String,
    /// The names of workloads, of standalone pods, or of an `ipBlock`.
    pub(crate) names: BTreeSet<String>,
    /// One member, as the source of `svcnet why`.
    pub(crate) example: String,
    pub(crate) address: IpAddr,
    /// The first TCP port that this member declares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    /// Whether this is the ingress. Policies match it by the labels of its Pod, but only as a client, because
    /// it uses the host network.
    pub(crate) is_ingress: bool,
    /// Whether `address` also represents members of the other family, as for the ingress and for the
    /// addresses outside all blocks.
    #[serde(skip)]
    pub(crate) is_any_family: bool,
    #[serde(skip)]
    pub(crate) pod: Option<ObjectKey>,
    /// Another member, for connections within the group.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "serialize_pod_name"
    )]
    pub(crate) second: Option<(ObjectKey, IpAddr)>,
    #[serde(skip)]
    signature: Signature,
}

fn serialize_pod_name<S: Serializer>(
    member: &Option<(ObjectKey, IpAddr)>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    member
        .as_ref()
        .map(|(pod, _)| pod.to_string())
        .serialize(serializer)
}

impl Group {
    fn external(name: String, address: IpAddr) -> Self {
        Self {
            namespace: String::new(),
            names: [name].into(),
            example: address.to_string(),
            address,
            port: None,
            is_ingress: false,
            is_any_family: false,
            pod: None,
            second: None,
            signature: Signature::default(),
        }
    }

    pub(crate) fn is_isolated(&self) -> bool {
        !self.signature.isolated_by.is_empty() || !self.signature.subject_of.is_empty()
    }
}

/// Everything that determines how policies treat a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Signature {
    namespace: String,
    is_ingress: bool,
    isolated_by: Vec<ObjectKey>,
    /// The names of the pod's ClusterNetworkPolicies.
    subject_of: Vec<String>,
    /// The indexes of the peers that match the pod.
    peers: Vec<usize>,
    named_ports: Vec<NamedPort>,
}

/// The selectors, blocks and port names that the rules of all policies refer to.
#[derive(Default)]
struct References<'a> {
    selectors: Vec<&'a PodSelector>,
    blocks: Vec<&'a Block>,
    port_names: HashSet<&'a str>,
}

impl<'a> References<'a> {
    fn of(view: &'a View, tiers: &'a Tiers) -> Self {
        let mut references = Self::default();
        let mut seen = HashSet::new();
        let rules = view
            .policies
            .values()
            .flat_map(|policy| {
                Direction::BOTH
                    .into_iter()
                    .filter_map(|direction| policy.rules(direction))
            })
            .flatten();
        let cluster_rules = tiers.policies.values().flat_map(ClusterPolicy::all_rules);

        for Rule { peers, ports } in rules.chain(cluster_rules.map(|rule| &rule.matches)) {
            for peer in peers.iter().flatten() {
                match peer {
                    Peer::Pods(selector) => {
                        let is_new = seen.insert(selector);
                        if is_new {
                            references.selectors.push(selector);
                        }
                    }
                    Peer::Block(block) if !references.blocks.contains(&block) => {
                        references.blocks.push(block)
                    }
                    Peer::Block(_) => {}
                }
            }

            for port in ports.iter().flatten() {
                if let PortMatch::Named(name) = &port.at {
                    references.port_names.insert(name);
                }
            }
        }
        references
    }

    fn signature(
        &self,
        view: &View,
        tiers: &Tiers,
        key: &ObjectKey,
        facts: &PodFacts,
        address: IpAddr,
    ) -> Signature {
        let selected = self
            .selectors
            .iter()
            .map(|selector| view.selects(selector, key, facts));
        let included = selected.chain(self.blocks.iter().map(|block| contains(block, address)));
        let isolating = Direction::BOTH
            .into_iter()
            .flat_map(|direction| view.isolating(key, facts, direction));
        let named = facts
            .ports
            .iter()
            .filter(|port| self.port_names.contains(&*port.name));

        Signature {
            namespace: key.namespace.clone(),
            is_ingress: facts.addresses.is_empty(),
            isolated_by: isolating.map(|(policy, _)| policy.clone()).collect(),
            subject_of: tiers
                .policies
                .iter()
                .filter(|(_, policy)| policy.applies_to(view, key, facts))
                .map(|(name, _)| name.clone())
                .collect(),
            peers: included
                .enumerate()
                .filter(|(_, is_included)| *is_included)
                .map(|(index, _)| index)
                .collect(),
            named_ports: named.cloned().collect(),
        }
    }
}

/// Returns the pod groups by namespace and name, followed by external addresses.
pub(crate) fn groups(view: &View, tiers: &Tiers, pods: &[Pod]) -> Vec<Group> {
    let references = References::of(view, tiers);
    let mut groups: BTreeMap<Signature, Group> = BTreeMap::new();

    for pod in pods {
        let key = ObjectKey::of(&pod.metadata);
        let is_ingress =
            key.namespace == svcnet_ingress::NAMESPACE && key.name.starts_with(svcnet_ingress::CONTROLLER);
        if pod::is_on_host_network(pod) && !is_ingress {
            continue;
        }
        let Some(&address) = pod::addresses(pod).first() else {
            continue;
        };
        let Some(facts) = view.pods.get(&key) else {
            continue;
        };

        let signature = references.signature(view, tiers, &key, facts, address);
        let first = Group {
            namespace: key.namespace.clone(),
            names: BTreeSet::new(),
            example: key.to_string(),
            address,
            port: pod::ports(pod)
                .find(|port| port.protocol == Protocol::Tcp)
                .map(|port| port.number),
            is_ingress: signature.is_ingress,
            is_any_family: signature.is_ingress,
            pod: Some(key.clone()),
            second: None,
            signature: signature.clone(),
        };

        let group = groups.entry(signature).or_insert(first);
        let name = if is_ingress {
            "ingress".to_string()
        } else {
            workload_name(pod)
        };
        group.names.insert(name);
        if group.address != address {
            group.second.get_or_insert((key, address));
        }
    }

    let mut groups: Vec<Group> = groups.into_values().collect();
    groups
        .sort_by(|a, b| (a.is_ingress, &a.namespace, &a.names).cmp(&(b.is_ingress, &b.namespace, &b.names)));
    groups.extend(external_groups(&references.blocks));
    groups
}

/// The name of a pod's Deployment or other controller, or else the pod's name.
pub(crate) fn workload_name(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let Some(owner) = meta
        .owner_references
        .iter()
        .flatten()
        .find(|owner| owner.controller == Some(true) && !is_node(owner))
    else {
        return meta.name.clone().unwrap_or_default();
    };

    // Operators that manage ReplicaSets like a Deployment prefix the label, as in
    // `rollouts-pod-template-hash`.
    let deployment = meta
        .labels
        .iter()
        .flatten()
        .find(|(label, _)| label.ends_with("pod-template-hash"))
        .and_then(|(_, hash)| owner.name.strip_suffix(hash)?.strip_suffix('-'));
    deployment.unwrap_or(&owner.name).to_string()
}

/// Whether an owner is a Node. A Node owns the mirror Pods of its static pods, which are not one workload.
fn is_node(owner: &OwnerReference) -> bool {
    owner.api_version == "v1" && owner.kind == "Node"
}

fn contains(block: &Block, address: IpAddr) -> bool {
    block.net.contains(&address) && !block.except.iter().any(|net| net.contains(&address))
}

/// One group for each block, and one for all other addresses. Each has an address that is in as few other
/// blocks as possible.
fn external_groups(blocks: &[&Block]) -> Vec<Group> {
    let mut candidates = vec![OTHER_ADDRESSES];
    for block in blocks {
        for net in block.except.iter().chain([&block.net]) {
            candidates.extend([first_host(net), next_address(net.broadcast())]);
        }
    }

    let mut groups = Vec::new();
    for block in blocks {
        let best = candidates
            .iter()
            .filter(|address| contains(block, **address))
            .min_by_key(|address| count_containing(blocks, **address));
        if let Some(address) = best {
            groups.push(Group::external(block.to_string(), *address));
        }
    }

    if let Some(address) = candidates
        .iter()
        .find(|address| count_containing(blocks, **address) == 0)
    {
        let name = if blocks.is_empty() {
            "any address"
        } else {
            "other addresses"
        };
        groups.push(Group {
            is_any_family: true,
            ..Group::external(name.to_string(), *address)
        });
    }
    groups
}

fn count_containing(blocks: &[&Block], address: IpAddr) -> usize {
    blocks.iter().filter(|block| contains(block, address)).count()
}

fn first_host(net: &IpNet) -> IpAddr {
    net.hosts().next().unwrap_or_else(|| net.network())
}

fn next_address(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(v4) => v4.saturating_add(1).into(),
        IpAddr::V6(v6) => v6.saturating_add(1).into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_core_kind_node_is_no_workload() {
        for (api_version, expected) in [("v1", "db-0"), ("chain.test/v1", "db")] {
            let owner = json!({
                "apiVersion": api_version,
                "kind": "Node",
                "name": "db",
                "uid": "u",
                "controller": true,
            });
            let pod = json!({"metadata": {"name": "db-0", "ownerReferences": [owner]}});
            assert_eq!(workload_name(&serde_json::from_value(pod).unwrap()), expected);
        }
    }
}
