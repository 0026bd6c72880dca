//! Preserves the iptables filters of other bridges on this host.
//!
//! Pods need `bridge-nf-call-iptables` turned off for the host ([`crate::bridge`]), but other software relies
//! on it: Docker isolates networks with iptables rules for bridged packets. So every other bridge, even one
//! created later, gets its own setting before the host-wide one is turned off.

use std::collections::BTreeMap;
use std::fmt;

use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::bridge_filter::{self, BridgeFilter};
use svcnet_netlink::nft::Family;
use svcnet_netlink::rt::Shared;
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::{Rtnl, sysctl};

const PARAMETERS: [(Family, &str); 2] = [
    (Family::Ip, "net/bridge/bridge-nf-call-iptables"),
    (Family::Ip6, "net/bridge/bridge-nf-call-ip6tables"),
];

/// Enables a bridge's own filter setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Operation {
    index: u32,
    bridge: String,
    family: Family,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "filter bridged {} packets of {}", self.family, self.bridge)
    }
}

/// Whether another program has turned on a host-wide parameter, as Docker does when it creates a network.
pub(crate) fn is_host_filtering() -> bool {
    PARAMETERS.iter().any(|(_, name)| is_enabled(name))
}

pub(crate) fn is_enabled(name: &str) -> bool {
    sysctl::read(name).is_ok_and(|value| value != "0")
}

/// Enables on other bridges the filters that are enabled host-wide, or were before svcnet turned them off.
pub(crate) async fn preserve_filters(
    rt: &mut Rtnl<Shared>,
    sysctls: &Sysctls,
) -> anyhow::Result<Vec<Operation>> {
    let families = families(&sysctls.previous_values(), is_enabled);
    if families.is_empty() {
        return Ok(Vec::new());
    }

    let bridges = rt.bridge_filters().await?;
    let ops = plan(&families, &bridges);
    for op in &ops {
        sysctls.record(&bridge_filter::record_key(&op.bridge, op.family), "0")?;
        match rt.set_bridge_filter(op.index, op.family, true).await {
            // The bridge has been deleted.
            Err(_) if rt.link_at(op.index).await?.is_none() => {}
            other => other?,
        }
    }

    Ok(ops)
}

/// The families for which the host filters bridged packets.
fn families(original: &BTreeMap<String, String>, is_enabled: impl Fn(&str) -> bool) -> Vec<Family> {
    PARAMETERS
        .iter()
        .filter(|(_, name)| is_enabled(name) || original.get(*name).is_some_and(|value| value != "0"))
        .map(|(family, _)| *family)
        .collect()
}

fn plan(families: &[Family], bridges: &[BridgeFilter]) -> Vec<Operation> {
    let mut ops = Vec::new();
    for bridge in bridges.iter().filter(|bridge| bridge.name != BRIDGE_NAME) {
        for &family in families {
            let is_filtered = match family {
                Family::Ip => bridge.ip,
                Family::Ip6 => bridge.ip6,
            };
            if !is_filtered {
                ops.push(Operation {
                    index: bridge.index,
                    bridge: bridge.name.clone(),
                    family,
                });
            }
        }
    }

    ops
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge(index: u32, name: &str, ip: bool) -> BridgeFilter {
        BridgeFilter {
            index,
            name: name.to_string(),
            ip,
            ip6: false,
        }
    }

    fn plan_lines(families: &[Family], bridges: &[BridgeFilter]) -> Vec<String> {
        plan(families, bridges).iter().map(ToString::to_string).collect()
    }

    fn original_values(name: &str, value: &str) -> BTreeMap<String, String> {
        BTreeMap::from([(name.to_string(), value.to_string())])
    }

    #[test]
    fn other_bridges_are_filtered_as_the_host_was() {
        let bridges = [
            bridge(2, BRIDGE_NAME, false),
            bridge(3, "docker0", false),
            bridge(4, "br-x", true),
        ];
        assert_eq!(
            plan_lines(&[Family::Ip], &bridges),
            ["filter bridged ip packets of docker0"]
        );
        assert!(plan_lines(&[], &bridges).is_empty());

        let [v4, v6] = PARAMETERS.map(|(_, name)| name);
        assert_eq!(
            families(&original_values(v4, "1"), |_| false),
            [Family::Ip],
            "svcnet turned it off"
        );
        assert_eq!(
            families(&original_values(v4, "0"), |name| name == v6),
            [Family::Ip6]
        );
        assert!(families(&BTreeMap::new(), |_| false).is_empty());
    }
}
