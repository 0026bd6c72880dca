//! Checks this node's pods from the inside: their interface, their routes, and whether a process listens.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use svcnet_netlink::link::Kind;
use svcnet_netlink::listening_process::listening_processes;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::route::{Packet, RouteLookup};
use svcnet_netlink::{Rtnl, listeners};
use svcnet_proxy::Protocol;

use super::question::Question;
use super::{LocalNode, pod_namespace};
use crate::observations::{Observations, PodFault};
use crate::trace::Origin;

/// The maximum number of endpoints to check.
const PODS_MAX: usize = 16;

/// Inspects the pods. It finds nothing without permission to enter them.
pub(super) fn inspect(here: &LocalNode, question: &Question, seen: &mut Observations) {
    let origin = question.origin.as_ref();
    let client = origin.and_then(|origin| origin.address(question.to.is_ipv6()));
    if let (Some(Origin::Pod { key, node, .. }), Some(client)) = (origin, client)
        && *node == here.node
        && let Ok(netns) = pod_namespace(&here.data_dir, key)
        && let Some(fault) = network_fault(&netns, client, Some(question.to.ip()))
    {
        seen.pod_faults.push((key.clone(), fault));
    }
    let endpoints = question.endpoints.iter();
    let local = endpoints.filter(|endpoint| endpoint.node.as_ref() == Some(&here.node));
    for endpoint in local.take(PODS_MAX) {
        let Some(pod) = &endpoint.pod else { continue };
        let Ok(netns) = pod_namespace(&here.data_dir, pod) else {
            continue;
        };
        let (at, protocol) = (endpoint.at, question.protocol);
        let open = open_ports(&netns, protocol);
        let fault = network_fault(&netns, at.ip(), client);
        match (fault, open) {
            (Some(fault), _) => seen.pod_faults.push((pod.clone(), fault)),
            (None, Some(open)) if !open.contains(&at.port()) => {
                seen.closed_ports.push((at, open.into_iter().collect()));
            }
            (None, _) => {
                let fault = loopback_only(&netns, at.port(), protocol);
                seen.pod_faults.extend(fault.map(|fault| (pod.clone(), fault)));
            }
        }
    }
}

fn open_ports(netns: &NetNs, protocol: Protocol) -> Option<BTreeSet<u16>> {
    let protocol = match protocol {
        Protocol::Tcp => listeners::Protocol::Tcp,
        Protocol::Udp => listeners::Protocol::Udp,
        Protocol::Sctp => return None,
    };
    let open = netns.run(listeners::list).ok()?.ok()?.into_iter();
    let open = open.filter(|listener| listener.protocol == protocol);
    Some(open.map(|listener| listener.port).collect())
}

fn loopback_only(netns: &NetNs, port: u16, protocol: Protocol) -> Option<PodFault> {
    let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let mut all = netns.run(|| listening_processes(any)).ok()?;
    all.retain(|process| process.protocol == protocol.to_string());
    let at = all.first()?.address;
    let is_local = all.iter().all(|process| process.address.ip().is_loopback());
    is_local.then_some(PodFault::LoopbackOnly { at })
}

/// What prevents packets from passing between the pod's `address` and `peer`.
fn network_fault(netns: &NetNs, address: IpAddr, peer: Option<IpAddr>) -> Option<PodFault> {
    let mut rtnl = netns.run(Rtnl::open).ok()?.ok()?;
    let addresses = rtnl.addresses(None).ok()?;
    let index = addresses
        .iter()
        .find(|own| own.net.addr() == address)
        .map(|own| own.link);
    // A link that is down loses its IPv6 addresses.
    let link = rtnl.links().ok()?.into_iter().find(|link| match index {
        Some(index) => link.index == index,
        None => matches!(link.kind, Kind::Veth),
    });
    let Some(link) = link else {
        return Some(PodFault::AddressMissing { address });
    };
    if !link.lower_up {
        let (link, at_host) = (link.name, link.up);
        return Some(PodFault::LinkDown { link, at_host });
    }
    if index.is_none() {
        return Some(PodFault::AddressMissing { address });
    }
    if let Some(to) = peer
        && let Ok(RouteLookup::NoRoute | RouteLookup::Refused) = rtnl.way_of(Packet::to(to))
    {
        return Some(PodFault::RouteMissing { to });
    }
    // A veth drops what exceeds the MTU of its other end, without an ICMP error.
    let index = link.lower.filter(|_| matches!(link.kind, Kind::Veth))?;
    let at_host = Rtnl::open().ok()?.link_at(index).ok()??.mtu;
    (link.mtu > at_host).then_some(PodFault::MtuTooLarge {
        link: link.name,
        mtu: link.mtu,
        at_host,
    })
}
