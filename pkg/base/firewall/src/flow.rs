use ipnet::IpNet;
use svcnet_netlink::ip_protocol::{TCP, UDP};
use svcnet_netlink::nft::{Family, Packet, Rule};

/// Selects the packets to trace, as they enter or leave this host, before NAT.
///
/// A flow has one direction. To find what drops the replies, trace [`Flow::answers`] too.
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
    /// Matches every packet.
    pub fn any() -> Self {
        Self::default()
    }

    /// Matches packets between two networks or addresses. With different families it matches nothing.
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

    /// Restricts the flow to a TCP destination port.
    pub fn tcp(self, port: u16) -> Self {
        let port = Some(port);
        Self { port, ..self }.protocol(TCP)
    }

    /// Restricts the flow to a UDP destination port.
    pub fn udp(self, port: u16) -> Self {
        let port = Some(port);
        Self { port, ..self }.protocol(UDP)
    }

    /// Restricts the flow to an IP protocol (`IPPROTO_…`).
    pub fn protocol(self, number: u8) -> Self {
        let protocol = Some(number);
        Self { protocol, ..self }
    }

    /// Sets the network that the remedy should allow, if that is more than the traced packets: for a packet
    /// between two pods, the pod network.
    pub fn within(self, network: IpNet) -> Self {
        let network = Some(network);
        Self { network, ..self }
    }

    /// Returns the flow of the replies.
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
    pub(crate) fn has_family(&self, family: Family) -> bool {
        self.from
            .iter()
            .chain(&self.to)
            .all(|net| Family::of(net.addr()) == family)
    }

    /// Builds the rule that traces the flow's packets.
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
        let (source_port, port) = packet.ports.unzip();
        self.from.is_none_or(|net| net.contains(&packet.from))
            && self.to.is_none_or(|net| net.contains(&packet.to))
            && self.protocol.is_none_or(|protocol| protocol == packet.protocol)
            && (self.source_port.is_none() || self.source_port == source_port)
            && (self.port.is_none() || self.port == port)
    }
}
