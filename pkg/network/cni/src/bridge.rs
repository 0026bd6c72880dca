//! The bridge that connects pods: desired and observed state, and the difference.

use std::collections::BTreeSet;
use std::fmt;

use ipnet::IpNet;
use svcnet_model::types::{MacAddr, PodCidr};
use svcnet_model::wellknown::{BRIDGE_NAME, PROBE_NAME};
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::{Change, Kind, Link, Port};
use svcnet_netlink::rt::{Answer, Shared, Socket};
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::{Rtnl, rt};

pub use crate::compat::bridge::*;
use crate::link::{is_link_local, mac_of};
use crate::other_bridges::is_enabled;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    /// A fixed MAC address, because a bridge otherwise adopts the address of a port.
    pub mac: MacAddr,
    pub mtu: u32,
    /// The gateway of each pod network.
    pub addresses: BTreeSet<IpNet>,
    /// The host ends of the pods' veth pairs.
    pub ports: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observed {
    /// The link with the bridge's name.
    pub link: Option<ObservedLink>,
    /// The addresses, excluding link-local ones.
    pub addresses: BTreeSet<IpNet>,
    /// The desired ports that are in the bridge, isolated and up.
    pub plugged: BTreeSet<String>,
    /// The desired ports that exist.
    pub present: BTreeSet<String>,
    /// The [`BRIDGE_FILTERS`] that are enabled.
    pub filters: BTreeSet<&'static str>,
}

/// These parameters make br_netfilter pass bridged packets to the IP hooks before they are routed, and are on
/// by default. A packet to a Service with an endpoint on this node would be translated there and
/// then *bridged* to the pod, from an isolated port to another or back to its own, and dropped. All packets
/// of pods are routed, so the hooks see them anyway.
const BRIDGE_FILTERS: [&str; 2] = [
    "net/bridge/bridge-nf-call-iptables",
    "net/bridge/bridge-nf-call-ip6tables",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedLink {
    pub is_bridge: bool,
    pub mac: Option<MacAddr>,
    pub mtu: u32,
    pub up: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Delete the link with the bridge's name.
    DeleteLink,
    AddLink {
        mac: MacAddr,
    },
    /// Set the MAC address and MTU, and set the link up.
    ChangeLink {
        mac: MacAddr,
        mtu: u32,
    },
    DeleteAddress(IpNet),
    SetAddress(IpNet),
    /// Attach a pod's link to the bridge, isolated and up.
    Plug(String),
    /// Disable one of [`BRIDGE_FILTERS`].
    StopFilter(&'static str),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeleteLink => write!(f, "delete link {BRIDGE_NAME}"),
            Self::AddLink { mac } => write!(f, "add bridge {BRIDGE_NAME} mac {mac}"),
            Self::ChangeLink { mac, mtu } => write!(f, "change link {BRIDGE_NAME} up mac {mac} mtu {mtu}"),
            Self::DeleteAddress(net) => write!(f, "delete address {net} dev {BRIDGE_NAME}"),
            Self::SetAddress(net) => write!(f, "set address {net} dev {BRIDGE_NAME}"),
            Self::Plug(port) => write!(f, "attach {port} to {BRIDGE_NAME}"),
            Self::StopFilter(name) => write!(f, "sysctl {name} = 0"),
        }
    }
}

/// The bridge for a node with these pod networks and ports.
pub fn desired(cidrs: &[PodCidr], mtu: u32, ports: BTreeSet<String>) -> Desired {
    let mac = cidrs.first().map(|cidr| mac_of(cidr.gateway()));
    Desired {
        mac: mac.unwrap_or(MacAddr::new([2, 0, 0, 0, 0, 1])),
        mtu,
        addresses: cidrs
            .iter()
            .filter_map(|cidr| IpNet::new(cidr.gateway(), cidr.net().prefix_len()).ok())
            .collect(),
        ports,
    }
}

pub fn plan(desired: &Desired, observed: &Observed) -> Vec<Operation> {
    let Desired { mac, mtu, .. } = *desired;
    let mut ops: Vec<Operation> = observed
        .filters
        .iter()
        .copied()
        .map(Operation::StopFilter)
        .collect();

    let (addresses, plugged) = match &observed.link {
        Some(link) if link.is_bridge => {
            if link.mac != Some(mac) || link.mtu != mtu || !link.up {
                ops.push(Operation::ChangeLink { mac, mtu });
            }
            (&observed.addresses, &observed.plugged)
        }

        other => {
            if other.is_some() {
                ops.push(Operation::DeleteLink);
            }
            // An MTU set at creation would follow the smallest MTU of the ports.
            ops.extend([Operation::AddLink { mac }, Operation::ChangeLink { mac, mtu }]);
            // A new bridge has neither addresses nor ports.
            (&BTreeSet::new(), &BTreeSet::new())
        }
    };

    for address in addresses.difference(&desired.addresses) {
        ops.push(Operation::DeleteAddress(*address));
    }
    for address in desired.addresses.difference(addresses) {
        ops.push(Operation::SetAddress(*address));
    }

    for port in desired.ports.difference(plugged) {
        if observed.present.contains(port) {
            ops.push(Operation::Plug(port.clone()));
        }
    }

    ops
}

pub fn observe<'a, S: Socket>(rt: &'a mut Rtnl<S>, desired: &'a Desired) -> Answer<'a, S, Observed> {
    rt.run(|mut rt| async move {
        let mut observed = Observed {
            filters: BRIDGE_FILTERS
                .into_iter()
                .filter(|name| is_enabled(name))
                .collect(),
            ..Observed::default()
        };

        let links = rt.links().await?;
        let bridge = links.iter().find(|l| l.name == BRIDGE_NAME);
        for link in links.iter().filter(|l| desired.ports.contains(&l.name)) {
            observed.present.insert(link.name.clone());
            let isolated = link.port.is_some_and(|p| p.isolated);
            if link.up && isolated && link.master.is_some() && link.master == bridge.map(|b| b.index) {
                observed.plugged.insert(link.name.clone());
            }
        }

        if let Some(bridge) = bridge {
            observed.addresses = addresses(&mut rt, bridge).await?.collect();
            observed.link = Some(ObservedLink {
                is_bridge: bridge.kind == Kind::Bridge,
                mac: bridge.mac.map(MacAddr::new),
                mtu: bridge.mtu,
                up: bridge.up,
            });
        }

        Ok(observed)
    })
}

/// The pod networks in use: the bridge's networks, as long as a pod is attached to it.
pub fn networks_in_use<S: Socket>(rt: &mut Rtnl<S>) -> Answer<'_, S, Vec<IpNet>> {
    rt.run(|mut rt| async move {
        let links = rt.links().await?;
        let Some(bridge) = links
            .iter()
            .find(|l| l.name == BRIDGE_NAME && l.kind == Kind::Bridge)
        else {
            return Ok(Vec::new());
        };

        let has_pods = links
            .iter()
            .any(|link| link.master == Some(bridge.index) && link.name != PROBE_NAME);
        if !has_pods {
            return Ok(Vec::new());
        }

        Ok(addresses(&mut rt, bridge).await?.map(|net| net.trunc()).collect())
    })
}

/// The addresses of a link without link-local ones, which the kernel assigns.
async fn addresses(
    rt: &mut Rtnl<Shared>,
    link: &Link,
) -> Result<impl Iterator<Item = IpNet> + use<>, rt::Error> {
    let addresses = rt.addresses(Some(link.index)).await?;
    Ok(addresses
        .into_iter()
        .map(|address| address.net)
        .filter(|net| !is_link_local(net.addr())))
}

/// Applies the operations. `sysctls` records the host's original parameters.
pub fn apply<'a, S: Socket>(
    rt: &'a mut Rtnl<S>,
    ops: &'a [Operation],
    sysctls: &'a Sysctls,
) -> Answer<'a, S, ()> {
    rt.run(|mut rt| async move {
        for op in ops {
            apply_op(&mut rt, op, sysctls).await?;
        }
        Ok(())
    })
}

/// Operations on a link that no longer exists do nothing.
async fn apply_op(rt: &mut Rtnl<Shared>, op: &Operation, sysctls: &Sysctls) -> Result<(), rt::Error> {
    match op {
        Operation::DeleteLink => rt.delete_link_named(BRIDGE_NAME).await?,
        Operation::AddLink { mac } => rt.add_bridge(BRIDGE_NAME, Some(mac.octets()), None).await?,

        Operation::ChangeLink { mac, mtu } => {
            let change = Change {
                mac: Some(mac.octets()),
                mtu: Some(*mtu),
                ..Change::up()
            };
            if let Some(link) = index_of(rt, BRIDGE_NAME).await? {
                rt.change_link(link, &change).await?;
            }
        }

        Operation::DeleteAddress(net) => {
            if let Some(link) = index_of(rt, BRIDGE_NAME).await? {
                rt.delete_address(Address { link, net: *net }).await?;
            }
        }

        Operation::SetAddress(net) => {
            if let Some(link) = index_of(rt, BRIDGE_NAME).await? {
                rt.replace_address(Address { link, net: *net }).await?;
            }
        }

        Operation::StopFilter(name) => sysctls.set(name, "0").map_err(|error| rt::Error {
            operation: "set sysctl",
            object: (*name).to_string(),
            source: std::io::Error::other(error),
            hint: None,
        })?,

        Operation::Plug(port) => {
            let change = Change {
                master: index_of(rt, BRIDGE_NAME).await?,
                ..Change::up()
            };
            let isolated = Port {
                isolated: true,
                hairpin: false,
            };

            if let Some(link) = index_of(rt, port).await? {
                rt.change_link(link, &change).await?;
                rt.set_port(link, isolated).await?;
            }
        }
    }

    Ok(())
}

async fn index_of(rt: &mut Rtnl<Shared>, name: &str) -> Result<Option<u32>, rt::Error> {
    Ok(rt.link(name).await?.map(|link| link.index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_text(desired: &Desired, observed: &Observed) -> String {
        plan(desired, observed)
            .iter()
            .map(|op| format!("{op}\n"))
            .collect()
    }

    #[test]
    fn the_plan_creates_repairs_and_leaves_alone() {
        let cidrs = ["10.244.1.0/24".parse().unwrap()];
        let ports: BTreeSet<String> = ["v1", "v2", "gone"].map(String::from).into();
        let desired = desired(&cidrs, 1450, ports);
        let present: BTreeSet<String> = ["v1", "v2"].map(String::from).into();

        let no_bridge = Observed {
            present: present.clone(),
            ..Observed::default()
        };
        assert_eq!(
            plan_text(&desired, &no_bridge),
            "add bridge svcnet0 mac 0a:58:0a:f4:01:01\n\
             change link svcnet0 up mac 0a:58:0a:f4:01:01 mtu 1450\n\
             set address 10.244.1.1/24 dev svcnet0\n\
             attach v1 to svcnet0\n\
             attach v2 to svcnet0\n"
        );

        let converged = Observed {
            link: Some(ObservedLink {
                is_bridge: true,
                mac: Some(desired.mac),
                mtu: 1450,
                up: true,
            }),
            addresses: desired.addresses.clone(),
            plugged: present.clone(),
            present,
            filters: BTreeSet::new(),
        };
        assert_eq!(plan_text(&desired, &converged), "");

        let filtered = Observed {
            filters: BRIDGE_FILTERS[..1].iter().copied().collect(),
            ..converged.clone()
        };
        assert_eq!(
            plan_text(&desired, &filtered),
            "sysctl net/bridge/bridge-nf-call-iptables = 0\n"
        );

        let mut drifted = converged;
        drifted.plugged.remove("v1");
        drifted.addresses = ["10.9.9.1/24".parse().unwrap()].into();
        assert_eq!(
            plan_text(&desired, &drifted),
            "delete address 10.9.9.1/24 dev svcnet0\n\
             set address 10.244.1.1/24 dev svcnet0\n\
             attach v1 to svcnet0\n"
        );
    }
}
