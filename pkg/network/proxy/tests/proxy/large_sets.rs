//! Restarts and repairs with a map of endpoints that is too large to be dumped.

use serde_json::json;
use svcnet_netlink::nft::{Concat, Family, Socket, Table};
use svcnet_poll::wait_until;
use svcnet_proxy::{Nftables, Report};

use crate::world::{A, B, C, Server, World, pod_networks, reached_endpoints, run, service, settings, slice};

/// Restarts with the Services `web` and `sticky`, and this many others of 1,000 elements each.
fn restart(world: &mut World, others: u8) -> Report {
    let sticky = json!({ "sessionAffinity": "ClientIP" });
    let mut services = vec![
        service("web", "10.96.1.1", json!({})),
        service("sticky", "10.96.1.2", sticky),
    ];
    let mut slices = vec![slice("web", &[A, B]), slice("sticky", &[A, B, C])];

    let addresses = Vec::from_iter((0..500).map(|n| format!("10.244.{}.{}", 8 + n / 250, 1 + n % 250)));
    let addresses = Vec::from_iter(addresses.iter().map(String::as_str));
    for n in 1..=others {
        services.push(service(&format!("s{n}"), &format!("10.96.2.{n}"), json!({})));
        slices.push(slice(&format!("s{n}"), &addresses));
    }

    world.restart();
    world.apply_all(services, slices)
}

fn difference(world: &mut World) -> String {
    let desired = Vec::from_iter(world.engine().desired());
    let diff = || Nftables::open(&pod_networks(), &settings().service_cidrs)?.diff(desired);
    world.node.run(diff).unwrap().unwrap().to_string()
}

#[test]
fn a_large_table_is_adopted_and_repaired() {
    let mut world = World::new();
    restart(&mut world, 34);
    let sticky = reached_endpoints(&world.a, "10.96.1.2:80");
    assert_eq!(restart(&mut world, 34).operations, 0);

    // The endpoints of the deleted Service, its two frontends and its cluster IP.
    assert_eq!(restart(&mut world, 33).operations, 1003);

    // A missing element, a wrong one and an orphan, so that the map keeps its size.
    let damage = "
        delete element ip svcnet endpoints { 10.96.1.1 . tcp . 80 . 5000:0, 10.96.1.1 . tcp . 80 . 5000:1 }
        add element ip svcnet endpoints { 10.96.1.1 . tcp . 80 . 5000:1 : 10.244.2.5 . 8080 }
        add element ip svcnet endpoints { 10.96.7.7 . tcp . 80 . 5000:0 : 10.244.2.5 . 8080 }";
    run(&world.node, "nft", &[damage]);
    assert!(world.engine().check().unwrap());
    assert_eq!(world.sync().operations, 3);
    assert_eq!(
        reached_endpoints(&world.a, "10.96.1.1:80"),
        [Server::A, Server::B]
    );
    assert_eq!(difference(&mut world), "- endpoints 10.96.7.7:80 tcp #0\n");

    // The sweep must not take a newer endpoint for an orphan.
    world.apply_slice(slice("web", &[A, B, C]));
    wait_until("the sweep has finished", || {
        world.collect_garbage();
        !world.engine().needs_cleanup()
    });
    assert_eq!(difference(&mut world), "");
    assert_eq!(reached_endpoints(&world.a, "10.96.1.2:80"), sticky);
}

#[test]
fn lookups_continue_after_missing_keys() {
    let world = World::new();
    let present = Vec::from_iter((0..200u32).filter(|n| *n >= 40 && (*n < 120 || n % 3 == 0)));
    let elements = Vec::from_iter(present.iter().map(u32::to_string)).join(", ");
    let commands = format!("add table ip t; add set ip t s {{ type mark; elements = {{ {elements} }}; }}");
    run(&world.node, "nft", &[&commands]);

    let table = Table::new(Family::Ip, "t");
    let mut socket = world.node.run(Socket::open).unwrap().unwrap();
    for (set, expected) in [("s", &present[..]), ("missing", &[])] {
        let mut found = Vec::new();
        let keys = (0..200).map(|n| Concat::new().number(n));
        let result = socket.look_up(&table, set, keys, |element| {
            found.push(u32::from_ne_bytes(element.key.try_into().unwrap()));
        });
        result.unwrap();
        assert_eq!(found, expected);
    }

    let counts = socket.element_counts(&table).unwrap();
    assert!(counts.values().all(|count| *count == present.len()), "{counts:?}");
}
