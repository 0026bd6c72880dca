//! Checks that the planned tables allow exactly what the policies allow after any changes in any order, and
//! that they equal tables built from scratch.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod changes;
mod tiers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proptest::prelude::*;
use serde_json::json;
use svcnet_netlink::nft::Family;
use svcnet_policy::desired::{
    Content, Element, Entry, Name, PeerMatch, PodSets, PortsMatch, RuleSpec, SetSpec, pod_entries, pod_sets,
    policy_entries,
};
use svcnet_policy::engine::Engine;
use svcnet_policy::model::{Direction, ObjectKey, Policy, Protocol};
use svcnet_policy::plan::{Operation, Plan};
use svcnet_policy::tiers::{Connection, Tier, TierPlan, Tiers};
use svcnet_policy::verdict::Target;
use svcnet_policy::view::{PodFacts, View};

use crate::changes::{Change, change};
use crate::tiers::TierTable;

const BOTH: [Family; 2] = [Family::Ip, Family::Ip6];

/// A model of the kernel's tables, for plans and packets.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Tables {
    families: BTreeMap<Family, Table>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Table {
    sets: BTreeMap<Name, Set>,
    chains: BTreeMap<Name, Vec<RuleSpec>>,
    isolated: BTreeSet<(Direction, IpAddr)>,
    chain_of: BTreeMap<(Direction, IpAddr), Name>,
    /// The directions that have a base chain.
    hooked: BTreeSet<Direction>,
    tiers: TierTable,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Set {
    spec: SetSpec,
    elements: BTreeSet<Element>,
}

impl Tables {
    /// Applies the plans as strictly as the kernel does.
    fn apply(&mut self, plan: &Plan, tier_plan: &TierPlan) {
        let first_deletion = Operation::Unhook(Direction::Ingress);
        for (family, op) in plan.ops.iter().filter(|(_, op)| *op < first_deletion) {
            self.families.entry(*family).or_default().apply(op);
        }
        for (family, op) in &tier_plan.ops {
            self.families.entry(*family).or_default().apply_to_tiers(op);
        }
        for (family, op) in plan.ops.iter().filter(|(_, op)| *op >= first_deletion) {
            self.families.entry(*family).or_default().apply(op);
        }

        // A base chain exists only while it isolates an address.
        for table in self.families.values() {
            let mut isolating: BTreeSet<_> = table.isolated.iter().map(|(direction, _)| *direction).collect();
            isolating.extend(table.tiers.hooked_directions());
            assert_eq!(table.hooked, isolating, "{plan}");
        }
    }
}

impl Table {
    fn is_referenced(&self, name: &Name) -> bool {
        let is_in_rule = self.chains.values().flatten().any(|rule| match rule {
            RuleSpec::Jump(to) => to == name,
            RuleSpec::Accept { peer, port, .. } => {
                *peer == PeerMatch::In(name.clone())
                    || matches!(port, PortsMatch::In(_, set) | PortsMatch::Named(_, set) if set == name)
            }
        });
        is_in_rule || self.tiers.uses_set(name) || self.chain_of.values().any(|chain| chain == name)
    }

    fn apply(&mut self, op: &Operation) {
        match op {
            Operation::AddSet(set) => {
                let empty = Set {
                    spec: set.as_ref().clone(),
                    elements: BTreeSet::new(),
                };
                let previous = self.sets.insert(set.name.clone(), empty);
                assert!(previous.is_none(), "{op}");
            }
            Operation::AddElement(set, element) => {
                assert!(self.sets.get_mut(set).unwrap().elements.insert(*element), "{op}")
            }
            Operation::AddChain(chain) => {
                assert!(self.chains.insert(chain.clone(), Vec::new()).is_none(), "{op}")
            }
            Operation::FlushChain(chain) => self.chains.get_mut(chain).unwrap().clear(),
            Operation::SetRules(chain) => {
                for rule in &chain.rules {
                    match rule {
                        RuleSpec::Jump(to) => assert!(self.chains.contains_key(to), "{op}"),
                        RuleSpec::Accept { peer, port, .. } => {
                            if let PeerMatch::In(set) = peer {
                                assert!(self.sets.contains_key(set), "{op}");
                            }
                            if let PortsMatch::In(_, set) | PortsMatch::Named(_, set) = port {
                                assert!(self.sets.contains_key(set), "{op}");
                            }
                        }
                    }
                }

                let rules = self.chains.get_mut(&chain.name).unwrap();
                assert!(rules.is_empty(), "{op}");
                rules.clone_from(&chain.rules);
            }
            Operation::Hook(direction) => assert!(self.hooked.insert(*direction), "{op}"),
            Operation::Unhook(direction) => assert!(self.hooked.remove(direction), "{op}"),
            Operation::Unmap(direction, address) => {
                assert!(self.chain_of.remove(&(*direction, *address)).is_some(), "{op}")
            }
            Operation::Unisolate(direction, address) => {
                assert!(self.isolated.remove(&(*direction, *address)), "{op}")
            }
            Operation::Isolate(direction, address) => {
                assert!(self.isolated.insert((*direction, *address)), "{op}")
            }
            Operation::Map(direction, address, chain) => {
                assert!(self.chains.contains_key(chain), "{op}");
                assert!(
                    self.chain_of
                        .insert((*direction, *address), chain.clone())
                        .is_none(),
                    "{op}"
                );
            }
            Operation::DeleteChain(chain) => {
                assert!(!self.is_referenced(chain), "{op}");
                assert_eq!(self.chains.remove(chain), Some(Vec::new()), "{op}");
            }
            Operation::DeleteElement(set, element) => {
                assert!(self.sets.get_mut(set).unwrap().elements.remove(element), "{op}");
            }
            Operation::DeleteSet(set) => {
                assert!(!self.is_referenced(set), "{op}");
                self.sets.remove(set).unwrap();
            }
        }
    }

    /// Evaluates a packet of a connection as the base chains do.
    fn allows(&self, from: IpAddr, to: IpAddr, target: Target) -> bool {
        [(Direction::Egress, from), (Direction::Ingress, to)]
            .into_iter()
            .all(|(direction, address)| self.allows_direction(direction, address, from, to, target))
    }

    fn allows_direction(
        &self,
        direction: Direction,
        address: IpAddr,
        from: IpAddr,
        to: IpAddr,
        target: Target,
    ) -> bool {
        if let Some(is_allowed) = self.tier_verdict(Tier::Admin, direction, from, to, target) {
            return is_allowed;
        }
        if self.isolated.contains(&(direction, address)) {
            let chain = self.chain_of.get(&(direction, address));
            return from == to || chain.is_some_and(|chain| self.accepts(chain, from, to, target));
        }
        self.tier_verdict(Tier::Baseline, direction, from, to, target)
            .unwrap_or(true)
    }

    fn accepts(&self, chain: &Name, from: IpAddr, to: IpAddr, target: Target) -> bool {
        self.chains[chain].iter().any(|rule| match rule {
            RuleSpec::Jump(to_chain) => self.accepts(to_chain, from, to, target),
            RuleSpec::Accept {
                direction,
                peer,
                port,
                ..
            } => {
                let other = if *direction == Direction::Ingress {
                    from
                } else {
                    to
                };
                self.matches_peer(peer, other) && self.matches_port(port, to, target)
            }
        })
    }

    fn matches_peer(&self, peer: &PeerMatch, address: IpAddr) -> bool {
        let PeerMatch::In(set) = peer else { return true };

        let Set { spec, elements } = &self.sets[set];
        match (&spec.content, address) {
            (Content::Blocks(ranges, _), IpAddr::V4(address)) => {
                let number = u128::from(address.to_bits());
                ranges
                    .iter()
                    .any(|(first, last)| (*first..=*last).contains(&number))
            }
            (Content::Blocks(_, ranges), IpAddr::V6(address)) => ranges
                .iter()
                .any(|(first, last)| (*first..=*last).contains(&address.to_bits())),
            _ => elements.contains(&Element { address, port: None }),
        }
    }

    fn matches_port(&self, port: &PortsMatch, to: IpAddr, target: Target) -> bool {
        match port {
            PortsMatch::Any => true,
            PortsMatch::Protocol(protocol) => target.protocol == Some(*protocol),
            PortsMatch::Range(protocol, first, last) => {
                target.protocol == Some(*protocol) && (*first..=*last).contains(&target.port)
            }
            PortsMatch::In(protocol, set) => {
                let Content::Ports(ranges) = &self.sets[set].spec.content else {
                    return false;
                };
                target.protocol == Some(*protocol)
                    && ranges
                        .iter()
                        .any(|(first, last)| (*first..=*last).contains(&target.port))
            }
            PortsMatch::Named(protocol, set) => {
                let element = Element {
                    address: to,
                    port: Some(target.port),
                };
                target.protocol == Some(*protocol) && self.sets[set].elements.contains(&element)
            }
        }
    }
}

/// Whether two pods have the same address, so that packets cannot be attributed.
fn has_shared_address(engine: &Engine) -> bool {
    let mut seen = BTreeSet::new();
    let view = engine.view();
    for address in view.pods.values().flat_map(|pod| &pod.addresses) {
        if !seen.insert(*address) {
            return true;
        }
    }
    false
}

/// The entries for a view, from scratch.
fn desired(view: &View) -> BTreeSet<Entry> {
    let mut sets = PodSets::default();
    for set in view.policies.values().flat_map(pod_sets) {
        sets.add(&set);
    }

    let policies = view
        .policies
        .iter()
        .flat_map(|(key, policy)| policy_entries(key, policy));
    let pods = view
        .pods
        .iter()
        .flat_map(|(key, pod)| pod_entries(view, &sets, key, pod));
    policies.chain(pods).collect()
}

fn check(
    engine: &Engine,
    tiers: &Tiers,
    tables: &Tables,
    quarantined: &BTreeMap<IpAddr, usize>,
) -> Result<(), TestCaseError> {
    let known = engine.view();
    let view: &View = &known;
    if has_shared_address(engine) {
        return Ok(());
    }

    let mut addresses: Vec<IpAddr> = (1..10u8).map(|n| IpAddr::from([10, 0, 0, n])).collect();
    addresses.extend((1..10).map(|n| format!("fd00::{n}").parse::<IpAddr>().unwrap()));
    addresses.push("192.0.2.1".parse().unwrap());

    for from in &addresses {
        for to in addresses.iter().filter(|to| to.is_ipv6() == from.is_ipv6()) {
            for (protocol, port) in [
                (Some(Protocol::Tcp), 80),
                (Some(Protocol::Tcp), 84),
                (Some(Protocol::Udp), 53),
                (Some(Protocol::Sctp), 81),
                (Some(Protocol::Udp), 30080),
                (None, 0),
            ] {
                let target = Target { protocol, port };
                let expected = if quarantined.contains_key(from) || quarantined.contains_key(to) {
                    from == to
                } else {
                    is_allowed_here(view, tiers, *from, *to, target)
                };

                let empty = Table::default();
                let table = tables.families.get(&Family::of(*from)).unwrap_or(&empty);
                prop_assert_eq!(
                    table.allows(*from, *to, target),
                    expected,
                    "{} -> {} {:?}\n{:#?}",
                    from,
                    to,
                    target,
                    table
                );
            }
        }
    }

    Ok(())
}

/// Whether this node alone allows a connection. Other nodes isolate their own pods.
fn is_allowed_here(view: &View, tiers: &Tiers, from: IpAddr, to: IpAddr, target: Target) -> bool {
    let names = tiers::names_of(to);
    let client = view.end(from);
    let server = view.end(to);
    let connection = Connection::new(client, server, target).resolved_from(&names);

    for (direction, end) in [(Direction::Egress, client), (Direction::Ingress, server)] {
        let is_local = end.pod.is_some_and(|(_, pod)| pod.local);
        if is_local && !tiers.evaluate_direction(view, direction, connection).is_allowed() {
            return false;
        }
    }
    true
}

/// An engine that gets the final objects at once, with the policies first.
fn fresh_engine(view: &View, tiers: &Tiers, quarantined: &BTreeMap<IpAddr, usize>) -> Engine {
    let mut engine = Engine::new(&BOTH);
    for (name, policy) in &tiers.policies {
        engine.set_cluster_policy(name, Some(policy.clone()));
    }
    for (key, policy) in &view.policies {
        engine.set_policy(key, Some(policy.clone()));
    }
    for (name, node) in &tiers.nodes {
        engine.set_node(name, Some(node.clone()));
    }
    engine.set_pod_networks(tiers.pod_networks.clone());
    for (key, pod) in &view.pods {
        engine.set_pod(key, Some(pod.clone()));
    }
    for (name, labels) in &view.namespaces {
        engine.set_namespace(name, Some(labels.clone()));
    }
    for address in quarantined.keys() {
        engine.hold(&[*address]);
    }
    engine
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn the_tables_allow_what_the_policies_allow(all in prop::collection::vec(change(), 1..25)) {
        let mut engine = Engine::new(&BOTH);
        let mut tiers = Tiers::default();
        let mut tables = Tables::default();
        let mut quarantined: BTreeMap<IpAddr, usize> = BTreeMap::new();

        for change in all {
            match change {
                Change::Namespace(name, labels) => engine.set_namespace(&name, labels),
                Change::Pod(key, pod) => engine.set_pod(&key, pod),
                Change::Policy(key, policy) => engine.set_policy(&key, policy),
                Change::ClusterPolicy(name, policy) => {
                    tiers.policies.remove(name);
                    tiers.policies.extend(policy.clone().map(|policy| (name.to_string(), policy)));
                    engine.set_cluster_policy(name, policy);
                }
                Change::Node(name, node) => {
                    tiers.nodes.remove(name);
                    tiers.nodes.extend(node.clone().map(|node| (name.to_string(), node)));
                    engine.set_node(name, node);
                }
                Change::PodNetworks(networks) => {
                    tiers.pod_networks.clone_from(&networks);
                    engine.set_pod_networks(networks);
                }
                Change::Hold(address) => {
                    *quarantined.entry(address).or_default() += 1;
                    engine.hold(&[address]);
                }
                Change::Release(address) => {
                    let Some(count) = quarantined.get_mut(&address) else { continue };
                    *count -= 1;
                    if *count == 0 {
                        quarantined.remove(&address);
                    }
                    engine.release(&[address]);
                }
            }

            tables.apply(&engine.take_plan(), &engine.take_tier_plan());
            prop_assert!(engine.take_plan().is_empty());
            prop_assert!(engine.take_tier_plan().ops.is_empty());
            check(&engine, &tiers, &tables, &quarantined)?;
        }

        if quarantined.is_empty() && tiers.policies.is_empty() && !has_shared_address(&engine) {
            prop_assert_eq!(engine.entries(), desired(&engine.view()));
        }

        // A full rebuild yields the same tables, whatever the order of the changes.
        let mut fresh = fresh_engine(&engine.view(), &tiers, &quarantined);
        let mut rebuilt = Tables::default();
        rebuilt.apply(&fresh.take_all(), &fresh.take_all_tiers());
        for family in BOTH {
            let incremental = tables.families.remove(&family).unwrap_or_default();
            let full = rebuilt.families.remove(&family).unwrap_or_default();
            prop_assert_eq!(incremental, full);
        }
    }
}

fn web_policy() -> Policy {
    let spec = json!({
        "podSelector": {"matchLabels": {"app": "web"}},
        "ingress": [
            {
                "from": [{"podSelector": {"matchLabels": {"app": "till"}}}],
                "ports": [{"port": 80}, {"port": 443}],
            },
            {"from": [{"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}}]},
        ],
    });
    let object = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
    let (policy, _) = Policy::parse("default", &object).unwrap();
    policy
}

fn app_pod(app: &str, address: &str, local: bool) -> PodFacts {
    PodFacts {
        labels: [("app".to_string(), app.to_string())].into(),
        addresses: vec![address.parse().unwrap()],
        local,
        ..PodFacts::default()
    }
}

/// The hash in the name of the first set `pods-HASH` in a plan.
fn pod_set_hash(plan: &str) -> String {
    let after_prefix = plan.split("pods-").nth(1).unwrap();
    after_prefix.split_whitespace().next().unwrap().to_string()
}

#[test]
fn plans_are_readable() {
    let mut engine = Engine::new(&[Family::Ip]);
    engine.set_namespace("default", Some(BTreeMap::new()));
    engine.set_pod(
        &ObjectKey::new("default", "web"),
        Some(app_pod("web", "10.0.0.1", true)),
    );
    engine.set_pod(
        &ObjectKey::new("default", "till"),
        Some(app_pod("till", "10.0.0.2", false)),
    );
    assert!(
        engine.take_plan().is_empty(),
        "without a policy there is nothing to hold"
    );

    let policy = web_policy();
    let key = ObjectKey::new("default", "web");
    engine.set_policy(&key, Some(policy));

    let text = engine.take_plan().to_string();
    let pods = pod_set_hash(&text);
    assert!(text.contains(&format!("ip + pods-{pods} 10.0.0.2\n")), "{text}");
    assert!(text.contains("ip + chain in/default/web\n"), "{text}");
    assert!(
        text.contains(
            "ip + rules of in/default/web; from pods app=till in default, tcp 80,443; \
             from 192.0.2.0/24 except 192.0.2.128/25\n"
        ),
        "{text}"
    );
    assert!(
        text.contains("ip + ingress-pods 10.0.0.1\nip + ingress 10.0.0.1 : in/default/web\n"),
        "{text}"
    );

    // Another pod with the same labels adds only one element.
    engine.set_pod(
        &ObjectKey::new("default", "till2"),
        Some(app_pod("till", "10.0.0.3", false)),
    );
    assert_eq!(
        engine.take_plan().to_string(),
        format!("ip + pods-{pods} 10.0.0.3\n")
    );

    engine.set_policy(&key, None);

    let text = engine.take_plan().to_string();
    assert!(text.starts_with("ip - rules of in/default/web\n"), "{text}");
    assert!(text.contains(&format!("ip - set pods-{pods}\n")), "{text}");
    assert_eq!(engine.entries(), BTreeSet::<Entry>::new());
}
