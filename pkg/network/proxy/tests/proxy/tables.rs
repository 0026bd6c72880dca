//! The tables themselves: restarts, foreign changes, size, and listing them with nft.

use serde_json::{Value, json};

use crate::world::{
    A, B, C, NODE, Server, World, reached_endpoints, request, run, serve, service, slice, with_annotations,
    with_node_ports,
};

const VIP: &str = "10.96.1.1:80";

/// One Service of each kind.
fn sample_objects() -> (Vec<Value>, Vec<Value>) {
    let sticky = json!({ "type": "NodePort", "sessionAffinity": "ClientIP" });
    let local = json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local" });
    let mut sticky = service("sticky", "10.96.1.2", with_node_ports(sticky));
    for port in sticky["spec"]["ports"].as_array_mut().unwrap() {
        port["nodePort"] = json!(30081);
    }

    let services = vec![
        service("web", "10.96.1.1", json!({})),
        sticky,
        service("local", "10.96.1.3", with_node_ports(local)),
        service("empty", "10.96.1.4", json!({})),
        service("six", "fd00:96::1", json!({ "sessionAffinity": "ClientIP" })),
        with_annotations(
            service("rr", "10.96.1.5", json!({})),
            json!({ "svcnet.io/scheduler": "rr" }),
        ),
        with_annotations(
            service("six-rr", "fd00:96::2", json!({})),
            json!({ "svcnet.io/scheduler": "rr" }),
        ),
        with_annotations(
            service("hashed", "10.96.1.6", json!({})),
            json!({ "svcnet.io/scheduler": "sh" }),
        ),
        with_annotations(
            service("six-hashed", "fd00:96::3", json!({})),
            json!({ "svcnet.io/scheduler": "sh" }),
        ),
        with_annotations(
            service("weighted", "10.96.1.7", json!({})),
            json!({ "svcnet.io/scheduler": "wrr", "svcnet.io/weights": format!("{A}=2") }),
        ),
        with_annotations(
            service("maglev", "10.96.1.8", json!({})),
            json!({ "svcnet.io/scheduler": "mh" }),
        ),
    ];

    let slices = vec![
        slice("web", &[A, B, C]),
        slice("sticky", &[A, C]),
        slice("local", &[B, C]),
        slice("six", &["fd00:244:1::5", "fd00:244:1::6"]),
        slice("rr", &[A, B, C]),
        slice("six-rr", &["fd00:244:1::5", "fd00:244:1::6"]),
        slice("hashed", &[A, B, C]),
        slice("six-hashed", &["fd00:244:1::5", "fd00:244:1::6"]),
        slice("weighted", &[A, B]),
        slice("maglev", &[A, C]),
    ];

    (services, slices)
}

fn ruleset_with_handles(world: &World) -> String {
    run(&world.node, "nft", &["-a", "list", "ruleset"])
}

#[test]
fn a_restart_with_correct_kernel_state_writes_nothing() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    assert!(world.apply_all(services.clone(), slices.clone()).operations > 0);
    let before = ruleset_with_handles(&world);

    world.restart();
    assert_eq!(world.apply_all(services.clone(), slices.clone()).operations, 0);
    assert_eq!(ruleset_with_handles(&world), before);

    // Only changes made while the proxy was down are written.
    world.restart();
    let mut fewer = slices.clone();
    fewer[0] = slice("web", &[A, C]);
    let report = world.apply_all(services, fewer);
    assert!((1..20).contains(&report.operations), "{report:?}");
    assert_eq!(reached_endpoints(&world.a, VIP), [Server::A, Server::C]);
}

fn sorted_listing(world: &World) -> Vec<String> {
    let mut lines: Vec<String> = world
        .listing()
        .split([',', '\n'])
        .map(|l| l.trim().to_string())
        .collect();
    lines.sort();
    lines
}

#[test]
fn foreign_changes_are_noticed_and_repaired() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    world.apply_all(services, slices);
    assert!(
        !world.engine().check().unwrap(),
        "our own changes do not count as foreign"
    );

    let expected = sorted_listing(&world);
    for damage in [
        "flush ruleset",
        "delete table ip svcnet",
        "flush chain ip svcnet services",
        "flush map ip svcnet endpoints",
        "delete element ip svcnet services { 10.96.1.1 . tcp . 80 }",
        "add rule ip svcnet n3 drop",
        "add element ip svcnet services { 10.96.7.7 . tcp . 80 : 5000:0003 }",
    ] {
        run(&world.node, "nft", &damage.split(' ').collect::<Vec<_>>());
        assert!(world.engine().check().unwrap(), "{damage}");

        world.sync();
        assert_eq!(sorted_listing(&world), expected, "{damage}");
        assert_eq!(
            reached_endpoints(&world.a, VIP),
            [Server::A, Server::B, Server::C],
            "{damage}"
        );
    }

    run(&world.node, "nft", &["add", "table", "ip", "other"]);
    assert!(!world.engine().check().unwrap(), "another table is ignored");
    world.sync();
    assert_eq!(
        reached_endpoints(&world.a, VIP),
        [Server::A, Server::B, Server::C]
    );
}

#[test]
fn the_ruleset_prints_completely() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    world.apply_all(services, slices);

    let listing = world.listing();
    for line in [
        "comment \"svcnet proxy #",
        "10.96.1.1 . tcp . 80 comment \"default/web:http\" : 5000:3",
        "comment \"default/web:http\" : 10.244.1.5 . 8080",
        "dnat ip to ip daddr . meta l4proto . th dport . meta priority map @endpoints",
        "meta priority set numgen random mod 3 offset 1342177280 goto endpoint",
        "meta priority set numgen random mod 1 offset 1342210048 goto port-local-endpoint",
        "meta priority set 5000:8000 dnat ip to meta l4proto . th dport . meta priority map @port-endpoints",
        "type nat hook prerouting priority dstnat + 10",
        "meta priority & f000:0 == 5000:0 meta priority set none",
        "@restricted ip daddr . ct protocol . th dport . ip saddr != @sources drop",
        "update @affinity { ip saddr . ip daddr . meta l4proto . th dport timeout 3h",
        "meta priority set numgen inc mod 3 offset 1342177280 goto endpoint",
        "meta priority set jhash ip saddr mod 3 seed 0x73766373 offset 1342177280 goto endpoint",
        "meta priority set jhash ip6 saddr mod 2 seed 0x73766373 offset 1342177280 goto endpoint",
        "jhash ip saddr mod 1021 seed 0x73766373",
        "ip6 saddr set fd73:7663:6e65::1 meta priority set none comment \"node ports on ::1\"",
        "ip daddr 10.96.0.0/12 fib daddr type != local drop comment \"unassigned Service address\"",
        "elements = { 10.96.1.4 . tcp . 80 comment \"default/empty:http\"",
        "10.244.1.5 . 10.244.1.5",
    ] {
        assert!(listing.contains(line), "{line:?} is not in\n{listing}");
    }
}

fn has_packets(world: &World, counter: &str) -> bool {
    let listed = run(&world.node, "nft", &["list", "counter", "ip", "probe", counter]);
    !listed.contains("packets 0 ")
}

/// The lookups use the packet priority as scratch space: it must not leave the host, nor reach queues and
/// tables that run after ours.
#[test]
fn packets_leave_without_our_priority() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    world.apply_all(services, slices);

    let probe = "table ip probe {
        counter priorities {}
        counter translated {}
        chain post {
            type filter hook postrouting priority 200
            ct status dnat counter name translated
            meta priority & f000:0 == 5000:0 counter name priorities
        }
        chain input {
            type filter hook input priority 200
            meta priority & f000:0 == 5000:0 counter name priorities
        }
    }";
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), probe).unwrap();
    run(&world.node, "nft", &["-f", file.path().to_str().unwrap()]);

    for from in [&world.a, &world.node] {
        for n in 1..=8 {
            // These Services are with and without endpoints, and with and without session affinity.
            let _ = request(from, &format!("10.96.1.{n}:80"));
        }
    }

    for _ in 0..2 {
        let _ = request(&world.client, &format!("{NODE}:30080"));
    }

    assert!(has_packets(&world, "translated"), "packets passed the probe");
    assert!(!has_packets(&world, "priorities"), "no packet has our priority");
}

fn sticky_endpoints(world: &World) -> [Vec<Server>; 2] {
    ["10.96.1.2:80", "[fd00:96::1]:80"].map(|to| reached_endpoints(&world.b, to))
}

/// An operator saves the host's ruleset and loads it at boot. If our tables made that fail, the host would
/// start without any firewall rule. What is loaded works like the original, and the proxy takes it over.
#[test]
fn a_saved_ruleset_loads_again() {
    let mut world = World::new();
    serve(&world.a, Server::A, "fd00:244:1::5");
    serve(&world.b, Server::B, "fd00:244:1::6");

    let (mut services, slices) = sample_objects();
    let ranges = json!({
        "type": "LoadBalancer",
        "loadBalancerSourceRanges": ["172.30.0.0/24", "10.244.0.0/16"],
    });
    services.push(service("ranges", "10.96.1.9", ranges));
    world.apply_all(services.clone(), slices.clone());

    let before = sticky_endpoints(&world);
    assert!(before.iter().all(|servers| servers.len() == 1), "{before:?}");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("flush ruleset\n{}", world.listing())).unwrap();
    run(&world.node, "nft", &["-f", file.path().to_str().unwrap()]);

    for restart in [false, true] {
        if restart {
            world.restart();
            world.apply_all(services.clone(), slices.clone());
        }
        assert_eq!(
            reached_endpoints(&world.a, VIP),
            [Server::A, Server::B, Server::C]
        );
        assert_eq!(sticky_endpoints(&world), before);
    }
}

fn many_services() -> (Vec<Value>, Vec<Value>) {
    let mut services = Vec::new();
    let mut slices = Vec::new();
    for n in 0..10_000u32 {
        let name = format!("s{n}");
        let vip = format!("10.100.{}.{}", n / 250, n % 250 + 1);
        services.push(service(&name, &vip, json!({})));
        slices.push(slice(&name, &[A, B, C]));
    }

    (services, slices)
}

#[test]
fn slow_changes_among_ten_thousand_services_are_small() {
    let mut world = World::new();
    let (services, slices) = many_services();
    world.apply_all(services, slices);
    assert_eq!(
        reached_endpoints(&world.a, "10.100.39.250:80"),
        [Server::A, Server::B, Server::C]
    );
    assert!(!world.engine().check().unwrap(), "there was no foreign change");

    let report = world.apply_slice(slice("s9999", &[A, B]));
    assert!(report.operations <= 16, "{report:?}");
    assert!(report.bytes < 8_000, "{report:?}");
    assert_eq!(
        reached_endpoints(&world.a, "10.100.39.250:80"),
        [Server::A, Server::B]
    );
    world.apply_slice(slice("s9999", &[A, B, C]));

    world.restart();
    let (services, slices) = many_services();
    let report = world.apply_all(services, slices);
    assert_eq!(report.operations, 0, "{report:?}");
}

#[test]
fn cleanup_removes_our_tables_and_nothing_else() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    world.apply_all(services, slices);
    run(&world.node, "nft", &["add", "table", "ip", "other"]);

    assert!(
        world
            .node
            .run(|| svcnet_proxy::nftables::cleanup().unwrap())
            .unwrap()
    );
    assert_eq!(world.listing().trim(), "table ip other {\n}");

    assert!(
        !world
            .node
            .run(|| svcnet_proxy::nftables::cleanup().unwrap())
            .unwrap()
    );
}

fn service_with_external_ip(name: &str, vip: &str) -> Value {
    service(name, vip, json!({ "externalIPs": ["203.0.113.20"] }))
}

#[test]
fn two_services_with_one_address_are_resolved_by_name() {
    let mut world = World::new();
    world.apply_service(service_with_external_ip("zebra", "10.96.1.1"));
    world.apply_slice(slice("zebra", &[A]));
    assert_eq!(reached_endpoints(&world.b, "203.0.113.20:80"), [Server::A]);

    world.apply_slice(slice("ant", &[B]));
    world.apply_service(service_with_external_ip("ant", "10.96.1.2"));
    assert_eq!(
        reached_endpoints(&world.a, "203.0.113.20:80"),
        [Server::B],
        "the first Service by name has it"
    );

    world.apply_slice(slice("zebra", &[C]));
    assert_eq!(reached_endpoints(&world.a, "203.0.113.20:80"), [Server::B]);

    world.apply_service(service("ant", "10.96.1.2", json!({})));
    assert_eq!(
        reached_endpoints(&world.a, "203.0.113.20:80"),
        [Server::C],
        "the other Service gets it once it is released"
    );
}
