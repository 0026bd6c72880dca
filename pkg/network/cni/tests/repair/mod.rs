//! Damaged links and lease files of running containers.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use svcnet_cni::ipam::{Lease, leases_of};

use crate::node::{Api, Container, Node, eventually};

const DUAL_STACK: &[&str] = &["10.244.1.0/24", "fd00:10:244:1::/64"];

type Damage = fn(&Path);

/// ADD with a host port and rate limits. Returns the configuration for CHECK.
fn add_with_settings(node: &Node, container: &Container, host_port: u16) -> Value {
    let mut config = node.config("1.0.0");
    config["runtimeConfig"] = json!({
        "portMappings": [{ "hostPort": host_port, "containerPort": 80, "protocol": "tcp" }],
        "bandwidth": { "ingressRate": 8_000_000, "ingressBurst": 8_000_000, "egressRate": 16_000_000, "egressBurst": 16_000_000 },
    });
    config["prevResult"] = node.plugin("ADD", container, &config).unwrap();
    config
}

fn host_link(config: &Value) -> &str {
    config["prevResult"]["interfaces"][1]["name"].as_str().unwrap()
}

fn leases(node: &Node) -> Vec<Lease> {
    let mut leases = leases_of(&node.dir().join("data"));
    leases.sort_by_key(|lease| lease.addresses.clone());
    leases
}

#[test]
fn the_link_of_a_container_is_repaired() {
    let node = Node::start_with(Api::default(), DUAL_STACK);
    let container = Container::new("web");
    let config = add_with_settings(&node, &container, 8080);
    let (veth, ifb) = (host_link(&config), host_link(&config).replace("veth", "ifb"));

    let on_node = [
        format!("ip link delete {veth}"),
        format!("ip link set {veth} down"),
        format!("ip link delete {ifb}"),
        "nft delete table ip6 svcnet-hostport".to_string(),
    ];
    let inside = [
        "ip link set eth0 down",
        "ip address flush dev eth0",
        "ip -6 route delete default",
    ];
    let is_intact =
        || node.plugin("CHECK", &container, &config).is_ok() && container.run("ping -c 1 -W 1 10.244.1.1").0;
    for fault in &on_node {
        assert!(node.run(fault).0, "{fault}");
        eventually(fault, is_intact);
    }
    for fault in inside {
        assert!(container.run(fault).0, "{fault}");
        eventually(fault, is_intact);
    }
}

/// A repair of the second container shows that the first one has been looked at.
#[test]
fn a_container_that_manages_its_network_is_left_alone() {
    let node = Node::start(Api::default());
    let [vpn, plain] = ["vpn", "plain"].map(Container::new);
    for container in [&vpn, &plain] {
        node.plugin("ADD", container, &node.config("1.0.0")).unwrap();
    }
    assert!(vpn.run("ip link add tun0 up type veth").0);
    assert!(vpn.run("ip route delete default").0);

    for _ in 0..2 {
        assert!(plain.run("ip route delete default").0);
        eventually("the route is back", || {
            plain.run("ip route").1.contains("default")
        });
    }
    assert!(!vpn.run("ip route").1.contains("default"));
}

#[test]
fn a_new_namespace_with_the_name_of_an_old_one_gets_no_link() {
    let api = Api::default();
    let mut node = Node::start(api.clone());
    let [old, witness] = ["old", "witness"].map(Container::new);
    for container in [&old, &witness] {
        node.plugin("ADD", container, &node.config("1.0.0")).unwrap();
    }
    eventually("the Pod exists", || api.pod("shop", "old").is_some());
    node.stop();
    assert!(old.run("ip link delete eth0").0);
    // As if the lease were from before a reboot.
    let lease = fs::File::open(node.dir().join("data/cni/leases/old@eth0")).unwrap();
    lease.set_modified(std::time::UNIX_EPOCH).unwrap();

    node.restart();
    for _ in 0..2 {
        assert!(witness.run("ip link delete eth0").0);
        eventually("the link is back", || {
            witness.run("ip route").1.contains("default")
        });
    }
    assert!(!old.run("ip link show eth0").0);
    eventually("its Pod is deleted", || api.pod("shop", "old").is_none());
}

#[test]
fn lost_leases_are_rebuilt_from_the_kernel() {
    let api = Api::default();
    let mut node = Node::start_with(api.clone(), DUAL_STACK);
    let damages: [(&str, Damage); 4] = [
        ("empty", |file| fs::write(file, "").unwrap()),
        ("truncated", |file| {
            fs::write(file, &fs::read(file).unwrap()[..40]).unwrap()
        }),
        ("garbage", |file| fs::write(file, [0xff; 200]).unwrap()),
        ("missing", |file| fs::remove_file(file).unwrap()),
    ];
    let containers = damages.map(|(name, _)| Container::new(name));
    let configs: Vec<Value> = (8080..)
        .zip(&containers)
        .map(|(port, c)| add_with_settings(&node, c, port))
        .collect();
    let has_address = |name| {
        api.pod("shop", name)
            .is_some_and(|pod| pod["status"]["podIP"].is_string())
    };
    eventually("the pods are registered", || {
        damages.iter().all(|(name, _)| has_address(name))
    });
    let before = leases(&node);

    node.stop();
    for (name, damage) in damages {
        damage(&node.dir().join(format!("data/cni/leases/{name}@eth0")));
    }
    node.restart();
    let essentials = |leases: &[Lease]| -> Vec<_> {
        let of = |lease: &Lease| (lease.addresses.clone(), lease.pod.clone(), lease.runtime.clone());
        leases.iter().map(of).collect()
    };
    eventually("the leases are back", || {
        essentials(&leases(&node)) == essentials(&before)
    });

    for (name, _) in damages {
        let owned = leases(&node)
            .iter()
            .filter(|lease| lease.belongs_to(name))
            .count();
        assert_eq!(owned, 1, "{name}");
    }

    let newcomer = Container::new("newcomer");
    let added = node.plugin("ADD", &newcomer, &node.config("1.0.0")).unwrap();
    assert_eq!(added["ips"][0]["address"], "10.244.1.6/32");

    // The namespaces are known again, too.
    assert!(node.run(&format!("ip link delete {}", host_link(&configs[3]))).0);
    for ((container, config), (name, _)) in containers.iter().zip(&configs).zip(damages) {
        eventually(name, || node.plugin("CHECK", container, config).is_ok());
        assert!(has_address(name));
        node.plugin("DEL", container, config).unwrap();
        eventually("the Pod is deleted", || api.pod("shop", name).is_none());
    }
    assert_eq!(node.leases(), 1);
    assert!(!node.run("ip link").1.contains("ifb"));
}

#[test]
fn a_container_is_deleted_although_its_lease_file_is_missing() {
    let node = Node::start(Api::default());
    let container = Container::new("web");
    let config = node.config("1.0.0");
    node.plugin("ADD", &container, &config).unwrap();
    fs::remove_dir_all(node.dir().join("data/cni/leases")).unwrap();

    assert_eq!(node.plugin("DEL", &container, &config), Ok(Value::Null));
    node.plugin("ADD", &container, &config).unwrap();
}
