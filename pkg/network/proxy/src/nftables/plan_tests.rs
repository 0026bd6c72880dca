use std::collections::BTreeMap;

use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;

use super::*;
use crate::model::{Masquerade, Protocol};
use crate::nftables::{List, Pool};
use crate::scheduler::Scheduler;

fn key(number: u8) -> FrontendKey {
    // The same numbers in both families and places, so that frontends share chains.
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

fn endpoints(family: Family, numbers: &BTreeSet<u8>) -> Vec<Endpoint> {
    let at = |n: &u8| {
        if family == Family::Ip {
            format!("10.244.0.{n}:80")
        } else {
            format!("[fd00:244::{n}]:80")
        }
    };
    numbers
        .iter()
        .map(|n| Endpoint {
            at: at(n).parse().unwrap(),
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
    if family == Family::Ip {
        format!("172.30.{number}.0/24")
    } else {
        format!("fd00:{number}::/32")
    }
    .parse()
    .unwrap()
}

/// A frontend's choices, without its key.
type Choices = (BTreeSet<u8>, Option<BTreeSet<u8>>, Option<u32>, u8, u8);

fn choices() -> impl Strategy<Value = Choices> {
    let some = || btree_set(0u8..12, 0..6);
    (
        some(),
        proptest::option::of(some()),
        proptest::option::of(1u32..4),
        0u8..3,
        0u8..5,
    )
}

fn frontend(key: FrontendKey, (all, outside, affinity_seconds, masquerade, name): &Choices) -> Frontend {
    let family = key.family();
    let none = all.is_empty();
    let scheduler = [
        Scheduler::Random,
        Scheduler::Rr,
        Scheduler::Wrr,
        Scheduler::Sh,
        Scheduler::Random,
    ][usize::from(*name)];
    let mut frontend = Frontend {
        key,
        name: format!("ns/service-{name}").into(),
        action: if none {
            Action::Reject
        } else {
            Action::Balance(endpoints(family, all))
        },
        outside: outside
            .as_ref()
            .filter(|_| !none)
            .map(|numbers| action(family, numbers)),
        scheduler,
        affinity_seconds: *affinity_seconds,
        masquerade: [
            Masquerade::ByServiceNetwork,
            Masquerade::AllButPods,
            Masquerade::OwnOnly,
        ][usize::from(*masquerade)],
        inside: *masquerade == 0,
        sources: (*name == 1 && matches!(key, FrontendKey::Address { .. }))
            .then(|| [source(family, *masquerade)].into()),
        draining: Box::default(),
    };
    let pools = [Some(&mut frontend.action), frontend.outside.as_mut()];
    for action in pools.into_iter().flatten().filter(|_| *name >= 2) {
        if let Action::Balance(endpoints) = action {
            endpoints
                .iter_mut()
                .for_each(|e| e.weight = e.at.to_string().len() as u16 % 3 + 1);
        }
    }
    frontend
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
    fn carry_out(&mut self, plan: &Plan) {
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
                "{shared_chain:?} is there"
            );
        }
        for (family, affinity_timeouts) in &plan.affinity_timeouts {
            for seconds in &affinity_timeouts.new {
                assert!(
                    self.affinity_timeouts.insert((*family, *seconds)),
                    "{seconds} is there"
                );
            }
        }
        for element_key in &plan.deletes {
            assert!(
                self.elements.remove(element_key).is_some(),
                "{element_key} is not there"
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
            assert_eq!(before, None, "{element_key} is there");
        }
        for (family, affinity_timeouts) in &plan.affinity_timeouts {
            for seconds in &affinity_timeouts.old {
                assert!(
                    self.affinity_timeouts.remove(&(*family, *seconds)),
                    "{seconds} is not there"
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
                "the rules name the sets that there are"
            );
        }
        for shared_chain in &plan.old_chains {
            assert!(
                self.shared_chains.remove(shared_chain),
                "{shared_chain:?} is not there"
            );
        }
        self.check();
    }

    /// Nothing dangles: each element's target exists, and so does each endpoint below a count.
    fn check(&self) {
        for (element_key, (value, _)) in &self.elements {
            match (element_key, value) {
                (ElementKey::Frontend(list, key), Value::Chain(shared_chain)) => {
                    assert!(
                        self.shared_chains
                            .contains(&(key.family(), key.kind(), *shared_chain)),
                        "{element_key} leads nowhere"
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
                    let element = |element_key| self.elements.get(&element_key).map(|(value, _)| *value);
                    assert_eq!(
                        element(ElementKey::Id(*key, *pool, *id)),
                        Some(*value),
                        "{element_key}: a valid id"
                    );
                    let endpoint = element(ElementKey::Endpoint(*key, *id));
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

    fn observed(&self) -> Observed {
        Observed {
            rebuild: [Family::Ip, Family::Ip6]
                .into_iter()
                .filter(|f| !self.tables.contains(f))
                .collect(),
            clients: Vec::new(),
            shared_chains: self.shared_chains.clone(),
            affinity_timeouts: self.affinity_timeouts.clone(),
            elements: self
                .elements
                .iter()
                .map(|(element_key, (value, name))| {
                    (
                        *element_key,
                        (
                            *value,
                            Some(name.as_str()).filter(|n| !n.is_empty()).map(Into::into),
                        ),
                    )
                })
                .collect(),
        }
    }

    /// Compares two states, ignoring the order of endpoints within a frontend and entries that await
    /// deletion.
    fn without_order(
        &self,
        state: &State,
    ) -> (BTreeSet<SharedChainAt>, BTreeSet<(Family, u32)>, BTreeSet<String>) {
        let is_idle = |element_key: &ElementKey| matches!(element_key, ElementKey::Hairpin(ip) if state.unused.contains(&Shared::Element(ElementKey::Hairpin(*ip))));
        let used = self
            .elements
            .iter()
            .filter(|(element_key, _)| !is_idle(element_key));
        let words = used.map(|(element_key, (value, name))| match element_key {
            ElementKey::Endpoint(key, index) | ElementKey::Id(key, _, index) => {
                format!("{key} {} {value} {name}", index / Pool::Local.first())
            }
            element_key => format!("{element_key} {value} {name}"),
        });
        let shared_chains = self.shared_chains.iter().copied();
        let shared_chains =
            shared_chains.filter(|shared_chain| !state.unused.contains(&Shared::Chain(*shared_chain)));
        (
            shared_chains.collect(),
            self.affinity_timeouts.clone(),
            words.collect(),
        )
    }
}

fn from_scratch(frontends: &BTreeMap<u8, Choices>) -> (Model, State) {
    let mut model = Model::default();
    let all = frontends
        .iter()
        .map(|(number, choices)| frontend(key(*number), choices));
    let (state, plan, gone) = converge(model.observed(), all);
    assert_eq!(gone, []);
    model.carry_out(&plan);
    (model, state)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Incremental changes produce the same state as a plan from scratch, and the model agrees with the
    /// kernel.
    #[test]
    fn changes_match_a_fresh_start(
        start in btree_map(0u8..24, choices(), 0..12),
        batches in vec((btree_map(0u8..24, proptest::option::of(choices()), 0..6), 0..3), 0..8),
    ) {
        let (mut model, mut state) = from_scratch(&start);
        let mut frontends = start;
        for (batch, quiet_seconds) in batches {
            let changes: Vec<_> =
                batch.iter().map(|(n, c)| (key(*n), c.as_ref().map(|c| frontend(key(*n), c)))).collect();
            let plan = change(&mut state, changes);
            model.carry_out(&plan);
            for (number, choices) in batch {
                match choices {
                    Some(choices) => drop(frontends.insert(number, choices)),
                    None => drop(frontends.remove(&number)),
                }
            }
            for _ in 0..quiet_seconds {
                model.carry_out(&tidy(&mut state));
            }
            prop_assert!(quiet_seconds < 2 || !state.needs_cleanup());
            let (scratch, from_nothing) = from_scratch(&frontends);
            prop_assert_eq!(model.without_order(&state), scratch.without_order(&from_nothing));
            let all = frontends.iter().map(|(number, choices)| frontend(key(*number), choices));
            let (_, again, _) = converge(model.observed(), all);
            prop_assert!(again.is_empty(), "the fixed point: {}", again);
        }
    }

    /// Any initial state converges to the desired one.
    #[test]
    fn any_state_converges(
        there in btree_map(0u8..24, choices(), 0..12),
        wanted in btree_map(0u8..24, choices(), 0..12),
        lost in vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let (mut model, _) = from_scratch(&there);
        for index in lost {
            if !model.elements.is_empty() {
                let element_key = *index.get(&model.elements.keys().copied().collect::<Vec<_>>());
                model.elements.remove(&element_key);
            }
        }
        let all = || wanted.iter().map(|(number, choices)| frontend(key(*number), choices));
        let (mut state, plan, _) = converge(model.observed(), all());
        model.carry_out(&plan);
        let (scratch, from_nothing) = from_scratch(&wanted);
        prop_assert_eq!(model.without_order(&state), scratch.without_order(&from_nothing));
        for _ in 0..2 {
            model.carry_out(&tidy(&mut state));
        }
        prop_assert_eq!(&model.shared_chains, &scratch.shared_chains, "unused chains are deleted in idle time");
        let hairpins = |model: &Model| -> Vec<ElementKey> {
            let element_keys = model.elements.keys().copied();
            element_keys.filter(|element_key| matches!(element_key, ElementKey::Hairpin(_))).collect()
        };
        prop_assert_eq!(hairpins(&model), hairpins(&scratch), "so do hairpins");
        let (_, again, _) = converge(model.observed(), all());
        prop_assert!(again.is_empty(), "the fixed point: {}", again);
    }

    /// Adding or removing one endpoint takes a few operations, whatever the number of endpoints.
    #[test]
    fn one_endpoint_takes_a_few_operations(mut numbers in btree_set(0u8..100, 2..90), gone in any::<prop::sample::Index>()) {
        let plain = |numbers: &BTreeSet<u8>| frontend(key(0), &(numbers.clone(), None, None, 0, 0));
        let mut state = State::default();
        let _ = change(&mut state, [(key(0), Some(plain(&numbers)))]);
        let gone = *gone.get(&numbers.iter().copied().collect::<Vec<_>>());
        numbers.remove(&gone);
        let less = change(&mut state, [(key(0), Some(plain(&numbers)))]);
        numbers.insert(gone);
        let more = change(&mut state, [(key(0), Some(plain(&numbers)))]);
        prop_assert!(less.len() <= 8 && more.len() <= 8, "{less}\n{more}");
    }
}

#[test]
fn a_plan_prints_its_operations() {
    let two = frontend(key(0), &([1, 2].into(), None, None, 0, 0));
    let three = frontend(key(0), &([1, 2, 3].into(), None, None, 1, 0));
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
        tidy(&mut state).to_string(),
        "",
        "a packet may be on its way to the chain"
    );
    assert_eq!(tidy(&mut state).to_string(), "- ip chain n2\n");
    let plan = change(&mut state, [(key(0), None)]);
    assert_eq!(plan.deletes.len(), 5, "{plan}");
    assert_eq!(
        tidy(&mut state).to_string(),
        "",
        "a packet may be on its way back to where it came from"
    );
    assert_eq!(
        tidy(&mut state).to_string(),
        "- hairpin 10.244.0.3\n- ip chain n3\n"
    );
}
