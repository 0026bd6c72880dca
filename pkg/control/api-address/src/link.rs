//! The link in whose network the address is: its frames, and the address itself.

use std::net::IpAddr;

use anyhow::{Context as _, bail};
use svcnet_api::wellknown::OWN_LINKS;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::packet::arp::{Arp, Operation};
use svcnet_netlink::packet::ndp::{self, Ndp};
use svcnet_netlink::packet::{LinkSocket, Mac, Protocol};

use crate::election::Step;
use crate::heartbeat::{ETHERTYPE, Heartbeat};

/// The kernel removes the address this many seconds after its last renewal, also if this process hangs or was
/// killed.
const LIFETIME_SECONDS: u32 = 3;
const FRAME_LENGTH_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    index: u32,
    pub(crate) name: String,
    pub(crate) mac: Mac,
}

pub(crate) struct Link {
    pub(crate) place: Place,
    address: IpAddr,
    heartbeats: LinkSocket,
    neighbours: LinkSocket,
}

pub(crate) enum Frame {
    Heartbeat(Heartbeat),
    /// A host claims the address.
    Claim(Mac),
}

impl Place {
    /// Finds the link. Fails if the host has the address, unless this process has leased it.
    pub(crate) async fn find(address: IpAddr, is_leased: bool) -> anyhow::Result<Self> {
        let mut rtnl = Rtnl::shared()?;
        let (own, others): (Vec<Address>, Vec<Address>) = rtnl
            .addresses(None)
            .await?
            .into_iter()
            .partition(|found| found.net.addr() == address);
        if own.iter().any(|found| !is_leased || found.net != address.into()) {
            bail!("this host has the address already");
        }

        let containing = others.iter().filter(|found| found.net.contains(&address));
        let found = containing.max_by_key(|found| found.net.prefix_len());
        let index = found.context("no interface of this host is in its network")?.link;
        let link = rtnl.link_at(index).await?.context("its interface was removed")?;
        let mac = link
            .mac
            .filter(|_| !link.no_arp && !link.loopback && !OWN_LINKS.contains(&link.name.as_str()));
        let mac = mac.with_context(|| {
            format!(
                "its interface {} is not connected to an Ethernet network",
                link.name
            )
        })?;
        Ok(Self {
            index,
            name: link.name,
            mac,
        })
    }
}

impl Link {
    pub(crate) fn open(place: Place, address: IpAddr) -> anyhow::Result<Self> {
        let protocol = if address.is_ipv4() {
            Protocol::Arp
        } else {
            Protocol::Ndp
        };
        Ok(Self {
            heartbeats: LinkSocket::open_ethertype(place.index, ETHERTYPE)?,
            neighbours: LinkSocket::open(place.index, protocol)?,
            place,
            address,
        })
    }

    /// Returns the next frame that concerns the address. Cancel safe.
    pub(crate) async fn receive(&self) -> std::io::Result<Frame> {
        let (mut heartbeat, mut neighbour) = ([0; FRAME_LENGTH_MAX], [0; FRAME_LENGTH_MAX]);
        loop {
            let frame = tokio::select! {
                length = self.heartbeats.receive(&mut heartbeat) => Heartbeat::parse(&heartbeat[..length?]).map(Frame::Heartbeat),
                length = self.neighbours.receive(&mut neighbour) => self.claimant(&neighbour[..length?]).map(Frame::Claim),
            };
            if let Some(frame) = frame {
                return Ok(frame);
            }
        }
    }

    fn claimant(&self, frame: &[u8]) -> Option<Mac> {
        match self.address {
            IpAddr::V4(address) => Arp::parse(frame)
                .filter(|arp| arp.sender == address)
                .map(|arp| arp.sender_mac),
            IpAddr::V6(address) => {
                let claim = Ndp::parse(frame)
                    .filter(|ndp| ndp.target == address && ndp.message != ndp::Message::Solicitation);
                claim.map(|ndp| ndp.source_mac)
            }
        }
    }

    /// Errors are ignored: a link that is down drops frames, which is what the other servers detect.
    pub(crate) fn send(&self, step: &Step) {
        if let Some(heartbeat) = &step.heartbeat {
            _ = self.heartbeats.send(&heartbeat.encode());
        }

        let mac = self.place.mac;
        let (announcements, probe) = match self.address {
            IpAddr::V4(address) => (
                [Operation::Request, Operation::Reply]
                    .map(|kind| Arp::gratuitous(kind, address, mac).encode().to_vec())
                    .to_vec(),
                Arp::probe(address, mac).encode().to_vec(),
            ),
            IpAddr::V6(address) => (
                vec![Ndp::unsolicited(address, mac).encode()],
                Ndp::probe(address, mac).encode(),
            ),
        };
        for frame in announcements
            .iter()
            .filter(|_| step.announce)
            .chain(step.probe.then_some(&probe))
        {
            _ = self.neighbours.send(frame);
        }
    }

    /// Adds or renews the address, or removes it.
    pub(crate) async fn set_address(&self, is_held: bool) -> anyhow::Result<()> {
        let address = Address {
            link: self.place.index,
            net: self.address.into(),
        };
        let mut rtnl = Rtnl::shared()?;
        if is_held {
            Ok(rtnl.lease_address(address, LIFETIME_SECONDS).await?)
        } else {
            Ok(rtnl.delete_address(address).await?)
        }
    }
}
