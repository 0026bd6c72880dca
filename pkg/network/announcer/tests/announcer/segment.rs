//! A layer-2 segment of network namespaces: a bridge, nodes and a client. Deleted on drop.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::{Value, json};
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::{Change, VethEnd};
use svcnet_netlink::netns::{NetNs, OwnedNetNs};
use svcnet_netlink::packet::arp::{Arp, Operation};
use svcnet_netlink::packet::ndp::{Message, Ndp};
use svcnet_netlink::packet::{LinkSocket, Mac, Protocol};
use svcnet_poll::{until_with, wait_until_with};
use tempfile::TempDir;

use crate::api;
use crate::node::{self, Node};

/// How long to wait for further replies to a request: they would arrive as fast as the first.
const REPLY_WINDOW: Duration = Duration::from_millis(150);
const CLIENT: u8 = 100;
/// The address of the client.
pub(crate) const CLIENT_MAC: Mac = mac(CLIENT);

pub(crate) struct Segment {
    lan: OwnedNetNs,
    members: BTreeMap<String, OwnedNetNs>,
    pub(crate) objects: Value,
    /// The failure timeout of nodes that start later.
    pub(crate) timeout: Duration,
    /// The key with which those nodes authenticate heartbeats, if any.
    pub(crate) key: Vec<u8>,
    directory: TempDir,
}

/// The MAC address of the member with this last byte of the IP address.
pub(crate) const fn mac(last: u8) -> Mac {
    [2, 0, 0, 0, 0, last]
}

pub(crate) fn address(last: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(172, 30, 0, last))
}

impl Segment {
    /// Nodes n1 (172.30.0.11), n2, …, which do not run yet, a client, and one Service with the addresses.
    pub(crate) fn new(nodes: u8, addresses: &[IpAddr]) -> Self {
        let lan = OwnedNetNs::unique("svcnet-an-lan").unwrap();
        Rtnl::open_in(&lan)
            .unwrap()
            .add_bridge("br0", None, None)
            .unwrap();

        let directory = TempDir::new().unwrap();
        let mut segment = Self {
            lan,
            members: BTreeMap::new(),
            objects: objects(nodes, addresses),
            timeout: svcnet_announcer::DEFAULT_TIMEOUT,
            key: Vec::new(),
            directory,
        };

        for node in 1..=nodes {
            segment.add(&format!("n{node}"), 10 + node);
        }
        segment.add("client", CLIENT);
        segment.publish();
        segment
    }

    pub(crate) fn add(&mut self, name: &str, last: u8) {
        let netns = OwnedNetNs::unique("svcnet-an").unwrap();
        let mut lan = Rtnl::open_in(&self.lan).unwrap();
        let bridge = lan.link("br0").unwrap().unwrap().index;

        let near = VethEnd {
            name,
            mac: None,
            master: Some(bridge),
            netns: None,
        };
        let far = VethEnd {
            name: "eth0",
            mac: Some(mac(last)),
            master: None,
            netns: Some(&netns),
        };
        lan.add_veth(near, far, None).unwrap();

        let mut rtnl = Rtnl::open_in(&netns).unwrap();
        rtnl.set_loopback_up().unwrap();
        let link = rtnl.link("eth0").unwrap().unwrap().index;
        rtnl.change_link(link, &Change::up()).unwrap();
        let net = format!("{}/24", address(last)).parse().unwrap();
        rtnl.replace_address(Address { link, net }).unwrap();

        self.members.insert(name.to_string(), netns);
    }

    pub(crate) fn netns(&self, name: &str) -> &NetNs {
        &self.members[name]
    }

    /// Runs a command on a member to completion.
    pub(crate) fn run(&self, name: &str, command: &[&str]) -> Output {
        self.netns(name)
            .run(|| Command::new(command[0]).args(&command[1..]).output().unwrap())
            .unwrap()
    }

    /// Sets the objects that the API serves.
    pub(crate) fn publish(&self) {
        api::write(&self.objects_file(), &self.objects);
    }

    /// Stops the API server.
    pub(crate) fn stop_api(&self) {
        std::fs::remove_file(self.objects_file()).unwrap();
    }

    pub(crate) fn start(&self, node: u8) -> Node {
        let name = format!("n{node}");
        let own = address(10 + node);
        Node::start(
            self.netns(&name),
            &name,
            own,
            &self.objects_file(),
            self.directory.path(),
            self.timeout,
            &self.key,
        )
    }

    /// Unplugs a member's cable at the switch, or plugs it in again.
    pub(crate) fn set_port_up(&self, name: &str, is_up: bool) {
        let mut lan = Rtnl::open_in(&self.lan).unwrap();
        let port = lan.link(name).unwrap().unwrap().index;
        let change = if is_up { Change::up() } else { Change::down() };
        lan.change_link(port, &change).unwrap();
    }

    /// Removes a member's port from the bridge, or adds it again. The member keeps its carrier and does not
    /// notice.
    pub(crate) fn set_bridged(&self, name: &str, is_bridged: bool) {
        let mut lan = Rtnl::open_in(&self.lan).unwrap();
        let port = lan.link(name).unwrap().unwrap().index;
        let bridge = lan.link("br0").unwrap().unwrap().index;
        let change = Change {
            master: Some(if is_bridged { bridge } else { 0 }),
            ..Change::default()
        };
        lan.change_link(port, &change).unwrap();
    }

    /// Connects two members with a cable of their own, at `eth1`.
    pub(crate) fn connect(&self, first: &str, second: &str) {
        let near = VethEnd {
            name: "eth1",
            mac: None,
            master: None,
            netns: None,
        };
        let far = VethEnd {
            netns: Some(self.netns(second)),
            ..near
        };
        let mut rtnl = Rtnl::open_in(self.netns(first)).unwrap();
        rtnl.add_veth(near, far, None).unwrap();

        for name in [first, second] {
            assert!(
                self.run(name, &["ip", "link", "set", "eth1", "up"])
                    .status
                    .success()
            );
        }
    }

    /// Waits until the node has received enough further heartbeats to take part in elections, and to claim
    /// what it wins.
    pub(crate) fn await_heartbeats(&self, node: u8) {
        const HEARTBEATS: u64 = 15;
        let before = self.datagrams_received(node);
        wait_until_with(
            || self.datagrams_received(node) >= before + HEARTBEATS,
            || format!("n{node} to receive heartbeats"),
        );
    }

    /// The node's UDP counter `InDatagrams`.
    fn datagrams_received(&self, node: u8) -> u64 {
        let text = self
            .netns(&format!("n{node}"))
            .run(|| std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap())
            .unwrap();
        let counters = text.lines().rfind(|line| line.starts_with("Udp:")).unwrap();
        counters.split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// The Events that a node has written.
    pub(crate) fn events(&self, node: u8) -> Vec<Value> {
        let file = node::events(self.directory.path(), &format!("n{node}"));
        let text = std::fs::read_to_string(file).unwrap_or_default();
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// All hosts that answer the client's request for the address, once per answer.
    pub(crate) fn who_has(&self, address: IpAddr) -> Vec<Mac> {
        self.solicit(address, svcnet_netlink::packet::BROADCAST)
    }

    /// Like [`who_has`](Self::who_has), with the request sent to one MAC address.
    pub(crate) fn solicit(&self, address: IpAddr, destination: Mac) -> Vec<Mac> {
        let (protocol, request) = match address {
            IpAddr::V4(v4) => {
                let request = Arp {
                    destination,
                    sender: Ipv4Addr::new(172, 30, 0, CLIENT),
                    ..Arp::probe(v4, CLIENT_MAC)
                };
                (Protocol::Arp, request.encode().to_vec())
            }
            IpAddr::V6(v6) => {
                let solicitation = Ndp {
                    source: Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x100),
                    link_address: Some(CLIENT_MAC),
                    ..Ndp::probe(v6, CLIENT_MAC)
                };
                (Protocol::Ndp, solicitation.encode())
            }
        };

        self.listen(
            protocol,
            REPLY_WINDOW,
            move |socket| socket.send(&request).unwrap(),
            move |frame| match protocol {
                Protocol::Arp => Arp::parse(frame)
                    .filter(|a| a.operation == Operation::Reply && IpAddr::V4(a.sender) == address)
                    .filter(|a| a.destination == CLIENT_MAC)
                    .map(|a| a.sender_mac),
                Protocol::Ndp => Ndp::parse(frame)
                    .filter(|n| n.message == Message::Advertisement { solicited: true })
                    .filter(|n| IpAddr::V6(n.target) == address)
                    .and_then(|n| n.link_address),
            },
        )
    }

    /// The frames that the client receives within the time after sending.
    pub(crate) fn listen<T: Send>(
        &self,
        protocol: Protocol,
        time: Duration,
        send: impl FnOnce(&LinkSocket) + Send,
        read: impl Fn(&[u8]) -> Option<T> + Send,
    ) -> Vec<T> {
        self.netns("client")
            .run(move || {
                let index = Rtnl::open().unwrap().link("eth0").unwrap().unwrap().index;
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                runtime.block_on(async {
                    let socket = LinkSocket::open(index, protocol).unwrap();
                    send(&socket);

                    let mut found = Vec::new();
                    let end = tokio::time::Instant::now() + time;
                    let mut buffer = [0; 256];
                    while let Ok(length) = tokio::time::timeout_at(end, socket.receive(&mut buffer)).await {
                        if let Some(frame) = read(&buffer[..length.unwrap()]) {
                            found.push(frame);
                        }
                    }
                    found
                })
            })
            .unwrap()
    }

    /// Waits until exactly one node answers for each address, and returns the nodes.
    pub(crate) fn wait_for_owners(&self, addresses: &[IpAddr], nodes: &[u8]) -> Vec<u8> {
        until_with(
            || {
                let replies: Vec<Vec<Mac>> = addresses.iter().map(|address| self.who_has(*address)).collect();
                replies.iter().map(|macs| sole_responder(macs, nodes)).collect()
            },
            || format!("one of the nodes {nodes:?} for each of {addresses:?}"),
        )
    }

    fn objects_file(&self) -> PathBuf {
        self.directory.path().join("objects.json")
    }
}

/// The node that has replied, if there is exactly one reply and it comes from one of `nodes`.
fn sole_responder(replies: &[Mac], nodes: &[u8]) -> Option<u8> {
    let [reply] = replies else { return None };
    nodes.iter().copied().find(|node| *reply == mac(10 + node))
}

fn node_object(n: u8) -> Value {
    json!({
        "metadata": {"name": format!("n{n}")},
        "status": {"addresses": [{"type": "InternalIP", "address": address(10 + n)}]},
    })
}

fn objects(nodes: u8, addresses: &[IpAddr]) -> Value {
    let ingress: Vec<Value> = addresses.iter().map(|a| json!({"ip": a})).collect();
    json!({
        "nodes": (1..=nodes).map(node_object).collect::<Vec<_>>(),
        "services": [{
            "metadata": {"namespace": "default", "name": "web", "uid": "1234"},
            "spec": {"type": "LoadBalancer"},
            "status": {"loadBalancer": {"ingress": ingress}},
        }],
        "endpointslices": [
            slice("web-v4", "IPv4", "10.244.1.2", "n1"),
            slice("web-v6", "IPv6", "fd00:244::2", "n1"),
        ],
        "ipaddresspools": [{
            "metadata": {"namespace": "metallb-system", "name": "first"},
            "spec": {"addresses": ["172.30.0.200-172.30.0.250", "fd00:30::/64"]},
        }],
        "l2advertisements": [{"metadata": {"namespace": "metallb-system", "name": "first"}, "spec": {}}],
        "configmaps": [],
    })
}

pub(crate) fn slice(name: &str, family: &str, endpoint: &str, node: &str) -> Value {
    json!({
        "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": family,
        "endpoints": [{"addresses": [endpoint], "nodeName": node, "conditions": {"ready": true}}],
    })
}
