//! Resolves the names that the API's objects do not determine: custom DNS entries for clients in the cluster,
//! and LAN names for clients outside it. The roles that serve them get a real query.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use futures::future::join_all;
use svcnet_agent_api::QueryError;
use svcnet_model::wellknown::component;
use svcnet_proxy::Protocol;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};

use super::collector::Collector;
use super::dns;
use super::lan_query::{LAN_NAME, LanQuery};
use super::node_query::NodeQuery;
use super::observer::OBSERVE;
use super::query::is_unknown_name;
use crate::args::{Host, SourceArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::Cluster;
use crate::observations::{DnsAnswer, Observations};
use crate::reason::{Reason, list, reason};
use crate::report::Report;
use crate::trace::{DnsExpected, Origin, Plan, TraceResult, plan};

/// The maximum number of nodes that send a query for a LAN name.
const QUERIERS_MAX: usize = 8;

/// The result of [`LanQuery::send`] on one node.
type LanResponse = Result<Option<BTreeSet<IpAddr>>, QueryError>;

pub(super) enum Lookup {
    Found {
        name: String,
        /// The address that the client is assumed to use.
        address: IpAddr,
        text: String,
        /// The query that a client on the LAN sends.
        lan_query: Option<LanQuery>,
    },
    /// The name does not resolve to its target. The fault is only suspected, because the client
    /// may have other sources.
    Missing(Reason),
    /// The nodes have no address for a LAN name. Like `Missing`, this fault is only suspected.
    Unpublished(LanQuery, Reason),
    /// The feature is in use, but no node has responded.
    Unchecked(Reason),
}

impl Lookup {
    fn found(name: &str, addresses: &[IpAddr], origin: &Origin, resolver: &str) -> Option<Self> {
        // Prefer a family that the client has.
        let address = *addresses
            .iter()
            .min_by_key(|address| origin.address(address.is_ipv6()).is_none())?;

        let mut text = format!("{name} is {}, according to {resolver}", list(addresses));
        if addresses.len() > 1 {
            text += &format!("; the result is for {address}");
        }

        Some(Self::Found {
            name: name.to_string(),
            address,
            text,
            lan_query: None,
        })
    }

    pub(super) fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Found { address, .. } => Some(*address),
            Self::Missing(_) | Self::Unpublished(..) | Self::Unchecked(_) => None,
        }
    }

    /// Adds the step to the report of the connection.
    pub(super) fn add_to(self, report: &mut Report) {
        let after_source = report
            .checks
            .iter()
            .position(|check| check.stage != Stage::Source);
        let check = match self {
            Self::Found { text, .. } => Check::ok(Stage::Name, text),
            Self::Missing(reason) => {
                let check = Check::failed(Stage::Name, &reason);
                report.set_fault(reason);
                check
            }
            Self::Unpublished(_, reason) => {
                let check = Check::failed(Stage::Name, &reason);
                // A name is not published while its address is not announced, so another fault is the cause.
                if !report.has_fault() {
                    report.set_fault(reason);
                }
                check
            }
            Self::Unchecked(reason) => Check::unchecked(Stage::Name, reason),
        };

        report
            .checks
            .insert(after_source.unwrap_or(report.checks.len()), check);
    }
}

impl Collector<'_> {
    /// Resolves the target's name. Returns `None` if it is neither a custom DNS entry nor a LAN name.
    pub(super) async fn look_up(
        &self,
        cluster: &Cluster,
        source: &SourceArg,
        target: &TargetArg,
    ) -> Option<Lookup> {
        let Host::Named { namespace, name } = &target.host else {
            return None;
        };

        let initial_plan = plan(cluster, source, target);
        let origin = initial_plan.trace.origin.as_ref()?;
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let is_unknown = namespace.is_none() && is_unknown_name(&initial_plan);

        let may_be_on_lan =
            is_unknown && name.contains('.') && !name.ends_with(&format!(".{}", cluster.domain));

        match (origin.node(), &initial_plan.trace.dns) {
            (Some(node), Some(expected)) => self.find_override(node, origin, expected).await,
            (Some(node), None) if is_unknown => {
                self.resolve_custom_entry(node, origin, &name, &initial_plan)
                    .await
            }
            (None, _) if may_be_on_lan => self.resolve_on_lan(cluster, origin, LanQuery { name }).await,
            _ => None,
        }
    }

    /// Detects a custom entry that overrides the name of a Service.
    async fn find_override(&self, node: &str, origin: &Origin, expected: &DnsExpected) -> Option<Lookup> {
        let DnsAnswer::Answered(addresses) = self.query_entries(node, origin, &expected.name).await? else {
            return None;
        };

        if expected.addresses.is_empty()
            || addresses
                .iter()
                .any(|address| expected.addresses.contains(address))
        {
            return None;
        }

        let resolver = resolver_text(node, self.has_entries(node).await);
        Lookup::found(&expected.name, &addresses, origin, &resolver)
    }

    async fn resolve_custom_entry(
        &self,
        node: &str,
        origin: &Origin,
        name: &str,
        initial_plan: &Plan,
    ) -> Option<Lookup> {
        // Only the agent knows whether the name is an entry or lies outside the cluster.
        if let Err(error) = self.status(node).await
            && !matches!(initial_plan.trace.end, TraceResult::Stop(_))
        {
            let text = format!("the DNS server of {node} was not queried for {name}: {error}");
            return Some(Lookup::Unchecked(Reason::not_checked(text)));
        }

        let response = self.query_entries(node, origin, name).await?;
        let has_entries = self.has_entries(node).await;
        let resolver = resolver_text(node, has_entries);
        let why = match response {
            DnsAnswer::Answered(addresses) if !addresses.is_empty() => {
                return Lookup::found(name, &addresses, origin, &resolver);
            }
            // The name resembles one of the cluster, and the trace has a suggestion.
            _ if matches!(initial_plan.trace.end, TraceResult::Stop(_)) => return None,
            DnsAnswer::Answered(_) => "it has no such address".to_string(),
            DnsAnswer::Silent { why, .. } => why,
        };

        let reason = reason!(NameNotResolved, {name, node}, "{resolver} does not resolve {name}: {why}");
        if let Some(Problem { cause, remedy, .. }) = self.failed_resolver(node).await {
            return Some(Lookup::Missing(
                reason.hint(format!("{cause}; {remedy}")).mark_suspected(),
            ));
        }

        let hint = if has_entries {
            "check the entries and their servers: kubectl -n kube-system get configmap coredns-custom -o yaml"
        } else {
            "check the name, and the node's upstream resolvers"
        };
        Some(Lookup::Missing(reason.hint(hint).mark_suspected()))
    }

    /// Whether the DNS server of a node has custom entries.
    async fn has_entries(&self, node: &str) -> bool {
        let roles = self.status(node).await;
        roles.is_ok_and(|roles| roles.contains_key(component::DNS_ENTRIES))
    }

    /// The first resolver with TLS that does not work for a node.
    async fn failed_resolver(&self, node: &str) -> Option<Problem> {
        let roles = self.status(node).await.ok()?;
        Feature::all(roles)
            .flat_map(|(_, feature)| feature.problems)
            .find(|problem| problem.id == ProblemId::DnsResolverFailed)
    }

    /// Queries the DNS server of the client's node, if it has custom entries, forwards over TLS, or may
    /// have domain rules. The query comes from the client, so that these allow the address as they would for it.
    async fn query_entries(&self, node: &str, origin: &Origin, name: &str) -> Option<DnsAnswer> {
        let roles = self.status(node).await.ok()?;
        let features = [
            component::DNS_ENTRIES,
            component::DNS_TLS,
            component::CLUSTER_POLICIES,
        ];
        if !features.iter().any(|feature| roles.contains_key(*feature)) {
            return None;
        }

        // Without a forwarding node and endpoints, the agent only resolves the name.
        let query = NodeQuery {
            origin: Some(origin.clone()),
            node: String::new(),
            arrives: false,
            to: (Ipv4Addr::UNSPECIFIED, dns::PORT).into(),
            protocol: Protocol::Udp,
            frontend: None,
            endpoints: Vec::new(),
            dns: Some(DnsExpected {
                name: name.to_string(),
                addresses: Vec::new(),
            }),
            probe: false,
        };
        self.post::<Observations>(node, OBSERVE, &query).await.ok()?.dns
    }

    async fn resolve_on_lan(&self, cluster: &Cluster, origin: &Origin, query: LanQuery) -> Option<Lookup> {
        let mut requests = Vec::new();
        for (node, status) in self.live_agents(cluster).await {
            if status.contains_key(query.component()) && requests.len() < QUERIERS_MAX {
                requests.push(self.post(node, LAN_NAME, &query));
            }
        }
        combine_lan_responses(&query, origin, join_all(requests).await)
    }
}

/// Combines the responses of the nodes that serve LAN names. Returns `None` if the name is outside their
/// zones.
fn combine_lan_responses(query: &LanQuery, origin: &Origin, responses: Vec<LanResponse>) -> Option<Lookup> {
    let name = &query.name;
    let resolver = if query.is_multicast() {
        "mDNS"
    } else {
        "the LAN zone"
    };
    if responses.iter().all(Result::is_err) {
        let error = responses.first()?.as_ref().err()?;
        let text = format!("{resolver} was not queried for {name}: {error}");
        return Some(Lookup::Unchecked(Reason::not_checked(text)));
    }

    let addresses = responses
        .into_iter()
        .filter_map(|response| response.ok()?)
        .reduce(|all, more| &all | &more)?;
    if addresses.is_empty() {
        let reason = reason!(NameNotResolved, { name }, "{resolver} has no address for {name}");
        let hint = "a name needs an Ingress, a Gateway or an annotated Service with an address; \
             svcnet status shows conflicts";
        return Some(Lookup::Unpublished(
            query.clone(),
            reason.hint(hint).mark_suspected(),
        ));
    }

    let mut found = Lookup::found(name, &Vec::from_iter(addresses), origin, resolver)?;
    if let Lookup::Found { lan_query, .. } = &mut found {
        *lan_query = Some(query.clone());
    }
    Some(found)
}

fn resolver_text(node: &str, has_entries: bool) -> String {
    if has_entries {
        format!("the DNS server of {node} with its custom entries")
    } else {
        format!("the DNS server of {node}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn too_old<T>() -> Result<T, QueryError> {
        Err(QueryError::TooOld {
            node: "n1".to_string(),
        })
    }

    fn lookup(responses: Vec<LanResponse>) -> Option<Lookup> {
        let query = LanQuery {
            name: "shop.lab.test".to_string(),
        };
        combine_lan_responses(&query, &Origin::Outside { address: None }, responses)
    }

    #[test]
    fn a_lan_name_is_unchecked_if_no_node_answers() {
        let address = IpAddr::from([192, 0, 2, 1]);

        assert!(lookup(vec![]).is_none());
        assert!(matches!(lookup(vec![too_old()]), Some(Lookup::Unchecked(_))));
        assert!(lookup(vec![too_old(), Ok(None)]).is_none());
        assert!(matches!(
            lookup(vec![Ok(Some(BTreeSet::new()))]),
            Some(Lookup::Unpublished(..))
        ));

        let found = lookup(vec![too_old(), Ok(Some(BTreeSet::from([address])))]);
        assert_eq!(found.unwrap().address(), Some(address));
    }
}
