//! A node with pods, a pod on another node and a client outside, each in a network namespace, and a proxy on
//! the node.
//!
//! ```text
//! client 172.30.0.100 --- 172.30.0.11 node 172.31.0.1 --- 172.31.0.2 other node, also pod c 10.244.2.5
//!                                      |  svcnet0 10.244.1.1
//!                              pods a 10.244.1.5 and b 10.244.1.6
//! ```
//! The other node has routes to pod addresses but none to the client's network: it can answer the client's
//! packets only if they are masqueraded.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value, json};
use svcnet_model::connection_policy::ConnectionPolicy;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_proxy::userspace::Relays;
use svcnet_proxy::{Backend, Engine, Nftables, Report, Settings, Sysctls, Update, Userspace};
use svcnet_runtime::Change;

/// The longest wait for an event. It is generous, because machines can be busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct World {
    pub(crate) node: OwnedNetNs,
    pub(crate) client: OwnedNetNs,
    pub(crate) a: OwnedNetNs,
    pub(crate) b: OwnedNetNs,
    pub(crate) c: OwnedNetNs,
    open: fn() -> Box<dyn Backend>,
    engine: Option<Engine>,
    relays: Option<Arc<Relays>>,
    #[allow(dead_code, reason = "the directory is removed when the world is dropped")]
    run_dir: tempfile::TempDir,
}

pub(crate) const A: &str = "10.244.1.5";
pub(crate) const B: &str = "10.244.1.6";
pub(crate) const C: &str = "10.244.2.5";
pub(crate) const NODE: &str = "172.30.0.11";
pub(crate) const CLIENT: &str = "172.30.0.100";

/// A server that responds to requests: see [`serve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Server {
    A,
    B,
    C,
    /// A program on the node itself.
    Node,
    /// A pod that a test adds.
    Extra,
}

impl Server {
    const ALL: [Self; 5] = [Self::A, Self::B, Self::C, Self::Node, Self::Extra];

    /// The server's main IPv4 address.
    pub(crate) fn address(self) -> &'static str {
        match self {
            Self::A => A,
            Self::B => B,
            Self::C => C,
            Self::Node => NODE,
            Self::Extra => "10.244.1.7",
        }
    }
}

pub(crate) fn ip(ns: &OwnedNetNs, arguments: &str) {
    run(ns, "ip", &arguments.split(' ').collect::<Vec<_>>());
}

/// Runs the lines as one batch of commands, because starting a program is slow in an emulated machine.
fn ip_batch(ns: &OwnedNetNs, lines: &str) {
    let mut child = ns
        .run(|| {
            Command::new("ip")
                .args(["-batch", "-"])
                .stdin(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .unwrap();

    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(lines.as_bytes()).unwrap();
    drop(stdin);

    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip -batch: {errors}\n{lines}");
}

pub(crate) fn run(ns: &OwnedNetNs, program: &str, arguments: &[&str]) -> String {
    let output = ns
        .run(|| Command::new(program).args(arguments).output().unwrap())
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn sysctl(ns: &OwnedNetNs, name: &str, value: &str) {
    ns.run(|| svcnet_netlink::sysctl::set(name, value).unwrap())
        .unwrap();
}

fn new_netns() -> OwnedNetNs {
    OwnedNetNs::unique("svcnet-px").unwrap()
}

impl World {
    pub(crate) fn new() -> Self {
        Self::with_backend(nftables)
    }

    /// Creates a world with the userspace proxy.
    pub(crate) fn userspace() -> Self {
        Self::userspace_with_policy(None)
    }

    /// Creates a world with the userspace proxy, and an optional policy for its relays.
    pub(crate) fn userspace_with_policy(policy: Option<Arc<dyn ConnectionPolicy>>) -> Self {
        let mut world = Self::without_engine(nftables);
        let sysctls = Sysctls::new(world.run_dir.path());
        let pods = pod_networks();
        let relays = world
            .node
            .run(|| Relays::start(&pods, sysctls, policy).unwrap())
            .unwrap();

        world.relays = Some(relays);
        world.with_engine()
    }

    /// Creates a world with another backend, which is opened in the node's namespace.
    pub(crate) fn with_backend(open: fn() -> Box<dyn Backend>) -> Self {
        Self::without_engine(open).with_engine()
    }

    fn without_engine(open: fn() -> Box<dyn Backend>) -> Self {
        let world = Self {
            node: new_netns(),
            client: new_netns(),
            a: new_netns(),
            b: new_netns(),
            c: new_netns(),
            open,
            engine: None,
            relays: None,
            run_dir: tempfile::tempdir().unwrap(),
        };

        let node = &world.node;
        configure_node(node);

        let client = world.client.name();
        let c = world.c.name();
        let links = format!(
            "link set lo up
             link add svcnet0 type bridge
             addr add 10.244.1.1/24 dev svcnet0
             addr add fd00:244:1::1/64 dev svcnet0 nodad
             link set svcnet0 up
             route add 10.96.0.0/12 dev svcnet0 src 10.244.1.1
             link add lan type veth peer name eth0 netns {client}
             addr add {NODE}/24 dev lan
             link set lan up
             route add 203.0.113.0/24 dev lan
             link add far type veth peer name eth0 netns {c}
             addr add 172.31.0.1/24 dev far
             link set far up
             route add 10.244.2.0/24 via 172.31.0.2"
        );
        ip_batch(node, &links);

        for (pod, address) in [(&world.a, A), (&world.b, B)] {
            ip(pod, "link set lo up");
            attach_pod(node, pod, address);
        }

        let client_commands = format!(
            "link set lo up
             addr add {CLIENT}/24 dev eth0
             link set eth0 up
             route add 203.0.113.0/24 via {NODE}"
        );
        ip_batch(&world.client, &client_commands);

        let other_node_commands = format!(
            "link set lo up
             addr add 172.31.0.2/24 dev eth0
             addr add {C}/32 dev lo
             link set eth0 up
             route add 10.244.1.0/24 via 172.31.0.1"
        );
        ip_batch(&world.c, &other_node_commands);

        serve(&world.a, Server::A, A);
        serve(&world.b, Server::B, B);
        serve(&world.c, Server::C, C);
        world
    }

    fn with_engine(mut self) -> Self {
        self.restart();
        self.apply_all(Vec::new(), Vec::new());
        self
    }

    /// Starts a new proxy on the existing kernel state, as after a restart of the agent.
    pub(crate) fn restart(&mut self) {
        self.restart_with_node_ports_on("all");
    }

    /// Like [`Self::restart`], with this value of `--nodeport-addresses`.
    pub(crate) fn restart_with_node_ports_on(&mut self, addresses: &str) {
        let relays = self.relays.clone();
        let backend = self
            .node
            .run(|| match relays {
                Some(relays) => Box::new(Userspace::open(&relays).unwrap()),
                None => (self.open)(),
            })
            .unwrap();

        let mut engine = Engine::new("n1", settings(), backend);
        engine.set_node_ports(addresses.parse().unwrap());
        self.engine = Some(engine);
    }

    pub(crate) fn engine(&mut self) -> &mut Engine {
        self.engine.as_mut().unwrap()
    }

    /// Switches to another mode. The previous mode's state stays in the kernel.
    pub(crate) fn switch(&mut self, backend: Box<dyn Backend>) {
        let engine = self.engine.as_mut().unwrap();
        let previous = self.node.run(|| engine.switch(backend)).unwrap();
        drop(previous.unwrap_or_else(|error| panic!("{error}")));
    }

    /// Applies the initial lists.
    pub(crate) fn apply_all(&mut self, services: Vec<Value>, slices: Vec<Value>) -> Report {
        let services = services.into_iter().map(object).collect();
        let slices = slices.into_iter().map(object).collect();
        self.engine()
            .apply_change(Update::Services(Change::Reset(services)));
        self.engine().apply_change(Update::Slices(Change::Reset(slices)));
        self.sync()
    }

    /// Deletes what changes leave behind, as the proxy does after a second or two.
    pub(crate) fn collect_garbage(&mut self) {
        for _ in 0..2 {
            let engine = self.engine.as_mut().unwrap();
            let result = self.node.run(|| engine.collect_garbage()).unwrap();
            result.unwrap_or_else(|error| panic!("{error}"));
        }
    }

    pub(crate) fn apply_service(&mut self, service: Value) -> Report {
        self.engine()
            .apply_change(Update::Services(Change::Apply(object(service))));
        self.sync()
    }

    pub(crate) fn apply_slice(&mut self, slice: Value) -> Report {
        self.engine()
            .apply_change(Update::Slices(Change::Apply(object(slice))));
        self.sync()
    }

    /// Applies this node's Node object: its zone and main address.
    pub(crate) fn apply_node(&mut self, zone: &str, address: &str) -> Report {
        let node = json!({
            "metadata": { "name": "n1", "labels": { "topology.kubernetes.io/zone": zone } },
            "status": { "addresses": [{ "type": "InternalIP", "address": address }] },
        });
        self.engine()
            .apply_change(Update::Node(Change::Apply(object(node))));
        self.sync()
    }

    pub(crate) fn sync(&mut self) -> Report {
        let engine = self.engine.as_mut().unwrap();
        let result = self.node.run(|| engine.sync()).unwrap();
        result.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the node's whole ruleset as `nft list ruleset` prints it. Also checks that nft can list it as
    /// JSON.
    pub(crate) fn listing(&self) -> String {
        run(&self.node, "nft", &["-j", "list", "ruleset"]);
        run(&self.node, "nft", &["list", "ruleset"])
    }
}

pub(crate) fn pod_networks() -> [IpNet; 2] {
    ["10.244.0.0/16".parse().unwrap(), "fd00:244::/32".parse().unwrap()]
}

fn nftables() -> Box<dyn Backend> {
    Box::new(Nftables::open(&pod_networks(), &settings().service_cidrs).unwrap())
}

/// Configures a node as the overlay and CNI roles do.
fn configure_node(node: &OwnedNetNs) {
    sysctl(node, "net/ipv4/ip_forward", "1");
    // The overlay role disables redirects too. They would also use up the kernel's rate limit for ICMP errors
    // to a host.
    sysctl(node, "net/ipv4/conf/all/send_redirects", "0");
    sysctl(node, "net/ipv4/conf/default/send_redirects", "0");
    sysctl(node, "net/ipv4/conf/all/route_localnet", "1");
    sysctl(node, "net/ipv6/conf/all/forwarding", "1");
    // The CNI role disables bridge filtering too, because all pod traffic is routed.
    for filter in [
        "net/bridge/bridge-nf-call-iptables",
        "net/bridge/bridge-nf-call-ip6tables",
    ] {
        let _ = node.run(|| svcnet_netlink::sysctl::set(filter, "0"));
    }
}

/// Connects a pod as the CNI role does.
pub(crate) fn attach_pod(node: &OwnedNetNs, pod: &OwnedNetNs, address: &str) {
    let last = address.rsplit('.').next().unwrap();
    let node_commands = format!(
        "link add pod{last} type veth peer name eth0 netns {}
         link set pod{last} master svcnet0 up
         link set dev pod{last} type bridge_slave isolated on
         route add fd00:244:1::{last}/128 dev svcnet0",
        pod.name()
    );
    ip_batch(node, &node_commands);

    // The overlay role has a rule against ICMPv6 redirects for the same purpose. Bridge ports are isolated,
    // so a pod that is redirected to its neighbour could no longer reach it.
    sysctl(pod, "net/ipv6/conf/eth0/accept_redirects", "0");

    let pod_commands = format!(
        "addr add {address}/32 dev eth0
         addr add fd00:244:1::{last}/128 dev eth0 nodad
         link set eth0 up
         route add 10.244.1.1 dev eth0 scope link
         route add default via 10.244.1.1
         route add fd00:244:1::1 dev eth0
         route add default via fd00:244:1::1 dev eth0"
    );
    ip_batch(pod, &pod_commands);
}

pub(crate) fn settings() -> Settings {
    Settings {
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap(), "fd00:96::/108".parse().unwrap()],
        external_ranges: vec!["203.0.113.0/24".parse().unwrap()],
        ..Settings::default()
    }
}

pub(crate) fn object<K: serde::de::DeserializeOwned>(value: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value).unwrap())
}

/// Returns the Service `default/NAME` with port 80 over TCP and UDP, and with `spec` merged in.
pub(crate) fn service(name: &str, cluster_ip: &str, spec: Value) -> Value {
    let mut merged = json!({
        "clusterIP": cluster_ip,
        "clusterIPs": [cluster_ip],
        "type": "ClusterIP",
        "ports": [
            {"name": "http", "port": 80, "protocol": "TCP"},
            {"name": "udp", "port": 80, "protocol": "UDP"},
        ],
    });

    for (key, value) in spec.as_object().unwrap() {
        merged[key] = value.clone();
    }

    let status = match merged["type"].as_str() {
        Some("LoadBalancer") => json!({ "loadBalancer": { "ingress": [{ "ip": "203.0.113.7" }] } }),
        _ => json!({}),
    };
    json!({ "metadata": { "namespace": "default", "name": name }, "spec": merged, "status": status })
}

pub(crate) fn with_annotations(mut service: Value, annotations: Value) -> Value {
    service["metadata"]["annotations"] = annotations;
    service
}

/// Adds the node port 30080 for TCP and UDP.
pub(crate) fn with_node_ports(mut spec: Value) -> Value {
    spec["ports"] = json!([
        { "name": "http", "port": 80, "protocol": "TCP", "nodePort": 30080 },
        { "name": "udp", "port": 80, "protocol": "UDP", "nodePort": 30080 },
    ]);
    spec
}

fn node_of(ip: &str) -> &'static str {
    if ip == C { "n2" } else { "n1" }
}

/// The slice of a Service with these endpoints ready.
pub(crate) fn slice(service: &str, endpoints: &[&str]) -> Value {
    let v6 = endpoints.iter().any(|e| e.contains(':'));
    let endpoints: Vec<Value> = endpoints
        .iter()
        .map(|ip| json!({ "addresses": [ip], "nodeName": node_of(ip), "conditions": {} }))
        .collect();

    json!({
        "metadata": {
            "namespace": "default",
            "name": format!("{service}-{}", if v6 { 6 } else { 4 }),
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": if v6 { "IPv6" } else { "IPv4" },
        "ports": [
            {"name": "http", "port": 8080, "protocol": "TCP"},
            {"name": "udp", "port": 8080, "protocol": "UDP"},
        ],
        "endpoints": endpoints,
    })
}

/// Responds on port 8080 over TCP and UDP with a [`Response`]. A TCP connection stays open, and each byte
/// gets a response.
pub(crate) fn serve(ns: &OwnedNetNs, server: Server, address: &str) {
    serve_at(ns, server, (address.parse::<IpAddr>().unwrap(), 8080).into());
}

pub(crate) fn serve_at(ns: &OwnedNetNs, server: Server, at: SocketAddr) {
    let tcp = ns.run(|| TcpListener::bind(at).unwrap()).unwrap();
    let udp = ns.run(|| UdpSocket::bind(at).unwrap()).unwrap();

    std::thread::spawn(move || {
        for stream in tcp.incoming() {
            let Ok(mut stream) = stream else { return };
            std::thread::spawn(move || {
                let Ok(peer) = stream.peer_addr() else { return };
                let mut byte = [0];
                while matches!(stream.read(&mut byte), Ok(1)) {
                    let line = format!("{}\n", format_response(server, peer.ip()));
                    if stream.write_all(line.as_bytes()).is_err() {
                        return;
                    }
                }
            });
        }
    });

    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, peer)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(format_response(server, peer.ip()).as_bytes(), peer);
        }
    });
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Response {
    pub(crate) server: Server,
    /// The client address that the endpoint saw.
    pub(crate) peer: String,
}

impl Response {
    pub(crate) fn new(server: Server, peer: &str) -> Self {
        Self {
            server,
            peer: peer.to_string(),
        }
    }
}

/// Sends a request over a new TCP connection.
pub(crate) fn request(ns: &OwnedNetNs, to: &str) -> std::io::Result<Response> {
    let mut stream = connect(ns, to, TIMEOUT)?;
    request_on(&mut stream)
}

pub(crate) fn connect(ns: &OwnedNetNs, to: &str, timeout: Duration) -> std::io::Result<TcpStream> {
    let to: SocketAddr = to.parse().unwrap();
    ns.run(|| TcpStream::connect_timeout(&to, timeout)).unwrap()
}

pub(crate) fn request_on(stream: &mut TcpStream) -> std::io::Result<Response> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"?")?;

    let mut line = String::new();
    let mut byte = [0];
    while stream.read(&mut byte)? == 1 && byte[0] != b'\n' {
        line.push(char::from(byte[0]));
    }

    Ok(parse_response(&line))
}

/// The wire format of a [`Response`]: the server's main address, and the peer's address.
pub(crate) fn format_response(server: Server, peer: IpAddr) -> String {
    format!("{} {peer}", server.address())
}

pub(crate) fn parse_response(line: &str) -> Response {
    let (address, peer) = line.split_once(' ').unwrap_or_else(|| panic!("answer {line:?}"));
    let server = Server::ALL.into_iter().find(|server| server.address() == address);
    Response::new(server.unwrap(), peer)
}

/// A connected UDP socket, to send several requests from one source port.
pub(crate) fn connect_udp(ns: &OwnedNetNs, to: &str) -> UdpSocket {
    let to: SocketAddr = to.parse().unwrap();
    let any = if to.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    ns.run(|| {
        let socket = UdpSocket::bind(any).unwrap();
        socket.connect(to).unwrap();
        socket
    })
    .unwrap()
}

pub(crate) fn request_udp(socket: &UdpSocket, timeout: Duration) -> std::io::Result<Response> {
    let mut buffer = [0; 64];
    socket.set_read_timeout(Some(timeout))?;
    socket.send(b"?")?;
    let length = socket.recv(&mut buffer)?;
    Ok(parse_response(std::str::from_utf8(&buffer[..length]).unwrap()))
}

/// All servers that respond over many connections, sorted.
pub(crate) fn reached_endpoints(ns: &OwnedNetNs, to: &str) -> Vec<Server> {
    let servers: BTreeSet<Server> = (0..40).map(|_| request(ns, to).unwrap().server).collect();
    servers.into_iter().collect()
}
