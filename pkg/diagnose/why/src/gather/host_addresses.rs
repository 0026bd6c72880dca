//! Finds node addresses that the Node objects do not list: those on a second network or a VPN, and the API's
//! virtual address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures::future::join_all;
use svcnet_agent_api::NoParameters;
use svcnet_model::read::service;
use svcnet_model::wellknown::{OWN_LINKS, component};
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_runtime::feature::Feature;

use super::collector::Collector;
use crate::args::{Host, SourceArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::Cluster;
use crate::explain::Outcome;
use crate::reason::reason;
use crate::report::Report;
use crate::trace::{Plan, TraceResult, plan_with_tiers};

/// The path of the agent's handler for [`own_addresses`].
pub const ADDRESSES: &str = "/inspect/why/addresses";
/// The path of a server's handler that returns its `--api-address`.
pub const API_ADDRESS: &str = "/inspect/why/api-address";

/// The addresses of this host that other hosts may connect to.
pub fn own_addresses() -> anyhow::Result<Vec<IpAddr>> {
    Ok(uplink_addresses()?
        .into_iter()
        .map(|address| address.net.addr())
        .filter(|address| !is_link_local(*address))
        .collect())
}

/// The addresses of the links that are up and do not belong to svcnet.
pub(super) fn uplink_addresses() -> anyhow::Result<Vec<Address>> {
    let mut rtnl = Rtnl::open()?;
    let mut links = rtnl.links()?;
    links.retain(|link| link.up && !OWN_LINKS.contains(&link.name.as_str()));

    let mut addresses = rtnl.addresses(None)?;
    addresses.retain(|address| {
        !address.net.addr().is_loopback() && links.iter().any(|link| link.index == address.link)
    });
    Ok(addresses)
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

impl Collector<'_> {
    /// Plans a connection. If the target address belongs to no object, or is only an external IP, the agents
    /// are queried for a node that has it.
    pub(super) async fn plan(&self, cluster: &Cluster, source: &SourceArg, target: &TargetArg) -> Plan {
        let tiers = self.tiers(cluster).await;
        let initial_plan = plan_with_tiers(cluster, tiers.clone(), source, target, None);
        let Host::Address(address) = &target.host else {
            return initial_plan;
        };

        let is_unknown = matches!(initial_plan.trace.end, TraceResult::Leads(_));
        let may_belong_to_node = is_unknown
            || cluster
                .services
                .iter()
                .flat_map(|found| service::external_ips(found))
                .any(|ip| ip == *address);
        if !may_belong_to_node || cluster.is_of_services(*address) {
            return initial_plan;
        }

        self.read_host_addresses(cluster).await;
        let client_node = initial_plan
            .trace
            .origin
            .as_ref()
            .and_then(|origin| origin.node());
        let holder = self.holder(*address, client_node);
        let mut plan = plan_with_tiers(cluster, tiers, source, target, holder);
        plan.facts.domain = self.denied_name(&plan, *address).await;
        plan
    }

    pub(super) async fn read_host_addresses(&self, cluster: &Cluster) {
        self.host_addresses
            .get_or_init(|| self.query_addresses(cluster))
            .await;
    }

    async fn query_addresses(&self, cluster: &Cluster) -> BTreeMap<IpAddr, Vec<String>> {
        let agents = self.live_agents(cluster).await;
        let mut requests = Vec::new();
        for (node, _) in &agents {
            requests.push(self.post::<Vec<IpAddr>>(node, ADDRESSES, &NoParameters {}));
        }

        let mut holders: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
        for ((node, _), addresses) in agents.iter().zip(join_all(requests).await) {
            for address in addresses.unwrap_or_default() {
                holders.entry(address).or_default().push(node.to_string());
            }
        }

        holders
    }

    /// The node that has an address, if the agents were queried. If several nodes have it, as with a
    /// container bridge, each node reaches only its own.
    pub(super) fn holder(&self, address: IpAddr, client_node: Option<&str>) -> Option<&str> {
        let holders = self.host_addresses.get()?.get(&address)?;
        if holders.iter().all(|holder| *holder == holders[0]) {
            return holders.first().map(String::as_str);
        }
        holders
            .iter()
            .map(String::as_str)
            .find(|holder| Some(*holder) == client_node)
    }

    /// Adds what the servers report about the target, if it is the API's virtual address.
    pub(super) async fn describe_api_address(
        &self,
        cluster: &Cluster,
        target: &TargetArg,
        report: &mut Report,
    ) {
        let Host::Address(address) = &target.host else {
            return;
        };
        if !self.host_addresses.initialized() {
            return;
        }

        let mut checks = Vec::new();
        for (node, status) in self.live_agents(cluster).await {
            let Some((_, feature)) = Feature::all(status).find(|(name, _)| *name == component::API_ADDRESS)
            else {
                continue;
            };

            match self.post::<IpAddr>(node, API_ADDRESS, &NoParameters {}).await {
                Ok(configured) if configured == *address => {}
                Err(error) if !feature.problems.is_empty() => {
                    let text = format!("{node} cannot use its API address, which may be {address}: {error}");
                    checks.push(Check::not_checked(Stage::Announce, text));
                    continue;
                }
                _ => continue,
            }

            for state in &feature.states {
                checks.push(Check::ok(Stage::Announce, state));
            }

            for problem in &feature.problems {
                // Another server, or the other device, may still answer.
                let reason = reason!(ApiAddressUnavailable, {address, node}, "{}", problem.cause)
                    .hint(&problem.remedy)
                    .mark_suspected();
                checks.push(Check::failed(Stage::Announce, &reason));
                if report.outcome.is_healthy() {
                    report.outcome = Outcome::NotReached(reason);
                }
            }
        }

        let name = report.checks.iter().rposition(|check| check.stage == Stage::Name);
        let at = name.map_or(0, |name| name + 1);
        report.checks.splice(at..at, checks);
    }
}
