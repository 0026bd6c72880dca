use std::collections::{BTreeMap, HashSet};

use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;

use super::*;
use crate::model::{Masquerade, Protocol};
use crate::nftables::{List, Pool};
use crate::scheduler::Scheduler;

#[path = "inventory_tests.rs"]
mod inventory;

fn key(number: u8) -> FrontendKey {
    // Both families and kinds use the same numbers, so that frontends share chains.
    let family = if number & 1 == 0 { Family::Ip } else { Family::Ip6 };
    let protocol = if number & 2 == 0 {
        Protocol::Tcp
    } else {
        Protocol::Udp
    };

    if number & 4 == 0 {
        let ip = if family == Family::Ip {
            format!("10.96.0.{number}")
        } else {
            format!("fd00:96::{number}")
        };
        FrontendKey::Address {
            ip: ip.parse().unwrap(),
            protocol,
            port: 80,
        }
    } else {
        FrontendKey::NodePort {
            family,
            protocol,
            port: 30_000 + u16::from(number),
        }
    }
}

fn endpoint_address(family: Family, number: u8) -> SocketAddr {
    let text = match family {
        Family::Ip => format!("10.244.0.{number}:80"),
        Family::Ip6 => format!("[fd00:244::{number}]:80"),
    };
    text.parse().unwrap()
}

fn endpoints(family: Family, numbers: &BTreeSet<u8>) -> Vec<Endpoint> {
    numbers
        .iter()
        .map(|n| Endpoint {
            at: endpoint_address(family, *n),
            local: n % 3 == 0,
            weight: 1,
        })
        .collect()
}

fn action(family: Family, numbers: &BTreeSet<u8>) -> Action {
    if numbers.is_empty() {
        Action::Drop
    } else {
        Action::Balance(endpoints(family, numbers))
    }
}

fn source(family: Family, number: u8) -> ipnet::IpNet {
    let text = match family {
        Family::Ip => format!("172.30.{number}.0/24"),
        Family::Ip6 => format!("fd00:{number}::/32"),
    };
    text.parse().unwrap()
}

/// The properties of a frontend, without its key.
#[derive(Debug, Clone)]
struct FrontendSpec {
    endpoints: BTreeSet<u8>,
    outside: Option<BTreeSet<u8>>,
    affinity_seconds: Option<u32>,
    masquerade: Masquerade,
    variant: Variant,
}

impl FrontendSpec {
    /// A ClusterIP with these endpoints and default settings.
    fn cluster_ip(endpoints: BTreeSet<u8>) -> Self {
        Self {
            endpoints,
            outside: None,
            affinity_seconds: None,
            masquerade: Masquerade::ByServiceNetwork,
            variant: Variant::Random,
        }
    }
}

/// The scheduler, source ranges and weights of a frontend. Each variant also has its own Service name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    Random,
    RoundRobinWithSourceRange,
    WeightedRoundRobin,
    WeightedSourceHash,
    WeightedRandom,
}

impl Variant {
    fn scheduler(self) -> Scheduler {
        match self {
            Self::Random | Self::WeightedRandom => Scheduler::Random,
            Self::RoundRobinWithSourceRange => Scheduler::Rr,
            Self::WeightedRoundRobin => Scheduler::Wrr,
            Self::WeightedSourceHash => Scheduler::Sh,
        }
    }

    fn is_weighted(self) -> bool {
        !matches!(self, Self::Random | Self::RoundRobinWithSourceRange)
    }
}

fn variants() -> impl Strategy<Value = Variant> {
    prop::sample::select(vec![
        Variant::Random,
        Variant::RoundRobinWithSourceRange,
        Variant::WeightedRoundRobin,
        Variant::WeightedSourceHash,
        Variant::WeightedRandom,
    ])
}

fn masquerades() -> impl Strategy<Value = Masquerade> {
    prop::sample::select(vec![
        Masquerade::ByServiceNetwork,
        Masquerade::AllButPods,
        Masquerade::OwnOnly,
    ])
}

fn endpoint_numbers() -> impl Strategy<Value = BTreeSet<u8>> {
    btree_set(0u8..12, 0..6)
}

prop_compose! {
    fn spec()(
        endpoints in endpoint_numbers(),
        outside in proptest::option::of(endpoint_numbers()),
        affinity_seconds in proptest::option::of(1u32..4),
        masquerade in masquerades(),
        variant in variants(),
    ) -> FrontendSpec {
        FrontendSpec { endpoints, outside, affinity_seconds, masquerade, variant }
    }
}

fn frontend(key: FrontendKey, spec: &FrontendSpec) -> Frontend {
    let family = key.family();
    let mut frontend = Frontend {
        key,
        name: format!("ns/service-{}", spec.variant as u8).into(),
        action: Action::Reject,
        outside: None,
        scheduler: spec.variant.scheduler(),
        affinity_seconds: spec.affinity_seconds,
        masquerade: spec.masquerade,
        inside: spec.masquerade == Masquerade::ByServiceNetwork,
        sources: None,
        draining: Box::default(),
    };

    if !spec.endpoints.is_empty() {
        frontend.action = Action::Balance(endpoints(family, &spec.endpoints));
        frontend.outside = spec.outside.as_ref().map(|numbers| action(family, numbers));
    }
    if spec.variant == Variant::RoundRobinWithSourceRange && matches!(key, FrontendKey::Address { .. }) {
        frontend.sources = Some([source(family, spec.masquerade as u8)].into());
    }
    if spec.variant.is_weighted() {
        vary_weights(&mut frontend.action);
        if let Some(outside) = &mut frontend.outside {
            vary_weights(outside);
        }
    }

    frontend
}

fn vary_weights(action: &mut Action) {
    if let Action::Balance(endpoints) = action {
        for endpoint in endpoints {
            endpoint.weight = endpoint.at.to_string().len() as u16 % 3 + 1;
        }
    }
}

/// A frontend at the first key with these endpoints and default settings.
fn default_frontend(endpoints: &BTreeSet<u8>) -> Frontend {
    frontend(key(0), &FrontendSpec::cluster_ip(endpoints.clone()))
}

fn frontends_of(specs: &BTreeMap<u8, FrontendSpec>) -> impl Iterator<Item = Frontend> {
    specs.iter().map(|(number, spec)| frontend(key(*number), spec))
}

/// A fake kernel that rejects what the real one rejects: adding existing objects, deleting missing ones,
/// jumping to missing chains.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Model {
    tables: BTreeSet<Family>,
    shared_chains: BTreeSet<SharedChainAt>,
    affinity_timeouts: BTreeSet<(Family, u32)>,
    elements: BTreeMap<ElementKey, (Value, String)>,
}

impl Model {
    fn apply(&mut self, plan: &Plan) {
        for family in &plan.rebuild {
            self.tables.insert(*family);
            self.shared_chains.retain(|(f, _, _)| f != family);
            self.affinity_timeouts.retain(|(f, _)| f != family);
            self.elements
                .retain(|element_key, _| element_key.family() != *family);
        }

        for shared_chain in &plan.new_chains {
            assert!(
                self.shared_chains.insert(*shared_chain),
                "{shared_chain:?} already exists"
            );
        }

        for (family, affinity_timeouts) in &plan.affinity_timeouts {
            for seconds in &affinity_timeouts.new {
                assert!(
                    self.affinity_timeouts.insert((*family, *seconds)),
                    "{seconds} already exists"
                );
            }
        }

        for element_key in &plan.deletes {
            assert!(
                self.elements.remove(element_key).is_some(),
                "{element_key} does not exist"
            );
        }

        for (element_key, value, name) in &plan.adds {
            assert!(
                self.tables.contains(&element_key.family()),
                "no table for {element_key}"
            );
            if let ElementKey::Frontend(List::Affinity(seconds), key) = element_key {
                assert!(
                    self.affinity_timeouts.contains(&(key.family(), *seconds)),
                    "no set for {element_key}"
                );
            }

            let before = self.elements.insert(*element_key, (*value, name.to_string()));
            assert_eq!(before, None, "{element_key} already exists");
        }

        for (family, affinity_timeouts) in &plan.affinity_timeouts {
            for seconds in &affinity_timeouts.old {
                assert!(
                    self.affinity_timeouts.remove(&(*family, *seconds)),
                    "{seconds} does not exist"
                );
            }

            let left: BTreeSet<u32> = self
                .affinity_timeouts
                .iter()
                .filter(|(f, _)| f == family)
                .map(|(_, s)| *s)
                .collect();
            assert_eq!(
                left, affinity_timeouts.all,
                "the rules refer to the existing sets"
            );
        }

        for shared_chain in &plan.old_chains {
            assert!(
                self.shared_chains.remove(shared_chain),
                "{shared_chain:?} does not exist"
            );
        }

        self.assert_consistent();
    }

    /// Nothing dangles: each element's target exists, and so does each endpoint below a count.
    fn assert_consistent(&self) {
        for (element_key, (value, _)) in &self.elements {
            match (element_key, value) {
                (ElementKey::Frontend(list, key), Value::Chain(shared_chain)) => {
                    assert!(
                        self.shared_chains
                            .contains(&(key.family(), key.kind(), *shared_chain)),
                        "{element_key} points to a missing chain"
                    );

                    let (pool, spread) = match (list, shared_chain) {
                        (List::External, SharedChain::Local(spread)) => (Pool::Local, spread),
                        (_, SharedChain::Balance(spread) | SharedChain::Policy(spread)) => {
                            (Pool::All, spread)
                        }
                        (List::Services, SharedChain::Drop) | (List::External, SharedChain::LocalDrop) => {
                            continue;
                        }
                        other => panic!("{other:?}"),
                    };

                    for index in pool.first()..pool.first() + u32::from(spread.count) {
                        assert!(
                            self.elements.contains_key(&ElementKey::Endpoint(*key, index)),
                            "{element_key}: no {index}"
                        );

                        assert_eq!(
                            self.elements.contains_key(&ElementKey::Id(*key, pool, index)),
                            spread.affinity,
                            "{element_key}: the id of {index}"
                        );
                    }
                }

                (ElementKey::Id(key, pool, _), Value::Id(id)) => {
                    assert_eq!(
                        self.value(ElementKey::Id(*key, *pool, *id)),
                        Some(*value),
                        "{element_key}: a valid id"
                    );
                    let endpoint = self.value(ElementKey::Endpoint(*key, *id));
                    assert!(endpoint.is_some(), "{element_key}: of an endpoint");
                }

                (ElementKey::Endpoint(key, _), _) => {
                    assert!(
                        self.elements
                            .contains_key(&ElementKey::Frontend(List::Services, *key)),
                        "{element_key} is orphaned"
                    );
                }
                _ => {}
            }
        }
    }

    fn value(&self, element_key: ElementKey) -> Option<Value> {
        self.elements.get(&element_key).map(|(value, _)| *value)
    }

    /// An inventory with everything but the elements.
    fn inventory(&self, desired: &BTreeMap<u8, FrontendSpec>) -> Inventory {
        let mut inventory = Inventory::new(frontends_of(desired));
        inventory.rest = Observed {
            rebuild: &BTreeSet::from([Family::Ip, Family::Ip6]) - &self.tables,
            shared_chains: self.shared_chains.clone(),
            affinity_timeouts: self.affinity_timeouts.clone(),
            ..Observed::default()
        };
        inventory
    }

    fn observed(&self, desired: &BTreeMap<u8, FrontendSpec>) -> Inventory {
        let mut inventory = self.inventory(desired);
        for (element_key, (value, name)) in &self.elements {
            inventory.add(*element_key, *value, (!name.is_empty()).then_some(name));
        }
        inventory
    }

    /// The state without the order of endpoints within a frontend, and without objects that await deletion.
    fn normalize(&self, state: &State) -> NormalizedState {
        let mut elements = HashSet::new();
        for (element_key, (value, name)) in &self.elements {
            let is_hairpin = matches!(element_key, ElementKey::Hairpin(_));
            if is_hairpin && state.unused.contains(&Shared::Element(*element_key)) {
                continue;
            }

            elements.insert(NormalizedElement {
                key: without_position(*element_key),
                value: *value,
                name: name.clone(),
            });
        }

        let mut shared_chains = self.shared_chains.clone();
        shared_chains.retain(|shared_chain| !state.unused.contains(&Shared::Chain(*shared_chain)));

        NormalizedState {
            shared_chains,
            affinity_timeouts: self.affinity_timeouts.clone(),
            elements,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct NormalizedState {
    shared_chains: BTreeSet<SharedChainAt>,
    affinity_timeouts: BTreeSet<(Family, u32)>,
    elements: HashSet<NormalizedElement>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct NormalizedElement {
    key: ElementKey,
    value: Value,
    name: String,
}

/// Reduces the index of an endpoint to the number of its pool.
fn without_position(element_key: ElementKey) -> ElementKey {
    let pool_size = Pool::Local.first();
    match element_key {
        ElementKey::Endpoint(key, index) => ElementKey::Endpoint(key, index / pool_size),
        ElementKey::Id(key, pool, index) => ElementKey::Id(key, pool, index / pool_size),
        other => other,
    }
}

fn from_scratch(frontends: &BTreeMap<u8, FrontendSpec>) -> (Model, State) {
    let mut model = Model::default();
    let (state, plan, removed) = converge(model.observed(frontends));
    assert_eq!(removed, []);
    model.apply(&plan);
    (model, state)
}

fn hairpins(model: &Model) -> Vec<ElementKey> {
    let element_keys = model.elements.keys().copied();
    element_keys
        .filter(|element_key| matches!(element_key, ElementKey::Hairpin(_)))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Incremental changes produce the same state as a plan from scratch, and the model agrees with the
    /// kernel.
    #[test]
    fn changes_match_a_fresh_start(
        start in btree_map(0u8..24, spec(), 0..12),
        batches in vec((btree_map(0u8..24, proptest::option::of(spec()), 0..6), 0..3), 0..8),
    ) {
        let (mut model, mut state) = from_scratch(&start);
        let mut frontends = start;

        for (batch, idle_seconds) in batches {
            let mut changes = Vec::new();
            for (number, spec) in &batch {
                let key = key(*number);
                changes.push((key, spec.as_ref().map(|spec| frontend(key, spec))));
            }
            let plan = change(&mut state, changes);
            model.apply(&plan);

            for (number, spec) in batch {
                match spec {
                    Some(spec) => frontends.insert(number, spec),
                    None => frontends.remove(&number),
                };
            }

            for _ in 0..idle_seconds {
                model.apply(&collect_garbage(&mut state));
            }
            prop_assert!(idle_seconds < 2 || !state.needs_cleanup());

            let (scratch, scratch_state) = from_scratch(&frontends);
            prop_assert_eq!(model.normalize(&state), scratch.normalize(&scratch_state));

            let (_, second_plan, _) = converge(model.observed(&frontends));
            prop_assert!(second_plan.is_empty(), "the fixed point: {}", second_plan);
        }
    }

    /// Any initial state converges to the desired one.
    #[test]
    fn any_state_converges(
        initial in btree_map(0u8..24, spec(), 0..12),
        desired in btree_map(0u8..24, spec(), 0..12),
        deleted in vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let (mut model, _) = from_scratch(&initial);
        for index in deleted {
            if !model.elements.is_empty() {
                let element_key = *index.get(&model.elements.keys().copied().collect::<Vec<_>>());
                model.elements.remove(&element_key);
            }
        }

        let (mut state, plan, _) = converge(model.observed(&desired));
        model.apply(&plan);

        let (scratch, scratch_state) = from_scratch(&desired);
        prop_assert_eq!(model.normalize(&state), scratch.normalize(&scratch_state));

        for _ in 0..2 {
            model.apply(&collect_garbage(&mut state));
        }
        prop_assert_eq!(&model.shared_chains, &scratch.shared_chains, "unused chains are deleted");
        prop_assert_eq!(hairpins(&model), hairpins(&scratch), "unused hairpins are deleted");

        let (_, second_plan, _) = converge(model.observed(&desired));
        prop_assert!(second_plan.is_empty(), "the fixed point: {}", second_plan);
    }

    /// Adding or removing one endpoint takes a few operations, whatever the number of endpoints.
    #[test]
    fn one_endpoint_takes_a_few_operations(
        mut numbers in btree_set(0u8..100, 2..90),
        removed in any::<prop::sample::Index>(),
    ) {
        let mut state = State::default();
        let _ = change(&mut state, [(key(0), Some(default_frontend(&numbers)))]);

        let removed = *removed.get(&numbers.iter().copied().collect::<Vec<_>>());
        numbers.remove(&removed);
        let removal = change(&mut state, [(key(0), Some(default_frontend(&numbers)))]);

        numbers.insert(removed);
        let addition = change(&mut state, [(key(0), Some(default_frontend(&numbers)))]);

        prop_assert!(removal.len() <= 8, "{removal}");
        prop_assert!(addition.len() <= 8, "{addition}");
    }
}

#[test]
fn a_plan_prints_its_operations() {
    let two = default_frontend(&[1, 2].into());
    let spec = FrontendSpec {
        masquerade: Masquerade::AllButPods,
        ..FrontendSpec::cluster_ip([1, 2, 3].into())
    };
    let three = frontend(key(0), &spec);
    let mut state = State::default();

    let plan = change(&mut state, [(key(0), Some(two))]);
    assert_eq!(
        plan.to_string(),
        "+ ip chain n2\n\
         + services 10.96.0.0:80 tcp : n2 (ns/service-0)\n\
         + endpoints 10.96.0.0:80 tcp #0 : 10.244.0.1:80 (ns/service-0)\n\
         + endpoints 10.96.0.0:80 tcp #1 : 10.244.0.2:80 (ns/service-0)\n\
         + cluster-ips 10.96.0.0\n"
    );

    let plan = change(&mut state, [(key(0), Some(three))]);
    assert_eq!(
        plan.to_string(),
        "+ ip chain n3\n\
         - services 10.96.0.0:80 tcp\n\
         - cluster-ips 10.96.0.0\n\
         + services 10.96.0.0:80 tcp : n3 (ns/service-0)\n\
         + masquerade-all 10.96.0.0:80 tcp (ns/service-0)\n\
         + endpoints 10.96.0.0:80 tcp #2 : 10.244.0.3:80 (ns/service-0)\n\
         + hairpin 10.244.0.3\n"
    );

    assert_eq!(
        collect_garbage(&mut state).to_string(),
        "",
        "a packet in flight may need the chain"
    );
    assert_eq!(collect_garbage(&mut state).to_string(), "- ip chain n2\n");

    let plan = change(&mut state, [(key(0), None)]);
    assert_eq!(plan.deletes.len(), 5, "{plan}");
    assert_eq!(
        collect_garbage(&mut state).to_string(),
        "",
        "a hairpin packet may be in flight"
    );
    assert_eq!(
        collect_garbage(&mut state).to_string(),
        "- hairpin 10.244.0.3\n- ip chain n3\n"
    );
}
