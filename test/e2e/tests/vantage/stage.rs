//! The cluster in which the tables are checked.
//!
//! ```text
//! client ---+--- n1: pod far
//!           +--- n2: pods web2 (app=web) and near
//!           +--- n3: pod web3 (app=web)
//! ```
//! The client chooses the node through which it reaches Service addresses: its routes depend on the socket's
//! firewall mark.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use k8s_openapi::api::core::v1 as core_v1;
use svcnet_api::types::PodCidr;
use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;

use crate::vantage::probe::Destination;

/// The nodes; the client's packets with the mark `i + 1` go through the i-th node.
pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The external IPs that a test's Services may use, one per family. They are on the segment, so that nodes
/// have a route.
pub(crate) const EXTERNAL_IPS: [&str; 2] = ["172.30.0.230", "fd00:172:30::230"];
const LOOPBACK: &[IpAddr] = &[IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

const POOL: &str = r#"
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.0.200-172.30.0.220, "fd00:172:30::200-fd00:172:30::220"]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the suffix for the names of objects.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::V4 => "v4",
            Self::V6 => "v6",
        }
    }

    /// The address of this family among `addresses`.
    pub(crate) fn pick(self, addresses: &[IpAddr]) -> Option<IpAddr> {
        addresses
            .iter()
            .copied()
            .find(|address| Self::of(*address) == self)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Nftables,
    Ipvs,
    Userspace,
}

impl Mode {
    const ALL: [Self; 3] = [Self::Nftables, Self::Ipvs, Self::Userspace];

    /// The value of `--proxy-mode`.
    fn name(self) -> &'static str {
        match self {
            Self::Nftables => "nftables",
            Self::Ipvs => "ipvs",
            Self::Userspace => "userspace",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.name() == name)
    }
}

/// A dual-stack lab with the pods above.
pub(crate) struct Fixture {
    pub(crate) lab: Lab,
    pub(crate) mode: Mode,
    /// Source addresses by which others see a member: a pod's and the client's own, and all of a node's.
    addresses: BTreeMap<String, Vec<IpAddr>>,
}

/// A Service's addresses and ports.
pub(crate) struct Service {
    pub(crate) port: u16,
    pub(crate) node_port: Option<u16>,
    pub(crate) cluster_ips: Vec<IpAddr>,
    pub(crate) load_balancer_ips: Vec<IpAddr>,
    pub(crate) external_ips: Vec<IpAddr>,
}

impl Service {
    /// `None` while a LoadBalancer lacks an address.
    fn from_object(object: core_v1::Service) -> Option<Self> {
        let spec = object.spec?;
        let port = spec.ports?.into_iter().next()?;

        let load_balancer_ips: Vec<IpAddr> = object
            .status
            .and_then(|status| status.load_balancer?.ingress)
            .unwrap_or_default()
            .into_iter()
            .map(|ingress| ingress.ip.unwrap().parse().unwrap())
            .collect();
        if spec.type_.as_deref() == Some("LoadBalancer") && load_balancer_ips.len() != 2 {
            return None;
        }

        Some(Self {
            port: u16::try_from(port.port).unwrap(),
            node_port: port.node_port.map(|port| u16::try_from(port).unwrap()),
            cluster_ips: parse_ips(spec.cluster_ips),
            load_balancer_ips,
            external_ips: parse_ips(spec.external_ips),
        })
    }
}

fn parse_ips(texts: Option<Vec<String>>) -> Vec<IpAddr> {
    texts.iter().flatten().map(|ip| ip.parse().unwrap()).collect()
}

impl Fixture {
    /// Brings the lab up in the proxy mode from the environment; `args` are additional arguments to `lab up`.
    pub(crate) fn up(args: &[&str]) -> Self {
        let mode = match svcnet_e2e::proxy_mode() {
            Some(name) => Mode::named(&name).unwrap(),
            None => Mode::Nftables,
        };
        Self::up_with_proxy_mode(mode, args)
    }

    pub(crate) fn up_with_proxy_mode(mode: Mode, args: &[&str]) -> Self {
        let lab = Lab::up_with_proxy_mode(mode.name(), &[&["--dual-stack"], args].concat());

        for (pod, node) in [("web2", "n2"), ("web3", "n3")] {
            let ports = ["--container-port", "80", "--container-port", "80/udp"];
            lab.pod_with(pod, node, "app=web", &ports);
        }
        lab.pod_with("near", "n2", "app=visitor", &[]);
        lab.pod_with("far", "n1", "app=visitor", &[]);
        lab.apply(POOL);

        let mut fixture = Self {
            lab,
            mode,
            addresses: BTreeMap::new(),
        };
        for pod in ["web2", "web3", "near", "far"] {
            fixture.record_pod_addresses(pod);
        }

        for (index, node) in NODES.into_iter().enumerate() {
            let addresses = fixture.node_addresses(node, index + 11);
            fixture.addresses.insert(node.to_string(), addresses);
            fixture.route_by_mark(index);
        }

        let client = ["172.30.0.100", "fd00:172:30::100"].map(|text| text.parse().unwrap());
        fixture.addresses.insert("client".to_string(), client.to_vec());
        fixture
    }

    /// Records the addresses of a pod that was started later.
    pub(crate) fn record_pod_addresses(&mut self, pod: &str) {
        let addresses = until(&format!("{pod} has addresses of both families"), || {
            let text = self.lab.value(&format!("pod/{pod}"), "{.status.podIPs[*].ip}")?;
            let addresses: Vec<IpAddr> = text.split(' ').map(|ip| ip.parse().unwrap()).collect();
            (addresses.len() == 2).then_some(addresses)
        });
        self.addresses.insert(pod.to_string(), addresses);
    }

    /// A node's addresses: on the segment, of the overlay and the pod bridge (the first two of its pod
    /// network), and of its relays.
    fn node_addresses(&self, node: &str, host: usize) -> Vec<IpAddr> {
        let segment = [format!("172.30.0.{host}"), format!("fd00:172:30::{host}")];
        let mut addresses: Vec<IpAddr> = segment.iter().map(|text| text.parse().unwrap()).collect();

        let cidrs = self
            .lab
            .value(&format!("node/{node}"), "{.spec.podCIDRs[*]}")
            .unwrap();
        for cidr in cidrs.split(' ') {
            let (network, _) = cidr.split_once('/').unwrap();
            let network: IpAddr = network.parse().unwrap();
            let gateway: IpAddr = match network {
                IpAddr::V4(network) => IpAddr::V4((network.to_bits() + 1).into()),
                IpAddr::V6(network) => IpAddr::V6((network.to_bits() + 1).into()),
            };

            let relay = cidr.parse::<PodCidr>().unwrap().relay();
            addresses.extend([network, gateway]);
            if let Some(relay) = relay {
                addresses.push(relay);
            }
        }

        addresses
    }

    /// Routes the client's marked packets to Service addresses through the i-th node.
    fn route_by_mark(&self, index: usize) {
        let mark = index + 1;
        let host = index + 11;
        let table = 100 + mark;

        let mut script = String::new();
        for (family, via, ranges) in [
            (
                "-4",
                format!("172.30.0.{host}"),
                [
                    "10.96.0.0/12",
                    "172.30.0.200/29",
                    "172.30.0.208/28",
                    "172.30.0.224/28",
                ],
            ),
            (
                "-6",
                format!("fd00:172:30::{host}"),
                [
                    "fd00:10:96::/112",
                    "fd00:172:30::200/124",
                    "fd00:172:30::210/124",
                    "fd00:172:30::230/124",
                ],
            ),
        ] {
            script += &format!("ip {family} rule add fwmark {mark} lookup {table}\n");
            for range in ranges {
                script += &format!("ip {family} route add {range} via {via} table {table}\n");
            }
        }

        let ran = self.lab.exec("client", &["sh", "-ec", &script]);
        assert!(ran.ok, "{ran:?}");
    }

    /// The source addresses by which others see a member.
    #[track_caller]
    pub(crate) fn addresses(&self, member: &str) -> &[IpAddr] {
        self.addresses
            .get(member)
            .unwrap_or_else(|| panic!("no member is called {member:?}"))
    }

    /// The source addresses that a pod may see for a member whose address must be kept. Userspace mode falls
    /// short only here: its relays always connect from their node's address.
    pub(crate) fn preserved_sources(&self, member: &str) -> Vec<IpAddr> {
        match self.mode {
            Mode::Nftables | Mode::Ipvs => self.addresses(member).to_vec(),
            Mode::Userspace => NODES
                .iter()
                .flat_map(|node| self.addresses(node))
                .copied()
                .collect(),
        }
    }

    pub(crate) fn netns(&self, member: &str) -> NetNs {
        NetNs::open(&self.lab.namespace(member)).unwrap()
    }

    /// Reads a Service once it has all the addresses it should get.
    pub(crate) fn service(&self, name: &str) -> Service {
        until(&format!("{name} has all its addresses"), || {
            let output = self.lab.kubectl(&["get", "service", name, "-o", "json"]);
            Service::from_object(serde_json::from_str(output.text()).unwrap())
        })
    }

    /// Resolves a table's target, such as `vip`, `vip:81`, `n1`, `lo`, `lb@n2`, `ext:81@n1`, to an address
    /// and the firewall mark that routes there.
    pub(crate) fn target(&self, service: &Service, family: Family, text: &str) -> Destination {
        let (at, via) = match text.split_once('@') {
            Some((at, via)) => (at, Some(via)),
            None => (text, None),
        };
        let (name, port) = match at.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().unwrap())),
            None => (at, None),
        };

        let mark = via.map_or(0, |node| NODES.iter().position(|n| *n == node).unwrap() + 1);

        let (addresses, default_port) = match name {
            "vip" => (service.cluster_ips.as_slice(), Some(service.port)),
            "lb" => (service.load_balancer_ips.as_slice(), Some(service.port)),
            "ext" => (service.external_ips.as_slice(), Some(service.port)),
            "lo" => (LOOPBACK, service.node_port),
            node => (self.addresses(node), service.node_port),
        };
        let address = family
            .pick(addresses)
            .unwrap_or_else(|| panic!("no {family:?} {name}"));
        let port = port
            .or(default_port)
            .unwrap_or_else(|| panic!("{text}: which port?"));

        Destination {
            address: SocketAddr::new(address, port),
            mark: u32::try_from(mark).unwrap(),
        }
    }
}
