//! The daemon and the plugin in namespaces of their own: results for runtimes, the kernel's state, and
//! reports to the API.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    dead_code,
    reason = "a test fails by panicking, and uses a part of what the module has"
)]

mod node;
mod repair;

use std::collections::BTreeSet;
use std::thread;

use node::{Api, Container, Node, eventually};
use serde_json::{Value, json};

#[test]
fn programs_ask_without_the_plugin() {
    let node = Node::start(Api::default());
    let container = Container::new("direct");
    let path = std::path::Path::new(container.path());
    let result = node.client().add("direct", path, None).unwrap();
    assert_eq!(result.ips[0].address.to_string(), "10.244.1.2/32");
    assert_eq!(
        result.dns.resolv_conf(),
        "search default.svc.cluster.local svc.cluster.local cluster.local lan.example\nnameserver 10.96.0.10\noptions ndots:5\n"
    );
    node.client().del("direct", path, None).unwrap();
    node.client().del("direct", path, None).unwrap();
}

fn add(node: &Node, container: &Container) -> Value {
    node.plugin("ADD", container, &node.config("1.0.0")).expect("ADD")
}

#[test]
fn add_attaches_check_verifies_and_del_detaches() {
    let node = Node::start(Api::default());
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
        container.run("ping -c 1 -W 5 10.244.1.1").0,
        "the gateway answers"
    );
    let links = container.json("ip -j link");
    let up = |name: &str| {
        let mut links = links.as_array().unwrap().iter();
        links.any(|l| l["ifname"] == name && l["flags"].to_string().contains("UP"))
    };
    assert!(up("lo") && up("eth0"), "{links}");
    assert_eq!(container.json("ip -j link show eth0")[0]["mtu"], 1450);
    let port = node.json(&format!("ip -j -d link show {host}"));
    assert_eq!(
        (
            &port[0]["master"],
            &port[0]["linkinfo"]["info_slave_data"]["isolated"]
        ),
        (&json!("svcnet0"), &json!(true))
    );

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
    let damage = ["ip link add tun0 up type veth", "ip route del default"];
    assert!(damage.iter().all(|words| container.run(words).0));
    let error = node.plugin("CHECK", &container, &config).unwrap_err();
    assert_eq!(error["code"], 103);
    assert_eq!(error["details"], "there is no route to 0.0.0.0/0");

    assert_eq!(
        node.plugin("DEL", &container, &node.config("1.0.0")),
        Ok(Value::Null)
    );
    assert!(!container.run("ip link show eth0").0);
    assert!(!node.run(&format!("ip link show {host}")).0);
    let error = node.plugin("CHECK", &container, &config).unwrap_err();
    assert_eq!(error["details"], "eth0 of container c1 has no address");
}

#[test]
fn the_nodes_end_matches_the_result_and_has_no_address() {
    let node = Node::start(Api::default());
    let container = Container::new("c1");
    let result = add(&node, &container);
    let end = &result["interfaces"][1];
    let found = node.json(&format!(
        "ip -j address show dev {}",
        end["name"].as_str().unwrap()
    ));
    assert_eq!(found[0]["address"], end["mac"]);
    // A port of a bridge needs none.
    assert_eq!(found[0]["addr_info"], json!([]));
}

/// Leases are written one after the other and synced together; ports of the host go through one socket.
#[test]
fn concurrent_containers_get_one_address_each_and_free_it() {
    const AT_ONCE: usize = 16;
    let node = Node::start(Api::default());
    let containers: Vec<Container> = (0..AT_ONCE)
        .map(|n| Container::new(&format!("many{n}")))
        .collect();
    let config = |n: usize| {
        let mut config = node.config("1.0.0");
        let mapping = json!({ "hostPort": 30_000 + n, "containerPort": 80, "protocol": "tcp" });
        config["runtimeConfig"] = json!({ "portMappings": [mapping] });
        config
    };
    let addresses: BTreeSet<String> = thread::scope(|scope| {
        let calls = containers.iter().enumerate().map(|(n, container)| {
            let (node, config) = (&node, config(n));
            scope.spawn(move || {
                let result = node.plugin("ADD", container, &config).expect("ADD");
                result["ips"][0]["address"].as_str().unwrap().to_string()
            })
        });
        let calls: Vec<_> = calls.collect();
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    });
    assert_eq!(addresses.len(), AT_ONCE, "{addresses:?}");
    assert_eq!(node.leases(), AT_ONCE);
    let ports = || node.run("nft list map ip svcnet-hostport ports").1;
    for n in 0..AT_ONCE {
        let port = format!("tcp . {}", 30_000 + n);
        assert!(ports().contains(&port), "{port}: {}", ports());
    }
    for (n, container) in containers.iter().enumerate() {
        assert_eq!(node.plugin("CHECK", container, &config(n)), Ok(Value::Null));
    }
    thread::scope(|scope| {
        for (n, container) in containers.iter().enumerate() {
            let (node, config) = (&node, config(n));
            scope.spawn(move || node.plugin("DEL", container, &config).expect("DEL"));
        }
    });
    assert_eq!(node.leases(), 0);
    let links = node.run("ip -o link").1;
    assert!(!links.contains("veth"), "{links}");
    assert!(!ports().contains("tcp . 30"), "{}", ports());
}

#[test]
fn every_version_gets_its_own_shape() {
    let node = Node::start(Api::default());
    for (version, with_version, with_mtu) in [
        ("0.3.1", true, false),
        ("0.4.0", true, false),
        ("1.0.0", false, false),
        ("1.1.0", false, true),
    ] {
        let container = Container::new("shape");
        let result = node
            .plugin("ADD", &container, &node.config(version))
            .expect("ADD");
        assert_eq!(result["cniVersion"], version);
        assert_eq!(
            result["ips"][0].get("version"),
            with_version.then(|| json!("4")).as_ref()
        );
        assert_eq!(
            result["interfaces"][2].get("mtu"),
            with_mtu.then(|| json!(1450)).as_ref()
        );
        node.plugin("DEL", &container, &node.config(version))
            .expect("DEL");
    }
    let container = Container::new("shape");
    let error = node.plugin("ADD", &container, &node.config("0.2.0")).unwrap_err();
    assert_eq!(
        (&error["code"], &error["msg"], &error["cniVersion"]),
        (&json!(1), &json!("incompatible CNI versions"), &json!("0.2.0"))
    );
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
    let node = Node::start(Api::default());
    let container = Container::new("twice");
    let first = add(&node, &container);
    let error = node.plugin("ADD", &container, &node.config("1.0.0")).unwrap_err();
    assert_eq!(
        (&error["code"], &error["details"]),
        (&json!(102), &json!("interface eth0 already exists"))
    );
    assert!(container.run("ping -c 1 -W 5 10.244.1.1").0);
    let other = add(&node, &Container::new("other"));
    assert_ne!(first["ips"][0]["address"], other["ips"][0]["address"]);
    // An interface of another program is left alone, and the address is released.
    let foreign = Container::new("foreign");
    assert!(foreign.run("ip link add eth0 type bridge").0);
    assert_eq!(
        node.plugin("ADD", &foreign, &node.config("1.0.0")).unwrap_err()["code"],
        102
    );
    assert_eq!(node.leases(), 2);
}

#[test]
fn an_interrupted_add_is_completed_by_the_next() {
    let mut node = Node::start(Api::default());
    let container = Container::new("short");
    let first = add(&node, &container);
    // The state after a kill before the routes are set.
    assert!(container.run("ip addr flush dev eth0").0);
    node.restart();
    let second = add(&node, &container);
    assert_eq!(first["ips"], second["ips"]);
    assert!(container.run("ping -c 1 -W 5 10.244.1.1").0);
    assert_eq!(
        node.plugin("ADD", &container, &node.config("1.0.0")).unwrap_err()["code"],
        102
    );
}

#[test]
fn del_succeeds_whatever_is_left() {
    let node = Node::start(Api::default());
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
    assert_eq!(node.leases(), 0);
    assert!(!container.run("ip link show eth0").0);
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
    assert_eq!(node.leases(), 0);
}

#[test]
fn what_is_missing_or_wrong_is_named() {
    let node = Node::start(Api::default());
    let container = Container::new("bad/name");
    let config = node.config("1.0.0");
    let error = node.plugin("ADD", &container, &config).unwrap_err();
    assert_eq!(
        (&error["code"], &error["msg"]),
        (&json!(4), &json!("invalid characters in containerID"))
    );
    let nobody = Container::at("", "");
    let error = node.plugin("ADD", &nobody, &config).unwrap_err();
    assert_eq!(
        error["msg"],
        "required env variables [CNI_CONTAINERID,CNI_NETNS] missing"
    );
    let container = Container::new("good");
    let error = node
        .plugin("ADD", &container, &json!({ "cniVersion": "1.0.0" }))
        .unwrap_err();
    assert_eq!(
        (&error["code"], &error["msg"]),
        (&json!(7), &json!("missing network name"))
    );
    let error = node.plugin("GC", &container, &config).unwrap_err();
    assert_eq!(
        (&error["code"], &error["msg"]),
        (&json!(1), &json!("config version does not allow GC"))
    );
    assert_eq!(node.plugin("FLY", &container, &config).unwrap_err()["code"], 4);
}

#[test]
fn gc_keeps_containers_of_other_runtimes() {
    let node = Node::start(Api::default());
    let (mine, others, gone) = (
        Container::new("mine"),
        Container::new("others"),
        Container::new("gone"),
    );
    for container in [&mine, &others, &gone] {
        add(&node, container);
    }
    drop(gone);
    let mut config = node.config("1.1.0");
    let nobody = Container::at("", "");
    // One runtime's list, and no list at all.
    for valid in [json!([{ "containerID": "mine", "ifname": "eth0" }]), Value::Null] {
        config["cni.dev/valid-attachments"] = valid;
        eventually("the lease of the vanished container is released", || {
            assert_eq!(node.plugin("GC", &nobody, &config), Ok(Value::Null));
            node.leases() == 2
        });
        assert!(mine.run("ip link show eth0").0 && others.run("ip link show eth0").0);
    }
    assert_eq!(node.plugin("STATUS", &nobody, &config), Ok(Value::Null));
}

#[test]
fn deleted_files_and_sockets_are_restored() {
    let node = Node::start(Api::default());
    add(&node, &Container::new("before"));
    let files =
        ["run/cni.sock", "net.d/10-svcnet.conflist", "bin/svcnet-cni"].map(|file| node.dir().join(file));
    for file in &files {
        std::fs::remove_file(file).unwrap();
    }
    std::fs::remove_dir_all(node.dir().join("run")).unwrap();
    eventually("all files exist again", || {
        files.iter().all(|file| std::fs::symlink_metadata(file).is_ok())
    });
    add(&node, &Container::new("after"));
}

#[test]
fn other_bridges_keep_their_filters_while_pods_need_the_hosts_off() {
    let node = Node::start(Api::default());
    let of_host = "net/bridge/bridge-nf-call-iptables";
    let filtered = |node: &Node, bridge: &str| {
        let text = node.run(&format!("ip -d link show {bridge}")).1;
        text.contains("nf_call_iptables 1") && text.contains("nf_call_ip6tables 1")
    };
    // Docker creates a network and changes the host's setting.
    for bridge in ["docker0", "br-isolated"] {
        assert!(node.run(&format!("ip link add {bridge} type bridge")).0);
        let set = || svcnet_netlink::sysctl::set(of_host, "1");
        node.ns().run(set).unwrap().unwrap();
        eventually("the bridge is filtered, and pods are not", || {
            let host = node.ns().run(|| svcnet_netlink::sysctl::read(of_host));
            filtered(&node, bridge) && host.unwrap().unwrap() == "0"
        });
    }
    assert!(!filtered(&node, "svcnet0"));
}

#[test]
fn no_pod_object_is_created_on_a_node_with_a_kubelet() {
    let api = Api::default();
    let node = Node::start_with_kubelet(api.clone());
    api.put_pod("shop", "known", json!({ "metadata": { "uid": "known" } }));
    add(&node, &Container::new("unknown"));
    add(&node, &Container::new("known"));
    let has_address = || {
        api.pod("shop", "known")
            .is_some_and(|pod| pod["status"]["podIP"] == "10.244.1.3")
    };
    eventually("the API has both addresses", has_address);
    assert_eq!(api.pod("shop", "unknown"), None);
}

#[test]
fn leases_survive_a_restart_and_no_address_is_given_twice() {
    let mut node = Node::start(Api::default());
    let containers: Vec<Container> = (0..20).map(|n| Container::new(&format!("r{n}"))).collect();
    let results: Vec<Value> = thread::scope(|scope| {
        let adding: Vec<_> = containers[..10]
            .iter()
            .map(|c| scope.spawn(|| add(&node, c)))
            .collect();
        adding.into_iter().map(|a| a.join().unwrap()).collect()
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
        containers[0].run("ping -c 1 -W 5 10.244.1.1").0,
        "the restart broke nothing"
    );
    let to = addresses[12]
        .as_str()
        .unwrap()
        .trim_end_matches("/32")
        .to_string();
    assert!(
        containers[0].run(&format!("ping -c 1 -W 5 {to}")).0,
        "pods of one node reach each other"
    );
    for container in &containers {
        node.plugin("DEL", container, &node.config("1.0.0")).unwrap();
    }
    assert_eq!(node.leases(), 0);
    assert!(!node.run("ip -br link").1.contains("veth"));
}

#[test]
fn without_the_daemon_add_waits_and_del_still_works() {
    let mut node = Node::start(Api::default());
    let container = Container::new("alone");
    add(&node, &container);
    node.stop();
    let other = Container::new("later");
    let error = node.plugin("ADD", &other, &node.config("1.0.0")).unwrap_err();
    assert_eq!(
        (&error["code"], &error["msg"]),
        (&json!(11), &json!("the svcnet agent is not available"))
    );
    assert_eq!(
        node.plugin("DEL", &container, &node.config("1.0.0")),
        Ok(Value::Null)
    );
    assert!(!container.run("ip link show eth0").0);
    assert_eq!(node.leases(), 0);
    let nobody = Container::at("", "");
    assert_eq!(
        node.plugin("STATUS", &nobody, &node.config("1.1.0")).unwrap_err()["code"],
        50
    );
}

#[test]
fn concurrent_dels_succeed_without_the_daemon() {
    let mut node = Node::start(Api::default());
    let containers: Vec<Container> = (0..30).map(|n| Container::new(&format!("many{n}"))).collect();
    for (index, container) in containers.iter().enumerate() {
        let mut config = node.config("1.0.0");
        let mapping = json!({ "hostPort": 30_000 + index, "containerPort": 80, "protocol": "tcp" });
        config["runtimeConfig"] = json!({ "portMappings": [mapping] });
        node.plugin("ADD", container, &config).unwrap();
    }
    node.stop();

    thread::scope(|scope| {
        for container in &containers {
            let node = &node;
            scope.spawn(move || node.plugin("DEL", container, &node.config("1.0.0")).unwrap());
        }
    });

    assert_eq!(node.leases(), 0);
    assert!(!node.run("nft list tables").1.contains("svcnet-hostport"));
}

#[test]
fn the_pod_of_a_container_that_a_power_cut_terminated_is_deleted() {
    let api = Api::default();
    let mut node = Node::start(api.clone());
    let container = Container::new("lost");
    add(&node, &container);
    eventually("the Pod exists", || api.pod("shop", "lost").is_some());

    node.stop();
    assert!(container.run("ip link delete eth0").0);
    drop(container);
    node.restart();

    eventually("the Pod is deleted", || api.pod("shop", "lost").is_none());
}

#[test]
fn the_bridge_is_repaired_with_its_ports() {
    let node = Node::start(Api::default());
    let container = Container::new("bridged");
    let in_use = || svcnet_cni::bridge::networks_in_use(&mut svcnet_netlink::Rtnl::open().unwrap()).unwrap();
    assert!(node.ns().run(in_use).unwrap().is_empty());
    add(&node, &container);
    assert_eq!(node.ns().run(in_use).unwrap(), ["10.244.1.0/24".parse().unwrap()]);
    for harm in [
        "ip link del svcnet0",
        "ip addr flush dev svcnet0",
        "ip link set svcnet0 down",
    ] {
        assert!(node.run(harm).0, "{harm}");
        eventually(harm, || container.run("ping -c 1 -W 1 10.244.1.1").0);
    }
}

#[test]
fn pods_are_registered_once_the_api_is_back_and_created_objects_are_deleted() {
    let api = Api::default();
    api.set_away(true);
    let node = Node::start(api.clone());
    let (known, unknown) = (Container::new("web-1"), Container::new("web-2"));
    api.put_pod(
        "shop",
        "web-1",
        json!({ "metadata": { "labels": { "app": "web" } } }),
    );
    add(&node, &known);
    add(&node, &unknown);
    api.set_away(false);
    eventually("both are registered", || {
        api.pod("shop", "web-2")
            .is_some_and(|p| !p["status"]["podIP"].is_null())
    });
    eventually("both are registered", || {
        !api.pod("shop", "web-1").unwrap()["status"]["podIP"].is_null()
    });
    let status = &api.pod("shop", "web-1").unwrap()["status"];
    assert_eq!(
        status,
        &json!({
            "podIP": "10.244.1.2", "podIPs": [{ "ip": "10.244.1.2" }],
            "hostIP": "172.30.0.11", "hostIPs": [{ "ip": "172.30.0.11" }],
        }),
        "a pod of another client gets nothing else"
    );
    let made = api.pod("shop", "web-2").unwrap();
    assert_eq!(
        (&made["spec"]["nodeName"], &made["status"]["phase"]),
        (&json!("n1"), &json!("Running"))
    );
    for container in [&known, &unknown] {
        node.plugin("DEL", container, &node.config("1.0.0")).unwrap();
    }
    eventually("the created object is deleted", || {
        api.pod("shop", "web-2").is_none()
    });
    assert!(api.pod("shop", "web-1").is_some());
}

#[test]
fn runtimes_find_configuration_and_plugin() {
    let node = Node::start(Api::default());
    let written = node.read("net.d/10-svcnet.conflist");
    let written: Value = serde_json::from_str(&written).unwrap();
    assert_eq!(written["plugins"][0]["type"], "svcnet-cni");
    assert!(node.exists("bin/svcnet-cni") && node.exists("bin/loopback"));
}

#[test]
fn loopback_is_set_up_without_the_daemon() {
    let mut node = Node::start(Api::default());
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
            "ips": [{ "interface": 0, "address": "127.0.0.1/8" }, { "interface": 0, "address": "::1/128" }],
            "routes": [],
            "dns": {},
        })
    );
    assert!(container.run("ping -c 1 -W 5 127.0.0.1").0);
    assert_eq!(node.plugin("CHECK", &container, &config), Ok(Value::Null));
    for _ in 0..2 {
        assert_eq!(node.plugin("DEL", &container, &config), Ok(Value::Null));
    }
    assert!(!container.run("ip link show lo up").1.contains("lo"));
    assert_eq!(
        node.plugin("DEL", &Container::without_netns("lo"), &config),
        Ok(Value::Null)
    );
    let behind = json!({
        "cniVersion": "1.0.0", "name": "n", "type": "loopback",
        "prevResult": { "cniVersion": "1.0.0", "ips": [{ "address": "10.9.9.9/32" }] },
    });
    assert_eq!(
        node.plugin("ADD", &container, &behind).unwrap(),
        behind["prevResult"]
    );
}

#[test]
fn a_node_with_two_families_gives_an_address_of_each() {
    let node = Node::start_with(Api::default(), &["10.244.1.0/24", "fd00:10:244:1::/64"]);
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
    assert!(container.run("ping -c 1 -W 5 10.244.1.1").0);
    assert!(container.run("ping -6 -c 1 -W 5 fd00:10:244:1::1").0);
    let mut config = node.config("1.0.0");
    config["prevResult"] = result;
    assert_eq!(node.plugin("CHECK", &container, &config), Ok(Value::Null));
}

#[test]
fn an_exhausted_node_reports_it_and_reuses_freed_addresses() {
    let node = Node::start_with(Api::default(), &["10.244.1.0/30"]);
    let (first, second) = (Container::new("first"), Container::new("second"));
    add(&node, &first);
    let error = node.plugin("ADD", &second, &node.config("1.0.0")).unwrap_err();
    let wanted =
        "failed to allocate for range 0: no IP addresses available in range set: 10.244.1.1-10.244.1.2";
    assert_eq!((&error["code"], &error["msg"]), (&json!(101), &json!(wanted)));
    node.plugin("DEL", &first, &node.config("1.0.0")).unwrap();
    assert_eq!(add(&node, &second)["ips"][0]["address"], "10.244.1.2/32");
}

#[test]
fn the_agent_releases_its_address_on_the_pod_network_for_a_container() {
    let mut node = Node::start(Api::default());
    let pod = Container::new("pod");
    node.plugin("ADD", &pod, &node.config("1.0.0")).unwrap();
    let pings = |address: &str| pod.run(&format!("ping -c 1 -W 1 {address}")).0;
    eventually("the agent answers", || pings("10.244.1.254"));
    assert_eq!(node.leases(), 1, "it has no lease");
    // A container may request the same address.
    let other = Container::new("other");
    let mut config = node.config("1.0.0");
    config["runtimeConfig"] = json!({ "ips": ["10.244.1.254"] });
    node.plugin("ADD", &other, &config).unwrap();
    assert!(other.run("ip address show eth0").1.contains("10.244.1.254/32"));
    eventually("the container answers", || pings("10.244.1.254"));
    node.restart();
    let place = |node: &Node| node.run("ip link show svcnet-probe").0;
    eventually("the agent has another address", || place(&node));
    assert!(pings("10.244.1.254"), "the container keeps its own");
    node.stop();
    assert!(!place(&node), "it is removed with the agent");
}
