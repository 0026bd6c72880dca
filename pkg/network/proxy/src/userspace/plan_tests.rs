use proptest::prelude::*;

use super::*;
use crate::model::{Endpoint, Protocol};
use crate::scheduler::Scheduler;
use crate::userspace::socket_filter::AllowedClients;

/// Applies a plan to the observed state.
fn apply(plan: &Plan, observed: &mut Observed) {
    for operation in plan.operations.clone() {
        match operation {
            Operation::AddAddress(ip) => assert!(observed.addresses.insert(ip), "{ip} already exists"),
            Operation::ReleaseAddress(ip) => {
                let used = observed
                    .sockets
                    .keys()
                    .any(|key| matches!(key, FrontendKey::Address { ip: at, .. } if *at == ip));
                assert!(!used, "{ip} is needed");
                assert!(observed.addresses.remove(&ip), "{ip} does not exist");
            }

            Operation::Open(key, filter, rules) => {
                if let FrontendKey::Address { ip, .. } = key {
                    assert!(observed.addresses.contains(&ip), "{key} has no address");
                }
                assert_eq!(
                    observed.sockets.insert(key, (filter, rules)),
                    None,
                    "{key} is open"
                );
            }

            Operation::SetFilter(key, filter) => {
                let (current, _) = observed.sockets.get_mut(&key).unwrap();
                assert_eq!(current.at, filter.at, "{key} listens elsewhere");
                *current = filter;
            }
            Operation::SetRules(key, rules) => {
                let (_, current) = observed.sockets.get_mut(&key).unwrap();
                *current = rules;
            }
            Operation::Close(key) => assert!(observed.sockets.remove(&key).is_some(), "{key} is closed"),
        }
    }
}

fn keys() -> impl Strategy<Value = FrontendKey> {
    (0..3u8, 0..2u16, any::<bool>(), any::<bool>()).prop_map(|(ip, port, udp, address)| {
        let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
        if address {
            FrontendKey::Address {
                ip: [10, 96, 0, ip].into(),
                protocol,
                port,
            }
        } else {
            FrontendKey::NodePort {
                family: svcnet_netlink::nft::Family::Ip,
                protocol,
                port,
            }
        }
    })
}

fn endpoint(n: u8) -> Endpoint {
    Endpoint {
        at: ([10, 244, 0, n], 80).into(),
        local: true,
        weight: 1,
    }
}

fn desired_frontends() -> impl Strategy<Value = Option<DesiredFrontend>> {
    let filter = prop_oneof![
        Just(AllowedClients::AllClients),
        Just(AllowedClients::NoClient),
        Just(AllowedClients::Inside(["10.0.0.0/8".parse().unwrap()].into()))
    ];
    let relay = (filter, 1..4u8).prop_map(|(from, count)| {
        let rules = Rules {
            inside: (0..count).map(endpoint).collect(),
            outside: None,
            draining: Box::default(),
            scheduler: Scheduler::Random,
            affinity: None,
        };
        let filter = SocketFilter {
            sources: None,
            from,
            at: if count == 3 {
                Some([[192, 0, 2, count].into()].into())
            } else {
                None
            },
        };
        Some(DesiredFrontend::Relay {
            filter,
            rules: Arc::new(rules),
        })
    });
    prop_oneof![3 => relay, 1 => Just(Some(DesiredFrontend::Refuse)), 2 => Just(None)]
}

fn changes() -> impl Strategy<Value = Vec<(FrontendKey, Option<DesiredFrontend>)>> {
    prop::collection::vec((keys(), desired_frontends()), 1..4)
}

proptest! {
    /// Incremental changes give the same result as a start from scratch.
    #[test]
    fn changes_add_up_to_the_full_result(batches in prop::collection::vec(changes(), 1..12)) {
        let mut desired = Desired::default();
        let mut observed = Observed::default();

        for batch in batches {
            let mut changed = BTreeSet::new();
            for (key, frontend) in batch {
                desired.set(key, frontend);
                changed.insert(key);
            }

            apply(&incremental(&desired, &observed, changed), &mut observed);
            prop_assert_eq!(full(&desired, &observed), Plan::default());

            let mut scratch = Observed::default();
            apply(&full(&desired, &scratch), &mut scratch);
            prop_assert_eq!(&scratch, &observed);
        }

        apply(&full(&Desired::default(), &observed), &mut observed);
        prop_assert_eq!(observed, Observed::default());
    }
}
