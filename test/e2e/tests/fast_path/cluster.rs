//! A lab with the fast path: the pods `visitor` and `near` on n1, and `far` on n2. `near` and `far` are echo
//! servers, each with a Service of the same name.

use std::net::{IpAddr, SocketAddr};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use socket2::Type;
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::fast_path::traffic::{self, Client, PORT};

/// The Services' port, which differs from the pods'.
pub(crate) const SERVICE_PORT: u16 = 70;
pub(crate) const NODES: [&str; 2] = ["n1", "n2"];
/// The round trips of one sample.
const TRIPS: u64 = 100;

pub(crate) struct Cluster {
    pub(crate) lab: Lab,
}

/// Whether the kernel attaches programs without a qdisc, as from Linux 6.6 on.
pub(crate) fn has_tcx() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version = release.split('.').map_while(|number| number.parse::<u32>().ok());
    version.ge([6, 6])
}

/// A shell loop that runs a command with each pod's `$link` on a node.
pub(crate) fn for_pod_links(command: &str) -> String {
    let links = "ip -o link show master svcnet0 | cut -d ' ' -f 2 | cut -d @ -f 1";
    format!("for link in $({links}); do {command}; done")
}

/// Restarts a node's processes with further arguments of `svcnet lab node start`.
pub(crate) fn restart(lab: &Lab, node: &str, args: &[&str]) {
    lab.lab(&["node", "stop"], &[node, "--keep-pods"]).text();
    lab.lab(&["node", "start"], &[&[node], args].concat()).text();
}

impl Cluster {
    pub(crate) fn up(args: &[&str]) -> Self {
        Self::up_with(args, |_| {})
    }

    /// `prepare` runs before the pods start.
    pub(crate) fn up_with(args: &[&str], prepare: impl FnOnce(&Lab)) -> Self {
        Self::start("--agent-arg=--fast-path", args, prepare)
    }

    pub(crate) fn without_fast_path(args: &[&str]) -> Self {
        Self::start("--agent-arg=--fast-path=false", args, |_| {})
    }

    fn start(fast_path: &str, args: &[&str], prepare: impl FnOnce(&Lab)) -> Self {
        // Emulated machines do not reach the default threshold.
        let base_args = ["--nodes=2", fast_path, "--agent-arg=--fast-path-threshold=4"];
        let lab = Lab::up(&[&base_args, args].concat());
        prepare(&lab);
        for (pod, node) in [("visitor", "n1"), ("near", "n1"), ("far", "n2")] {
            lab.pod_with(pod, node, &format!("app={pod}"), &[]);
        }

        let cluster = Self { lab };
        if !has_tcx() {
            // Otherwise the agents add them during a test, which can drop a datagram.
            let add = for_pod_links("tc qdisc replace dev $link clsact");
            for node in NODES {
                cluster.shell(node, &add);
            }
        }

        let services = ["near", "far"].map(|name| {
            traffic::serve(&cluster.netns(name));
            let ports = ["TCP", "UDP"].map(|protocol| {
                json!({
                    "name": protocol.to_lowercase(),
                    "protocol": protocol,
                    "port": SERVICE_PORT,
                    "targetPort": PORT,
                })
            });
            let spec = json!({
                "selector": {"app": name},
                "ports": ports,
                "ipFamilyPolicy": "PreferDualStack",
            });
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
        });
        cluster
            .lab
            .apply(&json!({"apiVersion": "v1", "kind": "List", "items": services}).to_string());
        cluster
    }

    pub(crate) fn netns(&self, member: &str) -> NetNs {
        NetNs::open(&self.lab.namespace(member)).unwrap()
    }

    /// The addresses of a pod's echo server, IPv4 first.
    pub(crate) fn pod(&self, name: &str) -> Vec<SocketAddr> {
        self.addresses(&format!("pod/{name}"), "{.status.podIPs[*].ip}", PORT)
    }

    pub(crate) fn service(&self, name: &str) -> Vec<SocketAddr> {
        self.addresses(&format!("svc/{name}"), "{.spec.clusterIPs[*]}", SERVICE_PORT)
    }

    pub(crate) fn addresses(&self, object: &str, path: &str, port: u16) -> Vec<SocketAddr> {
        let text = until("the object has addresses", || self.lab.value(object, path));
        let addresses = text.split(' ').map(|ip| ip.parse::<IpAddr>().unwrap());
        addresses.map(|ip| (ip, port).into()).collect()
    }

    /// Connects from `visitor`.
    #[track_caller]
    pub(crate) fn connect(&self, kind: Type, to: SocketAddr) -> Client {
        let visitor = self.netns("visitor");
        until(&format!("{to} responds"), || {
            Client::try_connect(&visitor, kind, to)
        })
    }

    #[track_caller]
    pub(crate) fn connect_cached(&self, kind: Type, to: SocketAddr) -> Client {
        let client = self.connect(kind, to);
        self.wait_until_cached(&client);
        client
    }

    #[track_caller]
    pub(crate) fn wait_until_cached(&self, client: &Client) {
        wait_until(&format!("{client:?} is cached"), || self.is_cached(client));
    }

    /// Whether both directions are cached on both nodes.
    #[track_caller]
    pub(crate) fn is_cached(&self, client: &Client) -> bool {
        self.passes_per_trip(client) == [0, 0]
    }

    /// How often the packets of a round trip pass each node's bridge, rounded: twice without the cache, or
    /// four times between pods of one node.
    #[track_caller]
    pub(crate) fn passes_per_trip(&self, client: &Client) -> [u64; 2] {
        let passes = self.count_bridge_packets(|| {
            for _ in 0..TRIPS {
                client.echo(b"ping");
            }
        });
        passes.map(|passes| (passes + TRIPS / 2) / TRIPS)
    }

    /// The packets that pass each node's bridge during some work.
    pub(crate) fn count_bridge_packets(&self, work: impl FnOnce()) -> [u64; 2] {
        let before = NODES.map(|node| self.packets(node, "svcnet0"));
        work();
        [0, 1].map(|node| self.packets(NODES[node], "svcnet0") - before[node])
    }

    /// The packets that a node has routed by the normal path.
    pub(crate) fn routed_packets(&self, node: &str) -> u64 {
        let snmp = self.read(node, "/proc/thread-self/net/snmp");
        let mut lines = snmp.lines().map(str::split_whitespace);
        let mut counters = lines.next().unwrap().zip(lines.next().unwrap());
        let (_, ipv4) = counters.find(|(name, _)| *name == "ForwDatagrams").unwrap();

        let snmp6 = self.read(node, "/proc/thread-self/net/snmp6");
        let ipv6 = snmp6
            .lines()
            .find_map(|line| line.strip_prefix("Ip6OutForwDatagrams"))
            .unwrap();
        ipv4.parse::<u64>().unwrap() + ipv6.trim().parse::<u64>().unwrap()
    }

    /// Whether no node routes the packets of a connection. An entry node does that without its bridge.
    #[track_caller]
    pub(crate) fn bypasses_routing(&self, client: &Client) -> bool {
        let before = self.routed_packets("n1") + self.routed_packets("n2");
        for _ in 0..TRIPS {
            client.echo(b"ping");
        }
        self.routed_packets("n1") + self.routed_packets("n2") - before < TRIPS / 2
    }

    /// The packets that a link has received and sent.
    pub(crate) fn packets(&self, member: &str, link: &str) -> u64 {
        let links = self.read(member, "/proc/thread-self/net/dev");
        let (_, counters) = links.split_once(&format!("{link}:")).unwrap();
        let counters: Vec<u64> = counters
            .split_whitespace()
            .map_while(|word| word.parse().ok())
            .collect();
        let received = counters[1];
        let sent = counters[9];
        received + sent
    }

    pub(crate) fn read(&self, member: &str, path: &str) -> String {
        self.netns(member)
            .run(|| std::fs::read_to_string(path))
            .unwrap()
            .unwrap()
    }

    #[track_caller]
    pub(crate) fn shell(&self, member: &str, line: &str) -> String {
        self.lab.exec(member, &["sh", "-ec", line]).text().to_string()
    }

    /// A page of an agent's operations port.
    pub(crate) fn ops(&self, node: &str, path: &str) -> String {
        self.lab.curl(node, &format!("http://127.0.0.1:10249{path}")).out
    }

    /// Waits until both nodes encapsulate packets themselves.
    pub(crate) fn wait_for_self_test(&self) {
        for node in NODES {
            wait_until("the self-test has passed", || {
                self.ops(node, "/status").contains("tested with")
            });
        }
    }

    pub(crate) fn signal_agents(&self, signal: Signal) {
        let state = self.lab.state();
        let members = state["members"].as_array().unwrap().iter();
        for node in members.filter(|member| NODES.iter().any(|node| member["name"] == *node)) {
            // `pids` includes the supervisors of pods, which come first once PIDs have wrapped around.
            let pid = node["pid"].as_i64().unwrap();
            kill(Pid::from_raw(pid.try_into().unwrap()), signal).unwrap();
        }
    }
}
