//! Expressions that give a verdict or modify the packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, bail};
use svcnet_netlink::nft::{Attributes, Verdict};

use super::expression::Statement;
use super::uapi::*;
use super::{Evaluation, Interpreter, Step, address_fields, all_known};
use crate::walk::SetChange;
use crate::walk::hooks::{ConntrackState, Skb};

impl Interpreter<'_> {
    pub(super) fn execute_statement(
        &mut self,
        statement: Statement<'_>,
        attributes: &Attributes<'_>,
        evaluation: &mut Evaluation,
    ) -> anyhow::Result<Step> {
        const UNKNOWN_VALUE: &str = "it writes a value that is not known in advance";

        let skb = &mut evaluation.skb;
        let translation = match statement {
            Statement::Verdict => {
                return Ok(attributes
                    .verdict(NFTA_IMMEDIATE_DATA)
                    .map_or(Step::Break, Step::Verdict));
            }
            Statement::Reject => return Ok(Step::Verdict(Verdict::Drop)),
            Statement::UpdateSet => return self.update_set(attributes, evaluation),
            Statement::WritePayload => return self.write_header(attributes, skb).context(UNKNOWN_VALUE),
            Statement::WriteMeta => return self.write_meta(attributes, skb).context(UNKNOWN_VALUE),
            Statement::WriteConntrack => return self.write_conntrack(attributes, skb).context(UNKNOWN_VALUE),
            Statement::NoTrack => {
                if skb.ct_state == ConntrackState::Invalid {
                    skb.ct_state = ConntrackState::Untracked;
                }
                return Ok(Step::Next);
            }
            Statement::Nat => self.nat(attributes, skb),
            Statement::Masquerade => self.masquerade(skb),
            Statement::Redirect => self.redirect(attributes, skb),
            Statement::Unsupported(name) => bail!("{name} is not simulated"),
        };

        skb.translation = Some(translation.context(UNKNOWN_VALUE)?);
        Ok(Step::Verdict(Verdict::Accept))
    }

    /// Reads a register. Returns `None` unless all of the bytes are known.
    fn read_known(&self, register: Option<u32>, length: usize) -> Option<Vec<u8>> {
        let bytes = self.read(register, length)?;
        all_known(&bytes)
    }

    fn read_address(&self, register: Option<u32>, is_ipv6: bool) -> Option<IpAddr> {
        let length = if is_ipv6 { 16 } else { 4 };
        let bytes = self.read_known(register, length)?;
        match <[u8; 4]>::try_from(bytes) {
            Ok(bytes) => Some(bytes.into()),
            Err(bytes) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        }
    }

    fn read_port(&self, register: Option<u32>) -> Option<u16> {
        let bytes = self.read_known(register, 2)?;
        <[u8; 2]>::try_from(bytes).ok().map(u16::from_be_bytes)
    }

    fn read_u32(&self, register: Option<u32>) -> Option<u32> {
        let bytes = self.read_known(register, 4)?;
        <[u8; 4]>::try_from(bytes).ok().map(u32::from_ne_bytes)
    }

    /// Applies a NAT statement. The first address or port of a range represents all of it.
    fn nat(&self, attributes: &Attributes<'_>, skb: &Skb) -> Option<SocketAddr> {
        let is_destination = attributes.number(NFTA_NAT_TYPE)? == NFT_NAT_DNAT;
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
        if let register @ Some(_) = attributes.number(NFTA_NAT_REG_ADDR_MIN) {
            let address = self.read_address(register, translated.is_ipv6())?;
            translated.set_ip(address);
        }
        if let register @ Some(_) = attributes.number(NFTA_NAT_REG_PROTO_MIN) {
            let port = self.read_port(register)?;
            translated.set_port(port);
        }

        Some(translated)
    }

    fn masquerade(&self, skb: &Skb) -> Option<SocketAddr> {
        let out_link = skb.out_link.as_ref()?;
        let next = skb
            .gateway
            .filter(|gateway| gateway.is_ipv6() == skb.packet.to.is_ipv6());
        let address = self
            .routing
            .address_on(out_link.index, next.unwrap_or(skb.packet.to.ip()))?;
        Some(SocketAddr::new(address, skb.packet.from.port()))
    }

    fn redirect(&self, attributes: &Attributes<'_>, skb: &Skb) -> Option<SocketAddr> {
        let to = skb.packet.to;
        let address = match &skb.in_link {
            Some(link) => self.routing.address_on(link.index, to.ip())?,
            None if to.is_ipv6() => Ipv6Addr::LOCALHOST.into(),
            None => Ipv4Addr::LOCALHOST.into(),
        };
        let port = match attributes.number(NFTA_REDIR_REG_PROTO_MIN) {
            None => to.port(),
            register => self.read_port(register)?,
        };
        Some(SocketAddr::new(address, port))
    }

    fn write_header(&self, attributes: &Attributes<'_>, skb: &mut Skb) -> Option<Step> {
        let register = attributes.number(NFTA_PAYLOAD_SREG);
        let packet = &mut skb.packet;
        let addresses = address_fields(packet);
        let is_ipv6 = packet.to.is_ipv6();
        let offset = attributes.number(NFTA_PAYLOAD_OFFSET)? as usize;
        let length = attributes.number(NFTA_PAYLOAD_LEN)? as usize;

        let is_address = length == addresses.length;
        match attributes.number(NFTA_PAYLOAD_BASE)? {
            NFT_PAYLOAD_NETWORK_HEADER if is_address && offset == addresses.source => {
                let address = self.read_address(register, is_ipv6)?;
                packet.from.set_ip(address);
            }
            NFT_PAYLOAD_NETWORK_HEADER if is_address && offset == addresses.destination => {
                let address = self.read_address(register, is_ipv6)?;
                packet.to.set_ip(address);
            }
            // Fields before the addresses, such as DSCP and TTL, do not affect the path.
            NFT_PAYLOAD_NETWORK_HEADER if offset + length <= addresses.source => {}
            NFT_PAYLOAD_TRANSPORT_HEADER if length == 2 && offset == 0 => {
                let port = self.read_port(register)?;
                packet.from.set_port(port);
            }
            NFT_PAYLOAD_TRANSPORT_HEADER if length == 2 && offset == 2 => {
                let port = self.read_port(register)?;
                packet.to.set_port(port);
            }
            _ => return None,
        }

        Some(Step::Next)
    }

    fn write_meta(&self, attributes: &Attributes<'_>, skb: &mut Skb) -> Option<Step> {
        let register = attributes.number(NFTA_META_SREG);
        match attributes.number(NFTA_META_KEY)? {
            NFT_META_PRIORITY => skb.priority = self.read_u32(register)?,
            NFT_META_MARK => skb.mark = self.read_u32(register)?,
            // Other keys, such as tracing, do not affect the path.
            _ => {}
        }

        Some(Step::Next)
    }

    /// Only the mark is simulated. Labels, zones and event masks are ignored.
    fn write_conntrack(&self, attributes: &Attributes<'_>, skb: &mut Skb) -> Option<Step> {
        if attributes.number(NFTA_CT_KEY)? == NFT_CT_MARK
            && let ConntrackState::Original(entry) | ConntrackState::Reply(entry) = &mut skb.ct_state
        {
            entry.mark = self.read_u32(attributes.number(NFTA_CT_SREG))?;
        }

        Some(Step::Next)
    }

    fn update_set(&self, attributes: &Attributes<'_>, evaluation: &mut Evaluation) -> anyhow::Result<Step> {
        let name = attributes.text(NFTA_DYNSET_SET_NAME).unwrap_or_default();
        let (set, key) = self.set_key(name, attributes.number(NFTA_DYNSET_SREG_KEY))?;
        let is_map = attributes.number(NFTA_DYNSET_SREG_DATA).is_some();
        if !is_map && let Some(key) = key {
            let is_present = attributes.number(NFTA_DYNSET_OP) != Some(NFT_DYNSET_OP_DELETE);
            evaluation.state.elements.push(SetChange { set, key, is_present });
        }

        // A meter matches depending on the state of its element's expressions.
        let is_meter = attributes
            .bytes(NFTA_DYNSET_EXPR)
            .or(attributes.bytes(NFTA_DYNSET_EXPRESSIONS))
            .is_some();
        Ok(if is_meter { Step::Uncertain } else { Step::Next })
    }
}
