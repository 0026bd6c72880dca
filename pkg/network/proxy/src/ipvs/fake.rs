//! A fake kernel for tests of plans. It rejects what the kernel would, and checks after each step of a plan
//! that no port of the host is exposed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use svcnet_netlink::ipvs::{Connections, Identity, Operation, Virtual};
use svcnet_netlink::nft::Family;

use super::super::desired::{ElementKey, Host};
use super::{Balancer, Elements, ObservedService, Plan, State, Tables};
use crate::model::Frontend;
use crate::nftables::elements::List;

/// An address of the node.
pub(super) const NODE: &str = "172.30.0.11";

/// A node with the address [`NODE`] and the loopback address.
pub(super) fn host() -> Host {
    let node: IpAddr = NODE.parse().unwrap();
    let loopback: IpAddr = "127.0.0.1".parse().unwrap();
    Host {
        node_ports_on: [node].into(),
        addresses: [node, loopback].into(),
        ..Host::default()
    }
}

/// The kernel's state; it rejects what the kernel would reject.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Fake {
    pub(super) tables: BTreeSet<Family>,
    pub(super) elements: HashMap<ElementKey, Box<str>>,
    pub(super) link: bool,
    pub(super) bound: BTreeSet<IpAddr>,
    pub(super) services: BTreeMap<Virtual, ObservedService>,
}

/// One step of a plan. The agent may crash after any of them.
enum Step<'a> {
    Tables(&'a BTreeSet<Family>, &'a Elements),
    Link,
    Unbind(IpAddr),
    Op(&'a Operation),
    Bind(IpAddr),
}

fn steps(plan: &Plan) -> Vec<Step<'_>> {
    static NONE: BTreeSet<Family> = BTreeSet::new();
    let mut steps = vec![Step::Tables(&plan.rebuild, &plan.before)];
    if plan.add_link {
        steps.push(Step::Link);
    }

    steps.extend(plan.unbind.iter().map(|ip| Step::Unbind(*ip)));
    steps.extend(plan.ops.iter().map(Step::Op));
    steps.extend(plan.bind.iter().map(|ip| Step::Bind(*ip)));
    steps.push(Step::Tables(&NONE, &plan.after));

    steps
}

fn address_of(identity: &Identity) -> Virtual {
    match identity {
        Identity::Address(at) => *at,
        Identity::Mark { .. } => panic!("no service of ours has a mark"),
    }
}

fn listed_service(element_key: &ElementKey) -> Option<Virtual> {
    match element_key {
        ElementKey::Frontend(List::Frontends, at) => Some(*at),
        _ => None,
    }
}

fn comment(name: &str) -> Option<Box<str>> {
    if name.is_empty() { None } else { Some(name.into()) }
}

impl Fake {
    pub(super) fn apply(&mut self, plan: &Plan) {
        self.apply_until(plan, usize::MAX);
    }

    /// Applies the first `count` steps of a plan.
    pub(super) fn apply_until(&mut self, plan: &Plan, count: usize) {
        for step in steps(plan).into_iter().take(count) {
            match step {
                Step::Tables(rebuild, elements) => self.commit(rebuild, elements),
                Step::Link => {
                    assert!(!self.link, "a second link");
                    self.link = true;
                }
                Step::Unbind(ip) => assert!(self.bound.remove(&ip), "{ip} is not on the link"),
                Step::Op(op) => self.apply_operation(op),
                Step::Bind(ip) => {
                    assert!(self.link, "no link for {ip}");
                    assert!(self.bound.insert(ip), "{ip} already exists");
                }
            }
            self.assert_no_port_exposed();
        }
    }

    /// A port of the host must never be reachable at a service address without a service.
    pub(super) fn assert_no_port_exposed(&self) {
        for ip in &self.bound {
            assert!(
                self.elements.contains_key(&ElementKey::Bound(*ip)),
                "{ip} is open: {self:#?}"
            );
        }

        for element_key in self.elements.keys() {
            if let ElementKey::Frontend(List::Frontends, at) = element_key
                && self.bound.contains(&at.ip)
            {
                assert!(self.services.contains_key(at), "port of {at} is open: {self:#?}");
            }
        }
    }

    pub(super) fn commit(&mut self, rebuild: &BTreeSet<Family>, elements: &Elements) {
        self.tables.extend(rebuild);
        self.elements
            .retain(|element_key, _| !rebuild.contains(&element_key.family()));

        for element_key in &elements.deletes {
            assert!(
                self.elements.remove(element_key).is_some(),
                "{element_key} does not exist"
            );
        }

        for (element_key, name) in &elements.adds {
            assert!(
                self.tables.contains(&element_key.family()),
                "no table for {element_key}"
            );
            assert_eq!(
                self.elements.insert(*element_key, name.as_ref().into()),
                None,
                "{element_key} already exists"
            );
        }
    }

    pub(super) fn apply_operation(&mut self, op: &Operation) {
        let no_connections = Some(Connections::default());

        match op {
            Operation::AddService(service) => {
                let observed = ObservedService {
                    service: service.clone(),
                    destinations: BTreeMap::new(),
                };
                let before = self.services.insert(address_of(&service.identity), observed);
                assert_eq!(before, None, "{op}: it already exists");
            }
            Operation::SetService(service) => {
                self.services
                    .get_mut(&address_of(&service.identity))
                    .expect("a service")
                    .service = service.clone();
            }
            Operation::DeleteService(identity) => {
                assert!(
                    self.services.remove(&address_of(identity)).is_some(),
                    "{op}: it does not exist"
                );
            }

            Operation::AddDestination(identity, to) => {
                let observed = self.services.get_mut(&address_of(identity)).expect("a service");
                assert_eq!(
                    observed.destinations.insert(to.at, (*to, no_connections)),
                    None,
                    "{op}: it already exists"
                );
            }
            Operation::SetDestination(identity, to) => {
                let observed = self.services.get_mut(&address_of(identity)).expect("a service");
                let (destination, _) = observed.destinations.get_mut(&to.at).expect("a destination");
                *destination = *to;
            }
            Operation::DeleteDestination(identity, at) => {
                let observed = self.services.get_mut(&address_of(identity)).expect("a service");
                assert!(
                    observed.destinations.remove(at).is_some(),
                    "{op}: it does not exist"
                );
            }
        }
    }

    pub(super) fn set_connections(&mut self, service: Virtual, to: SocketAddr, active: u32, inactive: u32) {
        let observed = self.services.get_mut(&service).unwrap();
        let (_, connections) = observed.destinations.get_mut(&to).unwrap();
        *connections = Some(Connections {
            active,
            inactive,
            persistent: 0,
        });
    }

    pub(super) fn balancer(&self) -> Balancer {
        Balancer {
            link: self.link,
            bound: self.bound.clone(),
            services: self.services.clone(),
        }
    }

    pub(super) fn observed(&self) -> (Balancer, Tables) {
        let tables = Tables {
            rebuild: [Family::Ip, Family::Ip6]
                .into_iter()
                .filter(|f| !self.tables.contains(f))
                .collect(),
            elements: self
                .elements
                .iter()
                .map(|(element_key, name)| (*element_key, comment(name)))
                .collect(),
            listed: self.elements.keys().filter_map(listed_service).collect(),
        };
        (self.balancer(), tables)
    }

    /// Converges as after a restart, and returns the plan.
    pub(super) fn converge(&mut self, frontends: &[Frontend], previous: &State) -> (State, Plan) {
        let mut state = State::new(frontends.iter().cloned(), host());
        let (balancer, tables) = self.observed();
        let (plan, _) = state.converge(&balancer, tables, previous);
        self.apply(&plan);
        (state, plan)
    }

    pub(super) fn change(&mut self, state: &mut State, frontend: Frontend) -> Plan {
        let (plan, _) = state.change(vec![(frontend.key, Some(frontend))]);
        self.apply(&plan);
        plan
    }

    /// Deletes expired elements and drained endpoints, like the periodic cleanup.
    pub(super) fn collect_garbage(&mut self, state: &mut State) -> Plan {
        let mut plan = state.collect_garbage();
        for service in state.draining().collect::<Vec<_>>() {
            let observed = self
                .services
                .get(&service)
                .map(|observed| observed.destinations.values());
            let observed: Vec<_> = observed
                .into_iter()
                .flatten()
                .map(|(to, connections)| (*to, connections.unwrap_or_default()))
                .collect();
            plan.ops.extend(state.drained(service, &observed));
        }

        self.apply(&plan);
        plan
    }

    /// If another program removes services, their ports are exposed until the first step of the repair.
    pub(super) fn apply_tolerant(&mut self, plan: &Plan) {
        for op in &plan.ops {
            self.apply_operation(op);
        }
        assert_eq!(plan.len(), plan.ops.len(), "{plan}");
        self.assert_no_port_exposed();
    }
}
