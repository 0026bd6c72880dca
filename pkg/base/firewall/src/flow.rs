use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_netlink::ip_protocol::{TCP, UDP};
use svcnet_netlink::nft::{Family, Packet, Rule};

/// Which packets to trace, as they arrive at this host or leave it: before any address is translated.
///
/// A flow has one direction. To learn what drops the answers, trace [`Flow::answers`] too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[must_use]
pub struct Flow {
    pub(crate) from: Option<IpNet>,
    pub(crate) to: Option<IpNet>,
    pub(crate) protocol: Option<u8>,
    pub(crate) source_port: Option<u16>,
    pub(crate) port: Option<u16>,
    pub(crate) network: Option<IpNet>,
}

impl Flow {
    /// Every packet.
    pub fn any() -> Self {
        Self::default()
    }

    /// Packets between two networks or addresses. With different families it matches nothing.
    pub fn between(from: impl Into<IpNet>, to: impl Into<IpNet>) -> Self {
        Self::any().from(from).to(to)
    }

    pub fn from(self, net: impl Into<IpNet>) -> Self {
        let from = Some(net.into());
        Self { from, ..self }
    }

    pub fn to(self, net: impl Into<IpNet>) -> Self {
        let to = Some(net.into());
        Self { to, ..self }
    }

    /// TCP to a port.
    pub fn tcp(self, port: u16) -> Self {
        let port = Some(port);
        Self { port, ..self }.protocol(TCP)
    }

    /// UDP to a port.
    pub fn udp(self, port: u16) -> Self {
        let port = Some(port);
        Self { port, ..self }.protocol(UDP)
    }

    /// `IPPROTO_…`
    pub fn protocol(self, number: u8) -> Self {
        let protocol = Some(number);
        Self { protocol, ..self }
    }

    /// Sets what the remedy should let through, where that is more than the traced packets: for a packet between two pods, the
    /// pod network.
    pub fn within(self, network: IpNet) -> Self {
        let network = Some(network);
        Self { network, ..self }
    }

    /// The packets of the opposite direction.
    pub fn answers(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
            source_port: self.port,
            port: self.source_port,
            ..self
        }
    }

    /// Whether such packets exist in a family.
    pub(crate) fn is_of(&self, family: Family) -> bool {
        let mut ends = self.from.iter().chain(&self.to);
        ends.all(|net| Family::of(net.addr()) == family)
    }

    /// The rule that traces them.
    pub(crate) fn rule(&self, chain: &'static str) -> Rule {
        let mut rule = Rule::new(chain);
        if let Some(net) = self.from {
            rule = rule.saddr(net);
        }
        if let Some(net) = self.to {
            rule = rule.daddr(net);
        }
        if let Some(protocol) = self.protocol {
            rule = rule.l4proto(protocol);
        }
        if let Some(port) = self.source_port {
            rule = rule.sport(port);
        }
        if let Some(port) = self.port {
            rule = rule.dport(port);
        }
        rule.trace()
    }

    pub(crate) fn matches(&self, packet: &Packet) -> bool {
        let inside = |net: Option<IpNet>, address: IpAddr| net.is_none_or(|net| net.contains(&address));
        let (source_port, port) = packet.ports.unzip();
        inside(self.from, packet.from)
            && inside(self.to, packet.to)
            && self.protocol.is_none_or(|protocol| protocol == packet.protocol)
            && (self.source_port.is_none() || self.source_port == source_port)
            && (self.port.is_none() || self.port == port)
    }
}
