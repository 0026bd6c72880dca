//! The list of clients: who sends what to which address.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use super::backend::PORT;
use super::client::CLUSTER_DNS;
use super::lived_in;
use super::path::{Entry, Route, Via};
use super::topology::{Host, Topology};
use super::workload::{ALL_CLUSTER_IP, Workload, cluster_ip, load_balancer_ip, node_port, pod_name};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
    Tls,
    /// Over TLS.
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
}

#[derive(Debug, Clone)]
pub(crate) struct Flow {
    /// The client's network namespace.
    pub(crate) from: String,
    pub(crate) to: SocketAddr,
    /// What `to` is.
    frontend: &'static str,
    pub(crate) transport: Transport,
    pub(crate) pattern: Pattern,
    pub(crate) route: Route,
    /// For a DNS client: the name that it queries, and the expected address.
    pub(crate) record: Option<Record>,
}

pub(crate) type Record = (&'static str, Ipv4Addr);
const SERVICE_RECORD: Record = ("all.default.svc.cluster.local", ALL_CLUSTER_IP);

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, frontend, to) = (&self.from, self.frontend, self.to);
        write!(f, "{from} -> {frontend} {to}")?;
        if !self.route.backends.is_empty() {
            write!(f, " -> pod on {}", self.route.backends.join("|"))?;
        }
        write!(f, " ({:?}, {:?})", self.transport, self.pattern)
    }
}

type Style = (Transport, Pattern);
const REQUESTS: Style = (Transport::Tcp, Pattern::Requests);
const DATAGRAMS: Style = (Transport::Udp, Pattern::Requests);
const ECHO: Style = (Transport::Tcp, Pattern::Echo);
const INGRESS: [Style; 7] = [
    REQUESTS,
    ECHO,
    (Transport::Tcp, Pattern::KeepAlive),
    (Transport::Tcp, Pattern::Stream),
    (Transport::Tls, Pattern::Requests),
    (Transport::Tls, Pattern::Echo),
    (Transport::Http2, Pattern::Stream),
];

/// Adds the flows of one client through one entry node.
struct Client<'a> {
    flows: &'a mut Vec<Flow>,
    from: &'a str,
    entry: Entry,
}

impl Client<'_> {
    fn add(&mut self, frontend: &'static str, via: Via, to: SocketAddr, backends: &[Host], styles: &[Style]) {
        self.flows.extend(styles.iter().map(|&(transport, pattern)| Flow {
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

    fn add_dns(&mut self, frontend: &'static str, record: Record, styles: &[Style]) {
        let first = self.flows.len();
        self.add(frontend, Via::Dns, CLUSTER_DNS, &[], styles);
        for flow in &mut self.flows[first..] {
            flow.record = Some(record);
        }
    }

    fn add_ingress(&mut self, address: Ipv4Addr, backend: Host) {
        for style in INGRESS {
            let port = if style.0 == Transport::Tcp { 80 } else { 443 };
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

/// Each node sends to the next two, which covers every pair of up to five nodes. Most Services have a single
/// endpoint, so that the path of a failed connection is known.
pub(crate) fn all(topology: &Topology, workload: &Workload) -> Vec<Flow> {
    let nodes = topology.nodes();
    let mut flows = Vec::new();
    for (index, &node) in nodes.iter().enumerate() {
        let [next, far] = [1, 2].map(|step| nodes[(index + step) % nodes.len()]);
        let here = Entry::Node(node.name);
        let service = |node: Host| SocketAddr::from((cluster_ip(&node), 80));

        let name = pod_name(&node);
        let mut pod = client(&mut flows, &name, here);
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
            service(far),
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
        pod.add_dns("DNS", SERVICE_RECORD, &[REQUESTS, DATAGRAMS]);
        if workload.is_lived_in {
            pod.add_dns("own DNS entry", lived_in::OWN_RECORD, &[DATAGRAMS]);
        }

        let mut host = client(&mut flows, node.name, here);
        host.add(
            "ClusterIP",
            Via::Service,
            service(next),
            &[next],
            &[REQUESTS, ECHO],
        );
        host.add("ClusterIP", Via::Service, service(node), &[node], &[REQUESTS]);
        host.add_dns("DNS", SERVICE_RECORD, &[DATAGRAMS]);

        add_outside_clients(&mut flows, topology, workload, [node, next, far]);
    }

    if let Some(address) = workload.ingress_ip {
        client(&mut flows, "client", Entry::HolderOf(address)).add_ingress(address, nodes[2]);
    }
    if workload.is_lived_in {
        add_gateway_and_bgp(&mut flows, nodes[2]);
    }
    flows
}

/// Adds the clients that enter the cluster at `node`, or at the address of its Service.
fn add_outside_clients(
    flows: &mut Vec<Flow>,
    topology: &Topology,
    workload: &Workload,
    [node, next, far]: [Host; 3],
) {
    let here = Entry::Node(node.name);
    let mut outside = client(flows, topology.client_beside(&node).name, here);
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

    let mut router = client(flows, "client", Entry::Node(lived_in::BGP_NODE));
    let to = (lived_in::ROUTED_ADDRESS, 80).into();
    router.add("BGP address", Via::Service, to, &[backend], &[REQUESTS, ECHO]);
}
