//! Inspecting IPVS from outside the proxy.

use std::collections::BTreeSet;

use serde_json::json;
use svcnet_netlink::ipvs::{Destination, Identity, Operation};
use svcnet_proxy::ipvs::LINK;
use svcnet_proxy::{Frontend, FrontendKey, Mode, Protocol, inspect};

use crate::world::{self, A, B, C, World, ip, service, slice, with_node_ports};
use crate::{VIP, at, kernel, listing, with_scheduler};

/// The lines before the first empty one.
fn first_section(text: &str) -> BTreeSet<String> {
    let lines = text.lines().take_while(|line| !line.is_empty());
    lines.map(|line| line.trim_end().to_string()).collect()
}

fn assert_ruleset_is_complete(world: &World) {
    // The text equals ipvsadm's output, apart from order and trailing blanks.
    let ruleset = world.node.run(|| inspect::Ruleset::read().unwrap()).unwrap();
    let text = ruleset.to_string();
    assert_eq!(first_section(&text), first_section(&listing(world)));
    assert!(
        text.contains("\nkube-ipvs0: 10.96.1.1 10.96.1.2 fd00:96::1\n"),
        "{text}"
    );
    assert!(text.contains("table ip svcnet-ipvs {"), "{text}");

    let json = ruleset.json("0");
    assert_eq!(json["ipvs"]["services"][0]["at"], "10.96.1.1:80");
    assert_eq!(json["nftables"][1]["table"]["name"], "svcnet-ipvs");
}

fn frontend_key(frontends: &[Frontend], name: &str) -> FrontendKey {
    frontends
        .iter()
        .find(|frontend| &*frontend.name == name)
        .unwrap()
        .key
}

fn diff(world: &World, on: inspect::OnNode<'_>, desired: &[Frontend]) -> Box<dyn inspect::Difference> {
    world
        .node
        .run(|| {
            let mut kernel = inspect::Kernel::open(on, Mode::Ipvs).unwrap();
            kernel.diff(desired.iter().cloned()).unwrap()
        })
        .unwrap()
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn diff_shows_differences_in_ipvs_mode() {
    let mut world = crate::world();
    let affinity = json!({ "sessionAffinity": "ClientIP" });

    let services = vec![
        service("web", "10.96.1.1", with_node_ports(json!({ "type": "NodePort" }))),
        with_scheduler(service("hashed", "10.96.1.2", affinity), "sh"),
        with_scheduler(
            service("six", "fd00:96::1", json!({ "ipFamilies": ["IPv6"] })),
            "wlc",
        ),
    ];
    let slices = vec![
        slice("web", &[A, C]),
        slice("hashed", &[B]),
        slice("six", &["fd00:244:1::5"]),
    ];

    world.apply_all(services.clone(), slices.clone());

    let config = svcnet_proxy::Config {
        cluster_cidrs: world::pod_networks().to_vec(),
        service_cidrs: world::settings().service_cidrs,
        ..svcnet_proxy::Config::default()
    };
    let on = inspect::OnNode {
        name: "n1",
        config: &config,
        node: None,
    };
    let services = services.into_iter().map(world::object).collect();
    let slices = slices.into_iter().map(world::object).collect();
    let desired = inspect::frontends(on, services, slices);

    let web = frontend_key(&desired, "default/web:http");
    let hashed = frontend_key(&desired, "default/hashed:http");

    let unchanged = diff(&world, on, &desired);
    assert!(unchanged.is_empty(), "{unchanged}");
    assert_eq!(
        unchanged.held(web).unwrap(),
        "IPVS service 10.96.1.1:80 tcp (rr) forwards to 10.244.1.5:8080 (weight 1), \
         10.244.2.5:8080 (weight 1); 10.96.1.1 is on kube-ipvs0"
    );

    assert_ruleset_is_complete(&world);

    // A foreign change is reported for the Service it affects, and not reverted.
    let to = Destination::masquerade(format!("{A}:8080").parse().unwrap(), 7);
    let foreign = Operation::SetDestination(Identity::Address(at(VIP, Protocol::Tcp)), to);
    kernel(&world).apply(&[foreign]).unwrap();

    for _ in 0..2 {
        let weight = diff(&world, on, &desired);
        assert_eq!(
            weight.of(web),
            ["set destination 10.244.1.5:8080 weight 1 of 10.96.1.1:80 tcp"]
        );
        assert!(weight.concerns(web), "{weight}");
        assert!(!weight.concerns(hashed), "{weight}");
    }

    ip(&world.node, &format!("addr del 10.96.1.2/32 dev {LINK}"));
    assert_eq!(
        diff(&world, on, &desired).of(hashed),
        ["add 10.96.1.2 to the link"]
    );

    let element = "delete element ip svcnet-ipvs bound { 10.96.1.2 }";
    world::run(&world.node, "nft", &element.split(' ').collect::<Vec<_>>());
    assert_eq!(diff(&world, on, &desired).of(hashed).len(), 2);

    ip(&world.node, &format!("link del {LINK}"));
    assert_eq!(
        diff(&world, on, &desired).missing(web.family()).as_deref(),
        Some("the link kube-ipvs0")
    );

    world::run(&world.node, "nft", &["flush", "ruleset"]);
    assert_eq!(
        diff(&world, on, &desired).missing(web.family()).as_deref(),
        Some("the table ip svcnet-ipvs")
    );
}
