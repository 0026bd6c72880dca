//! Host ports that forward to containers, with real packets from outside, from the node and its loopback, and
//! from containers. Afterwards nothing is left.

use serde_json::{Value, json};
use svcnet_netlink::netns::NetNs;
use svcnet_poll::wait_until;

use crate::node::{Container, FakeApi, Node};
use crate::traffic::{Responder, Transport, exchange, request, sctp_received_port, times_out, udp_flow};

const DUAL_STACK: &[&str] = &["10.244.1.0/24", "fd00:10:244:1::/64"];

fn mapping(host_port: u16, container_port: u16, transport: Transport) -> Value {
    json!({ "hostPort": host_port, "containerPort": container_port, "protocol": transport.name() })
}

fn config(node: &Node, mappings: &[Value]) -> Value {
    let mut config = node.config("1.0.0");
    config["runtimeConfig"] = json!({ "portMappings": mappings });
    config
}

fn add(node: &Node, container: &Container, mappings: &[Value]) -> Value {
    node.plugin("ADD", container, &config(node, mappings))
        .expect("ADD")
}

fn del(node: &Node, container: &Container) {
    assert_eq!(
        node.plugin("DEL", container, &node.config("1.0.0")),
        Ok(Value::Null)
    );
}

/// Our tables in the kernel.
fn tables(node: &Node) -> String {
    let all = node.run("nft list tables").stdout;
    let ours = all.lines().filter(|l| l.contains("svcnet-hostport"));
    ours.collect::<Vec<_>>().join("\n")
}

/// Asserts which server replies to a request and, optionally, which client address it sees.
fn assert_reply(ns: &NetNs, transport: Transport, to: &str, server: &str, client: Option<&str>) {
    let reply = request(ns, transport, to).unwrap_or_else(|e| panic!("{to}/{}: {e:?}", transport.name()));
    assert_eq!(reply.server, server, "{to}/{}", transport.name());
    if let Some(client) = client {
        assert_eq!(reply.client.to_string(), client, "{to}/{}", transport.name());
    }
}

#[test]
fn a_port_answers_from_everywhere_over_every_transport() {
    let node = Node::start_with(FakeApi::default(), DUAL_STACK);
    let outside = node.neighbour();
    let web = Container::new("web");
    let other = Container::new("other");
    let mut mappings: Vec<Value> = Transport::ALL.iter().map(|t| mapping(8080, 80, *t)).collect();
    mappings.push(json!({ "hostPort": 8080, "containerPort": 3869, "protocol": "SCTP" }));

    add(&node, &web, &mappings);
    add(&node, &other, &[]);
    let _responders = Transport::ALL.map(|t| Responder::start(web.ns(), t, 80, "web"));

    for transport in Transport::ALL {
        assert_reply(
            &outside,
            transport,
            "172.30.0.11:8080",
            "web",
            Some("172.30.0.100"),
        );
        assert_reply(&outside, transport, "[fd01::11]:8080", "web", Some("fd01::100"));

        for to in [
            "172.30.0.11:8080",
            "127.0.0.1:8080",
            "127.9.9.9:8080",
            "[fd01::11]:8080",
            "[::1]:8080",
        ] {
            assert_reply(node.ns(), transport, to, "web", None);
        }

        assert_reply(
            other.ns(),
            transport,
            "172.30.0.11:8080",
            "web",
            Some("10.244.1.3"),
        );
        assert_reply(
            other.ns(),
            transport,
            "[fd01::11]:8080",
            "web",
            Some("fd00:10:244:1::3"),
        );

        // A container that connects to itself cannot see its own address, because the reply must return
        // through the node.
        assert_reply(web.ns(), transport, "172.30.0.11:8080", "web", Some("10.244.1.1"));
        assert_reply(web.ns(), transport, "[fd01::11]:8080", "web", None);
    }

    for to in ["172.30.0.11:8080", "[fd01::11]:8080"] {
        assert_eq!(sctp_received_port(&outside, to, web.ns()), Some(3869), "{to}");
        assert_eq!(sctp_received_port(node.ns(), to, web.ns()), Some(3869), "{to}");
    }
    assert_eq!(
        sctp_received_port(node.ns(), "127.0.0.1:8080", web.ns()),
        Some(3869)
    );

    let mut check_config = config(&node, &mappings);
    assert_eq!(node.plugin("CHECK", &web, &check_config), Ok(Value::Null));

    // The daemon may read the table at any moment, and then repairs it.
    wait_until("CHECK sees what is missing", || {
        node.run("nft delete element ip svcnet-hostport ports { tcp . 8080 }");
        let error = node.plugin("CHECK", &web, &check_config).err();
        error.is_some_and(|e| e["details"] == "host port *:8080/tcp is not mapped to 10.244.1.2:80")
    });
    check_config["runtimeConfig"] = Value::Null;

    del(&node, &web);
    wait_until("nothing is left", || tables(&node).is_empty());

    assert!(
        !node
            .run("ip -6 route show table local proto 117")
            .stdout
            .contains("fd73")
    );
    assert!(request(&outside, Transport::Tcp, "172.30.0.11:8080").is_err());
}

#[test]
fn a_host_address_precedes_and_replaces_all_addresses() {
    let node = Node::start_with(FakeApi::default(), DUAL_STACK);
    let outside = node.neighbour();
    assert!(node.run("ip address add 172.30.0.12/24 dev eth0").success);

    let all = Container::new("all");
    let one = Container::new("one");
    let mut on_one = mapping(8080, 80, Transport::Tcp);
    on_one["hostIP"] = json!("172.30.0.12");

    add(&node, &all, &[mapping(8080, 80, Transport::Tcp)]);
    add(&node, &one, &[on_one]);
    let _all = Responder::start(all.ns(), Transport::Tcp, 80, "all");
    let _one = Responder::start(one.ns(), Transport::Tcp, 80, "one");

    assert_reply(&outside, Transport::Tcp, "172.30.0.11:8080", "all", None);
    assert_reply(&outside, Transport::Tcp, "172.30.0.12:8080", "one", None);
    assert_reply(node.ns(), Transport::Tcp, "127.0.0.1:8080", "all", None);

    del(&node, &all);
    assert!(request(&outside, Transport::Tcp, "172.30.0.11:8080").is_err());
    assert_reply(&outside, Transport::Tcp, "172.30.0.12:8080", "one", None);
}

#[test]
fn a_taken_host_port_is_refused_without_side_effects() {
    let node = Node::start(FakeApi::default());
    let first = Container::new("first");
    let second = Container::new("second");
    add(&node, &first, &[mapping(8080, 80, Transport::Tcp)]);

    let second_config = config(
        &node,
        &[mapping(81, 80, Transport::Tcp), mapping(8080, 80, Transport::Tcp)],
    );
    let error = node.plugin("ADD", &second, &second_config).unwrap_err();
    assert_eq!(error["code"], 105);
    assert_eq!(error["msg"], "host port 8080/tcp is already in use");
    assert_eq!(
        error["details"],
        "it is mapped to eth0 of container first (pod shop/first)"
    );
    assert_eq!(node.lease_count(), 1);

    // The runtime has lost the container: its port is free.
    drop(first);
    wait_until("the namespace is gone, and its link", || {
        !node.run("ip -br link").stdout.contains("veth")
    });

    assert!(node.plugin("ADD", &second, &second_config).is_ok());
    assert_eq!(node.lease_count(), 1);

    let listed = node.host_ports();
    assert!(listed.contains("tcp . 81"), "{listed}");
    assert!(listed.contains(": 10.244.1.3 . 80"), "{listed}");
}

#[test]
fn datagrams_of_a_flow_follow_the_port() {
    let node = Node::start(FakeApi::default());
    let outside = node.neighbour();
    let first = Container::new("first");
    let second = Container::new("second");

    add(&node, &first, &[mapping(5353, 53, Transport::Udp)]);
    let _first = Responder::start(first.ns(), Transport::Udp, 53, "first");
    let socket = udp_flow(&outside, "172.30.0.11:5353");
    wait_until("the first answers", || {
        exchange(&socket).is_ok_and(|reply| reply.server == "first")
    });

    del(&node, &first);
    add(&node, &second, &[mapping(5353, 53, Transport::Udp)]);
    let _second = Responder::start(second.ns(), Transport::Udp, 53, "second");
    wait_until("the second answers the same flow", || {
        exchange(&socket).is_ok_and(|reply| reply.server == "second")
    });
}

#[test]
fn the_cluster_dns_and_loopback_are_out_of_reach() {
    let mut node = Node::start(FakeApi::default());
    assert!(node.run("ip address add 10.96.0.10/32 dev lo").success);
    let dns = "10.96.0.10:53".parse().unwrap();
    let _dns = Responder::start_at(node.ns(), Transport::Udp, dns, "dns");
    let secret = "127.0.0.1:9999".parse().unwrap();
    let _secret = Responder::start_at(node.ns(), Transport::Udp, secret, "secret");

    let pod = Container::new("pod");
    let other = Container::new("other");
    add(&node, &pod, &[mapping(53, 53, Transport::Udp)]);
    add(&node, &other, &[]);
    let _pod = Responder::start(pod.ns(), Transport::Udp, 53, "pod");

    assert_reply(other.ns(), Transport::Udp, "172.30.0.11:53", "pod", None);
    assert_reply(other.ns(), Transport::Udp, "10.96.0.10:53", "dns", None);

    // A container with all privileges in its namespace sends to the node's loopback.
    other
        .ns()
        .run(|| svcnet_netlink::sysctl::set("net/ipv4/conf/all/route_localnet", "1"))
        .unwrap()
        .unwrap();

    for command in [
        "ip address flush dev lo",
        "ip route add 127.0.0.0/8 via 10.244.1.1 dev eth0",
    ] {
        assert!(other.run(command).success, "{command}");
    }
    assert!(times_out(other.ns(), Transport::Udp, "127.0.0.1:9999"));

    // The agent would restore flushed rules.
    node.stop();
    assert!(node.run("nft flush chain ip svcnet-hostport guard").success);
    assert_reply(other.ns(), Transport::Udp, "127.0.0.1:9999", "secret", None);
}

/// In ipvs mode a link holds the addresses of Services, in userspace mode routes make them local.
#[test]
fn a_port_does_not_capture_what_is_sent_to_a_service() {
    let node = Node::start(FakeApi::default());
    let outside = node.neighbour();
    for command in [
        "ip link add kube-ipvs0 type bridge",
        "ip address add 10.96.0.1/32 dev kube-ipvs0",
        "ip route add local 10.96.0.2/32 dev lo table local proto 119",
        // Ports also answer on addresses that the host gets later.
        "ip address add 172.30.0.13/24 dev eth0",
    ] {
        assert!(node.run(command).success, "{command}");
    }

    let ingress = Container::new("ingress");
    let client = Container::new("client");
    add(&node, &ingress, &[mapping(443, 443, Transport::Tcp)]);
    add(&node, &client, &[]);
    let _ingress = Responder::start(ingress.ns(), Transport::Tcp, 443, "ingress");
    let services = ["10.96.0.1:443", "10.96.0.2:443"];
    let _services =
        services.map(|at| Responder::start_at(node.ns(), Transport::Tcp, at.parse().unwrap(), "service"));

    for service in services {
        assert_reply(client.ns(), Transport::Tcp, service, "service", None);
        assert_reply(node.ns(), Transport::Tcp, service, "service", None);
    }

    assert_reply(client.ns(), Transport::Tcp, "172.30.0.11:443", "ingress", None);
    assert_reply(&outside, Transport::Tcp, "172.30.0.13:443", "ingress", None);

    assert!(node.run("ip address add 172.30.0.14/24 dev eth0").success);
    wait_until("it answers on the host's next address", || {
        request(&outside, Transport::Tcp, "172.30.0.14:443").is_ok()
    });
}

#[test]
fn changes_by_other_programs_are_repaired_and_del_needs_no_agent() {
    let mut node = Node::start_with(FakeApi::default(), DUAL_STACK);
    let one = Container::new("one");
    let two = Container::new("two");
    add(&node, &one, &[mapping(8081, 80, Transport::Tcp)]);
    add(&node, &two, &[mapping(8082, 80, Transport::Tcp)]);
    let _one = Responder::start(one.ns(), Transport::Tcp, 80, "one");

    for fault in [
        "nft delete table ip svcnet-hostport",
        "nft flush chain ip svcnet-hostport host-ports",
        "nft delete element ip svcnet-hostport ports { tcp . 8081 }",
        "nft add element ip svcnet-hostport ports { tcp . 8083 : 10.244.1.9 . 80 }",
    ] {
        assert!(node.run(fault).success, "{fault}");
        // The table is checked after each change of the network, and every minute.
        assert!(node.run("ip address flush dev svcnet0").success);
        wait_until(fault, || {
            let listed = node.host_ports();
            let is_repaired = listed.contains("tcp . 8081") && !listed.contains("8083");
            is_repaired
                && request(node.ns(), Transport::Tcp, "127.0.0.1:8081")
                    .is_ok_and(|reply| reply.server == "one")
        });
    }

    node.stop();
    del(&node, &one);
    for listed in [
        node.host_ports(),
        node.run("nft list table ip6 svcnet-hostport").stdout,
    ] {
        assert!(!listed.contains("8081"), "{listed}");
        assert!(listed.contains("8082"), "{listed}");
    }

    del(&node, &two);
    assert_eq!(tables(&node), "");
}
