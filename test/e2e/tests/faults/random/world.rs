//! The healthy, lived-in lab that each case starts from.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde_json::{Value, json};
use svcnet_e2e::lived_in::Variant;
use svcnet_e2e::{CommandOutput, Lab, binary, until};

use super::tls::Authority;

/// A node, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Node(pub(super) u8);

pub(super) const NODES: [Node; 3] = [Node(1), Node(2), Node(3)];
pub(super) const CLIENT: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 100);
pub(super) const HOST_PORT: u16 = 8081;
pub(super) const GATEWAY_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 239);
/// The fixture's `--api-address`, which the first node holds.
pub(super) const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 10);
/// The address of the Service `lan-dns`, in the fixture's pool.
pub(super) const ZONE_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 166);
/// The Secret of the Gateway's HTTPS listener, and the name in its certificate.
pub(super) const GATEWAY_SECRET: &str = "shops";
pub(super) const GATEWAY_HOSTS: &str = "*.gateway.test";
/// The pool of the Services and of the Gateway, and its advertisement.
pub(super) const OWN_POOL: &str = "lan";
/// The fixture's pool, which has the address of the ingress, and its advertisements.
pub(super) const FIXTURE_POOL: &str = "lived-in";

impl Node {
    pub(super) fn name(self) -> String {
        format!("n{}", self.0)
    }

    pub(super) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(172, 30, 0, 10 + self.0)
    }

    /// An address that its Node does not list.
    pub(super) fn second_address(self) -> Ipv4Addr {
        Ipv4Addr::new(172, 30, 0, 20 + self.0)
    }

    /// The pod that its Service selects, which is also a client.
    pub(super) fn pod(self) -> String {
        format!("web-n{}", self.0)
    }

    pub(super) fn host_port_pod(self) -> String {
        format!("port-n{}", self.0)
    }
}

/// How a client on the LAN resolves a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lan {
    Mdns,
    Zone,
}

impl Lan {
    fn domain(self) -> &'static str {
        match self {
            Self::Mdns => "local",
            Self::Zone => "lab.home.arpa",
        }
    }
}

/// One of the Ingresses of a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Site {
    Plain,
    /// The Ingress has a hostname that is published by mDNS or in the LAN zone.
    Published(Lan),
    /// The Ingress has a certificate from an administrator.
    Secure,
    /// The Ingress has a certificate from the ACME CA.
    Issued,
}

impl Site {
    const ALL: [Self; 5] = [
        Self::Plain,
        Self::Published(Lan::Mdns),
        Self::Published(Lan::Zone),
        Self::Secure,
        Self::Issued,
    ];

    pub(super) fn has_tls(self) -> bool {
        matches!(self, Self::Secure | Self::Issued)
    }
}

/// A LoadBalancer Service and its other frontends, for the pod of one node or of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Service {
    pub(super) node: Option<Node>,
}

impl Service {
    fn number(self) -> u8 {
        self.node.map_or(9, |Node(number)| number)
    }

    pub(super) fn name(self) -> String {
        format!("shop{}", self.number())
    }

    /// The name of an Ingress, and of its Secret.
    pub(super) fn site_name(self, site: Site) -> String {
        let prefix = match site {
            Site::Plain => "shop",
            Site::Published(Lan::Mdns) => "mdns",
            Site::Published(Lan::Zone) => "zone",
            Site::Secure => "secure",
            Site::Issued => "issued",
        };
        format!("{prefix}{}", self.number())
    }

    pub(super) fn host(self, site: Site) -> String {
        let domain = match site {
            Site::Published(lan) => lan.domain(),
            _ => "test",
        };
        format!("{}.{domain}", self.site_name(site))
    }

    /// A name in the Service's annotation.
    pub(super) fn lan_name(self, lan: Lan) -> String {
        format!("{}.{}", self.name(), lan.domain())
    }

    /// A name that a `hosts` entry in `coredns-custom` gives to the ClusterIP.
    pub(super) fn record(self) -> String {
        format!("{}.record.test", self.name())
    }

    pub(super) fn hosts_entry(self, address: Ipv4Addr) -> String {
        format!("hosts {{\n{address} {}\nfallthrough\n}}", self.record())
    }

    pub(super) fn gateway_host(self) -> String {
        format!("{}.gateway.test", self.name())
    }

    /// A name that an entry in `coredns-custom` rewrites to the Service's.
    pub(super) fn alias(self) -> String {
        format!("{}.alias.test", self.name())
    }

    /// An address in the fixture's pool for BGP.
    pub(super) fn routed_ip(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 46, 0, self.number())
    }

    pub(super) fn node_address_port(self) -> u16 {
        8100 + u16::from(self.number())
    }

    pub(super) fn cluster_ip(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 96, 0, 100 + self.number())
    }

    pub(super) fn external_ip(self) -> Ipv4Addr {
        Ipv4Addr::new(172, 30, 0, 240 + self.number())
    }

    pub(super) fn node_port(self) -> u16 {
        30010 + u16::from(self.number())
    }

    fn all() -> impl Iterator<Item = Self> {
        NODES
            .map(Some)
            .into_iter()
            .chain([None])
            .map(|node| Self { node })
    }

    fn selector(self) -> Value {
        match self.node {
            Some(node) => json!({"pod": node.pod()}),
            None => json!({"app": "web"}),
        }
    }

    /// A second Service for the same pods, whose address the nodes advertise with BGP.
    pub(super) fn routed_manifest(self) -> Value {
        let mut manifest = self.sibling("routed", 80);
        manifest["spec"]["loadBalancerIP"] = json!(self.routed_ip());
        manifest
    }

    /// A second Service for the same pods, on the addresses of the nodes.
    pub(super) fn node_address_manifest(self) -> Value {
        let mut manifest = self.sibling("door", self.node_address_port());
        manifest["spec"]["loadBalancerClass"] = json!("svcnet.io/node");
        manifest
    }

    fn sibling(self, prefix: &str, port: u16) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": format!("{prefix}{}", self.number())},
            "spec": {
                "type": "LoadBalancer",
                "selector": self.selector(),
                "allocateLoadBalancerNodePorts": false,
                "externalTrafficPolicy": "Cluster",
                "internalTrafficPolicy": "Cluster",
                "ports": [{"port": port, "targetPort": 80}],
            },
        })
    }

    pub(super) fn route(self) -> Value {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "HTTPRoute",
            "metadata": {"name": self.name()},
            "spec": {
                "parentRefs": [{"name": "shops"}],
                "hostnames": [self.gateway_host()],
                "rules": [{"backendRefs": [{"name": self.name(), "port": 80}]}],
            },
        })
    }

    pub(super) fn manifest(self) -> Value {
        let names = [Lan::Mdns, Lan::Zone].map(|lan| self.lan_name(lan)).join(",");
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": self.name(), "annotations": {"svcnet.io/hostname": names}},
            "spec": {
                "type": "LoadBalancer",
                "selector": self.selector(),
                "clusterIP": self.cluster_ip(),
                "loadBalancerIP": self.external_ip(),
                "externalTrafficPolicy": "Cluster",
                "internalTrafficPolicy": "Cluster",
                "ports": [{"port": 80, "targetPort": 80, "nodePort": self.node_port()}],
            },
        })
    }

    pub(super) fn ingress(self, site: Site) -> Value {
        let backend = json!({"service": {"name": self.name(), "port": {"number": 80}}});
        let mut ingress = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "Ingress",
            "metadata": {"name": self.site_name(site)},
            "spec": {
                "ingressClassName": "nginx",
                "rules": [{
                    "host": self.host(site),
                    "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]},
                }],
            },
        });

        if site.has_tls() {
            ingress["spec"]["tls"] =
                json!([{"hosts": [self.host(site)], "secretName": self.site_name(site)}]);
        }
        if site == Site::Issued {
            ingress["metadata"]["annotations"] = json!({"kubernetes.io/tls-acme": "true"});
        }

        ingress
    }
}

pub(super) struct Fixture {
    pub(super) lab: Lab,
    pub(super) pod_ips: BTreeMap<String, Ipv4Addr>,
    /// The address that the Ingresses publish.
    pub(super) ingress_ip: Ipv4Addr,
    pub(super) authority: Authority,
    pub(super) tls: Arc<rustls::ClientConfig>,
}

/// The result of a command with `-o json`.
pub(super) struct JsonOutput {
    pub(super) ran: CommandOutput,
    pub(super) json: Value,
}

impl Fixture {
    pub(super) fn start() -> Self {
        let lab = Lab::lived_in(Variant::Ingress, &[]);
        let authority = Authority::new();
        let mut objects = vec![
            authority.secret(GATEWAY_SECRET, GATEWAY_HOSTS).to_string(),
            pool().to_string(),
            advertisement("L2Advertisement", OWN_POOL, OWN_POOL).to_string(),
            gateway().to_string(),
            dns_entries().to_string(),
        ];

        for service in Service::all() {
            let manifests = [
                service.manifest(),
                service.routed_manifest(),
                service.node_address_manifest(),
                service.route(),
                authority.secret(&service.site_name(Site::Secure), &service.host(Site::Secure)),
            ];
            objects.extend(manifests.iter().map(Value::to_string));
            objects.extend(Site::ALL.map(|site| service.ingress(site).to_string()));
        }

        for node in NODES {
            let pod_label = format!("--label=pod={}", node.pod());
            lab.pod_with(
                &node.pod(),
                &node.name(),
                "app=web",
                &[&pod_label, "--container-port=80"],
            );
            objects.push(host_port_pod(node).to_string());
            crate::faults::shell(
                &lab,
                &node.name(),
                &format!("ip address add {}/32 dev eth0", node.second_address()),
            );
        }

        // With a separator first, kubectl does not take a document for the start of a JSON stream.
        lab.apply(&format!("---\n{}", objects.join("\n---\n")));
        let request = format!("metallb.io/loadBalancerIPs={ZONE_ADDRESS}");
        lab.kubectl(&["annotate", "--namespace=kube-system", "service/lan-dns", &request])
            .text();

        let pods = NODES
            .into_iter()
            .flat_map(|node| [node.pod(), node.host_port_pod()]);
        let pod_ips = pods
            .map(|pod| (pod.clone(), lab.pod_ip(&pod).parse().unwrap()))
            .collect();

        let ingress_ip = until("the Ingresses have an address from the pool", || {
            let address: Ipv4Addr = lab
                .value("ingress/shop1", "{.status.loadBalancer.ingress[0].ip}")?
                .parse()
                .ok()?;
            (address.octets()[3] >= 160).then_some(address)
        });

        Self {
            tls: authority.client(&lab),
            authority,
            lab,
            pod_ips,
            ingress_ip,
        }
    }

    /// Runs a command on the server's node, whose connection to the API no fault affects.
    pub(super) fn svcnet(&self, arguments: &[&str]) -> JsonOutput {
        let binary = binary().to_string_lossy().into_owned();
        let ran = self
            .lab
            .exec("n1", &[&[binary.as_str()], arguments, &["-o", "json"]].concat());
        let json = serde_json::from_str(&ran.out).unwrap_or_else(|_| panic!("{arguments:?}: {ran:?}"));
        JsonOutput { ran, json }
    }
}

fn pool() -> Value {
    json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": {"name": OWN_POOL, "namespace": "metallb-system"},
        "spec": {"addresses": ["172.30.0.230-172.30.0.250"]},
    })
}

pub(super) fn advertisement(kind: &str, name: &str, pool: &str) -> Value {
    json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "metallb-system"},
        "spec": {"ipAddressPools": [pool]},
    })
}

fn gateway() -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "Gateway",
        "metadata": {"name": "shops"},
        "spec": {
            "gatewayClassName": "svcnet",
            "addresses": [{"value": GATEWAY_ADDRESS}],
            "listeners": [
                {"name": "http", "port": 80, "protocol": "HTTP"},
                {
                    "name": "https",
                    "port": 443,
                    "protocol": "HTTPS",
                    "hostname": GATEWAY_HOSTS,
                    "tls": {"certificateRefs": [{"name": GATEWAY_SECRET}]},
                },
            ],
        },
    })
}

/// One key for each Service's alias and record. Applying it keeps the fixture's entries.
pub(super) fn dns_entries() -> Value {
    let mut map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
    });
    for service in Service::all() {
        let name = service.name();
        let entry = format!(
            "rewrite name {} {name}.default.svc.cluster.local\n{}",
            service.alias(),
            service.hosts_entry(service.cluster_ip())
        );
        map["data"][format!("{name}.override")] = json!(entry);
    }
    map
}

fn host_port_pod(node: Node) -> Value {
    let name = node.host_port_pod();
    let ports = json!([{"containerPort": 80, "hostPort": HOST_PORT}]);
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"pod": name}},
        "spec": {"nodeName": node.name(), "containers": [{"name": "web", "image": "nginx", "ports": ports}]},
    })
}
