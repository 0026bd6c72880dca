//! Reads what `svcnet policy audit` compares: the objects that NetworkPolicies depend on, and the connections
//! of this host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::Context as _;
use svcnet_model::read::pod;
use svcnet_model::types::Pod;
use svcnet_netlink::nft::{Family, Socket};
use svcnet_netlink::{Rtnl, conntrack};
use svcnet_policy::audit::Flow;
use svcnet_policy::model::{ObjectKey, Policy, Protocol};
use svcnet_policy::view::View;

use super::kinds;

#[derive(Debug)]
pub struct PolicyObjects {
    pub view: View,
    /// Ports that the containers of pods declare.
    pub ports: BTreeMap<ObjectKey, Vec<(Protocol, u16)>>,
    /// Policies without effect, and why.
    pub invalid: Vec<String>,
}

pub async fn policy_objects(client: &kube::Client) -> Result<PolicyObjects, kube::Error> {
    let (namespaces, pods, policies) = tokio::try_join!(
        kinds::NAMESPACES.list(client),
        kinds::PODS.list(client),
        kinds::POLICIES.list(client)
    )?;

    let invalid = policies.iter().filter_map(|policy| {
        let key = ObjectKey::of(&policy.metadata);
        let error = Policy::parse(&key.namespace, policy).err()?;
        Some(format!("{key}: {error}"))
    });

    Ok(PolicyObjects {
        invalid: invalid.collect(),
        view: View::of(&namespaces, &pods, &policies),
        ports: pods.iter().map(declared_ports).collect(),
    })
}

fn declared_ports(pod: &Pod) -> (ObjectKey, Vec<(Protocol, u16)>) {
    let ports = pod::ports(pod).map(|port| (port.protocol, port.number));
    (ObjectKey::of(&pod.metadata), ports.collect())
}

/// The connections that this host tracks, except those that it has opened: policies never apply to traffic
/// from a pod's own node.
pub fn tracked_connections() -> anyhow::Result<Vec<Flow>> {
    let own: BTreeSet<IpAddr> = Rtnl::open()?
        .addresses(None)?
        .into_iter()
        .map(|address| address.net.addr())
        .collect();

    let mut socket = Socket::open()?;
    let mut flows = Vec::new();
    for family in [Family::Ip, Family::Ip6] {
        for protocol in Protocol::ALL {
            let found = conntrack::list(&mut socket, family, protocol.number(), conntrack::Entry::is_live)
                .context("list the connections of this host")?;
            for entry in found {
                if !own.contains(&entry.original.source.ip()) {
                    flows.push(Flow {
                        from: entry.original.source,
                        to: entry.reply.source,
                        protocol: protocol.number(),
                    });
                }
            }
        }
    }

    Ok(flows)
}
