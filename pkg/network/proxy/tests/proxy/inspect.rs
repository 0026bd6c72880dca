//! Inspecting the proxy from outside: its tables without `nft`, the differences, open connections.

use std::collections::BTreeSet;
use std::net::TcpStream;

use serde_json::{Value, json};
use svcnet_proxy::inspect::{Difference, Kernel};
use svcnet_proxy::{Frontend, FrontendKey, Mode, inspect, nftables};

use crate::world::{self, A, B, C, World, run, service, slice, with_annotations, with_node_ports};

/// One Service of each kind.
fn sample_objects() -> (Vec<Value>, Vec<Value>) {
    let sticky = json!({ "sessionAffinity": "ClientIP" });
    let local = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "loadBalancerSourceRanges": ["192.0.2.0/25", "203.0.113.7/32"],
    });
    let mut local = service("local", "10.96.1.3", with_node_ports(local));
    local["status"] = json!({"loadBalancer": {"ingress": [{"ip": "172.30.0.200"}]}});

    let services = vec![
        service("web", "10.96.1.1", json!({})),
        service("sticky", "10.96.1.2", sticky.clone()),
        local,
        service("empty", "10.96.1.4", json!({})),
        service("six", "fd00:96::1", sticky),
        service_with_scheduler("rr", "10.96.1.5", "rr"),
        service_with_scheduler("six-rr", "fd00:96::2", "rr"),
        service_with_scheduler("hashed", "10.96.1.6", "sh"),
        service_with_scheduler("six-hashed", "fd00:96::3", "sh"),
        service_with_scheduler("maglev", "10.96.1.8", "mh"),
    ];

    let slices = vec![
        slice("web", &[A, B, C]),
        slice("sticky", &[A, C]),
        slice("local", &[B, C]),
        slice("six", &["fd00:244:1::5"]),
        slice("rr", &[A, B, C]),
        slice("six-rr", &["fd00:244:1::5", "fd00:244:1::6"]),
        slice("hashed", &[A, B, C]),
        slice("six-hashed", &["fd00:244:1::5", "fd00:244:1::6"]),
        slice("maglev", &[A, C]),
    ];

    (services, slices)
}

fn service_with_scheduler(name: &str, address: &str, scheduler: &str) -> Value {
    with_annotations(
        service(name, address, json!({})),
        json!({ "svcnet.io/scheduler": scheduler }),
    )
}

fn in_node_netns<T: Send>(world: &World, body: impl FnOnce() -> T + Send) -> T {
    world.node.run(body).unwrap()
}

/// Drops what only our format has, and sorts what has no order.
fn normalize_object(object: &Value) -> Option<String> {
    let mut object = object.clone();
    let (_, inner) = object.as_object_mut()?.iter_mut().next()?;
    let inner = inner.as_object_mut()?;

    inner.remove("typeof");
    if inner.get("name").is_some_and(|name| name == "svcnet") {
        inner.remove("comment");
    }
    if let Some(Value::Array(elements)) = inner.get_mut("elem") {
        elements.sort_by_cached_key(Value::to_string);
    }

    // nft 1.0.6 writes a map's concatenated data type as one string, and 1.1.3 as a list.
    if let Some(Value::Array(types)) = inner.get("map") {
        let types: Vec<&str> = types.iter().map(|name| name.as_str().unwrap()).collect();
        inner["map"] = types.join(" . ").into();
    }

    // For a key of plain integers, nft 1.1.3 writes the expressions instead of their types.
    if let Some(Value::Array(parts)) = inner.get("type").and_then(|key| key.pointer("/typeof/concat"))
        && parts.iter().all(|part| part.get("numgen").is_some())
    {
        inner["type"] = vec!["integer"; parts.len()].into();
    }

    // nft 1.0.6 leaves `dynamic` out.
    if let Some(Value::Array(flags)) = inner.get_mut("flags") {
        flags.retain(|flag| flag != "dynamic");
    }

    // nft has no JSON for a map that a rule updates or deletes from, and omits the match that a reset
    // implies.
    let expr = inner.get("expr").map(Value::to_string).unwrap_or_default();
    let differs_in_nft = expr.contains("tcp reset")
        || inner
            .get("comment")
            .is_some_and(|comment| comment == "the endpoint was removed")
        || inner
            .get("chain")
            .is_some_and(|chain| chain.as_str().is_some_and(|name| name.contains("affinity-")));
    if differs_in_nft {
        return None;
    }
    Some(object.to_string())
}

#[test]
fn the_tables_print_like_nft() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    world.apply_all(services, slices);

    let listings = in_node_netns(&world, || nftables::listings().unwrap());
    assert_eq!(listings.len(), 2);

    for (listing, family) in listings.iter().zip(["ip", "ip6"]) {
        let expected = run(&world.node, "nft", &["-j", "list", "table", family, "svcnet"]);
        let expected: Value = serde_json::from_str(&expected).unwrap();
        let expected = expected["nftables"].as_array().unwrap();
        let expected: BTreeSet<String> = expected
            .iter()
            .filter(|object| object.get("metainfo").is_none())
            .filter_map(normalize_object)
            .collect();

        let actual: BTreeSet<String> = listing
            .objects()
            .filter_map(|object| normalize_object(&object))
            .collect();

        let missing: Vec<&String> = expected.difference(&actual).collect();
        let extra: Vec<&String> = actual.difference(&expected).collect();
        assert!(
            missing.is_empty() && extra.is_empty(),
            "{family}:\nnft alone:\n{missing:#?}\nours alone:\n{extra:#?}"
        );
    }
}

fn differs_in_nft(line: &str) -> bool {
    [
        "hook",
        "update @",
        "delete @",
        "tcp reset",
        "flags",
        "dynamic",
        "timeout",
    ]
    .iter()
    .any(|part| line.contains(part))
}

/// The content of a text without its layout, and without what nft 1.0.6 writes differently: priorities by
/// name, times in hours, the protocol that a reset or an updated key implies.
fn normalize_listing(text: &str) -> BTreeSet<String> {
    let words = text.split([',', '\n']).map(|line| {
        let line = line.replace("elements = {", "").replace('}', "");
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    });
    words
        .filter(|line| !line.is_empty() && !differs_in_nft(line))
        .collect()
}

#[test]
fn listings_match_those_of_nft() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    world.apply_all(services, slices);

    for listing in in_node_netns(&world, || nftables::listings().unwrap()) {
        let actual = normalize_listing(&listing.to_string());
        let header = listing.to_string();
        let family = header.split(' ').nth(1).unwrap();
        let expected = normalize_listing(&run(&world.node, "nft", &["list", "table", family, "svcnet"]));

        let missing: Vec<&String> = expected.difference(&actual).collect();
        let extra: Vec<&String> = actual.difference(&expected).collect();
        assert!(
            missing.is_empty() && extra.is_empty(),
            "{family}:\nnft alone:\n{missing:#?}\nours alone:\n{extra:#?}"
        );
    }
}

fn config() -> svcnet_proxy::Config {
    svcnet_proxy::Config {
        cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap(), "fd00:244::/32".parse().unwrap()],
        service_cidrs: world::settings().service_cidrs,
        ..svcnet_proxy::Config::default()
    }
}

fn on_node(config: &svcnet_proxy::Config) -> inspect::OnNode<'_> {
    inspect::OnNode {
        name: "n1",
        config,
        node: None,
    }
}

fn frontends(services: &[Value], slices: &[Value]) -> Vec<Frontend> {
    let services = services.iter().cloned().map(world::object).collect();
    let slices = slices.iter().cloned().map(world::object).collect();
    inspect::frontends(on_node(&config()), services, slices)
}

#[test]
fn diff_shows_differences_and_changes_nothing() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    let desired = frontends(&services, &slices);
    world.apply_all(services, slices);

    let mut tables = in_node_netns(&world, || {
        Kernel::open(on_node(&config()), Mode::Nftables).unwrap()
    });
    let plan = tables.diff(desired.clone()).unwrap();
    assert!(plan.is_empty(), "{plan}");

    let web = key(&desired, "default/web:http");
    let sticky = key(&desired, "default/sticky:http");
    let damage = "delete element ip svcnet services { 10.96.1.1 . tcp . 80 }";
    run(&world.node, "nft", &damage.split(' ').collect::<Vec<_>>());

    for _ in 0..2 {
        let plan = tables.diff(desired.clone()).unwrap();
        assert_eq!(plan.len(), 1, "{plan}");
        assert!(plan.concerns(web), "{plan}");
        assert!(!plan.concerns(sticky), "{plan}");
    }

    run(&world.node, "nft", &["flush", "ruleset"]);
    let plan = tables.diff(desired.clone()).unwrap();
    assert!(plan.missing(web.family()).is_some(), "{plan}");
    assert!(plan.concerns(sticky), "{plan}");
}

fn key(desired: &[Frontend], name: &str) -> FrontendKey {
    desired.iter().find(|f| &*f.name == name).unwrap().key
}

fn userspace_diff(world: &World, desired: &[Frontend]) -> Box<dyn Difference> {
    in_node_netns(world, || {
        let mut kernel = Kernel::open(on_node(&config()), Mode::Userspace).unwrap();
        kernel.diff(desired.iter().cloned()).unwrap()
    })
}

#[test]
fn diff_finds_missing_relay_addresses_and_sockets() {
    let mut world = World::userspace();
    let (mut services, mut slices) = sample_objects();
    let mut sctp = service("sctp", "10.96.1.9", json!({}));
    sctp["spec"]["ports"] = json!([{ "name": "s", "port": 80, "protocol": "SCTP" }]);
    services.push(sctp);
    slices.push(slice("sctp", &[A]));

    let desired = frontends(&services, &slices);
    world.apply_all(services.clone(), slices.clone());

    let all = userspace_diff(&world, &desired);
    assert!(all.is_empty(), "{all}");
    assert_eq!(all.impossible().len(), 1, "SCTP is not relayed");

    let web = key(&desired, "default/web:http");
    let empty = key(&desired, "default/empty:http");
    assert!(!all.concerns(web));
    assert!(!all.concerns(empty));

    let node_ports = desired
        .iter()
        .filter(|f| matches!(f.key, FrontendKey::NodePort { .. }));
    assert_eq!(node_ports.count(), 2, "node ports are compared, too");

    let ruleset = in_node_netns(&world, || inspect::Ruleset::read().unwrap());
    let text = ruleset.to_string();
    assert!(text.contains("listening: 10.96.1.1:80 tcp\n"), "{text}");
    let relays = &ruleset.json("0")["relays"]["addresses"];
    assert!(
        relays.as_array().unwrap().contains(&json!("10.96.1.1")),
        "{relays}"
    );

    // First add a Service to the desired state, and then delete one.
    let mut more = services.clone();
    more.push(service("late", "10.96.1.10", json!({})));
    slices.push(slice("late", &[A]));
    let extended = frontends(&more, &slices);

    let missing = userspace_diff(&world, &extended);
    let added_key = key(&extended, "default/late:http");
    assert_eq!(
        missing.to_string(),
        "add 10.96.1.10\nopen 10.96.1.10:80 tcp\nopen 10.96.1.10:80 udp\n"
    );
    assert_eq!(
        missing.of(added_key),
        ["add 10.96.1.10", "open 10.96.1.10:80 tcp"]
    );
    assert!(missing.concerns(added_key));
    assert!(!missing.concerns(web));

    let without: Vec<Frontend> = desired
        .iter()
        .filter(|f| !f.name.starts_with("default/web:"))
        .cloned()
        .collect();
    let stale = userspace_diff(&world, &without);
    assert_eq!(
        stale.to_string(),
        "close 10.96.1.1:80 tcp\nclose 10.96.1.1:80 udp\ndelete 10.96.1.1\n"
    );
}

fn count_connections(world: &World, all: &[Frontend], frontend: &Frontend) -> usize {
    let connections = in_node_netns(world, || inspect::count(all).unwrap());
    frontend
        .endpoints()
        .map(|endpoint| connections.to(frontend.key, endpoint.at))
        .sum()
}

#[test]
fn live_connections_are_counted_and_closed_ones_are_not() {
    let mut world = World::new();
    let (services, slices) = sample_objects();
    let desired = frontends(&services, &slices);
    world.apply_all(services, slices);

    let web = desired
        .iter()
        .find(|f| &*f.name == "default/web:http")
        .unwrap()
        .clone();

    let open: Vec<TcpStream> = (0..6)
        .map(|_| {
            world
                .a
                .run(|| TcpStream::connect("10.96.1.1:80").unwrap())
                .unwrap()
        })
        .collect();

    assert_eq!(count_connections(&world, &desired, &web), open.len());

    drop(open);
    let deadline = std::time::Instant::now() + world::TIMEOUT;
    while count_connections(&world, &desired, &web) > 0 {
        assert!(
            std::time::Instant::now() < deadline,
            "closed connections still count"
        );
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}
