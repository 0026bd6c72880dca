//! Queries the agents.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use jiff::Timestamp;
use svcnet_agent_api::{Agents, NoParameters, QueryError};
use svcnet_announcer::inspect::{self as announcer, STATE};
use svcnet_model::read::{endpoint_slice, node, service};
use svcnet_model::types::PodCidr;
use svcnet_model::wellknown::component;
use svcnet_why::node_ports::{PORTS, PortConflicts, PortsQuery};
use svcnet_why::underlay::{ApiPaths, NodeAddresses, SilentNode, Witnesses};
use svcnet_why::{Cluster, Reason};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::host::findings::unresponsive_peers;
use crate::host_health::{HEALTH, HostHealth};
use crate::host_inspection::{HOST, HostInspection, HostQuery, PODS_MAX};
use crate::node_report::{NodeReport, REPORT, ReportQuery, Reports};
use crate::node_roles::expects_agent;
use crate::routing_objects::{RecentResponses, recent_responses};

/// The timeout for an agent. A report takes at most about a second, plus the comparison of the proxy's rules.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the API server to show that it is not the cause of a timeout.
const FORWARDING_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long the inspection of a host waits for the report, which hangs if a disk does.
const HEALTH_DELAY_MAX: Duration = Duration::from_millis(500);
/// How long an agent may be absent while it moves to another API server. It tries to reconnect after 0.2, 0.6
/// and 1.4 seconds.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(400);
/// How long a report may take before the servers probe the node.
const SILENCE_DELAY: Duration = Duration::from_secs(3);
/// How many of the nodes that are not ready the servers probe. Many at once usually share a cause.
const PROBED_NODES_MAX: usize = 3;
/// How long a live view uses the inspection of a host, which starts processes and may take seconds.
const HEALTH_TTL: Duration = Duration::from_secs(30);
/// The maximum number of concurrent agent queries.
const CONCURRENCY: usize = 16;
/// The number of endpoints per EndpointSlice whose sockets are read. The pods of a Service are usually alike.
const ENDPOINTS_SAMPLED: usize = 3;

/// The queries for the agent of one node.
#[derive(Debug, Clone, Default)]
pub struct AgentQuery {
    report: ReportQuery,
    host: HostQuery,
    has_addresses: bool,
    has_routes: bool,
    /// How long to wait for an agent that is not connected.
    reconnect_timeout: Duration,
    api_paths: ApiPaths,
    witnesses: Witnesses,
    addresses: NodeAddresses,
    /// An inspection that need not be repeated yet.
    recent_health: Option<HostHealth>,
    /// The result that replaces a new check of the announcements.
    known_unheard: Option<BTreeMap<IpAddr, Reason>>,
}

/// An agent's observations besides its [`NodeReport`]. A part is missing if the agent lacks its role or is
/// older.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    pub(crate) host: Option<HostInspection>,
    pub(crate) announcer: Option<announcer::State>,
    pub(crate) responses: Option<RecentResponses>,
    pub(crate) ports: Option<PortConflicts>,
    pub(crate) health: Option<Result<HostHealth, String>>,
    /// What the servers observe of the node, if its agent does not respond.
    pub(crate) silence: Option<SilentNode>,
    /// The addresses that this node announces, but for which another node gets no reply.
    pub(crate) unheard: BTreeMap<IpAddr, Reason>,
    /// The first peer that does not answer pings from the pod network, and what probes between the hosts show.
    pub(crate) broken_path: Option<(String, Reason)>,
}

impl AgentQuery {
    /// Builds the queries for each node. `has_routes` is whether the cluster has any Ingress or route.
    pub fn for_nodes(cluster: &Cluster, has_routes: bool) -> HashMap<String, Self> {
        let has_addresses = cluster
            .services
            .iter()
            .any(|found| service::load_balancer_ips(found).next().is_some());

        let mut api_paths = ApiPaths::all(cluster);
        let not_ready = cluster.nodes.iter().filter(|found| !node::is_ready(found));
        for found in not_ready.skip(PROBED_NODES_MAX) {
            api_paths.remove(found.metadata.name.as_deref().unwrap_or_default());
        }

        let addresses = NodeAddresses::of(cluster);
        let mut queries = HashMap::new();
        for found in &cluster.nodes {
            let name = found.metadata.name.clone().unwrap_or_default();
            let pod_cidrs = node::pod_cidrs(found).into_iter().map(PodCidr::net).collect();
            let query = Self {
                report: ReportQuery { pod_cidrs },
                host: HostQuery::default(),
                has_addresses,
                has_routes,
                reconnect_timeout: if expects_agent(found) {
                    RECONNECT_TIMEOUT
                } else {
                    Duration::ZERO
                },
                api_paths: api_paths.remove(&name).unwrap_or_default(),
                witnesses: Witnesses::of(cluster, &name),
                addresses: addresses.clone(),
                recent_health: None,
                known_unheard: None,
            };
            queries.insert(name, query);
        }

        for slice in &cluster.slices {
            let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
            let sampled = endpoint_slice::endpoints(slice)
                .filter(|endpoint| endpoint.ready)
                .filter_map(|endpoint| endpoint.node.zip(endpoint.pod))
                .take(ENDPOINTS_SAMPLED);
            for (node, pod) in sampled {
                if let Some(query) = queries.get_mut(node)
                    && query.host.pods.len() < PODS_MAX
                {
                    query.host.pods.insert(format!("{namespace}/{pod}"));
                }
            }
        }
        queries
    }

    /// Skips the expensive parts that are still recent in the previous response.
    pub fn reuse(&mut self, previous: &Evidence) {
        let health = previous.health.clone().and_then(Result::ok);
        self.recent_health = health
            .filter(|health| Timestamp::now().duration_since(health.received_at).unsigned_abs() < HEALTH_TTL);
        self.known_unheard = self.recent_health.as_ref().map(|_| previous.unheard.clone());
    }

    /// Omits the checks that need a second agent. One of them sends broadcasts even in a healthy cluster.
    pub(crate) fn skip_witnesses(&mut self) {
        self.known_unheard = Some(BTreeMap::new());
        self.addresses = NodeAddresses::default();
    }

    /// Queries the agent of a node. Returns within 12 seconds.
    pub async fn ask(&self, agents: &Agents, node: &str) -> (Result<NodeReport, QueryError>, Evidence) {
        self.query_with_timeout(agents, node, AGENT_TIMEOUT).await
    }

    async fn query_with_timeout(
        &self,
        agents: &Agents,
        node: &str,
        duration: Duration,
    ) -> (Result<NodeReport, QueryError>, Evidence) {
        let deadline = Instant::now() + duration;
        let report = async {
            let request = confirm_silence(self.reconnect_timeout, || agents.post(node, REPORT, &self.report));
            match timeout(duration, request).await {
                Ok(report) => report,
                Err(_) => Err(cause_of_timeout(agents, node).await),
            }
        }
        .boxed()
        .shared();

        // Each denied request would add a line to the audit log.
        let network = async {
            match report.clone().await {
                Ok(report) => self.network_evidence(agents, node, &report, deadline).await,
                Err(_) => Evidence::default(),
            }
        };
        let health = async {
            match timeout(HEALTH_DELAY_MAX, report.clone()).await {
                Ok(Err(_)) => None,
                _ if self.recent_health.is_some() => self.recent_health.clone().map(Ok),
                Ok(Ok(_)) => query_health(agents, node, deadline).await,
                Err(_) => match query_health(agents, node, deadline).await {
                    // The agent may have been reconnecting.
                    Some(Err(_)) if report.clone().await.is_ok() => {
                        query_health(agents, node, deadline).await
                    }
                    health => health,
                },
            }
        };
        let silence = async {
            match timeout(SILENCE_DELAY, report.clone()).await {
                Err(_) | Ok(Err(QueryError::NoAgent { .. } | QueryError::Silent { .. })) => {
                    timeout_at(deadline, self.api_paths.examine(agents)).await.ok()?
                }
                Ok(_) => None,
            }
        };

        let (network, health, silence) = tokio::join!(network, health, silence);
        (
            report.await,
            Evidence {
                health,
                silence,
                ..network
            },
        )
    }

    async fn network_evidence(
        &self,
        agents: &Agents,
        node: &str,
        report: &NodeReport,
        deadline: Instant,
    ) -> Evidence {
        let roles = &report.roles;
        let all_addresses = announcer::Query::default();
        let state = if self.has_addresses && roles.contains_key(component::ANNOUNCER) {
            Some(agents.post(node, STATE, &all_addresses))
        } else {
            None
        };
        let responses = if self.has_routes && roles.contains_key(component::INGRESS) {
            Some(recent_responses(agents, node))
        } else {
            None
        };
        let all_ports = PortsQuery::default();

        let probes: svcnet_readiness::Facts =
            svcnet_runtime::reported(roles, component::PROBE).unwrap_or_default();
        let peer = probes.faults.iter().flat_map(unresponsive_peers).next();
        let broken_path = async {
            let peer = peer?;
            let found = timeout_at(deadline, self.addresses.compare(agents, node, peer)).await;
            Some((peer.to_string(), found.ok()??))
        };

        let (broken_path, host, announcer, responses, ports) = tokio::join!(
            broken_path,
            send_with_deadline(deadline, Some(agents.post(node, HOST, &self.host))),
            send_with_deadline(deadline, state),
            send_with_deadline(deadline, responses),
            send_with_deadline(deadline, Some(agents.post(node, PORTS, &all_ports))),
        );

        let unheard = match &announcer {
            _ if self.known_unheard.is_some() => self.known_unheard.clone(),
            Some(state) => timeout_at(deadline, self.witnesses.unheard(agents, state))
                .await
                .ok(),
            None => None,
        };

        Evidence {
            host,
            announcer,
            responses,
            ports,
            broken_path,
            unheard: unheard.unwrap_or_default(),
            ..Evidence::default()
        }
    }
}

pub(crate) async fn query_health(
    agents: &Agents,
    node: &str,
    deadline: Instant,
) -> Option<Result<HostHealth, String>> {
    match timeout_at(deadline, agents.post(node, HEALTH, &NoParameters {})).await {
        // `VersionSkew` reports such a node.
        Ok(Err(QueryError::TooOld { .. })) => None,
        Ok(response) => Some(response.map_err(|error| error.to_string())),
        Err(_) => Some(Err("the query timed out".to_string())),
    }
}

/// Repeats a request before the agent is blamed. The connection also breaks if the API server exits, or if its
/// address moves to another server. An agent that moves to another server is briefly connected to none.
async fn confirm_silence<T, F>(
    reconnect_timeout: Duration,
    mut request: impl FnMut() -> F,
) -> Result<T, QueryError>
where
    F: Future<Output = Result<T, QueryError>>,
{
    let mut deadline = None;
    let mut was_silent = false;
    loop {
        let response = request().await;
        match &response {
            Err(error @ QueryError::Silent { .. }) if !error.is_undecodable() && !was_silent => {
                was_silent = true;
            }
            Err(QueryError::NoAgent { .. }) => {
                let now = Instant::now();
                if now >= *deadline.get_or_insert(now + reconnect_timeout) {
                    return response;
                }
                sleep(RECONNECT_INTERVAL).await;
            }
            _ => return response,
        }
    }
}

/// Finds out whether the agent or the API server caused a timeout. A query passes the API server and its
/// admission webhooks, which may hang too.
async fn cause_of_timeout(agents: &Agents, node: &str) -> QueryError {
    let node = node.to_string();
    if agents.is_forwarding(FORWARDING_TIMEOUT).await {
        let why = "timed out".to_string();
        return QueryError::Silent { node, why };
    }

    let why = "the API server did not forward it in time".to_string();
    QueryError::Failed { node, why }
}

async fn send_with_deadline<T>(
    deadline: Instant,
    request: Option<impl Future<Output = Result<T, QueryError>>>,
) -> Option<T> {
    let request = request?;
    let response = timeout_at(deadline, request).await.ok()?;
    response.ok()
}

/// The responses of all agents, by node.
#[derive(Default)]
pub(crate) struct AgentResponses {
    pub(crate) reports: Reports,
    pub(crate) evidence: BTreeMap<String, Evidence>,
}

pub(crate) async fn query_all(
    agents: &Agents,
    queries: HashMap<String, AgentQuery>,
    duration: Duration,
) -> AgentResponses {
    let requests: Vec<_> = queries
        .into_iter()
        .map(|(node, query)| async move {
            let response = query.query_with_timeout(agents, &node, duration).await;
            (node, response)
        })
        .collect();

    let mut pending = stream::iter(requests).buffer_unordered(CONCURRENCY);
    let mut responses = AgentResponses::default();
    while let Some((node, (report, evidence))) = pending.next().await {
        responses.reports.insert(node.clone(), report);
        responses.evidence.insert(node, evidence);
    }

    responses
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::http::{StatusCode, Uri};
    use serde_json::{Value, json};
    use svcnet_model::wellknown::ANNOTATION_ROLES;

    use super::*;

    async fn outcome(responses: &[Result<(), QueryError>]) -> Result<(), QueryError> {
        let mut responses = responses.iter().cloned();
        let request = || std::future::ready(responses.next().expect("no further request"));
        confirm_silence(RECONNECT_TIMEOUT, request).await
    }

    #[tokio::test(start_paused = true)]
    async fn one_broken_connection_is_not_blamed_on_the_agent() {
        let reset = Err(QueryError::Silent {
            node: "n1".to_string(),
            why: "Connection reset by peer".to_string(),
        });
        assert_eq!(outcome(&[reset.clone(), Ok(())]).await, Ok(()));
        assert_eq!(outcome(&[reset.clone(), reset.clone()]).await, reset);

        let absent = Err(QueryError::NoAgent {
            node: "n1".to_string(),
        });
        assert_eq!(outcome(&[absent, reset, Ok(())]).await, Ok(()));

        let denied = [Err(QueryError::Forbidden)];
        assert_eq!(outcome(&denied).await, denied[0]);
    }

    /// Queries a node through a server that has no connection to its agent for the first requests. The denial
    /// of later ones shows that they were sent.
    async fn query_error(annotations: Value, ready: &str, absent_requests: usize) -> QueryError {
        let node = json!({
            "metadata": {"name": "n1", "annotations": annotations},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        let mut cluster = Cluster::default();
        cluster.nodes.push(serde_json::from_value(node).unwrap());

        let requests = Arc::new(AtomicUsize::new(0));
        let server = Router::new().fallback(async move |uri: Uri| {
            if uri.path().ends_with("/portforward")
                && requests.fetch_add(1, Ordering::Relaxed) < absent_requests
            {
                StatusCode::NOT_FOUND
            } else {
                StatusCode::FORBIDDEN
            }
        });
        let agents = Agents::new(kube::Client::new(server, "default"));
        let queries = AgentQuery::for_nodes(&cluster, false);
        queries["n1"].ask(&agents, "n1").await.0.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_agent_of_a_ready_node_gets_time_to_reconnect() {
        let agent = || json!({ANNOTATION_ROLES: "proxy"});
        let absent = QueryError::NoAgent {
            node: "n1".to_string(),
        };

        assert_eq!(query_error(agent(), "True", 3).await, QueryError::Forbidden);
        assert_eq!(query_error(agent(), "True", usize::MAX).await, absent);
        assert_eq!(query_error(agent(), "Unknown", 1).await, absent);
        assert_eq!(query_error(json!({}), "True", 1).await, absent);
    }
}
