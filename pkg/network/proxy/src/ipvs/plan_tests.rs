use proptest::prelude::*;

use super::fake::{Fake, NODE, host};
use super::*;
use crate::model::{Action, Endpoint, Masquerade, Protocol};
use crate::scheduler::Scheduler;

const VIP: &str = "10.96.0.1";

fn address(ip: &str, protocol: Protocol, port: u16) -> FrontendKey {
    FrontendKey::Address {
        ip: ip.parse().unwrap(),
        protocol,
        port,
    }
}

fn endpoint(number: u8, weight: u16) -> Endpoint {
    Endpoint {
        at: SocketAddr::new(IpAddr::from([10, 244, 0, number]), 8080),
        local: number < 3,
        weight,
    }
}

fn balance(numbers: &[u8]) -> Action {
    match numbers {
        [] => Action::Reject,
        numbers => Action::Balance(numbers.iter().map(|n| endpoint(*n, 1)).collect()),
    }
}

fn frontend(key: FrontendKey, action: Action) -> Frontend {
    Frontend {
        key,
        name: "default/web:http".into(),
        action,
        outside: None,
        scheduler: Scheduler::Rr,
        affinity_seconds: None,
        masquerade: Masquerade::AllButPods,
        inside: true,
        sources: None,
        draining: Box::default(),
    }
}

fn web(numbers: &[u8]) -> Frontend {
    frontend(address(VIP, Protocol::Tcp, 80), balance(numbers))
}

fn at(key: FrontendKey) -> Virtual {
    desired::virtuals(key, &host())[0]
}

/// A kernel with one service of two endpoints.
fn with_web() -> (Fake, State) {
    let mut fake = Fake::default();
    let (state, _) = fake.converge(&[web(&[1, 5])], &State::default());
    (fake, state)
}

fn text(plan: &Plan) -> String {
    plan.to_string().trim_end().to_string()
}

#[test]
fn a_plan_prints_its_operations_in_order() {
    let mut fake = Fake::default();
    let (mut state, plan) = fake.converge(&[web(&[1, 5])], &State::default());
    assert_eq!(
        text(&plan),
        "table ip: recreate
table ip6: recreate
+ frontends 10.96.0.1:80 tcp (default/web:http)
+ masquerade-all 10.96.0.1:80 tcp (default/web:http)
+ hairpin 10.244.0.1
+ bound 10.96.0.1
add the link
add service 10.96.0.1:80 tcp rr
add destination 10.244.0.1:8080 weight 1 of 10.96.0.1:80 tcp
add destination 10.244.0.5:8080 weight 1 of 10.96.0.1:80 tcp
add 10.96.0.1 to the link"
    );

    // A second port of the same address is rejected until its service exists.
    let second = frontend(address(VIP, Protocol::Tcp, 443), balance(&[5]));
    assert_eq!(
        text(&fake.change(&mut state, second)),
        "+ masquerade-all 10.96.0.1:443 tcp (default/web:http)
add service 10.96.0.1:443 tcp rr
add destination 10.244.0.5:8080 weight 1 of 10.96.0.1:443 tcp
+ frontends 10.96.0.1:443 tcp (default/web:http)"
    );

    // On deletion, the port is rejected before the service is deleted.
    let (plan, _) = state.change(vec![(address(VIP, Protocol::Tcp, 443), None)]);
    assert_eq!(
        text(&plan),
        "- frontends 10.96.0.1:443 tcp
delete service 10.96.0.1:443 tcp
- masquerade-all 10.96.0.1:443 tcp"
    );
}

#[test]
fn adding_an_endpoint_takes_one_operation() {
    let (mut fake, mut state) = with_web();
    let plan = fake.change(&mut state, web(&[1, 5, 6]));
    assert_eq!(
        text(&plan),
        "add destination 10.244.0.6:8080 weight 1 of 10.96.0.1:80 tcp"
    );
}

#[test]
fn removed_endpoints_drain_first() {
    let (mut fake, mut state) = with_web();
    let service = at(web(&[]).key);
    let removed = endpoint(5, 1).at;

    let plan = fake.change(&mut state, web(&[1]));
    assert_eq!(
        text(&plan),
        "set destination 10.244.0.5:8080 weight 0 of 10.96.0.1:80 tcp"
    );

    for (active, inactive) in [(1, 0), (0, 1)] {
        fake.set_connections(service, removed, active, inactive);
        assert!(
            fake.collect_garbage(&mut state).is_empty(),
            "{active} active, {inactive} inactive"
        );

        // A restart in between changes nothing.
        let (restarted, plan) = fake.converge(&[web(&[1])], &State::default());
        assert!(plan.is_empty(), "{plan}");
        state = restarted;
    }

    fake.set_connections(service, removed, 0, 0);
    let plan = fake.collect_garbage(&mut state);
    assert_eq!(
        text(&plan),
        "delete destination 10.244.0.5:8080 of 10.96.0.1:80 tcp"
    );
    assert_eq!(state.draining().count(), 0);
}

#[test]
fn a_draining_endpoint_that_returns_serves_again() {
    let (mut fake, mut state) = with_web();
    fake.change(&mut state, web(&[1]));

    let plan = fake.change(&mut state, web(&[1, 5]));
    assert_eq!(
        text(&plan),
        "set destination 10.244.0.5:8080 weight 1 of 10.96.0.1:80 tcp"
    );

    assert!(fake.collect_garbage(&mut state).is_empty());
    let (_, plan) = fake.converge(&[web(&[1, 5])], &State::default());
    assert_eq!(plan, Plan::default());
}

fn udp_frontend(numbers: &[u8]) -> Frontend {
    frontend(address(VIP, Protocol::Udp, 53), balance(numbers))
}

fn destination_hashed_frontend(numbers: &[u8]) -> Frontend {
    Frontend {
        scheduler: Scheduler::Dh,
        ..web(numbers)
    }
}

#[test]
fn destinations_that_cannot_drain_are_deleted_at_once() {
    for build in [udp_frontend, destination_hashed_frontend] {
        let mut fake = Fake::default();
        let (mut state, _) = fake.converge(&[build(&[1, 5])], &State::default());
        let plan = fake.change(&mut state, build(&[1]));

        let service = Identity::Address(at(build(&[]).key));
        assert_eq!(
            plan.ops,
            [Operation::DeleteDestination(service, endpoint(5, 1).at)]
        );
        assert_eq!(plan.len(), 1, "{plan}");
    }
}

#[test]
fn wrong_weights_are_corrected() {
    let (mut fake, _) = with_web();
    for observed in fake.services.values_mut() {
        for (destination, _) in observed.destinations.values_mut() {
            destination.weight = 0;
        }
    }

    let (_, plan) = fake.converge(&[web(&[1, 5])], &State::default());
    assert_eq!(
        text(&plan),
        "set destination 10.244.0.1:8080 weight 1 of 10.96.0.1:80 tcp
set destination 10.244.0.5:8080 weight 1 of 10.96.0.1:80 tcp"
    );
}

#[test]
fn foreign_virtual_services_are_kept() {
    let (mut fake, state) = with_web();

    let foreign = Virtual {
        ip: NODE.parse().unwrap(),
        protocol: Protocol::Tcp.number(),
        port: 3306,
    };
    let observed = ObservedService {
        service: Service {
            identity: Identity::Address(foreign),
            scheduler: "wlc".into(),
            flags: svcnet_netlink::ipvs::Flags::default(),
            persistence: None,
        },
        destinations: BTreeMap::new(),
    };
    fake.services.insert(foreign, observed.clone());

    let (mut state, plan) = fake.converge(&[], &state);
    assert_eq!(
        text(&plan),
        "delete 10.96.0.1 from the link
delete service 10.96.0.1:80 tcp
- frontends 10.96.0.1:80 tcp
- masquerade-all 10.96.0.1:80 tcp
- bound 10.96.0.1"
    );

    assert!(
        fake.collect_garbage(&mut state).is_empty(),
        "a hairpin packet may be in flight"
    );
    assert_eq!(text(&fake.collect_garbage(&mut state)), "- hairpin 10.244.0.1");
    assert_eq!(fake.services, BTreeMap::from([(foreign, observed)]));
}

#[test]
fn removed_objects_are_restored() {
    let (fake, mut state) = with_web();

    let mut cleared = fake.clone();
    cleared.services.clear();
    let (plan, _) = state.balance(&cleared.balancer(), |_| false);
    cleared.apply_tolerant(&plan);
    assert_eq!(cleared, fake, "services");

    let mut cleared = Fake {
        link: false,
        bound: BTreeSet::new(),
        ..fake.clone()
    };
    let (plan, _) = state.balance(&cleared.balancer(), |_| false);
    cleared.apply(&plan);
    assert_eq!(cleared, fake, "the link");

    let mut cleared = Fake {
        tables: BTreeSet::new(),
        elements: HashMap::new(),
        ..fake.clone()
    };
    cleared.converge(&[web(&[1, 5])], &state);
    assert_eq!(cleared, fake, "tables");
}

#[test]
fn node_addresses_are_not_added_to_the_link() {
    let external = frontend(address(NODE, Protocol::Tcp, 80), balance(&[5]));
    let mut fake = Fake::default();

    let (_, plan) = fake.converge(&[external], &State::default());
    assert!(plan.bind.is_empty(), "{plan}");
    assert!(
        !fake
            .elements
            .contains_key(&ElementKey::Bound(NODE.parse().unwrap())),
        "the host's ports stay open"
    );
    assert_eq!(fake.services.len(), 1);
}

fn destinations(fake: &Fake, key: FrontendKey) -> Vec<SocketAddr> {
    fake.services[&at(key)].destinations.keys().copied().collect()
}

#[test]
fn external_addresses_take_precedence_over_node_ports() {
    let by_address = frontend(address(NODE, Protocol::Tcp, 30080), balance(&[5]));
    let key = FrontendKey::NodePort {
        family: Family::Ip,
        protocol: Protocol::Tcp,
        port: 30080,
    };
    let by_port = frontend(key, balance(&[1]));

    let mut fake = Fake::default();
    let (mut state, _) = fake.converge(&[by_port.clone(), by_address.clone()], &State::default());
    assert_eq!(destinations(&fake, by_address.key), [endpoint(5, 1).at]);

    let (plan, _) = state.change(vec![(by_address.key, None)]);
    fake.apply(&plan);
    fake.collect_garbage(&mut state);
    assert_eq!(destinations(&fake, by_address.key), [endpoint(1, 1).at]);

    let (_, plan) = fake.converge(&[by_port], &State::default());
    assert_eq!(plan, Plan::default());
}

fn keys() -> impl Strategy<Value = FrontendKey> {
    let protocols = prop_oneof![Just(Protocol::Tcp), Just(Protocol::Udp), Just(Protocol::Sctp)];
    let ips = prop_oneof![
        4 => Just("10.96.0.1"),
        4 => Just("10.96.0.2"),
        1 => Just(NODE),
        1 => Just("fd00:96::1"),
    ];
    prop_oneof![
        4 => (ips, protocols.clone(), 80u16..83).prop_map(|(ip, protocol, port)| address(ip, protocol, port)),
        1 => (protocols, 80u16..83).prop_map(|(protocol, port)| FrontendKey::NodePort {
            family: Family::Ip,
            protocol,
            port,
        }),
    ]
}

fn endpoint_address(family: Family, number: u8) -> SocketAddr {
    match family {
        Family::Ip => endpoint(number, 1).at,
        Family::Ip6 => SocketAddr::new(IpAddr::from([0xfd, 0, 0, 0, 0, 0, 0, u16::from(number)]), 8080),
    }
}

fn actions(key: FrontendKey) -> impl Strategy<Value = Action> {
    let endpoints = proptest::collection::btree_map(1u8..6, 0u16..3, 1..4);
    let balance = endpoints.prop_map(move |endpoints| {
        let endpoints = endpoints.into_iter().map(|(number, weight)| Endpoint {
            at: endpoint_address(key.family(), number),
            ..endpoint(number, weight)
        });
        Action::Balance(endpoints.collect())
    });
    prop_oneof![4 => balance, 1 => Just(Action::Reject), 1 => Just(Action::Drop)]
}

/// A source range that overlaps those with other values of `bits`.
fn source_range(bits: u8) -> ipnet::IpNet {
    ipnet::Ipv4Net::new([192, 168, 0, 0].into(), 16 + bits)
        .unwrap()
        .into()
}

prop_compose! {
    fn changes()(key in keys())(
        key in Just(key),
        exists in prop::bool::weighted(0.75),
        name in prop_oneof![3 => Just("default/web:http"), 1 => Just("default/other")],
        action in actions(key),
        outside in proptest::option::weighted(0.3, actions(key)),
        scheduler in prop_oneof![
            3 => Just(Scheduler::Random),
            1 => Just(Scheduler::Sh),
            1 => Just(Scheduler::Dh),
        ],
        affinity_seconds in proptest::option::weighted(0.2, 1u32..3),
        sources in proptest::option::weighted(0.2, 0u8..3),
    ) -> (FrontendKey, Option<Frontend>) {
        let is_ipv4_address = key.family() == Family::Ip && matches!(key, FrontendKey::Address { .. });
        let sources = if is_ipv4_address { sources } else { None };
        let outside = if matches!(action, Action::Balance(_)) { outside } else { None };

        let frontend = Frontend {
            name: name.into(),
            outside,
            scheduler,
            affinity_seconds,
            masquerade: if should_masquerade(&action) { Masquerade::AllButPods } else { Masquerade::OwnOnly },
            sources: sources.map(|bits| [source_range(bits)].into()),
            ..frontend(key, action)
        };
        if exists { (key, Some(frontend)) } else { (key, None) }
    }
}

fn should_masquerade(action: &Action) -> bool {
    action.endpoints().len().is_multiple_of(2)
}

/// The frontends that exist after these changes.
fn final_frontends(changes: Vec<(FrontendKey, Option<Frontend>)>) -> Vec<Frontend> {
    let last: BTreeMap<FrontendKey, Option<Frontend>> = changes.into_iter().collect();
    last.into_values().flatten().collect()
}

proptest! {
    #[test]
    fn single_changes_match_a_fresh_start(
        batches in proptest::collection::vec(proptest::collection::vec(changes(), 1..4), 1..12),
    ) {
        let mut fake = Fake::default();
        let (mut state, _) = fake.converge(&[], &State::default());
        let mut all: BTreeMap<FrontendKey, Frontend> = BTreeMap::new();

        for batch in batches {
            // The engine never passes a frontend twice in one change.
            let batch: BTreeMap<FrontendKey, Option<Frontend>> = batch.into_iter().collect();
            for (key, frontend) in &batch {
                match frontend {
                    Some(frontend) => all.insert(*key, frontend.clone()),
                    None => all.remove(key),
                };
            }

            let (plan, _) = state.change(batch.into_iter().collect());
            fake.apply(&plan);

            let (verified, _) = state.balance(&fake.balancer(), |_| true);
            let drained = verified.ops.iter().all(|op| matches!(op, Operation::DeleteDestination(..)));
            prop_assert!(drained, "verification finds no drift: {}", verified);
            prop_assert_eq!(verified.len(), verified.ops.len(), "only IPVS changes: {}", verified);
            fake.apply(&verified);
        }

        for _ in 0..2 {
            fake.collect_garbage(&mut state);
        }

        let frontends: Vec<Frontend> = all.into_values().collect();
        let mut scratch = Fake::default();
        scratch.converge(&frontends, &State::default());
        prop_assert_eq!(&fake, &scratch);

        let (_, plan) = fake.converge(&frontends, &State::default());
        prop_assert!(plan.is_empty(), "a restart writes nothing: {}", plan);
    }

    #[test]
    fn a_crash_at_any_step_is_repaired(
        before in proptest::collection::vec(changes(), 0..6),
        after in proptest::collection::vec(changes(), 0..6),
        count in 0usize..40,
    ) {
        let before = final_frontends(before);
        let after = final_frontends(after);

        let mut fake = Fake::default();
        fake.converge(&before, &State::default());

        let mut interrupted = State::new(after.iter().cloned(), host());
        let (balancer, tables) = fake.observed();
        let (plan, _) = interrupted.converge(&balancer, tables, &State::default());
        fake.apply_until(&plan, count);

        let (mut state, _) = fake.converge(&after, &State::default());
        for _ in 0..2 {
            fake.collect_garbage(&mut state);
        }

        let mut scratch = Fake::default();
        scratch.converge(&after, &State::default());
        prop_assert_eq!(&fake, &scratch);

        // Everything can be deleted again afterwards.
        let (mut state, _) = fake.converge(&[], &State::default());
        for _ in 0..2 {
            fake.collect_garbage(&mut state);
        }
        prop_assert!(fake.services.is_empty());
        prop_assert!(fake.bound.is_empty());
        prop_assert!(fake.elements.is_empty());
    }
}
