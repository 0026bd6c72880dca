//! Expressions that give a verdict or modify the packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, bail};
use svcnet_netlink::nft::{Attributes, Verdict};

use super::{Machine, Run, Step, address_fields, all_known};
use crate::walk::hooks::{Skb, Tracking};

/// Targets of iptables that leave the path of a packet unchanged.
const PASSIVE_TARGETS: [&str; 6] = ["LOG", "NFLOG", "TCPMSS", "TRACE", "CHECKSUM", "AUDIT"];

/// Whether an expression can change the path of the packet.
pub(super) fn has_effect(name: &str, attributes: &Attributes<'_>) -> bool {
    match name {
        // These write if they have the verdict register as destination, or a source register.
        "immediate" => attributes.number(1) == Some(0),
        "lookup" => attributes.number(3) == Some(0),
        "payload" => attributes.number(5).is_some(),
        "meta" => attributes.number(3).is_some(),
        "ct" => attributes.number(4).is_some(),
        "target" => !PASSIVE_TARGETS.contains(&attributes.text(1).unwrap_or_default()),
        "reject" | "nat" | "masq" | "redir" | "notrack" | "queue" | "tproxy" | "synproxy" | "fwd" => true,
        _ => false,
    }
}

impl Machine<'_> {
    pub(super) fn statement(
        &mut self,
        name: &str,
        attributes: &Attributes<'_>,
        run: &mut Run,
    ) -> anyhow::Result<Step> {
        const UNKNOWN_VALUE: &str = "it writes a value that is not known in advance";

        let skb = &mut run.skb;
        let name = if name == "target" {
            attributes.text(1).unwrap_or(name)
        } else {
            name
        };
        let translation = match name {
            "immediate" => return Ok(attributes.verdict(2).map_or(Step::Break, Step::Verdict)),
            "reject" | "REJECT" => return Ok(Step::Verdict(Verdict::Drop)),
            "dynset" => return self.update_set(attributes, run),
            "payload" => return self.write_header(attributes, skb).context(UNKNOWN_VALUE),
            "meta" | "ct" => return self.write_metadata(name, attributes, skb).context(UNKNOWN_VALUE),
            "notrack" => {
                if skb.tracking == Tracking::Invalid {
                    skb.tracking = Tracking::Untracked;
                }
                return Ok(Step::Next);
            }
            "nat" => self.nat(attributes, skb),
            "masq" | "MASQUERADE" => self.masquerade(skb),
            "redir" => self.redirect(attributes, skb),
            _ => bail!("{name} is not simulated"),
        };

        skb.translation = Some(translation.context(UNKNOWN_VALUE)?);
        Ok(Step::Verdict(Verdict::Accept))
    }

    fn address(&self, register: Option<u32>, is_ipv6: bool) -> Option<IpAddr> {
        let bytes = all_known(&self.read(register, if is_ipv6 { 16 } else { 4 })?)?;
        match <[u8; 4]>::try_from(bytes) {
            Ok(bytes) => Some(bytes.into()),
            Err(bytes) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        }
    }

    fn port(&self, register: Option<u32>) -> Option<u16> {
        let bytes = all_known(&self.read(register, 2)?)?;
        Some(u16::from_be_bytes(bytes.try_into().ok()?))
    }

    fn number(&self, register: Option<u32>) -> Option<u32> {
        let bytes = all_known(&self.read(register, 4)?)?;
        Some(u32::from_ne_bytes(bytes.try_into().ok()?))
    }

    /// Applies a NAT statement. The first address or port of a range represents all of it.
    fn nat(&self, attributes: &Attributes<'_>, skb: &Skb) -> Option<SocketAddr> {
        let is_destination = attributes.number(1)? == 1;
        if is_destination
            && self.is_proxy()
            && let Some(endpoint) = self.options.endpoint
        {
            return Some(endpoint);
        }

        let mut translated = if is_destination {
            skb.packet.to
        } else {
            skb.packet.from
        };
        if let register @ Some(_) = attributes.number(3) {
            translated.set_ip(self.address(register, translated.is_ipv6())?);
        }
        if let register @ Some(_) = attributes.number(5) {
            translated.set_port(self.port(register)?);
        }

        Some(translated)
    }

    fn masquerade(&self, skb: &Skb) -> Option<SocketAddr> {
        let next = skb
            .gateway
            .filter(|gateway| gateway.is_ipv6() == skb.packet.to.is_ipv6());
        let address = self
            .routing
            .address_on(skb.out_link.as_ref()?.index, next.unwrap_or(skb.packet.to.ip()))?;
        Some(SocketAddr::new(address, skb.packet.from.port()))
    }

    fn redirect(&self, attributes: &Attributes<'_>, skb: &Skb) -> Option<SocketAddr> {
        let to = skb.packet.to;
        let address = match &skb.in_link {
            Some(link) => self.routing.address_on(link.index, to.ip())?,
            None if to.is_ipv6() => Ipv6Addr::LOCALHOST.into(),
            None => Ipv4Addr::LOCALHOST.into(),
        };
        let port = match attributes.number(1) {
            None => to.port(),
            register => self.port(register)?,
        };
        Some(SocketAddr::new(address, port))
    }

    fn write_header(&self, attributes: &Attributes<'_>, skb: &mut Skb) -> Option<Step> {
        let register = attributes.number(5);
        let packet = &mut skb.packet;
        let (source, destination, address_length) = address_fields(packet);
        let is_ipv6 = packet.to.is_ipv6();
        let offset = attributes.number(3)? as usize;
        let length = attributes.number(4)? as usize;

        match (attributes.number(2)?, offset, length) {
            (1, ..) if offset == source && length == address_length => {
                packet.from.set_ip(self.address(register, is_ipv6)?)
            }
            (1, ..) if offset == destination && length == address_length => {
                packet.to.set_ip(self.address(register, is_ipv6)?)
            }
            (2, 0, 2) => packet.from.set_port(self.port(register)?),
            (2, 2, 2) => packet.to.set_port(self.port(register)?),
            // DSCP, TTL and the like.
            (1, ..) if offset + length <= source => {}
            _ => return None,
        }

        Some(Step::Next)
    }

    fn write_metadata(&self, name: &str, attributes: &Attributes<'_>, skb: &mut Skb) -> Option<Step> {
        let register = attributes.number(if name == "meta" { 3 } else { 4 });
        match (name, attributes.number(2)?, &mut skb.tracking) {
            ("meta", 2, _) => skb.priority = self.number(register)?,
            ("meta", 3, _) => skb.mark = self.number(register)?,
            ("ct", 3, Tracking::Original(tracked) | Tracking::Reply(tracked)) => {
                tracked.mark = self.number(register)?
            }
            // Tracing, labels, zones and event masks.
            _ => {}
        }

        Some(Step::Next)
    }

    fn update_set(&self, attributes: &Attributes<'_>, run: &mut Run) -> anyhow::Result<Step> {
        const DELETE: u32 = 2;

        let (name, key) = self.key(attributes.text(1).unwrap_or_default(), attributes.number(4))?;
        let is_map = attributes.number(5).is_some();
        if !is_map && let Some(key) = key {
            run.memory
                .elements
                .push((name, key, attributes.number(3) != Some(DELETE)));
        }

        // A meter matches depending on the state of its element's expressions.
        let is_meter = attributes.bytes(7).or(attributes.bytes(10)).is_some();
        Ok(if is_meter { Step::Uncertain } else { Step::Next })
    }
}
