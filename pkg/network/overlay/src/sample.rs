//! Tables with every kind of rule, which `svcnet check` loads in a temporary network namespace.

use ipnet::IpNet;
use svcnet_model::types::{CidrList, PodCidr};
use svcnet_model::wellknown::{VXLAN_NAME, VXLAN_PORT};
use svcnet_netlink::nft::{Batch, Family};

use crate::desired::{Guard, Masquerade};
use crate::{masquerade, wireguard};

/// The rules of all modes. Those of WireGuard also have the expressions of the chains in iptables' table.
pub fn sample_rules(cluster: &CidrList) -> Batch {
    let networks: Vec<IpNet> = cluster.iter().collect();
    let pods: Vec<PodCidr> = networks
        .iter()
        .filter_map(|net| PodCidr::try_from(*net).ok())
        .collect();

    let mut rulesets = masquerade::rulesets(&Masquerade {
        sources: networks.clone(),
        inside: networks.clone(),
        to_nodes: (VXLAN_NAME.to_string(), networks.iter().map(IpNet::addr).collect()),
        clamp: true,
        guard: networks.first().map(|net| Guard {
            port: VXLAN_PORT,
            family: Family::of(net.addr()),
        }),
    });
    rulesets.extend(wireguard::rules::rulesets(
        &pods, cluster, &networks, &networks, true,
    ));

    let mut batch = Batch::new();
    for ruleset in rulesets {
        ruleset.create(&mut batch);
    }
    batch
}
