//! The daemon and the plugin in namespaces of their own: results for runtimes, the kernel's state, and
//! reports to the API.

use std::collections::BTreeSet;
use std::thread;

use serde_json::{Value, json};
use svcnet_poll::wait_until;

use crate::node::{Container, FakeApi, Node};

#[test]
fn programs_ask_without_the_plugin() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("direct");
    let path = std::path::Path::new(container.path());

    let result = node.client().add("direct", path, None).unwrap();
    assert_eq!(result.ips[0].address.to_string(), "10.244.1.2/32");
    assert_eq!(
        result.dns.resolv_conf(),
        "search default.svc.cluster.local svc.cluster.local cluster.local lan.example\n\
         nameserver 10.96.0.10\n\
         options ndots:5\n"
    );

    node.client().del("direct", path, None).unwrap();
    node.client().del("direct", path, None).unwrap();
}

pub(crate) fn add(node: &Node, container: &Container) -> Value {
    node.plugin("ADD", container, &node.config("1.0.0")).expect("ADD")
}

fn is_up(links: &Value, name: &str) -> bool {
    links
        .as_array()
        .unwrap()
        .iter()
        .any(|link| link["ifname"] == name && link["flags"].as_array().unwrap().contains(&json!("UP")))
}

#[test]
fn add_attaches_check_verifies_and_del_detaches() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("c1");

    let result = add(&node, &container);
    let host = result["interfaces"][1]["name"].as_str().unwrap().to_string();
    let host_mac = result["interfaces"][1]["mac"].clone();
    assert_eq!(
        result,
        json!({
            "cniVersion": "1.0.0",
            "interfaces": [
                { "name": "svcnet0", "mac": "0a:58:0a:f4:01:01" },
                { "name": host, "mac": host_mac },
                { "name": "eth0", "mac": "0a:58:0a:f4:01:02", "sandbox": container.path() },
            ],
            "ips": [{ "interface": 2, "address": "10.244.1.2/32", "gateway": "10.244.1.1" }],
            "routes": [{ "dst": "0.0.0.0/0", "gw": "10.244.1.1" }],
            "dns": {
                "nameservers": ["10.96.0.10"],
                "search": ["shop.svc.cluster.local", "svc.cluster.local", "cluster.local", "lan.example"],
                "options": ["ndots:5"],
            },
        })
    );

    assert!(
        container.run("ping -c 1 -W 5 10.244.1.1").success,
        "the gateway answers"
    );

    let links = container.json("ip -j link");
    assert!(is_up(&links, "lo"), "{links}");
    assert!(is_up(&links, "eth0"), "{links}");
    assert_eq!(container.json("ip -j link show eth0")[0]["mtu"], 1450);

    let port = node.json(&format!("ip -j -d link show {host}"));
    assert_eq!(port[0]["master"], "svcnet0");
    assert_eq!(port[0]["linkinfo"]["info_slave_data"]["isolated"], true);

    let mut config = node.config("1.0.0");
    config["prevResult"] = result;
    assert_eq!(node.plugin("CHECK", &container, &config), Ok(Value::Null));
    assert_eq!(
        node.plugin("CHECK", &container, &node.config("1.0.0")),
        Ok(Value::Null)
    );

    let mut other = config.clone();
    other["prevResult"]["ips"][0]["address"] = json!("10.244.1.99/32");
    let error = node.plugin("CHECK", &container, &other).unwrap_err();
    assert_eq!(error["details"], "prevResult lacks the address 10.244.1.2");

    // With a link of its own, the container is not repaired.
    assert!(container.run("ip link add tun0 up type veth").success);
    assert!(container.run("ip route del default").success);
    let error = node.plugin("CHECK", &container, &config).unwrap_err();
    assert_eq!(error["code"], 103);
    assert_eq!(error["details"], "there is no route to 0.0.0.0/0");

    assert_eq!(
        node.plugin("DEL", &container, &node.config("1.0.0")),
        Ok(Value::Null)
    );
    assert!(!container.run("ip link show eth0").success);
    assert!(!node.run(&format!("ip link show {host}")).success);

    let error = node.plugin("CHECK", &container, &config).unwrap_err();
    assert_eq!(error["details"], "eth0 of container c1 has no address");
}

#[test]
fn the_nodes_end_matches_the_result_and_has_no_address() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("c1");

    let result = add(&node, &container);

    let end = &result["interfaces"][1];
    let found = node.json(&format!(
        "ip -j address show dev {}",
        end["name"].as_str().unwrap()
    ));
    assert_eq!(found[0]["address"], end["mac"]);
    // A port of a bridge needs no address.
    assert_eq!(found[0]["addr_info"], json!([]));
}

/// The configuration of the `n`th container, which has its own host port.
fn host_port_config(node: &Node, n: usize) -> Value {
    let mut config = node.config("1.0.0");
    let mapping = json!({ "hostPort": 30_000 + n, "containerPort": 80, "protocol": "tcp" });
    config["runtimeConfig"] = json!({ "portMappings": [mapping] });
    config
}

/// Leases are written one after the other and synced together; ports of the host go through one socket.
#[test]
fn concurrent_containers_get_one_address_each_and_free_it() {
    const CONCURRENCY: usize = 16;

    let node = Node::start(FakeApi::default());
    let containers: Vec<Container> = (0..CONCURRENCY)
        .map(|n| Container::new(&format!("many{n}")))
        .collect();

    let addresses: BTreeSet<String> = thread::scope(|scope| {
        let calls = containers.iter().enumerate().map(|(n, container)| {
            let node = &node;
            let config = host_port_config(node, n);
            scope.spawn(move || {
                let result = node.plugin("ADD", container, &config).expect("ADD");
                result["ips"][0]["address"].as_str().unwrap().to_string()
            })
        });
        let calls: Vec<_> = calls.collect();
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    });

    assert_eq!(addresses.len(), CONCURRENCY, "{addresses:?}");
    assert_eq!(node.lease_count(), CONCURRENCY);
    for n in 0..CONCURRENCY {
        let port = format!("tcp . {}", 30_000 + n);
        assert!(node.host_ports().contains(&port), "{port}: {}", node.host_ports());
    }

    for (n, container) in containers.iter().enumerate() {
        assert_eq!(
            node.plugin("CHECK", container, &host_port_config(&node, n)),
            Ok(Value::Null)
        );
    }

    thread::scope(|scope| {
        for (n, container) in containers.iter().enumerate() {
            let node = &node;
            let config = host_port_config(node, n);
            scope.spawn(move || node.plugin("DEL", container, &config).expect("DEL"));
        }
    });

    assert_eq!(node.lease_count(), 0);
    let links = node.run("ip -o link").stdout;
    assert!(!links.contains("veth"), "{links}");
    assert!(!node.host_ports().contains("tcp . 30"), "{}", node.host_ports());
}

#[test]
fn every_version_gets_its_own_shape() {
    let node = Node::start(FakeApi::default());

    for (version, ip_version, mtu) in [
        ("0.3.1", Some(json!("4")), None),
        ("0.4.0", Some(json!("4")), None),
        ("1.0.0", None, None),
        ("1.1.0", None, Some(json!(1450))),
    ] {
        let container = Container::new("shape");
        let result = node
            .plugin("ADD", &container, &node.config(version))
            .expect("ADD");

        assert_eq!(result["cniVersion"], version);
        assert_eq!(result["ips"][0].get("version"), ip_version.as_ref());
        assert_eq!(result["interfaces"][2].get("mtu"), mtu.as_ref());

        node.plugin("DEL", &container, &node.config(version))
            .expect("DEL");
    }

    let container = Container::new("shape");
    let error = node.plugin("ADD", &container, &node.config("0.2.0")).unwrap_err();
    assert_eq!(error["code"], 1);
    assert_eq!(error["msg"], "incompatible CNI versions");
    assert_eq!(error["cniVersion"], "0.2.0");

    let versions = node
        .plugin("VERSION", &container, &json!({ "cniVersion": "1.0.0" }))
        .unwrap();
    assert_eq!(
        versions,
        json!({ "cniVersion": "1.0.0", "supportedVersions": ["0.3.1", "0.4.0", "1.0.0", "1.1.0"] })
    );
}

#[test]
fn a_second_add_is_refused_without_side_effects() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("twice");
    let first = add(&node, &container);

    let error = node.plugin("ADD", &container, &node.config("1.0.0")).unwrap_err();
    assert_eq!(error["code"], 102);
    assert_eq!(error["details"], "interface eth0 already exists");
    assert!(container.run("ping -c 1 -W 5 10.244.1.1").success);

    let other = add(&node, &Container::new("other"));
    assert_ne!(first["ips"][0]["address"], other["ips"][0]["address"]);

    // An interface of another program is left alone, and the address is released.
    let foreign = Container::new("foreign");
    assert!(foreign.run("ip link add eth0 type bridge").success);
    assert_eq!(
        node.plugin("ADD", &foreign, &node.config("1.0.0")).unwrap_err()["code"],
        102
    );
    assert_eq!(node.lease_count(), 2);
}

#[test]
fn an_interrupted_add_is_completed_by_the_next() {
    let mut node = Node::start(FakeApi::default());
    let container = Container::new("short");
    let first = add(&node, &container);

    // This is the state after a kill before the routes are set.
    assert!(container.run("ip addr flush dev eth0").success);
    node.restart();

    let second = add(&node, &container);
    assert_eq!(first["ips"], second["ips"]);
    assert!(container.run("ping -c 1 -W 5 10.244.1.1").success);
    assert_eq!(
        node.plugin("ADD", &container, &node.config("1.0.0")).unwrap_err()["code"],
        102
    );
}

#[test]
fn del_succeeds_whatever_is_left() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("gone");
    let config = node.config("1.0.0");
    assert_eq!(
        node.plugin("DEL", &container, &config),
        Ok(Value::Null),
        "never added"
    );

    add(&node, &container);
    let without_netns = Container::without_netns("gone");
    assert_eq!(node.plugin("DEL", &without_netns, &config), Ok(Value::Null));
    assert_eq!(node.lease_count(), 0);
    assert!(!container.run("ip link show eth0").success);
    assert_eq!(
        node.plugin("DEL", &without_netns, &config),
        Ok(Value::Null),
        "again"
    );

    add(&node, &container);
    drop(container);
    let vanished = Container::at("gone", "/run/netns/svcnet-cni-nosuch");
    assert_eq!(node.plugin("DEL", &vanished, &config), Ok(Value::Null));
    assert_eq!(node.plugin("ADD", &vanished, &config).unwrap_err()["code"], 3);
    assert_eq!(node.lease_count(), 0);
}

#[test]
fn what_is_missing_or_wrong_is_named() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("bad/name");
    let config = node.config("1.0.0");
    let error = node.plugin("ADD", &container, &config).unwrap_err();
    assert_eq!(error["code"], 4);
    assert_eq!(error["msg"], "invalid characters in containerID");

    let no_container = Container::at("", "");
    let error = node.plugin("ADD", &no_container, &config).unwrap_err();
    assert_eq!(
        error["msg"],
        "required env variables [CNI_CONTAINERID,CNI_NETNS] missing"
    );

    let container = Container::new("good");
    let error = node
        .plugin("ADD", &container, &json!({ "cniVersion": "1.0.0" }))
        .unwrap_err();
    assert_eq!(error["code"], 7);
    assert_eq!(error["msg"], "missing network name");

    let error = node.plugin("GC", &container, &config).unwrap_err();
    assert_eq!(error["code"], 1);
    assert_eq!(error["msg"], "config version does not allow GC");
    assert_eq!(node.plugin("FLY", &container, &config).unwrap_err()["code"], 4);
}

#[test]
fn gc_keeps_containers_of_other_runtimes() {
    let node = Node::start(FakeApi::default());
    let mine = Container::new("mine");
    let others = Container::new("others");
    let gone = Container::new("gone");
    for container in [&mine, &others, &gone] {
        add(&node, container);
    }

    drop(gone);
    let mut config = node.config("1.1.0");
    let no_container = Container::at("", "");
    // GC gets the list of one runtime, and then no list at all.
    for valid in [json!([{ "containerID": "mine", "ifname": "eth0" }]), Value::Null] {
        config["cni.dev/valid-attachments"] = valid;
        wait_until("the lease of the vanished container is released", || {
            assert_eq!(node.plugin("GC", &no_container, &config), Ok(Value::Null));
            node.lease_count() == 2
        });
        assert!(mine.run("ip link show eth0").success);
        assert!(others.run("ip link show eth0").success);
    }

    assert_eq!(node.plugin("STATUS", &no_container, &config), Ok(Value::Null));
}

#[test]
fn deleted_files_and_sockets_are_restored() {
    let node = Node::start(FakeApi::default());
    add(&node, &Container::new("before"));
    let files =
        ["run/cni.sock", "net.d/10-svcnet.conflist", "bin/svcnet-cni"].map(|file| node.dir().join(file));

    for file in &files {
        std::fs::remove_file(file).unwrap();
    }
    std::fs::remove_dir_all(node.dir().join("run")).unwrap();

    wait_until("all files exist again", || {
        files.iter().all(|file| std::fs::symlink_metadata(file).is_ok())
    });
    add(&node, &Container::new("after"));
}

#[test]
fn the_plugin_becomes_a_file_when_the_daemon_of_multus_is_installed() {
    let node = Node::start(FakeApi::default());
    let plugin = node.dir().join("bin/svcnet-cni");
    wait_until("the plugin is a link", || plugin.is_symlink());

    std::fs::write(node.dir().join("bin/multus-shim"), "").unwrap();

    wait_until("the plugin is a file", || {
        plugin.is_file() && !plugin.is_symlink()
    });
}

#[test]
fn results_that_multus_passes_on_have_a_version_that_older_runtimes_accept() {
    let node = Node::start(FakeApi::default());
    let direct = Container::new("direct");
    let result = node.plugin("ADD", &direct, &node.config("1.1.0")).unwrap();
    assert_eq!(result["cniVersion"], "1.1.0");

    std::fs::write(node.dir().join("bin/multus"), "").unwrap();

    for (name, requested, expected) in [("new", "1.1.0", "1.0.0"), ("old", "0.3.1", "0.3.1")] {
        let container = Container::new(name);
        let result = node.plugin("ADD", &container, &node.config(requested)).unwrap();
        assert_eq!(result["cniVersion"], expected);
    }
}

fn is_filtered(node: &Node, bridge: &str) -> bool {
    let text = node.run(&format!("ip -d link show {bridge}")).stdout;
    text.contains("nf_call_iptables 1") && text.contains("nf_call_ip6tables 1")
}

#[test]
fn other_bridges_keep_their_filters_while_pods_need_the_hosts_off() {
    let node = Node::start(FakeApi::default());
    let host_sysctl = "net/bridge/bridge-nf-call-iptables";

    // Docker creates a network and changes the host's setting.
    for bridge in ["docker0", "br-isolated"] {
        assert!(node.run(&format!("ip link add {bridge} type bridge")).success);
        node.ns()
            .run(|| svcnet_netlink::sysctl::set(host_sysctl, "1"))
            .unwrap()
            .unwrap();
        wait_until("the bridge is filtered, and pods are not", || {
            let host = node.ns().run(|| svcnet_netlink::sysctl::read(host_sysctl));
            is_filtered(&node, bridge) && host.unwrap().unwrap() == "0"
        });
    }

    assert!(!is_filtered(&node, "svcnet0"));
}

#[test]
fn leases_survive_a_restart_and_no_address_is_given_twice() {
    let mut node = Node::start(FakeApi::default());
    let containers: Vec<Container> = (0..20).map(|n| Container::new(&format!("r{n}"))).collect();

    let results: Vec<Value> = thread::scope(|scope| {
        let threads: Vec<_> = containers[..10]
            .iter()
            .map(|c| scope.spawn(|| add(&node, c)))
            .collect();
        threads.into_iter().map(|a| a.join().unwrap()).collect()
    });

    node.restart();
    let mut addresses: Vec<Value> = results.iter().map(|r| r["ips"][0]["address"].clone()).collect();
    addresses.extend(
        containers[10..]
            .iter()
            .map(|c| add(&node, c)["ips"][0]["address"].clone()),
    );
    addresses.sort_by_key(ToString::to_string);
    addresses.dedup();
    assert_eq!(addresses.len(), 20);

    assert!(
        containers[0].run("ping -c 1 -W 5 10.244.1.1").success,
        "the restart broke nothing"
    );

    let to = addresses[12]
        .as_str()
        .unwrap()
        .trim_end_matches("/32")
        .to_string();
    assert!(
        containers[0].run(&format!("ping -c 1 -W 5 {to}")).success,
        "pods of one node reach each other"
    );

    for container in &containers {
        node.plugin("DEL", container, &node.config("1.0.0")).unwrap();
    }

    assert_eq!(node.lease_count(), 0);
    assert!(!node.run("ip -br link").stdout.contains("veth"));
}

#[test]
fn without_the_daemon_add_waits_and_del_still_works() {
    let mut node = Node::start(FakeApi::default());
    let container = Container::new("alone");
    add(&node, &container);
    node.stop();

    let other = Container::new("later");
    let error = node.plugin("ADD", &other, &node.config("1.0.0")).unwrap_err();
    assert_eq!(error["code"], 11);
    assert_eq!(error["msg"], "the svcnet agent is not available");

    assert_eq!(
        node.plugin("DEL", &container, &node.config("1.0.0")),
        Ok(Value::Null)
    );
    assert!(!container.run("ip link show eth0").success);
    assert_eq!(node.lease_count(), 0);

    let no_container = Container::at("", "");
    assert_eq!(
        node.plugin("STATUS", &no_container, &node.config("1.1.0"))
            .unwrap_err()["code"],
        50
    );
}

#[test]
fn concurrent_dels_succeed_without_the_daemon() {
    let mut node = Node::start(FakeApi::default());
    let containers: Vec<Container> = (0..30).map(|n| Container::new(&format!("many{n}"))).collect();
    for (index, container) in containers.iter().enumerate() {
        node.plugin("ADD", container, &host_port_config(&node, index))
            .unwrap();
    }
    node.stop();

    thread::scope(|scope| {
        for container in &containers {
            let node = &node;
            scope.spawn(move || node.plugin("DEL", container, &node.config("1.0.0")).unwrap());
        }
    });

    assert_eq!(node.lease_count(), 0);
    assert!(!node.run("nft list tables").stdout.contains("svcnet-hostport"));
}

fn networks_in_use() -> Vec<ipnet::IpNet> {
    svcnet_cni::bridge::networks_in_use(&mut svcnet_netlink::Rtnl::open().unwrap()).unwrap()
}

#[test]
fn the_bridge_is_repaired_with_its_ports() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("bridged");
    assert!(node.ns().run(networks_in_use).unwrap().is_empty());

    add(&node, &container);
    assert_eq!(
        node.ns().run(networks_in_use).unwrap(),
        ["10.244.1.0/24".parse().unwrap()]
    );

    for fault in [
        "ip link del svcnet0",
        "ip addr flush dev svcnet0",
        "ip link set svcnet0 down",
    ] {
        assert!(node.run(fault).success, "{fault}");
        wait_until(fault, || container.run("ping -c 1 -W 1 10.244.1.1").success);
    }
}

#[test]
fn runtimes_find_configuration_and_plugin() {
    let node = Node::start(FakeApi::default());
    let written = node.read("net.d/10-svcnet.conflist");
    let written: Value = serde_json::from_str(&written).unwrap();
    assert_eq!(written["plugins"][0]["type"], "svcnet-cni");
    assert!(node.exists("bin/svcnet-cni"));
    assert!(node.exists("bin/loopback"));
}

#[test]
fn loopback_is_set_up_without_the_daemon() {
    let mut node = Node::start(FakeApi::default());
    node.stop();

    let container = Container::new("lo");
    let config = json!({ "cniVersion": "1.0.0", "name": "cni-loopback", "type": "loopback" });
    assert_eq!(
        node.plugin("CHECK", &container, &config).unwrap_err()["details"],
        "lo is down"
    );

    let result = node.plugin("ADD", &container, &config).unwrap();
    assert_eq!(
        result,
        json!({
            "cniVersion": "1.0.0",
            "interfaces": [{ "name": "lo", "mac": "00:00:00:00:00:00", "sandbox": container.path() }],
            "ips": [
                { "interface": 0, "address": "127.0.0.1/8" },
                { "interface": 0, "address": "::1/128" },
            ],
            "routes": [],
            "dns": {},
        })
    );
    assert!(container.run("ping -c 1 -W 5 127.0.0.1").success);
    assert_eq!(node.plugin("CHECK", &container, &config), Ok(Value::Null));

    for _ in 0..2 {
        assert_eq!(node.plugin("DEL", &container, &config), Ok(Value::Null));
    }

    assert!(!container.run("ip link show lo up").stdout.contains("lo"));
    assert_eq!(
        node.plugin("DEL", &Container::without_netns("lo"), &config),
        Ok(Value::Null)
    );

    let chained = json!({
        "cniVersion": "1.0.0",
        "name": "n",
        "type": "loopback",
        "prevResult": {"cniVersion": "1.0.0", "ips": [{"address": "10.9.9.9/32"}]},
    });
    assert_eq!(
        node.plugin("ADD", &container, &chained).unwrap(),
        chained["prevResult"]
    );
}

#[test]
fn a_node_with_two_families_gives_an_address_of_each() {
    let node = Node::start_with(FakeApi::default(), &["10.244.1.0/24", "fd00:10:244:1::/64"]);
    let container = Container::new("dual");

    let result = add(&node, &container);
    let addresses: Vec<&Value> = result["ips"]
        .as_array()
        .unwrap()
        .iter()
        .map(|ip| &ip["address"])
        .collect();
    assert_eq!(addresses, ["10.244.1.2/32", "fd00:10:244:1::2/128"]);
    assert_eq!(
        result["routes"][1],
        json!({ "dst": "::/0", "gw": "fd00:10:244:1::1" })
    );

    assert!(container.run("ping -c 1 -W 5 10.244.1.1").success);
    assert!(container.run("ping -6 -c 1 -W 5 fd00:10:244:1::1").success);

    let mut config = node.config("1.0.0");
    config["prevResult"] = result;
    assert_eq!(node.plugin("CHECK", &container, &config), Ok(Value::Null));
}

#[test]
fn an_exhausted_node_reports_it_and_reuses_freed_addresses() {
    let node = Node::start_with(FakeApi::default(), &["10.244.1.0/30"]);
    let first = Container::new("first");
    let second = Container::new("second");
    add(&node, &first);

    let error = node.plugin("ADD", &second, &node.config("1.0.0")).unwrap_err();
    let expected =
        "failed to allocate for range 0: no IP addresses available in range set: 10.244.1.1-10.244.1.2";
    assert_eq!(error["code"], 101);
    assert_eq!(error["msg"], expected);

    node.plugin("DEL", &first, &node.config("1.0.0")).unwrap();
    assert_eq!(add(&node, &second)["ips"][0]["address"], "10.244.1.2/32");
}

fn can_ping(container: &Container, address: &str) -> bool {
    container.run(&format!("ping -c 1 -W 1 {address}")).success
}

fn has_probe_link(node: &Node) -> bool {
    node.run("ip link show svcnet-probe").success
}

#[test]
fn the_agent_releases_its_address_on_the_pod_network_for_a_container() {
    let mut node = Node::start(FakeApi::default());
    let pod = Container::new("pod");
    node.plugin("ADD", &pod, &node.config("1.0.0")).unwrap();
    wait_until("the agent answers", || can_ping(&pod, "10.244.1.254"));
    assert_eq!(node.lease_count(), 1, "it has no lease");

    // A container may request the same address.
    let other = Container::new("other");
    let mut config = node.config("1.0.0");
    config["runtimeConfig"] = json!({ "ips": ["10.244.1.254"] });
    node.plugin("ADD", &other, &config).unwrap();
    assert!(
        other
            .run("ip address show eth0")
            .stdout
            .contains("10.244.1.254/32")
    );
    wait_until("the container answers", || can_ping(&pod, "10.244.1.254"));

    node.restart();
    wait_until("the agent has another address", || has_probe_link(&node));
    assert!(can_ping(&pod, "10.244.1.254"), "the container keeps its own");

    node.stop();
    assert!(!has_probe_link(&node), "it is removed with the agent");
}
