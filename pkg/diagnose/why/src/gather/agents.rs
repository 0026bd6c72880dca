//! Queries the agents along the path of a connection, so that the result does not depend on where the command
//! runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use svcnet_agent_api::{Agents, AskError};
use svcnet_fast_path::inspect::{CachedFlow, FLOWS, Query};
use svcnet_firewall::Obstacle;
use svcnet_proxy::Protocol;

use super::inquiry::Inquiry;
use super::observer::{OBSERVE, Observer, WATCH};
use super::query::default_settings;
use super::question::Question;
use super::{LocalNode, cluster, dns, domain, not_tried, probe};
use crate::cluster::{Cluster, name};
use crate::confirm::assess;
use crate::explain::Explanation;
use crate::journey::{Announcers, Journeys};
use crate::observations::{AgentState, DnsAnswer, Observations, ProbeResult};
use crate::report::Report;
use crate::trace::{Attempt, Origin, Plan, Trace, TraceResult};
use crate::{SourceArg, TargetArg};

/// The maximum number of nodes to query for the proxy's settings.
const SETTINGS_ATTEMPTS: usize = 3;
/// The time that other nodes get to start tracing before the connection is retried.
const WATCH_LEAD: Duration = Duration::from_secs(1);

/// Reads the API, and explains a connection with the observations of the agents on its path. With `probe`,
/// also opens a real connection.
pub async fn answer(
    agents: &Agents,
    source: &SourceArg,
    target: &TargetArg,
    probe: bool,
) -> anyhow::Result<Explanation> {
    let cluster = cluster(agents.client(), default_settings()).await?;
    Ok(ObservationSources { agents, here: None }
        .explain(cluster, source, target, probe)
        .await)
}

/// Where observations come from.
#[derive(Clone, Copy)]
pub struct ObservationSources<'a> {
    pub agents: &'a Agents,
    /// This host. If it is on the path and its agent does not respond, this process reads the kernel itself,
    /// which blocks.
    pub here: Option<&'a LocalNode>,
}

impl ObservationSources<'_> {
    /// Explains a connection. The settings in `cluster` are used only if no agent reports its own.
    pub async fn explain(
        self,
        mut cluster: Cluster,
        source: &SourceArg,
        target: &TargetArg,
        probe: bool,
    ) -> Explanation {
        let inquiry = Inquiry::new(self, &cluster, None);
        let answer = inquiry.connection(&mut cluster, source, target, probe).await;
        answer.report.explanation()
    }
}

/// A report, with the evidence that the ingress steps of a URL need.
pub(super) struct Answer {
    pub(super) report: Report,
    pub(super) plan: Plan,
    pub(super) journeys: Journeys,
}

/// A connection, with what the announcers report about its address.
pub(super) struct Asked<'a> {
    source: &'a SourceArg,
    target: &'a TargetArg,
    announcers: Option<Announcers>,
}

impl Inquiry<'_> {
    pub(super) async fn connection(
        &self,
        cluster: &mut Cluster,
        source: &SourceArg,
        target: &TargetArg,
        probe: bool,
    ) -> Answer {
        let draft = self.plan(cluster, source, target).await;
        self.adopt_any_settings(cluster, forwarding_node(&draft.trace))
            .await;

        let asked = Asked {
            source,
            target,
            announcers: self.adopt_announcer(cluster, &draft).await,
        };
        let mut answer = match self.next_hops(cluster, &draft, asked.announcers.as_ref()).await {
            Some(hops) => self.through_each(cluster, &asked, hops, probe).await,
            None => self.one_path(cluster, &asked, None, probe).await,
        };
        self.describe_api_address(cluster, target, &mut answer.report)
            .await;
        answer
    }

    /// Explains the connection for the announcing node that `cluster` has.
    pub(super) async fn one_path(
        &self,
        cluster: &Cluster,
        asked: &Asked<'_>,
        client_port: Option<u16>,
        probe: bool,
    ) -> Answer {
        let mut plan = self.plan(cluster, asked.source, asked.target).await;
        plan.facts.client_port = client_port;
        let announcers = asked.announcers.clone();
        let living = living_nodes(cluster);
        let any_node = living.first().map_or("", String::as_str);
        let observations = async {
            match &plan.trace.end {
                TraceResult::Path(connection) => {
                    let question = Question::of(&plan.trace, connection, any_node, probe);
                    self.observations(cluster, &question).await
                }
                TraceResult::Stop(_) | TraceResult::Leads(_) => not_tried(any_node, probe),
            }
        };
        let (seen, mut journeys) = tokio::join!(observations, self.journeys(cluster, &plan, announcers));
        if let Some(DnsAnswer::Silent { server, .. }) = seen.dns {
            let query = Attempt {
                to: SocketAddr::new(server, dns::PORT),
                protocol: Protocol::Udp,
                node: None,
            };
            if let Some(itinerary) = self.itinerary(&plan, &query, None) {
                journeys.dns = Some(self.follow(cluster, itinerary).await.0);
            }
        }

        if let TraceResult::Path(connection) = &plan.trace.end {
            let question = Question::of(&plan.trace, connection, any_node, false);
            journeys.cached = Some(self.cached(&question).await.map_err(|error| error.to_string()));
        }

        let mut report = assess(cluster, plan.clone(), Some(&seen), Some(&journeys));
        self.confirm_port(cluster, &plan, &mut report).await;
        Answer {
            report,
            plan,
            journeys,
        }
    }

    /// The client's connections that the fast path forwards.
    async fn cached(&self, question: &Question) -> Result<BTreeSet<SocketAddr>, AskError> {
        let status = self.status(&question.node).await;
        let origin = question.origin.as_ref();
        let client = origin.and_then(|origin| origin.address(question.to.is_ipv6()));
        let Some(client) =
            client.filter(|_| status.is_ok_and(|roles| roles.contains_key(svcnet_fast_path::ROLE)))
        else {
            return Ok(BTreeSet::new());
        };

        let mut query = Query::default();
        (query.clients, query.to) = (vec![client], Some(question.to));
        query.protocol = Some(question.protocol.number());
        let flows: Vec<CachedFlow> = self.post(&question.node, FLOWS, &query).await?;
        let used = flows.into_iter().filter(|flow| flow.packets > 0);
        Ok(used.map(|flow| flow.client).collect())
    }

    /// Takes the settings of the first agent that reports them.
    pub(super) async fn adopt_any_settings(&self, cluster: &mut Cluster, preferred: Option<String>) {
        let living = living_nodes(cluster);
        let first = preferred.filter(|node| living.contains(node));
        for node in first.iter().chain(&living).take(SETTINGS_ATTEMPTS) {
            if self.adopt_settings(cluster, node).await {
                break;
            }
        }
    }

    async fn adopt_settings(&self, cluster: &mut Cluster, node: &str) -> bool {
        let Ok(status) = self.status(node).await else {
            return false;
        };
        if let Some(domain) = domain(status) {
            cluster.domain = domain;
        }
        let facts = LocalNode::of_agent(status.clone());
        facts.map(|(_, facts)| cluster.proxy = facts.config).is_some()
    }

    /// Replaces the announcing node in the API, which may be stale, with the node that actually announces.
    async fn adopt_announcer(&self, cluster: &mut Cluster, draft: &Plan) -> Option<Announcers> {
        let (address, service) = (draft.facts.announced?, draft.facts.service.as_ref()?);
        let announcers = self.announcers(address, cluster.announcers.get(service)).await;
        if let Some((node, _)) = announcers.holders(address).next() {
            cluster.announcers.insert(service.clone(), node.clone());
        }
        Some(announcers)
    }

    async fn observe(
        &self,
        cluster: &Cluster,
        node: &str,
        question: &Question,
    ) -> Result<Observations, AskError> {
        let answer = self.post(node, OBSERVE, question).await;
        answer.or_else(|error| {
            let observer = Observer {
                here: self.here.filter(|here| here.node == node).ok_or(error)?,
                proxy: None,
                cluster_cidrs: &cluster.proxy.cluster_cidrs,
            };
            Ok(observer.observe(question))
        })
    }

    async fn observations(&self, cluster: &Cluster, question: &Question) -> Observations {
        let nodes = question.nodes();
        let answers = join_all(nodes.iter().map(|node| self.observe(cluster, node, question))).await;
        let mut seen = merge(question, nodes.into_iter().zip(answers).collect());
        if let Some(client) = self.client.clone().filter(|_| question.probe) {
            let (to, protocol) = (question.to, question.protocol);
            let tried =
                svcnet_runtime::task::spawn_blocking(move || probe::connect_in(&client.netns, to, protocol));
            seen.probe = tried.await.ok();
            return seen;
        }

        let has_failed = matches!(seen.probe, Some(ProbeResult::Failed(_) | ProbeResult::Refused));
        let is_explained =
            seen.obstacle.is_some() || !seen.pod_faults.is_empty() || !seen.closed_ports.is_empty();
        if has_failed && !is_explained {
            (seen.obstacle_node, seen.obstacle) = self.obstacle_elsewhere(cluster, question).await.unzip();
        }
        seen
    }

    /// Retries the connection while the other nodes on its path trace its packets.
    async fn obstacle_elsewhere(&self, cluster: &Cluster, question: &Question) -> Option<(String, Obstacle)> {
        let first = question.first_node();
        let mut others = question.nodes();
        others.remove(first);
        if others.is_empty() {
            return None;
        }
        let watches = others.iter().map(|node| async move {
            let obstacle: Option<Obstacle> = self.post(node, WATCH, question).await.ok()?;
            Some((node.to_string(), obstacle?))
        });
        let again = async {
            tokio::time::sleep(WATCH_LEAD).await;
            self.observe(cluster, first, question).await
        };
        let (found, _) = tokio::join!(join_all(watches), again);
        found.into_iter().flatten().next()
    }
}

fn living_nodes(cluster: &Cluster) -> Vec<String> {
    let nodes = cluster.nodes.iter().map(|node| name(&node.metadata).to_string());
    nodes.filter(|node| cluster.node_down(node).is_none()).collect()
}

fn forwarding_node(trace: &Trace) -> Option<String> {
    match &trace.end {
        TraceResult::Path(connection) => connection.node.clone(),
        _ => trace.origin.as_ref().and_then(Origin::node).map(str::to_string),
    }
}

/// The observations of the forwarding node, with what the client's node and those of the endpoints add.
fn merge(question: &Question, mut answers: BTreeMap<&str, Result<Observations, AskError>>) -> Observations {
    let first = question.first_node();
    let unasked = answers.iter();
    let unasked =
        unasked.filter_map(|(node, answer)| Some((node.to_string(), answer.as_ref().err()?.to_string())));
    let unasked: BTreeMap<String, String> = unasked.collect();
    let mut seen = match answers.remove(&*question.node) {
        Some(Ok(seen)) => seen,
        _ => Observations::on(&question.node, AgentState::Silent(String::new())),
    };
    for (node, other) in answers {
        let Ok(other) = other else { continue };
        seen.closed_ports.extend(other.closed_ports);
        seen.pod_faults.extend(other.pod_faults);
        if node == first {
            (seen.dns, seen.probe, seen.obstacle) = (other.dns, other.probe, other.obstacle);
        }
    }
    if let Some(why) = unasked.get(first).filter(|_| question.probe) {
        seen.probe = Some(ProbeResult::Impossible(why.clone()));
    }
    seen.obstacle_node = Some(first.to_string());
    seen.unasked = unasked;
    seen
}
