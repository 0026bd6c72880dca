//! A pod's link: a veth pair from the node's bridge into the pod's namespace, with addresses and routes.
//!
//! A pod has a single address (`/32`) and sends all packets to the gateway, even for other pods on the same
//! node. So the node routes all pod traffic, which passes its netfilter hooks in both directions without a
//! bridge filter. Ports of the bridge are isolated from each other; otherwise a pod could bypass that.
//!
//! A port is created down, then isolated and set up in one step, without a link-local address
//! (`Rtnl::set_port_up`). The bridge never has a port that is not isolated, and a new pod does not trigger a
//! reconciliation of links or addresses in any role.

use std::fmt;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use sha2::{Digest, Sha256};
use svcnet_model::types::{MacAddr, PodCidr};
use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::{Change, Link, Port, VethEnd};
use svcnet_netlink::neigh::Neighbour;
use svcnet_netlink::netns::{self, NetNs};
use svcnet_netlink::route::{Route, RouteFilter};
use svcnet_netlink::{Rtnl, rt};

pub use crate::compat::link::*;
use crate::protocol::Attachment;

/// `RTPROT_BOOT`, as if the pod's own scripts had set its routes.
const PROTOCOL_BOOT: u8 = 3;

/// Interval for checking whether a link is deleted, which takes milliseconds.
const DELETION_POLL: Duration = Duration::from_micros(200);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Netlink(#[from] rt::Error),
    #[error(transparent)]
    NetNs(#[from] netns::Error),
    /// The pod already has an interface with that name.
    #[error("interface {0} already exists")]
    Exists(String),
    #[error("the bridge {BRIDGE_NAME} does not exist")]
    NoBridge,
}

/// The desired state of a pod's link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodLink {
    /// The name of the host's end.
    pub host_name: String,
    /// The name of the pod's end.
    pub ifname: String,
    /// The MAC address of the pod's end.
    pub mac: MacAddr,
    pub mtu: u32,
    /// The pod's addresses, each with the gateway of its network.
    pub addresses: Vec<(IpAddr, IpAddr)>,
}

const HOST_PREFIX: &str = "veth";
/// The prefix of the container ID of a [`placeholder`].
const PLACEHOLDER_PREFIX: &str = "svcnet-recovered-";
/// Length of [`hash_of`].
const HASH_LENGTH: usize = 10;

/// The name of the host's end of an attachment's link. It is deterministic, so DEL works without a lease.
pub fn host_name(attachment: &Attachment) -> String {
    format!("{HOST_PREFIX}{}", hash_of(attachment))
}

/// Whether the name comes from [`host_name`].
pub fn is_host_name(name: &str) -> bool {
    name.strip_prefix(HOST_PREFIX).is_some_and(is_hash)
}

/// Whether a link is the host's end of a container's link. `bridge` is the index of the bridge.
pub(crate) fn is_host_end(link: &Link, bridge: Option<u32>) -> bool {
    let is_port = bridge.is_some() && link.master == bridge;
    is_host_name(&link.name) && (is_port || link.mac == Some(host_mac(&link.name).octets()))
}

/// A placeholder attachment for a link whose container ID is lost. It yields the same link names as the real
/// attachment.
pub(crate) fn placeholder(host_name: &str, ifname: &str) -> Option<Attachment> {
    Attachment::new(&format!("{PLACEHOLDER_PREFIX}{}", hash_in(host_name)), ifname).ok()
}

/// The hash of a [`placeholder`]; `None` for other attachments.
pub(crate) fn placeholder_hash(attachment: &Attachment) -> Option<&str> {
    attachment
        .container()
        .strip_prefix(PLACEHOLDER_PREFIX)
        .filter(|hash| is_hash(hash))
}

/// The part of a link's name that comes from [`hash_of`].
pub(crate) fn hash_in(name: &str) -> &str {
    name.get(name.len().saturating_sub(HASH_LENGTH)..)
        .unwrap_or_default()
}

/// The suffix of the names of an attachment's links.
pub(crate) fn hash_of(attachment: &Attachment) -> String {
    if let Some(hash) = placeholder_hash(attachment) {
        return hash.to_string();
    }

    let digest = Sha256::digest(format!("{}@{}", attachment.container(), attachment.ifname()));
    digest
        .iter()
        .take(HASH_LENGTH / 2)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

pub(crate) fn is_hash(text: &str) -> bool {
    text.len() == HASH_LENGTH && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// The MAC address derived from an IP address. It stays valid in neighbour caches when another pod gets the
/// address (`0a:58` and the four bytes, as the reference plugins once did).
pub fn mac_of(address: IpAddr) -> MacAddr {
    match address {
        IpAddr::V4(a) => {
            let [a, b, c, d] = a.octets();
            MacAddr::new([0x0a, 0x58, a, b, c, d])
        }
        IpAddr::V6(a) => hashed_mac(&a.octets()),
    }
}

/// The MAC address of the host end, computed without querying the kernel.
fn host_mac(name: &str) -> MacAddr {
    hashed_mac(name.as_bytes())
}

fn hashed_mac(bytes: &[u8]) -> MacAddr {
    let digest = Sha256::digest(bytes);
    MacAddr::local_from(digest.first_chunk().unwrap_or(&[0; 6]))
}

pub(crate) fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

/// The default route.
pub(crate) fn default_route(gateway: IpAddr) -> IpNet {
    match gateway {
        IpAddr::V4(_) => IpNet::V4(Default::default()),
        IpAddr::V6(_) => IpNet::V6(Default::default()),
    }
}

impl PodLink {
    /// The link of an attachment with these addresses, which are part of these pod networks. By default, its
    /// MAC address is derived from the first address.
    pub fn new(
        attachment: &Attachment,
        addresses: &[IpAddr],
        mac: Option<MacAddr>,
        cidrs: &[PodCidr],
        mtu: u32,
    ) -> Self {
        let with_gateways = addresses
            .iter()
            .filter_map(|address| {
                let cidr = cidrs.iter().find(|cidr| cidr.contains(*address))?;
                Some((*address, cidr.gateway()))
            })
            .collect();
        let mac = mac.or_else(|| addresses.first().map(|a| mac_of(*a)));

        Self {
            host_name: host_name(attachment),
            ifname: attachment.ifname().to_string(),
            mac: mac.unwrap_or(MacAddr::new([2, 0, 0, 0, 0, 1])),
            mtu,
            addresses: with_gateways,
        }
    }

    /// The pod's routes: to each gateway directly, and to everything else through it.
    pub(crate) fn routes(&self, link: u32) -> Vec<Route> {
        let mut routes = Vec::new();
        for (_, gateway) in &self.addresses {
            let direct = Route::on_link(IpNet::from(*gateway), link);
            // The direct route already declares that the gateway is on-link.
            let default = Route {
                onlink: false,
                ..Route::via(default_route(*gateway), *gateway, link)
            };
            routes.extend([direct, default].map(|route| Route {
                protocol: PROTOCOL_BOOT,
                ..route
            }));
        }

        routes
    }
}

/// Creates the link. First deletes the host's end of an interrupted ADD. Leaves nothing behind after a
/// failure.
pub fn add(rt: &mut Rtnl, netns: &NetNs, link: &PodLink) -> Result<CreatedLink, Error> {
    let mut pod = Rtnl::open_in(netns)?;
    let bridge = rt.link(BRIDGE_NAME)?.ok_or(Error::NoBridge)?;
    drop_queued_packets(rt, link, &bridge)?;

    if let Err(error) = add_pair(rt, netns, link, &bridge) {
        if !error.is_exists() {
            return Err(error.into());
        }
        if pod.link(&link.ifname)?.is_some() {
            return Err(Error::Exists(link.ifname.clone()));
        }
        rt.delete_link_named(&link.host_name)?;
        add_pair(rt, netns, link, &bridge)?;
    }

    if let Err(error) = configure_pair(rt, &mut pod, netns, link) {
        let _ = rt.delete_link_named(&link.host_name);
        return Err(error);
    }

    Ok(CreatedLink {
        bridge_mac: bridge.mac.map(MacAddr::new),
        host_mac: host_mac(&link.host_name),
    })
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedLink {
    pub bridge_mac: Option<MacAddr>,
    /// The MAC address of the host end.
    pub host_mac: MacAddr,
}

/// Deletes the bridge's neighbour entries for the pod's addresses. While an address does not resolve, its
/// entry queues packets, which have passed the filter before the pod's policies applied.
fn drop_queued_packets(rt: &mut Rtnl, link: &PodLink, bridge: &Link) -> Result<(), rt::Error> {
    for (address, _) in &link.addresses {
        rt.delete_neighbour(Neighbour {
            link: bridge.index,
            address: *address,
            mac: link.mac.octets(),
        })?;
    }
    Ok(())
}

/// Creates the veth pair, with both ends named, in their namespaces, and down.
fn add_pair(rt: &mut Rtnl, netns: &NetNs, link: &PodLink, bridge: &Link) -> Result<(), rt::Error> {
    let host_end = VethEnd {
        name: &link.host_name,
        mac: Some(host_mac(&link.host_name).octets()),
        master: Some(bridge.index),
        netns: None,
    };
    let pod_end = VethEnd {
        name: &link.ifname,
        mac: Some(link.mac.octets()),
        master: None,
        netns: Some(netns),
    };
    rt.add_veth_down(host_end, pod_end, Some(link.mtu))
}

fn configure_pair(rt: &mut Rtnl, pod: &mut Rtnl, netns: &NetNs, link: &PodLink) -> Result<(), Error> {
    let isolated = Port {
        isolated: true,
        hairpin: false,
    };
    rt.set_port_up(&link.host_name, isolated)?;

    let Some(end) = pod.link(&link.ifname)? else {
        return Err(netns::Error::NotANamespace(netns.path().to_path_buf()).into());
    };
    pod.set_loopback_up()?;
    pod.change_link(end.index, &Change::up())?;

    for (address, _) in &link.addresses {
        pod.replace_address(Address {
            link: end.index,
            net: IpNet::from(*address),
        })?;
    }
    for route in link.routes(end.index) {
        pod.replace_route(route)?;
    }

    Ok(())
}

/// Deletes the link, if it exists, with both of its ends.
///
/// Returns as soon as the link is deleted. The kernel responds to the deleting thread only after another RCU
/// grace period (`netdev_run_todo`), which takes four times as long, so a separate thread waits for that.
pub fn delete(rt: &mut Rtnl, attachment: &Attachment) -> Result<(), rt::Error> {
    let name = host_name(attachment);
    if rt.link(&name)?.is_none() {
        return Ok(());
    }

    let mut deleter = Rtnl::open()?;
    let deleted = name.clone();
    let deletion = thread::spawn(move || deleter.delete_link_named(&deleted));

    while !deletion.is_finished() {
        if rt.link(&name)?.is_none() {
            return Ok(());
        }
        thread::sleep(DELETION_POLL);
    }

    match deletion.join() {
        Ok(result) => result,
        Err(payload) => std::panic::resume_unwind(payload),
    }
}

/// A difference from the state that ADD created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkMismatch {
    NoHostLink(String),
    NotPluggedIn(String),
    Down(String),
    NoPodLink(String),
    Mac(MacAddr),
    NoAddress(IpAddr),
    NoRoute(IpNet),
}

impl fmt::Display for LinkMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoHostLink(name) => write!(f, "link {name} of the node does not exist"),
            Self::NotPluggedIn(name) => write!(f, "link {name} is not a port of {BRIDGE_NAME}"),
            Self::Down(name) => write!(f, "link {name} is down"),
            Self::NoPodLink(name) => write!(f, "interface {name} does not exist"),
            Self::Mac(expected) => write!(f, "the interface does not have the MAC address {expected}"),
            Self::NoAddress(address) => write!(f, "the interface does not have the address {address}"),
            Self::NoRoute(destination) => write!(f, "there is no route to {destination}"),
        }
    }
}

/// Compares the kernel's state with the desired one.
pub fn check(rt: &mut Rtnl, netns: &NetNs, link: &PodLink) -> Result<Vec<LinkMismatch>, Error> {
    let mut mismatches = Vec::new();
    let bridge = rt.link(BRIDGE_NAME)?.map(|b| b.index);
    match rt.link(&link.host_name)? {
        None => mismatches.push(LinkMismatch::NoHostLink(link.host_name.clone())),
        Some(host) => {
            if bridge.is_none() || host.master != bridge {
                mismatches.push(LinkMismatch::NotPluggedIn(host.name.clone()));
            }
            if !host.up {
                mismatches.push(LinkMismatch::Down(host.name));
            }
        }
    }

    let mut pod = Rtnl::open_in(netns)?;
    let Some(end) = pod.link(&link.ifname)? else {
        mismatches.push(LinkMismatch::NoPodLink(link.ifname.clone()));
        return Ok(mismatches);
    };

    if !end.up {
        mismatches.push(LinkMismatch::Down(end.name));
    }
    if end.mac != Some(link.mac.octets()) {
        mismatches.push(LinkMismatch::Mac(link.mac));
    }

    let addresses = pod.addresses(Some(end.index))?;
    for (address, _) in &link.addresses {
        if !addresses.iter().any(|observed| observed.net.addr() == *address) {
            mismatches.push(LinkMismatch::NoAddress(*address));
        }
    }

    let filter = RouteFilter {
        link: Some(end.index),
        protocol: None,
    };
    let routes = pod.routes(filter)?;
    for desired in link.routes(end.index) {
        let exists = routes
            .iter()
            .any(|route| route.destination == desired.destination && route.gateway == desired.gateway);
        if !exists {
            mismatches.push(LinkMismatch::NoRoute(desired.destination));
        }
    }

    Ok(mismatches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_names_are_valid_and_ethernet_addresses_follow_from_addresses() {
        let attachment = Attachment::new(&"a".repeat(64), "eth0").unwrap();
        let name = host_name(&attachment);
        assert!(name.parse::<svcnet_model::types::IfName>().is_ok(), "{name}");
        assert_ne!(
            name,
            host_name(&Attachment::new(&"a".repeat(64), "eth1").unwrap())
        );

        assert_eq!(
            mac_of("10.244.1.7".parse().unwrap()).to_string(),
            "0a:58:0a:f4:01:07"
        );
        assert_eq!(mac_of("fd00::7".parse().unwrap()).octets()[0] & 3, 2);
    }
}
