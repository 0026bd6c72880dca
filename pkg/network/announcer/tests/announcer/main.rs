//! Announcers in network namespaces on one segment, each in its own process. The API is simulated; frames,
//! links and deaths are real.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod api;
mod holders;
mod node;
mod segment;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::packet::arp::{Arp, Operation};
use svcnet_netlink::packet::{BROADCAST, Protocol};
use svcnet_poll::{until_with, wait_until_with};

use segment::{Segment, address, mac, slice};

/// The process of a node, which other tests start. Does nothing by itself.
#[test]
fn a_process_of_the_other_tests() {
    node::main();
}

fn service_addresses(count: u8) -> Vec<IpAddr> {
    (0..count).map(|i| address(200 + i)).collect()
}

/// A gratuitous ARP frame that the client has received.
#[derive(Debug)]
struct Announcement {
    received_at: Instant,
    arp: Arp,
}

fn wait_for_events(segment: &Segment, node: u8) -> Vec<Value> {
    until_with(
        || {
            let events = segment.events(node);
            if events.is_empty() { None } else { Some(events) }
        },
        || "an event".to_string(),
    )
}

fn reasons(events: &[Value]) -> Vec<&str> {
    events.iter().filter_map(|e| e["reason"].as_str()).collect()
}

#[test]
fn exactly_one_node_answers_for_each_address_and_says_so() {
    let all = service_addresses(8);
    let segment = Segment::new(3, &all);
    let _nodes = [segment.start(1), segment.start(2), segment.start(3)];
    let owners = segment.wait_for_owners(&all, &[1, 2, 3]);

    // A real client gets the same replies.
    let arping = segment.run("client", &["arping", "-c", "3", "-i", "eth0", "172.30.0.200"]);
    let text = String::from_utf8_lossy(&arping.stdout);
    let owner = format!("02:00:00:00:00:{:02x}", 10 + owners[0]);
    let replies: Vec<&str> = text.lines().filter(|l| l.contains("bytes from")).collect();
    assert_eq!(replies.len(), 3, "{text}");
    assert!(replies.iter().all(|l| l.contains(&owner)), "{text}");

    // Nobody answers for an address without a Service.
    assert!(segment.who_has(address(249)).is_empty());

    // The owner ignores requests to another host's MAC address.
    assert!(segment.solicit(all[0], mac(99)).is_empty());
    assert_eq!(
        segment.solicit(all[0], mac(10 + owners[0])),
        [mac(10 + owners[0])]
    );

    let events = wait_for_events(&segment, owners[0]);
    let expected = format!("announcing from node \"n{}\" with protocol \"layer2\"", owners[0]);
    assert_eq!(reasons(&events)[0], "nodeAssigned");
    assert_eq!(events[0]["message"], json!(expected));
    assert_eq!(events[0]["involvedObject"]["name"], json!("web"));
}

#[test]
fn a_killed_owner_is_replaced_and_clients_learn_of_it_without_asking() {
    let all = service_addresses(1);
    let segment = Segment::new(3, &all);
    let mut nodes = [1, 2, 3].map(|n| Some(segment.start(n)));
    let owner = segment.wait_for_owners(&all, &[1, 2, 3])[0];

    // The listener starts before the node dies, to see the whole takeover.
    let announced = std::thread::scope(|scope| {
        let listener = scope.spawn(|| {
            segment.listen(
                Protocol::Arp,
                Duration::from_secs(4),
                |_| {},
                |frame| {
                    Arp::parse(frame)
                        .filter(|a| IpAddr::V4(a.sender) == all[0] && a.target == a.sender)
                        .map(|arp| Announcement {
                            received_at: Instant::now(),
                            arp,
                        })
                },
            )
        });

        std::thread::sleep(Duration::from_millis(300));
        let killed_at = Instant::now();
        nodes[usize::from(owner) - 1].take().unwrap().kill();

        let mut announced = listener.join().unwrap();
        announced.retain(|frame| frame.received_at > killed_at && frame.arp.sender_mac != mac(10 + owner));
        for frame in &announced {
            println!("announced {:?} after the death", frame.received_at - killed_at);
        }
        announced
    });

    let rest: Vec<u8> = [1, 2, 3].into_iter().filter(|n| *n != owner).collect();
    let next = segment.wait_for_owners(&all, &rest)[0];
    assert!(
        announced
            .iter()
            .all(|frame| frame.arp.sender_mac == mac(10 + next) && frame.arp.destination == BROADCAST),
        "{announced:?}"
    );

    let operations: Vec<Operation> = announced
        .iter()
        .map(|frame| frame.arp.operation)
        .take(2)
        .collect();
    assert_eq!(operations, [Operation::Request, Operation::Reply]);

    // The node comes back and takes nothing.
    let _again = segment.start(owner);
    segment.await_heartbeats(owner);
    assert_eq!(segment.wait_for_owners(&all, &[1, 2, 3]), [next]);
}

/// The entry for 172.30.0.200 in the client's neighbour cache.
fn cached_mac(segment: &Segment) -> Option<String> {
    let output = segment.run("client", &["ip", "-j", "neigh", "show", "172.30.0.200"]);
    let entries: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    entries[0]["lladdr"].as_str().map(str::to_string)
}

fn wait_for_cache_entry(segment: &Segment, node: u8) {
    let expected = format!("02:00:00:00:00:{:02x}", 10 + node);
    wait_until_with(
        || cached_mac(segment).as_deref() == Some(&expected),
        || {
            format!(
                "{expected} in the client's cache, where {:?} is",
                cached_mac(segment)
            )
        },
    );
}

#[test]
fn a_client_cache_follows_the_owner() {
    let all = service_addresses(1);
    let segment = Segment::new(2, &all);
    let mut nodes = [1, 2].map(|n| Some(segment.start(n)));
    let owner = segment.wait_for_owners(&all, &[1, 2])[0];

    // One packet fills the cache, and there are no further requests.
    segment
        .netns("client")
        .run(|| {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.send_to(b"x", "172.30.0.200:80").unwrap();
        })
        .unwrap();
    wait_for_cache_entry(&segment, owner);

    nodes[usize::from(owner) - 1].take().unwrap().kill();
    wait_for_cache_entry(&segment, 3 - owner);
}

fn wait_for_ping(segment: &Segment) {
    let ping = ["ping", "-c", "1", "-W", "1", "172.30.0.200"];
    wait_until_with(
        || segment.run("client", &ping).status.success(),
        || "an answer to a ping".to_string(),
    );
}

fn ruleset(segment: &Segment, node: u8) -> String {
    let output = segment.run(&format!("n{node}"), &["nft", "list", "ruleset"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_owner_answers_pings_by_a_rule_of_its_own() {
    let all = service_addresses(1);
    let mut segment = Segment::new(2, &all);
    let mut nodes = [1, 2].map(|n| Some(segment.start(n)));
    let owner = segment.wait_for_owners(&all, &[1, 2])[0];

    wait_for_ping(&segment);
    let rule = "ip daddr @announced icmp type echo-request redirect";
    let text = ruleset(&segment, owner);
    assert!(text.contains(rule), "{text}");
    assert!(text.contains("172.30.0.200 comment \"default/web\""), "{text}");
    assert_eq!(ruleset(&segment, 3 - owner), "", "the other announces nothing");

    // A stopped node may be back soon, and still serves traffic in the meantime.
    nodes[usize::from(owner) - 1].take().unwrap().stop();
    assert_eq!(ruleset(&segment, owner), text);

    segment.wait_for_owners(&all, &[3 - owner]);
    wait_for_ping(&segment);

    // A starting announcer removes leftovers, unless it is the owner.
    segment.objects["services"] = json!([]);
    segment.publish();
    let _again = segment.start(owner);
    wait_until_with(
        || [1, 2].iter().all(|n| ruleset(&segment, *n).is_empty()),
        || "the rules to be gone".to_string(),
    );
}

#[test]
fn a_node_that_stops_hands_its_addresses_over() {
    let all = service_addresses(6);
    let segment = Segment::new(2, &all);
    let first = segment.start(1);

    segment.wait_for_owners(&all, &[1]);
    let _second = segment.start(2);

    first.stop();
    assert!(segment.wait_for_owners(&all, &[2]).iter().all(|n| *n == 2));
}

#[test]
fn a_cut_node_is_replaced_and_takes_part_again_when_healed() {
    let all = service_addresses(6);
    let segment = Segment::new(2, &all);
    let _first = segment.start(1);

    segment.wait_for_owners(&all, &[1]);
    let _second = segment.start(2);

    segment.set_port_up("n1", false);
    segment.wait_for_owners(&all, &[2]);

    segment.set_port_up("n1", true);
    segment.await_heartbeats(1);
    segment.wait_for_owners(&all, &[2]);

    // The nodes do not notice a failed switch between them.
    segment.set_bridged("n2", false);
    segment.wait_for_owners(&all, &[1]);
    segment.set_bridged("n2", true);
    segment.await_heartbeats(2);
    segment.wait_for_owners(&all, &[1, 2]);
}

#[test]
fn a_node_gets_heartbeats_at_an_address_that_the_api_does_not_list_yet() {
    let mut segment = Segment::new(2, &service_addresses(1));
    segment.key = vec![7; 32];
    segment.objects["nodes"][0]["status"]["addresses"][0]["address"] = json!(address(21));
    segment.publish();

    let _nodes = [segment.start(1), segment.start(2)];
    segment.await_heartbeats(1);
}

#[test]
fn an_address_that_a_stranger_has_is_left_alone_until_it_is_free() {
    let all = service_addresses(1);
    let mut segment = Segment::new(1, &all);

    segment.add("stranger", 66);

    let mut foreign = Rtnl::open_in(segment.netns("stranger")).unwrap();
    let link = foreign.link("eth0").unwrap().unwrap().index;
    let taken = Address {
        link,
        net: "172.30.0.200/32".parse().unwrap(),
    };
    foreign.replace_address(taken).unwrap();

    let _node = segment.start(1);
    let events = wait_for_events(&segment, 1);
    assert_eq!(reasons(&events), ["AddressInUse"]);

    let message = "172.30.0.200 is answered by 02:00:00:00:00:42, not claimed";
    assert_eq!(events[0]["message"], message);
    assert_eq!(events[0]["type"], "Warning");
    assert_eq!(segment.who_has(all[0]), [mac(66)]);

    foreign.delete_address(taken).unwrap();
    segment.wait_for_owners(&all, &[1]);
}

fn wait_for_release(segment: &Segment, address: IpAddr) {
    wait_until_with(
        || segment.who_has(address).is_empty(),
        || "nobody to answer".to_string(),
    );
}

#[test]
fn an_address_follows_its_endpoints_and_configuration() {
    let all = service_addresses(1);
    let mut segment = Segment::new(2, &all);
    let _nodes = [segment.start(1), segment.start(2)];

    segment.wait_for_owners(&all, &[1, 2]);

    segment.objects["services"][0]["spec"]["externalTrafficPolicy"] = json!("Local");
    for node in [1, 2] {
        segment.objects["endpointslices"][0] = slice("web-v4", "IPv4", "10.244.1.2", &format!("n{node}"));
        segment.publish();
        segment.wait_for_owners(&all, &[node]);
    }

    segment.objects["endpointslices"] = json!([]);
    segment.publish();
    wait_for_release(&segment, all[0]);

    segment.objects["endpointslices"] = json!([slice("web-v4", "IPv4", "10.244.1.2", "n2")]);
    segment.objects["l2advertisements"][0]["spec"] = json!({"interfaces": ["eth1"]});
    segment.publish();
    wait_for_release(&segment, all[0]);

    segment.objects["l2advertisements"][0]["spec"] = json!({"interfaces": ["eth0"]});
    segment.publish();
    segment.wait_for_owners(&all, &[2]);

    segment.objects["l2advertisements"] = json!([]);
    segment.publish();
    wait_for_release(&segment, all[0]);

    let config = "address-pools:\n- {name: old, protocol: layer2, addresses: [172.30.0.200-172.30.0.210]}\n";
    segment.objects["ipaddresspools"] = json!([]);
    segment.objects["configmaps"] = json!([{
        "metadata": {"namespace": "metallb-system", "name": "config"},
        "data": {"config": config},
    }]);
    segment.publish();
    segment.wait_for_owners(&all, &[2]);
}

#[test]
fn failover_and_restart_work_without_the_api() {
    let all = service_addresses(4);
    let segment = Segment::new(2, &all);
    let first = segment.start(1);

    segment.wait_for_owners(&all, &[1]);
    let second = segment.start(2);
    segment.await_heartbeats(2);

    segment.stop_api();
    first.kill();
    segment.wait_for_owners(&all, &[2]);

    let _first = segment.start(1);
    drop(second);
    segment.wait_for_owners(&all, &[1]);
}

#[test]
fn ipv6_addresses_are_announced_as_well() {
    let all: Vec<IpAddr> = ["fd00:30::1", "fd00:30::2"].map(|a| a.parse().unwrap()).into();
    let segment = Segment::new(2, &all);
    let mut nodes = [1, 2].map(|n| Some(segment.start(n)));
    let owner = segment.wait_for_owners(&all, &[1, 2])[0];

    nodes[usize::from(owner) - 1].take().unwrap().kill();
    assert_eq!(
        segment.wait_for_owners(&all, &[3 - owner]),
        [3 - owner, 3 - owner]
    );
}
