//! Restricts VPN clients to pods and the ports of Services.
//!
//! Address ranges are not enough for that. The cluster DNS address, and in IPVS and userspace mode
//! every ClusterIP, is local to the relay, so a wildcard socket accepts connections there. Each pod CIDR also
//! contains addresses of its node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use svcnet_model::read::service;
use svcnet_model::types::Protocol;
use svcnet_model::wellknown::VPN_NAME;
use svcnet_netlink::nft::{
    Batch, Chain, ChainKind, Concat, DataType, Element, Family, Field, Hook, Rule, Ruleset, Set,
};

use super::desired::clients;
use super::view::Cluster;
use crate::desired::vxlan_address;

const SERVICE_PORTS: &str = "service-ports";
const NODES: &str = "nodes";
const CLIENTS: &str = "vpn-clients";
const DNS_PORT: u16 = 53;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frontend {
    address: SocketAddr,
    protocol: Protocol,
}

/// The elements of the sets, for both families. They are empty on a node without VPN clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct VpnAccess {
    service_ports: BTreeSet<Frontend>,
    /// The addresses in the pod network that belong to other nodes.
    nodes: BTreeSet<IpAddr>,
    /// The VPN clients of all relays.
    clients: BTreeSet<IpAddr>,
}

/// The ports of a Service at its ClusterIPs.
pub(super) fn frontends(object: &Service) -> Vec<Frontend> {
    let mut frontends = Vec::new();
    for ip in service::cluster_ips(object) {
        for port in service::ports(object) {
            frontends.push(Frontend {
                address: SocketAddr::new(ip, port.number),
                protocol: port.protocol,
            });
        }
    }
    frontends
}

impl VpnAccess {
    pub(super) fn of(cluster: &Cluster, frontends: impl Iterator<Item = Frontend>) -> Self {
        let mut access = Self {
            service_ports: frontends.collect(),
            ..Self::default()
        };
        // With dual stack, the Service `kube-dns` has only one of the addresses.
        for ip in &cluster.host.settings.network.dns {
            let address = SocketAddr::new(*ip, DNS_PORT);
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                access.service_ports.insert(Frontend { address, protocol });
            }
        }

        for cidr in cluster.peers.values().flat_map(|member| &member.pod_cidrs) {
            access.nodes.extend([vxlan_address(*cidr), cidr.gateway()]);
            if let Some(relay) = cidr.relay() {
                access.nodes.insert(relay);
            }
        }

        for client in clients(cluster).values().flatten() {
            access.clients.extend(&client.addresses);
        }
        access
    }

    /// Adds the elements of one family to the table that [`restrict_clients`] has extended.
    pub(super) fn add_elements(&self, batch: &mut Batch, ruleset: &Ruleset, family: Family) {
        let table = ruleset.table();

        for Frontend { address, protocol } in &self.service_ports {
            if Family::of(address.ip()) != family {
                continue;
            }

            let key = Concat::new()
                .ip(address.ip())
                .proto(protocol.number())
                .port(address.port());
            batch.add_element(table, SERVICE_PORTS, &Element::key(key.as_bytes()));
        }

        for (set, addresses) in [(NODES, &self.nodes), (CLIENTS, &self.clients)] {
            for address in addresses.iter().filter(|address| Family::of(**address) == family) {
                batch.add_element(table, set, &Element::key(Concat::new().ip(*address).as_bytes()));
            }
        }
    }
}

fn from_client(chain: &'static str) -> Rule {
    Rule::new(chain).in_link(VPN_NAME)
}

/// Adds the sets, chains and rules that filter the packets of VPN clients.
pub(super) fn restrict_clients(ruleset: Ruleset, pods: IpNet, services: &[IpNet]) -> Ruleset {
    use DataType::{Ipv4, Ipv6, Port, Proto};
    const TO_PODS: &str = "vpn-to-pods";
    const TO_SERVICES: &str = "vpn";

    let family = Family::of(pods.addr());
    let (address, frontend): (&'static [DataType], &'static [DataType]) = match family {
        Family::Ip => (&[Ipv4], &[Ipv4, Proto, Port]),
        Family::Ip6 => (&[Ipv6], &[Ipv6, Proto, Port]),
    };
    let ruleset = ruleset
        .set(Set::of(SERVICE_PORTS, frontend).comment("ports of ClusterIPs"))
        .set(Set::of(NODES, address).comment("addresses of other nodes in the pod network"))
        .set(Set::of(CLIENTS, address).comment("VPN clients of all relays"))
        .chain(Chain::base("forward", ChainKind::Filter, Hook::Forward, 0))
        .chain(Chain::base("input", ChainKind::Filter, Hook::Input, 0))
        .chain(Chain::regular(TO_PODS))
        .chain(Chain::regular(TO_SERVICES));

    let mut rules = vec![
        from_client("forward")
            .out_link(VPN_NAME)
            .drop()
            .comment("between VPN clients"),
        from_client("forward")
            .daddr(pods)
            .jump(TO_PODS)
            .comment("from VPN clients to pods"),
        from_client("forward")
            .goto(TO_SERVICES)
            .comment("from VPN clients"),
        from_client("input").goto(TO_SERVICES).comment("from VPN clients"),
        Rule::new(TO_PODS)
            .in_set(family, &[Field::Daddr], CLIENTS)
            .drop()
            .comment("clients of other relays"),
        Rule::new(TO_PODS)
            .not_in_set(family, &[Field::Daddr], NODES)
            .accept()
            .comment("pods"),
        Rule::new(TO_PODS)
            .echo_request(family)
            .accept()
            .comment("pings, which test the path to a node"),
        Rule::new(TO_SERVICES).ct_reply().accept().comment("replies"),
    ];

    // This rule does not depend on the set, so in nftables mode a new Service works as soon as the proxy has
    // it.
    for net in services.iter().filter(|net| Family::of(net.addr()) == family) {
        rules.push(
            Rule::new(TO_SERVICES)
                .ct_dnat()
                .original_daddr(*net)
                .accept()
                .comment("translated Services"),
        );
    }

    // The connection's tuple also matches ICMP errors about it.
    let key = [Field::OriginalDaddr, Field::CtProtocol, Field::OriginalDport];
    for protocol in Protocol::ALL {
        rules.push(
            Rule::new(TO_SERVICES)
                .ct_protocol(protocol.number())
                .in_set(family, &key, SERVICE_PORTS)
                .accept()
                .comment("Services and DNS"),
        );
    }

    rules.push(
        Rule::new(TO_SERVICES)
            .counter()
            .drop()
            .comment("neither a pod nor a Service port"),
    );
    rules.into_iter().fold(ruleset, Ruleset::rule)
}
