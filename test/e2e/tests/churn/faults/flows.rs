//! The list of clients: who sends what to which address.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use super::backend::PORT;
use super::client::CLUSTER_DNS;
use super::lived_in;
use super::network::OBSERVER_ADDRESS;
use super::path::{Entry, Route, Via};
use super::topology::{Host, Topology};
use super::workload::{ALL_CLUSTER_IP, Workload, cluster_ip, load_balancer_ip, node_port, pod_name};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
    Tls,
    /// HTTP/2 over TLS.
    Http2,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pattern {
    /// A new connection for each request.
    Requests,
    /// Requests on one connection.
    KeepAlive,
    /// One long response.
    Stream,
    /// Messages in both directions on an upgraded connection.
    Echo,
    /// An `Echo` flow that exceeds the fast path's threshold.
    Busy,
}

#[derive(Debug, Clone)]
pub(crate) struct Flow {
    /// The client's network namespace.
    pub(crate) from: String,
    pub(crate) to: SocketAddr,
    /// The kind of address that `to` is.
    frontend: &'static str,
    pub(crate) transport: Transport,
    pub(crate) pattern: Pattern,
    pub(crate) route: Route,
    /// The expected record, if the client is a DNS client.
    pub(crate) record: Option<Record>,
}

/// The name that a DNS client queries, and the address that it expects.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = &self.from;
        let frontend = self.frontend;
        let to = self.to;
        write!(f, "{from} -> {frontend} {to}")?;
        if let Some(record) = &self.record {
            write!(f, " for {}", record.name)?;
        } else if !self.route.backends.is_empty() {
            write!(f, " -> pod on {}", self.route.backends.join("|"))?;
        }
        write!(f, " ({:?}, {:?})", self.transport, self.pattern)
    }
}

#[derive(Clone, Copy)]
struct Style {
    transport: Transport,
    pattern: Pattern,
}

impl Style {
    const fn new(transport: Transport, pattern: Pattern) -> Self {
        Self { transport, pattern }
    }
}

const REQUESTS: Style = Style::new(Transport::Tcp, Pattern::Requests);
const DATAGRAMS: Style = Style::new(Transport::Udp, Pattern::Requests);
const ECHO: Style = Style::new(Transport::Tcp, Pattern::Echo);
const BUSY: Style = Style::new(Transport::Tcp, Pattern::Busy);
const INGRESS: [Style; 7] = [
    REQUESTS,
    ECHO,
    Style::new(Transport::Tcp, Pattern::KeepAlive),
    Style::new(Transport::Tcp, Pattern::Stream),
    Style::new(Transport::Tls, Pattern::Requests),
    Style::new(Transport::Tls, Pattern::Echo),
    Style::new(Transport::Http2, Pattern::Stream),
];

/// Adds the flows of one client through one entry node.
struct Client<'a> {
    flows: &'a mut Vec<Flow>,
    from: &'a str,
    entry: Entry,
}

impl Client<'_> {
    fn add(&mut self, frontend: &'static str, via: Via, to: SocketAddr, backends: &[Host], styles: &[Style]) {
        self.flows
            .extend(styles.iter().map(|&Style { transport, pattern }| Flow {
                from: self.from.to_string(),
                to,
                frontend,
                transport,
                pattern,
                route: Route {
                    entry: self.entry,
                    via,
                    backends: backends.iter().map(|node| node.name).collect(),
                    is_udp: transport == Transport::Udp,
                },
                record: None,
            }));
    }

    fn add_dns(&mut self, frontend: &'static str, record: &Record, styles: &[Style]) {
        self.add(frontend, Via::Dns, CLUSTER_DNS, &[], styles);
        self.set_record(styles.len(), record);
    }

    /// Turns the last `count` flows into DNS clients.
    fn set_record(&mut self, count: usize, record: &Record) {
        for flow in self.flows.iter_mut().rev().take(count) {
            flow.record = Some(record.clone());
        }
    }

    fn add_ingress(&mut self, address: Ipv4Addr, backend: Host) {
        for style in INGRESS {
            let port = if style.transport == Transport::Tcp {
                80
            } else {
                443
            };
            self.add(
                "ingress",
                Via::Ingress,
                (address, port).into(),
                &[backend],
                &[style],
            );
        }
    }
}

fn client<'a>(flows: &'a mut Vec<Flow>, from: &'a str, entry: Entry) -> Client<'a> {
    Client { flows, from, entry }
}

fn service_address(node: Host) -> SocketAddr {
    SocketAddr::from((cluster_ip(&node), 80))
}

/// Each node sends to the next two, which covers every pair of up to five nodes. Most Services have a single
/// endpoint, so that the path of a failed connection is known.
pub(crate) fn all(topology: &Topology, workload: &Workload) -> Vec<Flow> {
    let nodes = topology.nodes();
    let service_record = Record {
        name: "all.default.svc.cluster.local".to_string(),
        address: ALL_CLUSTER_IP,
    };

    let mut flows = Vec::new();
    for (index, &node) in nodes.iter().enumerate() {
        let next = nodes[(index + 1) % nodes.len()];
        let far = nodes[(index + 2) % nodes.len()];
        let entry = Entry::Node(node.name);

        let name = pod_name(&node);
        let mut pod = client(&mut flows, &name, entry);
        let to = (workload.pod_ips[next.name], PORT).into();
        pod.add(
            "pod address",
            Via::PodAddress,
            to,
            &[next],
            &[REQUESTS, DATAGRAMS, ECHO],
        );

        pod.add(
            "ClusterIP",
            Via::Service,
            service_address(far),
            &[far],
            &[REQUESTS, DATAGRAMS, ECHO],
        );

        pod.add(
            "ClusterIP",
            Via::Service,
            (ALL_CLUSTER_IP, 80).into(),
            &nodes,
            &[REQUESTS],
        );
        pod.add_dns("DNS", &service_record, &[REQUESTS, DATAGRAMS]);

        let mut host = client(&mut flows, node.name, entry);
        host.add(
            "ClusterIP",
            Via::Service,
            service_address(next),
            &[next],
            &[REQUESTS, ECHO],
        );
        host.add(
            "ClusterIP",
            Via::Service,
            service_address(node),
            &[node],
            &[REQUESTS],
        );
        host.add_dns("DNS", &service_record, &[DATAGRAMS]);

        add_outside_clients(&mut flows, topology, workload, node, next, far);
        if workload.is_lived_in {
            add_names(&mut flows, topology, node, next);
        }
        if workload.uses_fast_path {
            let mut pod = client(&mut flows, &name, entry);
            pod.add("ClusterIP", Via::Service, service_address(next), &[next], &[BUSY]);
        }
    }

    if let Some(address) = workload.ingress_ip {
        client(&mut flows, "client", Entry::HolderOf(address)).add_ingress(address, nodes[2]);
    }
    if workload.is_lived_in {
        add_gateway_and_bgp(&mut flows, nodes[2]);
        add_api(&mut flows);
    }
    flows
}

/// Adds the clients that enter the cluster at `node`, or at the address of its Service.
fn add_outside_clients(
    flows: &mut Vec<Flow>,
    topology: &Topology,
    workload: &Workload,
    node: Host,
    next: Host,
    far: Host,
) {
    let entry = Entry::Node(node.name);
    let mut outside = client(flows, topology.client_beside(&node).name, entry);
    let to = (node.address(), node_port(&far)).into();
    outside.add("node port", Via::Service, to, &[far], &[REQUESTS, ECHO]);

    if workload.ingress_ip.is_some() {
        outside.add_ingress(node.address(), next);
    }
    if workload.is_lived_in {
        let to = (node.address(), lived_in::node_address_port(&next)).into();
        outside.add("node address", Via::Service, to, &[next], &[REQUESTS, ECHO]);
    }

    let address = load_balancer_ip(&node);
    let mut public = client(flows, "client", Entry::HolderOf(address));
    public.add(
        "LoadBalancer",
        Via::Service,
        (address, 80).into(),
        &[node],
        &[REQUESTS, ECHO],
    );
}

fn add_gateway_and_bgp(flows: &mut Vec<Flow>, backend: Host) {
    let address = lived_in::GATEWAY_ADDRESS;
    let mut public = client(flows, "client", Entry::HolderOf(address));
    let to = (address, 80).into();
    public.add("HTTPRoute", Via::Ingress, to, &[backend], &[REQUESTS, ECHO]);
    let to = (address, lived_in::GATEWAY_TCP_PORT).into();
    public.add("TCPRoute", Via::Service, to, &[backend], &[REQUESTS, ECHO]);

    let mut router = client(flows, lived_in::BGP_ROUTER, Entry::NextHop(lived_in::BGP_NODE));
    let to = (lived_in::ROUTED_ADDRESS, 80).into();
    router.add("BGP address", Via::Service, to, &[backend], &[REQUESTS, ECHO]);
}

/// Adds the clients of the names that `node` serves, and of the mDNS name of its Service.
fn add_names(flows: &mut Vec<Flow>, topology: &Topology, node: Host, next: Host) {
    let entry = Entry::Node(node.name);
    let own_entry = Record {
        name: lived_in::OWN_NAME.to_string(),
        address: OBSERVER_ADDRESS,
    };
    client(flows, &pod_name(&node), entry).add_dns("own DNS entry", &own_entry, &[DATAGRAMS]);

    // With `--node-load-balancer`, the zone's Service is on each node's address, and uses only that node.
    let mut outside = client(flows, topology.client_beside(&node).name, entry);
    let styles = [REQUESTS, DATAGRAMS];
    outside.add(
        "LAN zone",
        Via::LanZone,
        (node.address(), 53).into(),
        &[node],
        &styles,
    );

    outside.set_record(
        styles.len(),
        &Record {
            name: lived_in::zone_name(&next),
            address: load_balancer_ip(&next),
        },
    );

    let address = load_balancer_ip(&node);
    let mut public = client(flows, "client", Entry::HolderOf(address));
    public.add(
        "mDNS",
        Via::Mdns,
        lived_in::MDNS_GROUP.into(),
        &[node],
        &[DATAGRAMS],
    );
    public.set_record(
        1,
        &Record {
            name: lived_in::mdns_name(&node),
            address,
        },
    );
}

fn add_api(flows: &mut Vec<Flow>) {
    let address = lived_in::API_ADDRESS;
    let mut public = client(flows, "client", Entry::HolderOf(address));
    let style = Style::new(Transport::Tls, Pattern::Requests);
    public.add("API address", Via::Api, (address, 6443).into(), &[], &[style]);
}
