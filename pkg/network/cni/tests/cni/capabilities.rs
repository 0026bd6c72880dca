//! Capabilities, chains of plugins, STATUS, and leftovers of containers.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};
use svcnet_cni::isolation::{IsolatedContainer, Isolation};
use svcnet_cni::protocol::PodRef;
use svcnet_model::types::MacAddr;
use svcnet_netlink::netns::NetNs;
use svcnet_poll::wait_until;

use crate::node::{Container, FakeApi, Node};

fn config(node: &Node, version: &str, runtime: Value) -> Value {
    let mut config = node.config(version);
    config["runtimeConfig"] = runtime;
    config
}

fn add(node: &Node, container: &Container, runtime: Value) -> Result<Value, Value> {
    node.plugin("ADD", container, &config(node, "1.0.0", runtime))
}

/// Asserts the code of an error, and its message as runtimes print it.
#[track_caller]
fn assert_fails(result: Result<Value, Value>, code: u64, message: &str) {
    let error = result.unwrap_err();
    let msg = error["msg"].as_str().unwrap_or_default();
    let details = error["details"].as_str().unwrap_or_default();
    let colon = if details.is_empty() { "" } else { ": " };

    assert_eq!(format!("{msg}{colon}{details}"), message);
    assert_eq!(error["code"], code);
}

#[test]
fn address_mac_and_resolver_are_those_asked_for() {
    let node = Node::start_with(FakeApi::default(), &["10.244.1.0/24", "fd00:10:244:1::/64"]);
    let container = Container::new("static");
    let requested = json!({
        "ips": ["10.244.1.50/24", "fd00:10:244:1::50"],
        "mac": "02:11:22:33:44:55",
        "dns": { "servers": ["9.9.9.9"], "searches": ["example.org"], "options": ["ndots:2"] },
    });

    let result = add(&node, &container, requested.clone()).unwrap();
    assert_eq!(result["ips"][0]["address"], "10.244.1.50/32");
    assert_eq!(result["ips"][1]["address"], "fd00:10:244:1::50/128");
    assert_eq!(result["interfaces"][2]["mac"], "02:11:22:33:44:55");
    assert_eq!(
        result["dns"],
        json!({ "nameservers": ["9.9.9.9"], "search": ["example.org"], "options": ["ndots:2"] })
    );
    assert_eq!(
        container.json("ip -j link show eth0")[0]["address"],
        "02:11:22:33:44:55"
    );
    assert!(container.run("ping -c 1 -W 5 10.244.1.1").success);

    let mut check_config = config(&node, "1.0.0", requested);
    check_config["prevResult"] = result;
    assert_eq!(node.plugin("CHECK", &container, &check_config), Ok(Value::Null));

    // The reference plugin `tuning` changes it, and reports that in its result.
    assert!(
        container
            .run("ip link set eth0 address 02:11:22:33:44:66")
            .success
    );
    assert_eq!(
        node.plugin("CHECK", &container, &check_config).unwrap_err()["code"],
        103
    );

    check_config["prevResult"]["interfaces"][2]["mac"] = json!("02:11:22:33:44:66");
    assert_eq!(node.plugin("CHECK", &container, &check_config), Ok(Value::Null));

    let other = Container::new("other");
    for (runtime, code, message) in [
        (
            json!({ "ips": ["10.244.1.50"] }),
            104,
            "failed to allocate for range 0: requested IP address 10.244.1.50 is not available in range set \
             10.244.1.1-10.244.1.254: allocated to eth0 of container static",
        ),
        (
            json!({ "ips": ["192.0.2.1"] }),
            104,
            "failed to allocate all requested IPs: 192.0.2.1",
        ),
        (
            json!({ "mac": "nonsense" }),
            7,
            "invalid MAC address: \"nonsense\" is not a unicast MAC address such as 02:00:00:00:00:01",
        ),
    ] {
        assert_fails(add(&node, &other, runtime), code, message);
    }
    assert_eq!(node.lease_count(), 1);
}

#[test]
fn addresses_come_from_the_configured_ranges() {
    let node = Node::start(FakeApi::default());
    let mut config = node.config("1.1.0");
    config["ipam"] = json!({ "ranges": [[
        { "subnet": "10.244.1.0/24", "rangeStart": "10.244.1.100", "rangeEnd": "10.244.1.101" },
    ]] });
    let containers = ["r1", "r2", "r3"].map(Container::new);

    for (container, expected) in containers.iter().zip(["10.244.1.100/32", "10.244.1.101/32"]) {
        let result = node.plugin("ADD", container, &config).unwrap();
        assert_eq!(result["ips"][0]["address"], expected);
    }

    let exhausted =
        "failed to allocate for range 0: no IP addresses available in range set: 10.244.1.100-10.244.1.101";
    assert_fails(node.plugin("ADD", &containers[2], &config), 101, exhausted);

    let no_container = Container::at("", "");
    // A kubelet would make the whole node unready.
    assert_eq!(node.plugin("STATUS", &no_container, &config), Ok(Value::Null));

    // A runtime cleans up after the failed ADD, which releases nothing.
    node.plugin("DEL", &containers[2], &config).unwrap();
    assert!(node.status().contains(exhausted), "{}", node.status());
    node.plugin("DEL", &containers[0], &config).unwrap();
    assert!(!node.status().contains(exhausted), "{}", node.status());

    config["ipam"] = json!({ "ranges": [[{ "subnet": "10.9.0.0/24" }]] });
    let outside = "invalid network configuration: ipam.ranges: 10.9.0.0/24 is not within this node's \
                   pod networks (10.244.1.0/24)";
    assert_fails(node.plugin("ADD", &containers[2], &config), 7, outside);
}

#[test]
fn the_result_of_a_previous_plugin_comes_first() {
    let node = Node::start(FakeApi::default());
    let container = Container::new("chained");
    let mut config = node.config("1.1.0");
    config["prevResult"] = json!({
        "cniVersion": "1.1.0",
        "interfaces": [{
            "name": "lo",
            "mac": "00:00:00:00:00:00",
            "sandbox": container.path(),
            "socketPath": "/x",
        }],
        "ips": [{"interface": 0, "address": "127.0.0.1/8"}],
        "routes": [{"dst": "192.0.2.0/24", "priority": 7}],
        "dns": {"nameservers": ["192.0.2.53"]},
    });

    let result = node.plugin("ADD", &container, &config).unwrap();

    assert_eq!(result["interfaces"][0]["name"], "lo");
    assert_eq!(result["interfaces"][1]["name"], "svcnet0");
    assert_eq!(result["interfaces"][3]["name"], "eth0");
    assert_eq!(
        result["interfaces"][0]["socketPath"], "/x",
        "unknown fields are kept"
    );
    assert_eq!(
        result["ips"],
        json!([
            { "interface": 0, "address": "127.0.0.1/8" },
            { "interface": 3, "address": "10.244.1.2/32", "gateway": "10.244.1.1" },
        ])
    );
    assert_eq!(
        result["routes"],
        json!([
            { "dst": "192.0.2.0/24", "priority": 7 },
            { "dst": "0.0.0.0/0", "gw": "10.244.1.1" },
        ])
    );
    assert_eq!(result["dns"]["nameservers"], json!(["10.96.0.10"]));

    config["prevResult"] = result;
    assert_eq!(node.plugin("CHECK", &container, &config), Ok(Value::Null));
}

fn list_links(node: &Node) -> String {
    node.run("ip -br link").stdout
}

#[test]
fn what_containers_left_behind_is_found() {
    let mut node = Node::start_with(FakeApi::default(), &["10.244.1.0/30"]);
    let limit = json!({ "bandwidth": { "egressRate": 80_000_000, "egressBurst": 8_000_000 } });
    let first = Container::new("first");
    add(&node, &first, limit.clone()).unwrap();
    assert!(list_links(&node).contains("ifb"), "{}", list_links(&node));

    // The only address belongs to a container that its runtime has lost: ADD releases such addresses before
    // it fails.
    drop(first);
    wait_until("its link is gone", || !list_links(&node).contains("veth"));

    let second = Container::new("second");
    let result = add(&node, &second, json!({})).unwrap();
    assert_eq!(result["ips"][0]["address"], "10.244.1.2/32");
    assert!(!list_links(&node).contains("ifb"), "{}", list_links(&node));
    assert_eq!(node.lease_count(), 1);

    // The next start deletes our links without a lease, and keeps those of other programs.
    for command in [
        "ip link add veth0123456789 type veth peer name x0",
        "ip link set veth0123456789 master svcnet0",
        "ip link add vethabc type veth peer name x1",
        "ip link set vethabc master svcnet0",
        "ip link add ifb0123456789 type ifb",
    ] {
        assert!(node.run(command).success, "{command}");
    }

    node.restart();
    let remaining = list_links(&node);
    assert!(!remaining.contains("0123456789"), "{remaining}");
    assert!(remaining.contains("vethabc"), "{remaining}");
    assert!(second.run("ping -c 1 -W 5 10.244.1.1").success);

    // Containers whose leases were lost keep running.
    node.stop();
    node.delete_leases();
    node.restart();
    assert!(second.run("ping -c 1 -W 5 10.244.1.1").success);
}

/// The error code of STATUS; `None` if it succeeds.
fn status_code(node: &Node, config: &Value) -> Option<Value> {
    let error = node.plugin("STATUS", &Container::at("", ""), config).err()?;
    Some(error["code"].clone())
}

#[test]
fn status_reports_whether_pods_may_be_cut_off() {
    let node = Node::start(FakeApi::default());
    let config = node.config("1.1.0");
    let no_container = Container::at("", "");
    assert_eq!(node.plugin("STATUS", &no_container, &config), Ok(Value::Null));

    let container = Container::new("c");
    node.plugin("ADD", &container, &config).unwrap();

    assert!(node.run("ip address flush dev eth0").success);
    wait_until("attached pods may be cut off", || {
        status_code(&node, &config) == Some(json!(51))
    });

    node.plugin("DEL", &container, &config).unwrap();
    wait_until("no pod is cut off", || {
        status_code(&node, &config) == Some(json!(50))
    });

    assert!(node.run("ip address add 172.30.0.11/24 dev eth0").success);
    wait_until("the network is in place", || {
        status_code(&node, &config).is_none()
    });
}

fn status_environment(name: &str) -> Option<String> {
    match name {
        "CNI_COMMAND" => Some("STATUS".to_string()),
        _ => None,
    }
}

#[test]
fn status_waits_for_an_agent_that_restarts() {
    let mut node = Node::start(FakeApi::default());
    let config = node.config("1.1.0").to_string();
    node.stop();

    let status_call = thread::spawn(move || svcnet_cni::plugin::run(status_environment, config.as_bytes()));
    node.restart();

    assert_eq!(status_call.join().unwrap(), Ok(Value::Null));
}

fn tcp_socket() -> Socket {
    Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP)).unwrap()
}

/// Megabits per second over about three seconds, from the first byte on. Buffers and a busy machine can only
/// reduce it.
fn throughput(from: &NetNs, to: &NetNs, at: Ipv4Addr) -> f64 {
    let listener = to.run(|| {
        let listener = tcp_socket();
        listener
            .bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())
            .unwrap();
        listener.listen(1).unwrap();
        listener
    });
    let listener = listener.unwrap();
    let port = listener.local_addr().unwrap().as_socket().unwrap().port();

    let mut sender = from
        .run(|| {
            let sender = tcp_socket();
            sender.connect(&SocketAddr::from((at, port)).into()).unwrap();
            sender
        })
        .unwrap();

    let started = Instant::now();
    sender
        .set_write_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    let (mut receiver, _) = listener.accept().unwrap();

    let sender_thread = thread::spawn(move || {
        let started = Instant::now();
        let bytes = vec![0u8; 1 << 16];
        while started.elapsed() < Duration::from_secs(3) {
            let _ = sender.write(&bytes);
        }
    });

    let mut buffer = vec![0u8; 1 << 16];
    let mut received = 0;
    // A gigabyte shows that there is no limit.
    while started.elapsed() < Duration::from_millis(2800) && received < 1 << 30 {
        received += receiver.read(&mut buffer).unwrap();
    }
    let throughput = f64::from(u32::try_from(received).unwrap()) * 8e-6 / started.elapsed().as_secs_f64();

    drop(receiver);
    sender_thread.join().unwrap();
    throughput
}

#[test]
fn limits_hold_in_each_direction() {
    let node = Node::start(FakeApi::default());
    let slow = Container::new("slow");
    let free = Container::new("free");
    let limits = json!({
        "bandwidth": {
            "ingressRate": 40_000_000,
            "ingressBurst": 2_000_000,
            "egressRate": 20_000_000,
            "egressBurst": 2_000_000,
        },
    });

    let result = add(&node, &slow, limits.clone()).unwrap();
    add(&node, &free, json!({})).unwrap();

    let mut check_config = config(&node, "1.0.0", limits);
    check_config["prevResult"] = result;
    assert_eq!(node.plugin("CHECK", &slow, &check_config), Ok(Value::Null));

    let addresses = [Ipv4Addr::new(10, 244, 1, 2), Ipv4Addr::new(10, 244, 1, 3)];
    let egress = throughput(slow.ns(), free.ns(), addresses[1]);
    let ingress = throughput(free.ns(), slow.ns(), addresses[0]);
    let unlimited_throughput = throughput(free.ns(), node.ns(), Ipv4Addr::new(10, 244, 1, 1));
    println!("to it {ingress:.1}, from it {egress:.1}, without a limit {unlimited_throughput:.0} Mbit/s");
    // The rate, and the burst of 2 Mbit; an unlimited container shows that the machine is faster.
    assert!(ingress > 0.0 && ingress < 41.0, "{ingress}");
    assert!(egress > 0.0 && egress < 21.0, "{egress}");
    assert!(unlimited_throughput > 45.0, "{unlimited_throughput}");

    let ifb = node.run("ip -br link show type ifb").stdout;
    let ifb = ifb.split_whitespace().next().unwrap();
    assert!(node.run(&format!("tc qdisc del dev {ifb} root")).success);
    let error = node.plugin("CHECK", &slow, &check_config).unwrap_err();
    let message =
        format!("traffic from the container is not limited to 20000000 bits per second on link {ifb}");
    assert_eq!(error["details"], message);

    node.plugin("DEL", &slow, &node.config("1.0.0")).unwrap();
    assert_eq!(node.run("ip -br link show type ifb").stdout, "");
}

/// A call of [`Isolation::enforce`].
#[derive(Debug, PartialEq)]
struct Enforced {
    container: String,
    addresses: Vec<IpAddr>,
    awaits_registration: bool,
}

fn enforced(container: &str, address: &str) -> Enforced {
    Enforced {
        container: container.to_string(),
        addresses: vec![address.parse().unwrap()],
        awaits_registration: false,
    }
}

/// A container in a call of [`Isolation::restore`].
#[derive(Debug, PartialEq)]
struct Restored {
    container: String,
    addresses: Vec<IpAddr>,
    link: String,
    mac: MacAddr,
}

/// A fake policy role that records its calls, and rejects the container `refused`.
#[derive(Debug, Default)]
struct FakeIsolation {
    /// Uids of pods that it knows.
    known: Mutex<BTreeSet<String>>,
    enforced: Mutex<Vec<Enforced>>,
    released: Mutex<BTreeSet<String>>,
    restored: Mutex<Vec<Restored>>,
}

impl Isolation for FakeIsolation {
    fn knows(&self, pod: &PodRef) -> bool {
        let known = self.known.lock().unwrap();
        pod.uid.as_ref().is_some_and(|uid| known.contains(uid))
    }

    fn enforce(&self, subject: IsolatedContainer<'_>) -> Result<(), String> {
        let container = subject.attachment.container().to_string();
        if container == "refused" {
            return Err("no policy table".into());
        }

        self.enforced.lock().unwrap().push(Enforced {
            container,
            addresses: subject.addresses.to_vec(),
            awaits_registration: subject.awaits_registration(),
        });
        Ok(())
    }

    fn release(&self, subject: IsolatedContainer<'_>) {
        let container = subject.attachment.container().to_string();
        self.released.lock().unwrap().insert(container);
    }

    fn restore(&self, all: &[IsolatedContainer<'_>]) {
        let mut restored = self.restored.lock().unwrap();
        for subject in all {
            restored.push(Restored {
                container: subject.attachment.container().to_string(),
                addresses: subject.addresses.to_vec(),
                link: subject.link(),
                mac: subject.mac.unwrap(),
            });
        }
    }
}

#[test]
fn isolation_precedes_the_link_and_is_restored_at_start() {
    let policies = Arc::new(FakeIsolation::default());
    let mut node =
        Node::start_with_isolation(FakeApi::default(), Arc::clone(&policies) as Arc<dyn Isolation>);
    let pod = Container::new("pod");
    let refused = Container::new("refused");

    add(&node, &pod, json!({})).unwrap();
    let message = "failed to isolate the container: no policy table";
    assert_fails(add(&node, &refused, json!({})), 106, message);
    assert!(!refused.run("ip link show eth0").success);
    assert_eq!(node.lease_count(), 1);
    assert_eq!(
        *policies.enforced.lock().unwrap(),
        [enforced("pod", "10.244.1.2")]
    );

    let links = node.json("ip -j link show master svcnet0");
    // The agent's probe link is a port of the bridge too.
    let link = links
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|link| link["ifname"].as_str())
        .find(|name| name.starts_with("veth"))
        .unwrap()
        .to_string();
    let pod_links = pod.json("ip -j link show eth0");
    let expected = [Restored {
        container: "pod".to_string(),
        addresses: vec!["10.244.1.2".parse().unwrap()],
        link,
        mac: pod_links[0]["address"].as_str().unwrap().parse().unwrap(),
    }];

    policies.restored.lock().unwrap().clear();
    node.restart();
    wait_until("the attached containers are reported", || {
        *policies.restored.lock().unwrap() == expected
    });

    node.plugin("DEL", &pod, &node.config("1.0.0")).unwrap();
    let released = policies.released.lock().unwrap();
    assert_eq!(released.iter().collect::<Vec<_>>(), ["pod", "refused"]);
}

#[test]
fn the_api_is_asked_only_for_pods_that_the_policy_role_does_not_know() {
    let policies = Arc::new(FakeIsolation::default());
    let api = FakeApi::default();
    api.put_pod(
        "shop",
        "told",
        json!({ "metadata": { "uid": "uid-told" }, "status": {} }),
    );
    let node = Node::start_with_isolation(api, Arc::clone(&policies) as Arc<dyn Isolation>);
    // This API does not know the pod.
    policies.known.lock().unwrap().insert("uid-heard-of".into());

    for (name, uid) in [
        ("heard-of", "uid-heard-of"),
        ("told", "uid-told"),
        ("untold", "uid-untold"),
    ] {
        add(&node, &Container::new(name).of_pod(uid), json!({})).unwrap();
    }

    let expected = [
        enforced("heard-of", "10.244.1.2"),
        enforced("told", "10.244.1.3"),
        Enforced {
            awaits_registration: true,
            ..enforced("untold", "10.244.1.4")
        },
    ];
    assert_eq!(*policies.enforced.lock().unwrap(), expected);
}

#[test]
fn created_pod_objects_have_labels_and_aliases_from_the_runtime() {
    let api = FakeApi::default();
    let node = Node::start(api.clone());
    let container = Container::new("web-1");
    let runtime = json!({
        "io.kubernetes.cri.pod-annotations": { "svcnet.io/labels": "app=web" },
        "aliases": { "svcnet": ["db", "store"] },
    });

    add(&node, &container, runtime).unwrap();
    wait_until("the object exists", || {
        api.pod("shop", "web-1")
            .is_some_and(|p| !p["status"]["podIP"].is_null())
    });

    let pod = api.pod("shop", "web-1").unwrap();
    assert_eq!(
        pod["metadata"]["labels"],
        json!({ "app": "web", "svcnet.io/created-by": "cni" })
    );
    assert_eq!(pod["metadata"]["annotations"]["svcnet.io/aliases"], "db,store");
}

fn bind_udp(ns: &NetNs, port: u16) -> UdpSocket {
    ns.run(|| UdpSocket::bind(("::", port))).unwrap().unwrap()
}

/// Sends a datagram to both addresses that the container asks for.
fn send_to_both(sender: &UdpSocket, text: &str) {
    for address in ["::ffff:10.244.1.50", "fd00:10:244:1::50"] {
        sender.send_to(text.as_bytes(), (address, 7000)).unwrap();
    }
}

#[test]
fn datagrams_that_waited_for_a_free_address_do_not_reach_its_container() {
    let node = Node::start_with(FakeApi::default(), &["10.244.1.0/24", "fd00:10:244:1::/64"]);
    let addresses = ["10.244.1.50", "fd00:10:244:1::50"];
    let sender = bind_udp(node.ns(), 0);

    // Queued packets wait for as long as the test may take.
    for family in ["arp_cache", "ndisc_cache"] {
        assert!(
            node.run(&format!(
                "ip ntable change name {family} dev svcnet0 mcast_probes 100"
            ))
            .success
        );
    }

    for name in ["first", "second"] {
        let container = Container::new(name);
        let receiver = bind_udp(container.ns(), 7000);
        receiver.set_read_timeout(Some(Duration::from_secs(30))).unwrap();

        send_to_both(&sender, "early");
        add(&node, &container, json!({ "ips": addresses })).unwrap();
        send_to_both(&sender, "late");

        for _ in addresses {
            let mut buffer = [0; 8];
            let length = receiver.recv(&mut buffer).unwrap();
            assert_eq!(str::from_utf8(&buffer[..length]), Ok("late"), "{name}");
        }

        node.plugin("DEL", &container, &node.config("1.0.0")).unwrap();
        // The entries expire within a minute.
        assert!(node.run("ip neighbour flush dev svcnet0").success);
    }
}
