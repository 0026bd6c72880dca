//! Whether br_netfilter passes bridged packets to the IP hooks of iptables and nftables.
//!
//! It does if the parameter of the namespace (`net/bridge/bridge-nf-call-iptables`) or the bridge's own
//! setting (`nf_call_iptables`) is on. With its own setting a bridge keeps its filters when the parameter is
//! turned off.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoBridge, InfoData, InfoKind, LinkAttribute, LinkInfo, LinkMessage};

pub use crate::compat::bridge_filter::*;
use crate::nft::Family;
use crate::rt::{Answer, Rtnl, Socket};

/// The settings of a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeFilter {
    pub index: u32,
    pub name: String,
    pub ip: bool,
    pub ip6: bool,
}

impl BridgeFilter {
    fn from_message(message: &LinkMessage) -> Option<Self> {
        let mut filter = Self {
            index: message.header.index,
            name: String::new(),
            ip: false,
            ip6: false,
        };
        let mut is_bridge = false;

        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => filter.name.clone_from(name),
                LinkAttribute::LinkInfo(infos) => {
                    for info in infos {
                        let LinkInfo::Data(InfoData::Bridge(settings)) = info else {
                            continue;
                        };
                        is_bridge = true;
                        for setting in settings {
                            match setting {
                                InfoBridge::NfCallIpTables(on) => filter.ip = *on,
                                InfoBridge::NfCallIp6Tables(on) => filter.ip6 = *on,
                                _ => {}
                            }
                        }
                    }
                }
                _ => {}
            }
        }

        if is_bridge { Some(filter) } else { None }
    }
}

impl<S: Socket> Rtnl<S> {
    pub fn bridge_filters(&mut self) -> Answer<'_, S, Vec<BridgeFilter>> {
        let message = RouteNetlinkMessage::GetLink(LinkMessage::default());
        self.dump("list", "bridges", message, |response| match response {
            RouteNetlinkMessage::NewLink(m) => BridgeFilter::from_message(&m),
            _ => None,
        })
    }

    pub fn set_bridge_filter(&mut self, index: u32, family: Family, on: bool) -> Answer<'_, S, ()> {
        let setting = match family {
            Family::Ip => InfoBridge::NfCallIpTables(on),
            Family::Ip6 => InfoBridge::NfCallIp6Tables(on),
        };

        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Bridge),
            LinkInfo::Data(InfoData::Bridge(vec![setting])),
        ]));

        let what = format_args!("#{index} {family}: {on}");
        self.request(
            "set bridge filter",
            what,
            RouteNetlinkMessage::NewLink(message),
            0,
        )
    }
}

/// The key under which [`crate::sysctls::Sysctls`] records a bridge's previous setting.
pub fn record_key(bridge: &str, family: Family) -> String {
    format!("{KEY_PREFIX}{bridge}/{family}")
}

/// Parses a key from [`record_key`] into its bridge and family.
pub fn parse_record_key(key: &str) -> Option<(&str, Family)> {
    let (bridge, family) = key.strip_prefix(KEY_PREFIX)?.rsplit_once('/')?;
    let family = [Family::Ip, Family::Ip6]
        .into_iter()
        .find(|known| known.to_string() == family)?;
    Some((bridge, family))
}

/// This prefix cannot collide with a sysctl: `/proc/sys` has no such directory.
const KEY_PREFIX: &str = "bridge-filter/";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns::OwnedNetNs;

    #[test]
    fn a_bridge_keeps_filters_of_its_own() {
        let netns = OwnedNetNs::unique("svcnet-brf").unwrap();
        let mut rt = Rtnl::open_in(&netns).unwrap();
        rt.add_bridge("br1", None, None).unwrap();

        let [before] = rt.bridge_filters().unwrap().try_into().unwrap();
        assert_eq!(before.name, "br1");
        assert!(!before.ip);
        assert!(!before.ip6);

        rt.set_bridge_filter(before.index, Family::Ip, true).unwrap();
        let [after] = rt.bridge_filters().unwrap().try_into().unwrap();
        assert!(after.ip);
        assert!(!after.ip6);

        assert_eq!(
            parse_record_key(&record_key("br1", Family::Ip6)),
            Some(("br1", Family::Ip6))
        );
        assert_eq!(parse_record_key("net/ipv4/ip_forward"), None);
    }
}
