//! Links: veth pairs, bridges, VXLAN, dummies.

use std::fmt;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use futures::future::ready;
use futures::{FutureExt, TryFutureExt};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BridgeStpState, In6AddrGenMode, InfoBridgePort, InfoData, InfoKind,
    InfoPortData, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::{LinkBridge, LinkBridgePort, LinkDummy, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan};

use crate::local::LOOPBACK;
use crate::netns::NetNs;
use crate::rt::{Answer, Rtnl, Socket};

pub type Mac = [u8; 6];

pub fn mac_text([a, b, c, d, e, f]: Mac) -> impl fmt::Display {
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}

/// A link as the kernel describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub mac: Option<Mac>,
    pub mtu: u32,
    pub up: bool,
    /// Whether it is up and has a carrier.
    pub lower_up: bool,
    pub loopback: bool,
    pub no_arp: bool,
    /// Index of the bridge, bond or VRF that it is a port of.
    pub master: Option<u32>,
    /// The peer of a veth or the underlay of a VXLAN link, as an index in [`Link::peer_netns`].
    pub lower: Option<u32>,
    /// The kernel's ID of the namespace of `lower`, if it is another one.
    pub peer_netns: Option<i32>,
    pub kind: Kind,
    /// The settings of the port, if the link's master is a bridge.
    pub port: Option<Port>,
}

impl Link {
    /// Whether it is a bridge that connects only containers and virtual machines.
    pub fn is_inner_bridge(&self, links: &[Self]) -> bool {
        self.kind == Kind::Bridge
            && links
                .iter()
                .filter(|link| link.master == Some(self.index))
                .all(Self::is_virtual_port)
    }

    fn is_virtual_port(&self) -> bool {
        self.kind == Kind::Veth || self.kind.is_tun()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A physical link, or `lo`.
    Device,
    Bridge,
    Veth,
    Vxlan(Vxlan),
    /// The kernel's name of any other kind.
    Other(String),
}

impl Kind {
    /// Whether the link is a TUN or TAP device.
    pub fn is_tun(&self) -> bool {
        matches!(self, Self::Other(kind) if kind == "tun")
    }
}

/// Settings of a bridge port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Port {
    /// Isolated ports do not reach each other.
    pub isolated: bool,
    /// Frames may leave by the port on which they arrived.
    pub hairpin: bool,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let isolated = if self.isolated { "on" } else { "off" };
        let hairpin = if self.hairpin { "on" } else { "off" };
        write!(f, "isolated {isolated} hairpin {hairpin}")
    }
}

/// Only the local address of a VXLAN link can be changed later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vxlan {
    pub vni: u32,
    pub port: u16,
    /// Source address of the tunnel's packets.
    pub local: Option<IpAddr>,
    pub device: Option<u32>,
    /// Whether it learns Ethernet addresses from packets that it receives.
    pub learning: bool,
}

/// One end of a new veth pair.
#[derive(Debug, Clone, Copy)]
pub struct VethEnd<'a> {
    pub name: &'a str,
    /// `None` selects a random address.
    pub mac: Option<Mac>,
    /// Index of its bridge.
    pub master: Option<u32>,
    /// `None` keeps this end in the current namespace.
    pub netns: Option<&'a NetNs>,
}

/// Changes to a link; `None` keeps a setting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    pub up: Option<bool>,
    pub mtu: Option<u32>,
    pub mac: Option<Mac>,
    /// The index of the bridge to attach the link to. 0 detaches it.
    pub master: Option<u32>,
    /// Before Linux 6.3 the link must be down to be renamed.
    pub name: Option<String>,
}

/// Formats the changed settings, as in ` up mtu 1450`.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(up) = self.up {
            f.write_str(if up { " up" } else { " down" })?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, " mtu {mtu}")?;
        }
        if let Some(mac) = self.mac {
            write!(f, " mac {}", mac_text(mac))?;
        }

        if let Some(master) = self.master {
            write!(f, " master #{master}")?;
        }
        if let Some(name) = &self.name {
            write!(f, " name {name}")?;
        }
        Ok(())
    }
}

impl Change {
    pub fn up() -> Self {
        Self {
            up: Some(true),
            ..Self::default()
        }
    }

    pub fn down() -> Self {
        Self {
            up: Some(false),
            ..Self::default()
        }
    }
}

impl Link {
    pub(crate) fn from_message(message: &LinkMessage) -> Self {
        let flags = message.header.flags;
        let mut link = Self {
            index: message.header.index,
            name: String::new(),
            mac: None,
            mtu: 0,
            up: flags.contains(LinkFlags::Up),
            lower_up: flags.contains(LinkFlags::LowerUp),
            loopback: flags.contains(LinkFlags::Loopback),
            no_arp: flags.contains(LinkFlags::NoArp),
            master: None,
            lower: None,
            peer_netns: None,
            kind: Kind::Device,
            port: None,
        };

        // `rt::parse` keeps only these attributes.
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::Address(bytes) => link.mac = bytes.as_slice().try_into().ok(),
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::Controller(master) => link.master = Some(*master),
                LinkAttribute::Link(lower) => link.lower = Some(*lower),
                LinkAttribute::LinkNetNsId(id) => link.peer_netns = Some(*id),
                LinkAttribute::LinkInfo(infos) => link.read_info(infos),
                _ => {}
            }
        }

        link
    }

    fn read_info(&mut self, infos: &[LinkInfo]) {
        for info in infos {
            match info {
                LinkInfo::Kind(InfoKind::Bridge) => self.kind = Kind::Bridge,
                LinkInfo::Kind(InfoKind::Veth) => self.kind = Kind::Veth,
                // The kind is set from the `Data` attribute, which follows.
                LinkInfo::Kind(InfoKind::Vxlan) => {}
                LinkInfo::Kind(other) => self.kind = Kind::Other(other.to_string()),
                LinkInfo::Data(InfoData::Vxlan(data)) => self.kind = Kind::Vxlan(vxlan(data)),
                LinkInfo::PortData(InfoPortData::BridgePort(data)) => {
                    let mut port = Port::default();
                    for item in data {
                        match item {
                            InfoBridgePort::Isolated(on) => port.isolated = *on,
                            InfoBridgePort::HairpinMode(on) => port.hairpin = *on,
                            _ => {}
                        }
                    }
                    self.port = Some(port);
                }
                _ => {}
            }
        }
    }
}

fn vxlan(data: &[InfoVxlan]) -> Vxlan {
    let mut vxlan = Vxlan {
        vni: 0,
        port: 0,
        local: None,
        device: None,
        learning: false,
    };

    for item in data {
        match item {
            InfoVxlan::Id(vni) => vxlan.vni = *vni,
            InfoVxlan::Port(port) => vxlan.port = *port,
            InfoVxlan::Local(a) => vxlan.local = Some(IpAddr::V4(*a)),
            InfoVxlan::Local6(a) => vxlan.local = Some(IpAddr::V6(*a)),
            InfoVxlan::Link(device) => vxlan.device = Some(*device),
            InfoVxlan::Learning(on) => vxlan.learning = *on,
            _ => {}
        }
    }

    vxlan
}

/// Applies optional settings to a message.
pub(crate) trait LinkOptions: Sized {
    fn with<V>(self, value: Option<V>, set: impl FnOnce(Self, V) -> Self) -> Self {
        match value {
            Some(value) => set(self, value),
            None => self,
        }
    }
}

impl<T> LinkOptions for LinkMessageBuilder<T> {}

fn with_port(link: LinkMessageBuilder<LinkBridgePort>, port: Port) -> LinkMessageBuilder<LinkBridgePort> {
    link.append_info_data(InfoBridgePort::Isolated(port.isolated))
        .hairpin(port.hairpin)
}

/// Builds a request that sets a bridge port up. With index 0 the kernel finds the link by name.
fn port_up(name: &str, port: Port) -> LinkMessageBuilder<LinkBridgePort> {
    with_port(LinkBridgePort::new(0).name(name), port).up()
}

pub(crate) fn read_link(response: RouteNetlinkMessage) -> Option<Link> {
    match response {
        RouteNetlinkMessage::NewLink(message) => Some(Link::from_message(&message)),
        _ => None,
    }
}

impl<S: Socket> Rtnl<S> {
    pub fn links(&mut self) -> Answer<'_, S, Vec<Link>> {
        let message = RouteNetlinkMessage::GetLink(LinkMessage::default());
        self.dump("list", "links", message, read_link)
    }

    pub fn link(&mut self, name: &str) -> Answer<'_, S, Option<Link>> {
        self.find_link(LinkUnspec::new_with_name(name), format_args!("link {name}"))
    }

    pub fn link_at(&mut self, index: u32) -> Answer<'_, S, Option<Link>> {
        self.find_link(LinkUnspec::new_with_ifindex(index), format_args!("link #{index}"))
    }

    fn find_link(
        &mut self,
        link: LinkMessageBuilder<LinkUnspec>,
        object: fmt::Arguments<'_>,
    ) -> Answer<'_, S, Option<Link>> {
        let message = RouteNetlinkMessage::GetLink(link.build());
        let found = self.get("look up", object, message, read_link);
        S::output(found.or_else(|error| ready(error.ignore_not_found())).boxed())
    }

    pub fn change_link(&mut self, index: u32, change: &Change) -> Answer<'_, S, ()> {
        let link = LinkUnspec::new_with_ifindex(index)
            .with(change.up, |link, up| if up { link.up() } else { link.down() })
            .with(change.name.as_ref(), LinkMessageBuilder::name)
            .with(change.mtu, LinkMessageBuilder::mtu)
            .with(change.mac, |link, mac| link.address(mac.to_vec()))
            .with(change.master, LinkMessageBuilder::controller);

        let message = RouteNetlinkMessage::SetLink(link.build());
        self.request("change link", format_args!("#{index}:{change}"), message, 0)
    }

    pub(crate) fn add_link<T>(
        &mut self,
        operation: &'static str,
        object: impl fmt::Display,
        link: LinkMessageBuilder<T>,
    ) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::NewLink(link.build());
        self.request(operation, object, message, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Adds a bridge without spanning tree and multicast snooping, and sets it up. A fixed Ethernet address
    /// prevents it from adopting that of a port.
    pub fn add_bridge(&mut self, name: &str, mac: Option<Mac>, mtu: Option<u32>) -> Answer<'_, S, ()> {
        let bridge = LinkBridge::new(name)
            .stp_state(BridgeStpState::Disabled)
            .forward_delay(0)
            .mcast_snooping(false)
            .with(mac, |bridge, mac| bridge.address(mac.to_vec()))
            .with(mtu, LinkMessageBuilder::mtu)
            .up();
        self.add_link("add bridge", name, bridge)
    }

    /// Adds a dummy link, down: it holds addresses and has no traffic. The kernel loads the module.
    pub fn add_dummy(&mut self, name: &str) -> Answer<'_, S, ()> {
        self.add_link("add dummy", name, LinkDummy::new(name))
    }

    /// Adds a VXLAN link and sets it up. It also fails with [`Error::is_exists`] if another link uses the
    /// same VNI and port.
    pub fn add_vxlan(&mut self, name: &str, vxlan: &Vxlan, mac: Option<Mac>, mtu: u32) -> Answer<'_, S, ()> {
        let link = LinkVxlan::new(name, vxlan.vni)
            .port(vxlan.port)
            .learning(vxlan.learning)
            .with(vxlan.device, |link, device| link.dev(device))
            .with(vxlan.local, |link, local| match local {
                IpAddr::V4(local) => link.local(local),
                IpAddr::V6(local) => link.local6(local),
            })
            .with(mac, |link, mac| link.address(mac.to_vec()))
            .mtu(mtu)
            .up();
        self.add_link("add vxlan", name, link)
    }

    /// Adds a veth pair with the near end up. The far end is created down in its own namespace, where the
    /// caller sets it up: the kernel cannot bring an end up before both are paired. The far end's name may be
    /// in use in this namespace.
    pub fn add_veth(&mut self, near: VethEnd<'_>, far: VethEnd<'_>, mtu: Option<u32>) -> Answer<'_, S, ()> {
        self.add_veth_pair(near, far, mtu, LinkMessageBuilder::up)
    }

    /// Adds a veth pair with both ends down, for a bridge port that [`Self::set_port_up`] sets up.
    pub fn add_veth_down(
        &mut self,
        near: VethEnd<'_>,
        far: VethEnd<'_>,
        mtu: Option<u32>,
    ) -> Answer<'_, S, ()> {
        self.add_veth_pair(near, far, mtu, std::convert::identity)
    }

    fn add_veth_pair(
        &mut self,
        near: VethEnd<'_>,
        far: VethEnd<'_>,
        mtu: Option<u32>,
        configure_near: fn(LinkMessageBuilder<LinkVeth>) -> LinkMessageBuilder<LinkVeth>,
    ) -> Answer<'_, S, ()> {
        fn end<T>(link: LinkMessageBuilder<T>, end: VethEnd<'_>, mtu: Option<u32>) -> LinkMessageBuilder<T> {
            link.name(end.name)
                .with(end.mac, |link, mac| link.address(mac.to_vec()))
                .with(mtu, LinkMessageBuilder::mtu)
                .with(end.master, LinkMessageBuilder::controller)
                .with(end.netns, |link, netns| link.setns_by_fd(netns.as_raw_fd()))
        }

        let peer = end(LinkMessageBuilder::<LinkUnspec>::new(), far, mtu).build();
        let kind = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth);
        let pair = end(kind, near, mtu).set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));

        let names = format_args!("{} with peer {}", near.name, far.name);
        self.add_link("add veth", names, configure_near(pair))
    }

    /// Moves a link into another namespace, where it keeps its name.
    pub fn move_link(&mut self, index: u32, netns: &NetNs) -> Answer<'_, S, ()> {
        let link = LinkUnspec::new_with_ifindex(index).setns_by_fd(netns.as_raw_fd());
        let object = format_args!("#{index} to {}", netns.path().display());
        self.request("move link", object, RouteNetlinkMessage::SetLink(link.build()), 0)
    }

    /// Changes the settings of a bridge port.
    pub fn set_port(&mut self, index: u32, port: Port) -> Answer<'_, S, ()> {
        let link = with_port(LinkBridgePort::new(index), port);
        let object = format_args!("#{index}: {port}");
        self.request(
            "set bridge port",
            object,
            RouteNetlinkMessage::NewLink(link.build()),
            0,
        )
    }

    /// Changes the settings of a bridge port and sets it up in one step, so that it is never up with other
    /// settings. It gets no link-local address, which a bridge port does not need.
    pub fn set_port_up<'a>(&'a mut self, name: &'a str, port: Port) -> Answer<'a, S, ()> {
        let no_address = vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)];
        let no_address = LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(no_address)]);
        let object = format!("{name}: {port}");

        self.run(move |mut rt| async move {
            let link = port_up(name, port).append_attribute(no_address);
            let message = RouteNetlinkMessage::NewLink(link.build());
            match rt.request("open bridge port", object.clone(), message, 0).await {
                // There is no IPv6, or the link's MTU is too small for it.
                Err(error) if error.is_unsupported() => {
                    let message = RouteNetlinkMessage::NewLink(port_up(name, port).build());
                    rt.request("open bridge port", object, message, 0).await
                }
                other => other,
            }
        })
    }

    /// Deletes a link, including the peer of a veth. Succeeds if the link does not exist.
    pub fn delete_link(&mut self, index: u32) -> Answer<'_, S, ()> {
        let link = LinkUnspec::new_with_ifindex(index).build();
        self.delete(
            "delete link",
            format_args!("#{index}"),
            RouteNetlinkMessage::DelLink(link),
        )
    }

    /// Deletes the link of that name, if it exists.
    pub fn delete_link_named(&mut self, name: &str) -> Answer<'_, S, ()> {
        let link = LinkUnspec::new_with_name(name).build();
        self.delete("delete link", name, RouteNetlinkMessage::DelLink(link))
    }

    pub fn set_loopback_up(&mut self) -> Answer<'_, S, ()> {
        self.change_link(LOOPBACK, &Change::up())
    }
}
