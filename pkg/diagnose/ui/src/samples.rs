//! Polls each agent independently, so that an unresponsive one delays no other.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use svcnet_agent_api::{Agents, QueryError};
use svcnet_ingress::responses::RESPONSES;
use svcnet_model::wellknown::component;
use svcnet_policy::drops::DROPS;
use svcnet_proxy::inspect::{EndpointConnections, answers};
use svcnet_status::{AgentQuery, Evidence, Reports};
use svcnet_sync::Mutex;
use svcnet_why::Cluster;
use tokio::task::{AbortHandle, JoinSet};

use crate::conntrack_flows::{FLOWS, FlowQuery};
use crate::observations::{NodeObservations, QueryResult};
use crate::traffic::{REQUESTS, RequestCounts, RequestRates, ServiceTraffic, traffic};

pub(crate) const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval per node. It bounds the total rate in large clusters to 20 samples per second.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(50);
/// The number of samples per report. A report is expensive, because it compares the whole ruleset.
const SAMPLES_PER_REPORT: u32 = 3;
/// The pause after polling a slow agent, as a multiple of its response time.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The retry interval after a 403. It is long, because each denial is a line in the audit log.
const RETRY_FORBIDDEN: Duration = Duration::from_secs(300);

#[derive(Default)]
struct State {
    /// The nodes to poll, each with its query for the findings.
    nodes: HashMap<String, AgentQuery>,
    evidence: BTreeMap<String, Evidence>,
    /// Whether any host or path routes to a Service. Otherwise no requests are counted.
    has_routes: bool,
    reports: Reports,
    has_new_reports: bool,
    traffic: HashMap<String, TrafficSample>,
    /// `None` in a terminal, which shows none of `observations`.
    config: Option<ObservationConfig>,
    observations: HashMap<String, NodeObservations>,
}

struct TrafficSample {
    connections: Vec<EndpointConnections>,
    requests: RequestRates,
}

/// The latest responses of all agents to the queries for findings, by node.
pub(crate) struct AgentReports {
    pub(crate) reports: Reports,
    pub(crate) evidence: BTreeMap<String, Evidence>,
}

/// The observations that the dashboard needs besides status codes.
#[derive(Clone)]
pub(crate) struct ObservationConfig {
    /// `None` if the viewer lacks the permissions. In that case drops are not requested either.
    pub(crate) flows: Option<Arc<FlowQuery>>,
    pub(crate) has_policies: bool,
}

/// The samples of all agents. Dropping it stops the polling.
pub(crate) struct Samples {
    agents: Agents,
    state: Arc<Mutex<State>>,
    tasks: JoinSet<()>,
    by_node: HashMap<String, AbortHandle>,
}

impl Samples {
    pub(crate) fn new(agents: Agents) -> Self {
        Self {
            agents,
            state: Arc::default(),
            tasks: JoinSet::new(),
            by_node: HashMap::new(),
        }
    }

    /// Updates the set of polled nodes from the cluster.
    pub(crate) fn update_nodes(&mut self, cluster: &Cluster, has_routes: bool) {
        let nodes = AgentQuery::for_nodes(cluster, has_routes);
        for (_, task) in self.by_node.extract_if(|name, _| !nodes.contains_key(name)) {
            task.abort();
        }
        while self.tasks.try_join_next().is_some() {}

        let mut state = self.state.lock();
        state.evidence.retain(|name, _| nodes.contains_key(name));
        state.reports.retain(|name, _| nodes.contains_key(name));
        state.traffic.retain(|name, _| nodes.contains_key(name));
        state.observations.retain(|name, _| nodes.contains_key(name));

        let mut delay = Duration::ZERO;
        for name in nodes.keys() {
            self.by_node.entry(name.clone()).or_insert_with(|| {
                let sampler = Sampler {
                    agents: self.agents.clone(),
                    state: self.state.clone(),
                    node: name.clone(),
                    requests: None,
                };
                delay += INTERVAL_PER_NODE;
                self.tasks.spawn(sampler.run(delay))
            });
        }

        state.nodes = nodes;
        state.has_routes = has_routes;
    }

    pub(crate) fn set_observation_config(&self, config: ObservationConfig) {
        self.state.lock().config = Some(config);
    }

    /// Returns an entry for every node.
    pub(crate) fn observations(&self) -> BTreeMap<String, NodeObservations> {
        let state = self.state.lock();
        state
            .nodes
            .keys()
            .map(|node| {
                let observations = state.observations.get(node).cloned();
                (node.clone(), observations.unwrap_or_default())
            })
            .collect()
    }

    pub(crate) fn has_new_reports(&self) -> bool {
        self.state.lock().has_new_reports
    }

    pub(crate) fn reports(&self) -> AgentReports {
        let mut state = self.state.lock();
        state.has_new_reports = false;
        AgentReports {
            reports: state.reports.clone(),
            evidence: state.evidence.clone(),
        }
    }

    pub(crate) fn traffic(&self) -> BTreeMap<String, ServiceTraffic> {
        let state = self.state.lock();
        let nodes = state
            .traffic
            .values()
            .map(|sample| (&sample.connections[..], &sample.requests));
        traffic(nodes)
    }
}

struct Sampler {
    agents: Agents,
    state: Arc<Mutex<State>>,
    node: String,
    /// The request counts at the last sample.
    requests: Option<(Instant, RequestCounts)>,
}

impl Sampler {
    async fn run(mut self, mut pause: Duration) {
        for sample in (0..SAMPLES_PER_REPORT).cycle() {
            tokio::time::sleep(pause).await;
            let started_at = Instant::now();
            if sample == 0 {
                self.fetch_report().await;
            }

            let error = self
                .state
                .lock()
                .reports
                .get(&self.node)
                .and_then(|report| report.as_ref().err().cloned());
            if error.is_none() {
                self.sample_traffic().await;
            }
            self.fetch_observations(sample == 0, error.as_ref()).await;

            let nodes = u32::try_from(self.state.lock().nodes.len()).unwrap_or(u32::MAX);
            let backoff = (started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
            pause = match error {
                Some(QueryError::Forbidden) => RETRY_FORBIDDEN / SAMPLES_PER_REPORT,
                Some(_) => INTERVAL_MIN.max(INTERVAL_PER_NODE * nodes),
                None => INTERVAL_MIN.max(INTERVAL_PER_NODE * nodes).max(backoff),
            };
        }
    }

    async fn fetch_report(&self) {
        let query = self.state.lock().nodes.get(&self.node).cloned();
        let mut query = query.unwrap_or_default();
        if let Some(previous) = self.state.lock().evidence.get(&self.node) {
            query.reuse(previous);
        }
        let (report, evidence) = query.ask(&self.agents, &self.node).await;

        let mut state = self.state.lock();
        state.evidence.insert(self.node.clone(), evidence);
        if report.is_err() {
            state.traffic.remove(&self.node);
        }
        state.reports.insert(self.node.clone(), report);
        state.has_new_reports = true;
    }

    /// Queries the dashboard's observations. Flows need a pass over conntrack, so flows and drops are only
    /// queried if `with_flows` is set. `error` is the error of the latest report.
    async fn fetch_observations(&self, with_flows: bool, error: Option<&QueryError>) {
        let Some(config) = self.state.lock().config.clone() else {
            return;
        };
        let has_routes = self.state.lock().has_routes;
        let previous = self.state.lock().observations.get(&self.node).cloned();

        let mut observations = previous.unwrap_or_default();
        if let Some(error) = error {
            observations = NodeObservations::failed(error);
        } else {
            observations.responses = Some(self.query_role(component::INGRESS, RESPONSES, has_routes).await);
            if with_flows && let Some(query) = config.flows {
                observations.flows = Some(self.agents.post(&self.node, FLOWS, &*query).await.map(Arc::new));
                observations.drops = Some(
                    self.query_role(component::POLICY, DROPS, config.has_policies)
                        .await,
                );
            }
        }

        self.state
            .lock()
            .observations
            .insert(self.node.clone(), observations);
    }

    /// Queries a role's handler. The result is empty if it is not needed or the agent does not run the role,
    /// so a missing handler always means an older release.
    async fn query_role<T: DeserializeOwned + Default>(
        &self,
        role: &str,
        path: &str,
        is_needed: bool,
    ) -> QueryResult<T> {
        let has_role = match self.state.lock().reports.get(&self.node) {
            Some(Ok(report)) => report.roles.contains_key(role),
            _ => true,
        };

        if !is_needed || !has_role {
            return Ok(Arc::default());
        }
        self.agents.get(&self.node, path).await.map(Arc::new)
    }

    /// Samples the traffic counters. An agent may lack the proxy or the ingress. If it does not respond, its
    /// next report shows that.
    async fn sample_traffic(&mut self) {
        let connections = self.agents.get(&self.node, answers::CONNECTIONS).await;
        let has_routes = self.state.lock().has_routes;
        let counts: Option<RequestCounts> = if has_routes {
            self.agents.get(&self.node, REQUESTS).await.ok()
        } else {
            None
        };

        let requests = counts.map(|counts| (Instant::now(), counts));
        let rates = if let Some((now, counts)) = &requests
            && let Some((previous_time, previous_counts)) = &self.requests
        {
            counts.rates_since(previous_counts, *now - *previous_time)
        } else {
            RequestRates::default()
        };
        self.requests = requests;

        let sample = TrafficSample {
            connections: connections.unwrap_or_default(),
            requests: rates,
        };
        self.state.lock().traffic.insert(self.node.clone(), sample);
    }
}
