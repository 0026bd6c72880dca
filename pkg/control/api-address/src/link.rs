//! The network link of the API address: sends and receives its frames, and adds and removes the address.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use ipnet::IpNet;
use svcnet_model::wellknown::OWN_LINKS;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::packet::arp::{Arp, Operation};
use svcnet_netlink::packet::ndp::{self, Ndp};
use svcnet_netlink::packet::{LinkSocket, Mac, Protocol};

use crate::election::Step;
use crate::heartbeat::{ETHERTYPE, Heartbeat, Key};

/// Enough for a heartbeat with the most echoes.
const FRAME_LENGTH_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    index: u32,
    pub(crate) name: String,
    pub(crate) mac: Mac,
    /// The prefix length of the link's network.
    prefix_len: u8,
}

pub(crate) struct Link {
    pub(crate) interface: Interface,
    address: IpAddr,
    /// The address as this process has added it to the link.
    leased: Option<IpNet>,
    key: Key,
    rtnl: Rtnl,
    heartbeats: LinkSocket,
    neighbours: LinkSocket,
}

pub(crate) enum Frame {
    Heartbeat(Heartbeat),
    /// A heartbeat of another cluster, which has held the address.
    Foreign,
    /// A host claims the address.
    Claim(Mac),
    /// The frame does not concern the address.
    Other,
}

/// Removes the address if a killed process has left it behind. An administrator's address does not expire.
pub(crate) fn remove_leftover(address: IpAddr) -> anyhow::Result<()> {
    let mut rtnl = Rtnl::open()?;
    let permanent = rtnl.stable_addresses()?;
    for found in rtnl.addresses(None)? {
        if found.net == address.into() && !permanent.contains(&found) {
            rtnl.delete_address(found)?;
        }
    }
    Ok(())
}

impl Interface {
    /// Finds the link. Fails if the host has the address, unless this process has leased it.
    fn find(rtnl: &mut Rtnl, address: IpAddr, leased: Option<IpNet>) -> anyhow::Result<Self> {
        let (own, others): (Vec<Address>, Vec<Address>) = rtnl
            .addresses(None)?
            .into_iter()
            .partition(|found| found.net.addr() == address);
        if own.iter().any(|found| Some(found.net) != leased) {
            bail!("this host has the address already");
        }

        let found = others
            .iter()
            .filter(|found| found.net.contains(&address))
            .max_by_key(|found| found.net.prefix_len())
            .context("no interface of this host is in its network")?;
        let link = rtnl.link_at(found.link)?.context("its interface was removed")?;

        let is_ethernet = !link.no_arp && !link.loopback && !OWN_LINKS.contains(&link.name.as_str());
        let mac = match link.mac {
            Some(mac) if is_ethernet => mac,
            _ => bail!(
                "its interface {} is not connected to an Ethernet network",
                link.name
            ),
        };

        Ok(Self {
            index: link.index,
            name: link.name,
            mac,
            prefix_len: found.net.prefix_len(),
        })
    }
}

impl Link {
    pub(crate) fn open(address: IpAddr, key: Key) -> anyhow::Result<Self> {
        let mut rtnl = Rtnl::open()?;
        let interface = Interface::find(&mut rtnl, address, None)?;
        let protocol = if address.is_ipv4() {
            Protocol::Arp
        } else {
            Protocol::Ndp
        };

        Ok(Self {
            heartbeats: LinkSocket::open_ethertype(interface.index, ETHERTYPE)?,
            neighbours: LinkSocket::open(interface.index, protocol)?,
            interface,
            address,
            leased: None,
            key,
            rtnl,
        })
    }

    /// Fails if the address now belongs to another interface, or if the interface has changed.
    pub(crate) fn check_interface(&mut self) -> anyhow::Result<()> {
        let interface = Interface::find(&mut self.rtnl, self.address, self.leased)?;
        ensure!(interface == self.interface, "its interface has changed");
        Ok(())
    }

    pub(crate) fn has_carrier(&mut self) -> anyhow::Result<bool> {
        let link = self.rtnl.link_at(self.interface.index)?;
        Ok(link.context("its interface was removed")?.lower_up)
    }

    /// Returns the next frame. Cancel safe.
    pub(crate) async fn receive(&self) -> std::io::Result<Frame> {
        let mut heartbeat = [0; FRAME_LENGTH_MAX];
        let mut neighbour = [0; FRAME_LENGTH_MAX];
        let frame = tokio::select! {
            length = self.heartbeats.receive(&mut heartbeat) => {
                self.heartbeat(&heartbeat[..length?])
            }
            length = self.neighbours.receive(&mut neighbour) => {
                self.claimant(&neighbour[..length?]).map(Frame::Claim)
            }
        };
        Ok(frame.unwrap_or(Frame::Other))
    }

    fn heartbeat(&self, frame: &[u8]) -> Option<Frame> {
        if Heartbeat::foreign_address(frame, &self.key) == Some(self.address) {
            return Some(Frame::Foreign);
        }
        Heartbeat::parse(frame, &self.key).map(Frame::Heartbeat)
    }

    fn claimant(&self, frame: &[u8]) -> Option<Mac> {
        match self.address {
            IpAddr::V4(address) => Arp::parse(frame)
                .filter(|arp| arp.sender == address)
                .map(|arp| arp.sender_mac),
            IpAddr::V6(address) => Ndp::parse(frame)
                .filter(|ndp| ndp.target == address && ndp.message != ndp::Message::Solicitation)
                .map(|ndp| ndp.source_mac),
        }
    }

    /// Errors are ignored: a link that is down drops frames, which is what the other servers detect.
    pub(crate) fn send(&self, step: &Step) {
        if let Some(heartbeat) = &step.heartbeat {
            _ = self.heartbeats.send(&heartbeat.encode(&self.key));
        }

        if step.announce {
            self.announce();
        }
        if step.probe {
            self.probe();
        }
    }

    fn announce(&self) {
        let mac = self.interface.mac;
        match self.address {
            IpAddr::V4(address) => {
                for operation in [Operation::Request, Operation::Reply] {
                    _ = self
                        .neighbours
                        .send(&Arp::gratuitous(operation, address, mac).encode());
                }
            }
            IpAddr::V6(address) => {
                _ = self.neighbours.send(&Ndp::unsolicited(address, mac).encode());
            }
        }
    }

    fn probe(&self) {
        let mac = self.interface.mac;
        _ = match self.address {
            IpAddr::V4(address) => self.neighbours.send(&Arp::probe(address, mac).encode()),
            IpAddr::V6(address) => self.neighbours.send(&Ndp::probe(address, mac).encode()),
        };
    }

    /// Adds or renews the address. Without a lifetime, removes it.
    pub(crate) fn set_address(&mut self, lifetime: Option<Duration>) -> anyhow::Result<()> {
        match (lifetime, self.leased) {
            (Some(lifetime), leased) => self.lease(leased.unwrap_or(self.address.into()), lifetime),
            (None, Some(leased)) => {
                self.delete(leased)?;
                self.leased = None;
                Ok(())
            }
            (None, None) => Ok(()),
        }
    }

    /// Gives an IPv4 address the prefix of its network. New connections from this host then have the link's
    /// primary address as their source, so they can continue with the next holder. IPv6 always prefers the
    /// destination as the source (RFC 6724, rule 1).
    pub(crate) fn make_secondary(&mut self, lifetime: Duration) -> anyhow::Result<()> {
        if self.address.is_ipv6() {
            return Ok(());
        }

        let net = IpNet::new(self.address, self.interface.prefix_len)?;
        self.lease(net, lifetime)?;
        self.delete(self.address.into())
    }

    fn lease(&mut self, net: IpNet, lifetime: Duration) -> anyhow::Result<()> {
        let link = self.interface.index;
        let seconds = u32::try_from(lifetime.as_secs())?;
        self.rtnl.lease_address(Address { link, net }, seconds)?;
        self.leased = Some(net);
        Ok(())
    }

    fn delete(&mut self, net: IpNet) -> anyhow::Result<()> {
        let link = self.interface.index;
        Ok(self.rtnl.delete_address(Address { link, net })?)
    }
}
