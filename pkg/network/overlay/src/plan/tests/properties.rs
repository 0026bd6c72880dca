//! Properties of plans, for any nodes and any state of the kernel.

use proptest::prelude::*;

use super::*;
use crate::desired::RouteLink;

fn any_net() -> impl Strategy<Value = NodeNet> {
    let address = prop::option::of(11..16u8);
    // Several nodes share a few networks, so that their claims conflict.
    let cidrs = prop::collection::btree_set(1..5u8, 0..3);
    (address, cidrs, any_announcement()).prop_map(|(address, cidrs, announced)| NodeNet {
        announced,
        addresses: address
            .iter()
            // Half of them are behind NAT.
            .map(|a| std::net::Ipv4Addr::new(172, 30, a % 2, *a).into())
            .collect(),
        pod_cidrs: cidrs
            .iter()
            .map(|c| format!("10.244.{c}.0/24").parse().unwrap())
            .collect(),
    })
}

/// Generates announcements with only a few MAC addresses, some of which belong to nodes with svcnet.
fn any_announcement() -> impl Strategy<Value = Option<Announcement>> {
    let vtep = (2..8u8, 1..3u16).prop_map(|(n, vni)| Vtep {
        mac: crate::desired::vxlan_mac(&format!("n{n}")),
        vni: Some(vni),
    });
    let end = (11..16u8, vtep).prop_map(|(host, vtep)| Announcement {
        v4: Some(FlannelEndpoint {
            address: [172, 30, 0, host].into(),
            vtep: Some(vtep),
        }),
        v6: None,
    });
    prop::option::weighted(0.3, end)
}

fn any_mode() -> impl Strategy<Value = Mode> {
    prop_oneof![Just(Mode::Vxlan), Just(Mode::Direct), Just(Mode::Auto)]
}

#[derive(Debug, Clone)]
enum Change {
    Node(Option<NodeNet>),
    Path(Option<u32>),
}

fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        3 => prop::option::weighted(0.8, any_net()).prop_map(Change::Node),
        1 => prop::option::of(1300..1500u32).prop_map(Change::Path),
    ]
}

fn node_address(a: u8, b: u8) -> std::net::IpAddr {
    std::net::IpAddr::from([172, 30, a, b])
}

fn any_entry() -> impl Strategy<Value = Entry> {
    let node = (2..6u8).prop_map(|n| crate::desired::vxlan_mac(&format!("n{n}")));
    prop_oneof![
        (node.clone(), 11..16u8).prop_map(|(mac, b)| Entry::Fdb {
            mac,
            destination: node_address(0, b)
        }),
        (node, 1..6u8).prop_map(|(mac, c)| Entry::Neighbour {
            address: [10, 244, c, 0].into(),
            mac
        }),
        (1..6u8, 1..6u8).prop_map(|(c, g)| Entry::Route {
            destination: format!("10.244.{c}.0/24").parse().unwrap(),
            over: RouteLink::Vxlan,
            gateway: Some([10, 244, g, 0].into()),
            source: None,
            mtu: if g == 3 { Some(1300) } else { None },
        }),
        (1..6u8, 1..6u8).prop_map(|(c, g)| Entry::Route {
            destination: format!("10.244.{c}.0/24").parse().unwrap(),
            over: RouteLink::Underlay,
            gateway: Some(node_address(0, g)),
            source: None,
            mtu: None,
        }),
        (0..4u8).prop_map(|c| Entry::Address(format!("10.244.{c}.0/32").parse().unwrap())),
    ]
}

/// Whether the VXLAN link exists, and has a neighbour and a forwarding entry for the gateway.
fn is_resolved(kernel: &Observed, gateway: std::net::IpAddr) -> bool {
    kernel.link.is_some()
        && kernel.entries.iter().any(|entry| match *entry {
            Entry::Neighbour { address, mac } if address == gateway => {
                kernel.entries.iter().any(|other| other.key() == Key::Fdb(mac))
            }
            _ => false,
        })
}

/// The pod networks of peers that packets reach.
fn reachable_networks(kernel: &Observed) -> BTreeSet<ipnet::IpNet> {
    let routes = kernel.entries.iter().filter_map(|entry| match entry {
        Entry::Route {
            destination,
            over,
            gateway: Some(gateway),
            ..
        } if *over == RouteLink::Underlay || is_resolved(kernel, *gateway) => Some(*destination),
        _ => None,
    });
    routes.collect()
}

/// Applies a plan step by step. Networks that are reachable before and after must be reachable in between.
fn applied_without_outage(plan: &Plan, before: &Observed) -> Observed {
    let after = applied(plan, before);
    let preserved: BTreeSet<_> = reachable_networks(before)
        .intersection(&reachable_networks(&after))
        .copied()
        .collect();

    let mut kernel = before.clone();
    for op in &plan.ops {
        kernel = applied(
            &Plan {
                ops: vec![op.clone()],
            },
            &kernel,
        );

        let now = reachable_networks(&kernel);
        assert!(
            preserved.is_subset(&now),
            "{op} leaves {now:?} of {preserved:?}:\n{plan}"
        );
    }

    after
}

proptest! {
    /// Incremental updates produce the same state as starting from scratch, in the model and in the kernel.
    #[test]
    fn changes_add_up_to_the_answer_from_scratch(
        mode in any_mode(),
        changes in prop::collection::vec((2..7u8, any_change()), 1..40),
    ) {
        let facts = facts(true);
        let config = Config { mode, ..config() };
        let mut view = view(&[]);
        let mut current = desired(&config, &view, &facts).unwrap();
        let mut kernel = applied(&plan(&current, &Observed::default()), &Observed::default());

        for (n, next) in changes {
            let name = format!("n{n}");
            let change = match next {
                Change::Node(next) => current.update_node(&config, &mut view, &facts, &name, next),
                Change::Path(_) if view.node(&name).is_none() => continue,
                Change::Path(path) => current.update_path_mtu(&config, &mut view, &facts, &name, path),
            };
            kernel = applied_without_outage(&change, &kernel);

            let scratch = desired(&config, &view, &facts).unwrap();
            prop_assert_eq!(&current, &scratch);
            prop_assert!(plan(&scratch, &kernel).is_empty());
        }
    }

    /// Nodes that are reachable in both modes stay reachable during the change.
    #[test]
    fn another_mode_leaves_no_gap(
        from_mode in any_mode(),
        to_mode in any_mode(),
        nets in prop::collection::vec(any_net(), 0..5),
    ) {
        let mut view = view(&[]);
        for (n, net) in nets.into_iter().enumerate() {
            view.set(&format!("n{}", n + 2), Some(net));
        }

        let from = desired(&in_mode(from_mode), &view, &facts(true)).unwrap();
        let to = desired(&in_mode(to_mode), &view, &facts(true)).unwrap();
        let kernel = kernel_with(&from);

        let after = applied_without_outage(&plan(&to, &kernel), &kernel);

        prop_assert!(plan(&to, &after).is_empty());
    }

    /// One plan is enough, whatever the kernel holds.
    #[test]
    fn one_plan_is_enough(
        mode in any_mode(),
        nets in prop::collection::vec(any_net(), 0..5),
        entries in prop::collection::btree_set(any_entry(), 0..12),
        link in prop::option::of((any::<bool>(), any::<bool>())),
    ) {
        let mut view = view(&[]);
        for (n, net) in nets.into_iter().enumerate() {
            view.set(&format!("n{}", n + 2), Some(net));
        }

        let config = Config { mode, ..config() };
        let converged = crate::desired::desired(&self::config(), &view, &facts(false)).unwrap().link.unwrap();
        let desired = desired(&config, &view, &facts(false)).unwrap();

        let observed = Observed {
            link: link.map(|(matches_desired, up)| ObservedLink {
                vxlan: if matches_desired { Some(converged.vxlan.clone()) } else { None },
                mac: None,
                mtu: 1500,
                up,
                has_checksum_offload: true,
            }),
            entries: entries.into_iter().filter(|e| link.is_some() || !e.is_over_vxlan()).collect(),
            ..Observed::default()
        };

        let next = applied(&plan(&desired, &observed), &observed);
        let again = plan(&desired, &next);
        prop_assert!(again.is_empty(), "{}", again);
    }
}
