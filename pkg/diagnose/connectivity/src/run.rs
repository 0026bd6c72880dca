//! Runs the test: starts the pods, has the agents try the connections, and removes everything.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use svcnet_agent_api::Agents;
use svcnet_model::read::{node, service};
use svcnet_model::types::Pod;
use svcnet_model::wellknown::{DEFAULT_CLUSTER_DOMAIN, NAMESPACE_SYSTEM, component};
use svcnet_overlay::OverlayStatus;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::{Status, reported};
use svcnet_why::Outcome;
use svcnet_why::gather::{LocalNode, answer, domain};
use tokio::time::sleep;

use crate::agent::{ATTEMPTS_MAX, Attempt, AttemptResult, Attempts, CONNECT, LISTEN, PodRole};
use crate::checks::{Check, CheckKind, Expected, LoadBalancer, Source, Targets, TestNode};
use crate::fixture::{Assignment, Fixture, POLL_INTERVAL, SERVICE};
use crate::report::{Failure, KindResult, Report, Throughput};
use crate::sockets::{Client, PORT, Reply};

/// The maximum number of concurrent requests to agents and to the API server.
const CONCURRENCY: usize = 16;
/// The number of attempts before a check fails. A new Service or policy takes a moment to reach all nodes.
const ROUNDS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of failures to diagnose. Each takes up to ten seconds.
const DIAGNOSES_MAX: usize = 3;

#[derive(Debug, Clone)]
pub struct Options {
    /// The nodes to test; empty for all.
    pub nodes: Vec<String>,
    pub skip: Vec<CheckKind>,
    /// How long to measure each pair of nodes.
    pub throughput: Option<Duration>,
    /// The image for pods on nodes with a kubelet. It only has to keep running.
    pub image: String,
    /// How long pods may take to start.
    pub start_timeout: Duration,
}

/// Runs the test. `progress` receives a line for each step. The test's objects are also removed after an
/// error, and when `interrupted` completes.
pub async fn run(
    agents: &Agents,
    options: &Options,
    progress: &dyn Fn(&str),
    interrupted: impl Future<Output = ()>,
) -> anyhow::Result<Report> {
    let mut test = TestRun {
        agents,
        options,
        progress,
        fixture: Fixture::new(agents.client().clone()),
        report: Report::default(),
    };
    let (nodes, roles) = test.select_nodes().await?;

    let outcome = tokio::select! {
        outcome = test.run(nodes, &roles) => outcome,
        () = interrupted => Err(anyhow::Error::msg("interrupted")),
    };

    progress(&format!("deleting the namespace {}", test.fixture.namespace));
    if let Err(error) = test.fixture.delete().await {
        let message = format!("{error:#}");
        if outcome.is_err() {
            progress(&message);
        }
        test.report.cleanup_error = Some(message);
    }

    outcome?;
    test.report.compute_verdict();
    Ok(test.report)
}

struct TestRun<'a> {
    agents: &'a Agents,
    options: &'a Options,
    progress: &'a dyn Fn(&str),
    fixture: Fixture,
    report: Report,
}

/// A check with an unexpected result.
struct FailedCheck {
    check: Check,
    error: String,
}

impl TestRun<'_> {
    async fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        let api = Api::<Node>::all(self.agents.client().clone());
        let list = api
            .list_leniently(&ListParams::default())
            .await
            .context("list the nodes")?;
        Ok(list.items)
    }

    /// The nodes whose agents can participate, and the roles of the first one.
    async fn select_nodes(&mut self) -> anyhow::Result<(Vec<Node>, Status)> {
        let mut nodes = self.nodes().await?;
        let requested = &self.options.nodes;
        if let Some(unknown) = requested
            .iter()
            .find(|name| !nodes.iter().any(|node| node.name_any() == **name))
        {
            bail!("node {unknown:?} not found (--nodes)");
        }

        nodes.retain(|node| requested.is_empty() || requested.contains(&node.name_any()));

        let responses: Vec<anyhow::Result<Status>> = stream::iter(&nodes)
            .map(|node| self.query_roles(node))
            .buffered(CONCURRENCY)
            .collect()
            .await;

        let mut selected = Vec::new();
        let mut first_roles = None;
        for (node, response) in nodes.into_iter().zip(responses) {
            match response {
                Ok(roles) => {
                    first_roles.get_or_insert(roles);
                    selected.push(node);
                }
                Err(error) => self.exclude(node.name_any(), error.to_string()),
            }
        }

        let roles = first_roles.with_context(|| self.no_nodes_message())?;
        Ok((selected, roles))
    }

    /// Queries the roles of a node's agent. Fails if the node cannot participate.
    async fn query_roles(&self, node: &Node) -> anyhow::Result<Status> {
        let roles: Status = self.agents.get(&node.name_any(), "/status").await?;
        ensure!(
            roles.contains_key(component::CNI),
            "the node uses another CNI plugin"
        );
        ensure!(node::is_ready(node), "the node is not ready: see svcnet status");
        Ok(roles)
    }

    fn exclude(&mut self, node: String, reason: String) {
        self.report.untested_nodes.insert(node, reason);
    }

    fn no_nodes_message(&self) -> String {
        match self.report.untested_nodes.first_key_value() {
            Some((node, reason)) => format!("no node can be tested; {node}: {reason}"),
            None => "the cluster has no nodes".to_string(),
        }
    }

    async fn run(&mut self, nodes: Vec<Node>, roles: &Status) -> anyhow::Result<()> {
        let namespace = &self.fixture.namespace;
        (self.progress)(&format!(
            "starting {} pods in the namespace {namespace}",
            2 * nodes.len()
        ));
        self.fixture.create().await?;

        let test_nodes = self.start_test_nodes(&nodes).await?;
        self.report.nodes = test_nodes
            .iter()
            .map(|test_node| test_node.node.clone())
            .collect();
        let mut targets = self.targets(test_nodes, roles).await?;

        for kind in CheckKind::ALL {
            let result = match self.prepare(kind, &mut targets, roles).await? {
                Some(reason) => KindResult::skipped(kind, &reason),
                None => self.check(kind, &targets).await,
            };
            (self.progress)(&format!("{}: {}", kind.name(), result.verdict()));
            self.report.checks.push(result);
        }

        if let Some(duration) = self.options.throughput {
            self.measure_throughput(&targets.test_nodes, duration).await;
        }
        Ok(())
    }

    /// Starts the pods and their servers. A node on which that fails is excluded.
    async fn start_test_nodes(&mut self, nodes: &[Node]) -> anyhow::Result<Vec<TestNode>> {
        let started: Vec<anyhow::Result<()>> = stream::iter(nodes)
            .map(|node| self.fixture.start_pods(self.agents, node, &self.options.image))
            .buffered(CONCURRENCY)
            .collect()
            .await;

        let mut pending = Vec::new();
        for (node, started) in nodes.iter().zip(started) {
            match started {
                Ok(()) => pending.push(node),
                Err(error) => self.exclude(node.name_any(), format!("{error:#}")),
            }
        }

        let started_at = Instant::now();
        let ready = loop {
            let pods = self.fixture.pods().await?;
            let ready: Vec<Option<TestNode>> = pending
                .iter()
                .map(|node| self.ready_test_node(node, &pods))
                .collect();
            if ready.iter().all(Option::is_some) || started_at.elapsed() > self.options.start_timeout {
                break ready;
            }
            sleep(POLL_INTERVAL).await;
        };

        let mut test_nodes = Vec::new();
        for (node, test_node) in pending.iter().map(|node| node.name_any()).zip(ready) {
            match self.listen(&node, test_node).await {
                Ok(test_node) => test_nodes.push(test_node),
                Err(error) => self.exclude(node, error.to_string()),
            }
        }

        ensure!(!test_nodes.is_empty(), self.no_nodes_message());
        Ok(test_nodes)
    }

    /// Returns `None` until both pods of the node are ready.
    fn ready_test_node(&self, node: &Node, pods: &[Pod]) -> Option<TestNode> {
        let name = node.name_any();
        Some(TestNode {
            addresses: node::internal_ips(node).collect(),
            paths: BTreeMap::new(),
            client: self.fixture.addresses(pods, &name, PodRole::Client)?,
            server: self.fixture.addresses(pods, &name, PodRole::Server)?,
            node: name,
        })
    }

    async fn listen(&self, node: &str, test_node: Option<TestNode>) -> anyhow::Result<TestNode> {
        let server = self.fixture.pod(node, PodRole::Server);
        let Some(test_node) = test_node else {
            let target = format!("{}.{}:{PORT}", SERVICE, server.namespace);
            let cause = self
                .diagnose(&format!("{}/{}", server.namespace, server.name), &target)
                .await;
            let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
            bail!("timed out waiting for its pods to become ready (--start-timeout, --image){cause}");
        };

        self.agents.post::<()>(node, LISTEN, &server).await?;
        Ok(test_node)
    }

    async fn targets(&self, test_nodes: Vec<TestNode>, roles: &Status) -> anyhow::Result<Targets> {
        let test_service = self.fixture.service(SERVICE).await?;
        let mut dns_servers = LocalNode::of_roles("", "".as_ref(), roles.clone()).dns;
        if dns_servers.is_empty() {
            let services = Api::<Service>::namespaced(self.agents.client().clone(), NAMESPACE_SYSTEM);
            let kube_dns = services
                .get_leniently("kube-dns")
                .await
                .context("get the Service kube-dns")?;
            if let Some(kube_dns) = &kube_dns {
                dns_servers.extend(service::cluster_ips(kube_dns));
            }
        }

        let domain = domain(roles).unwrap_or_else(|| DEFAULT_CLUSTER_DOMAIN.to_string());
        Ok(Targets {
            test_nodes,
            cluster_ips: service::cluster_ips(&test_service).collect(),
            name: format!("{SERVICE}.{}.svc.{domain}", self.fixture.namespace),
            dns_servers,
            node_port: service::ports(&test_service).find_map(|port| port.node_port),
            load_balancer: LoadBalancer::default(),
        })
    }

    /// Creates what a kind of check needs, or returns why it is skipped.
    async fn prepare(
        &self,
        kind: CheckKind,
        targets: &mut Targets,
        roles: &Status,
    ) -> anyhow::Result<Option<String>> {
        if self.options.skip.contains(&kind) {
            return Ok(Some("--skip".to_string()));
        }

        match kind {
            CheckKind::Dns if targets.dns_servers.is_empty() => {
                return Ok(Some("the cluster has no DNS".to_string()));
            }
            CheckKind::Policy if !roles.contains_key(component::POLICY) => {
                return Ok(Some("the policy role is not running".to_string()));
            }
            CheckKind::Policy => self.fixture.create_policy().await?,
            // The paths of a new node are known only once its pods have reached the others.
            CheckKind::NodePort => {
                stream::iter(&mut targets.test_nodes)
                    .for_each_concurrent(CONCURRENCY, |test_node| self.read_paths(test_node))
                    .await;
            }
            CheckKind::LoadBalancer => match self.fixture.load_balancer().await? {
                Assignment::Assigned(load_balancer) => targets.load_balancer = load_balancer,
                Assignment::Unassigned(reason) => return Ok(Some(reason)),
            },
            _ => {}
        }
        Ok(None)
    }

    /// Reads a node's WireGuard paths. Errors are ignored, because an agent that does not respond fails its
    /// checks.
    async fn read_paths(&self, test_node: &mut TestNode) {
        let roles: Status = self
            .agents
            .get(&test_node.node, "/status")
            .await
            .unwrap_or_default();
        let wireguard =
            reported::<OverlayStatus>(&roles, component::OVERLAY).and_then(|overlay| overlay.wireguard);
        test_node.paths = match wireguard {
            Some(wireguard) => wireguard
                .peers
                .into_iter()
                .map(|(node, peer)| (node, peer.path))
                .collect(),
            None => BTreeMap::new(),
        };
    }

    async fn check(&self, kind: CheckKind, targets: &Targets) -> KindResult {
        let checks = targets.checks(kind);
        let total = checks.len();

        let mut failed = self.run_checks(checks).await;
        for _ in 1..ROUNDS {
            if failed.is_empty() {
                break;
            }

            (self.progress)(&format!("{}: retrying {} of {total}", kind.name(), failed.len()));
            sleep(RETRY_DELAY).await;
            let checks = failed.into_iter().map(|failure| failure.check).collect();
            failed = self.run_checks(checks).await;
        }

        let earlier_failures: usize = self
            .report
            .checks
            .iter()
            .map(|result| result.failures.len())
            .sum();
        let mut diagnoses_left = DIAGNOSES_MAX.saturating_sub(earlier_failures);
        let mut failures = Vec::new();
        for FailedCheck { check, error } in failed {
            let mut cause = None;
            if diagnoses_left > 0 {
                diagnoses_left -= 1;
                cause = self.diagnose_check(&check).await;
            }
            failures.push(Failure {
                from: check.from.to_string(),
                to: check.to,
                error,
                cause,
            });
        }

        let note = match targets.load_balancer.addresses.first() {
            Some(address) if kind == CheckKind::LoadBalancer => Some(probe_from_this_host(*address).await),
            _ if kind == CheckKind::NodePort && targets.spans_networks() => {
                Some("skipped between nodes that are connected only through NAT or a relay".to_string())
            }
            _ => None,
        };

        KindResult {
            kind,
            passed: total - failures.len(),
            failures,
            note,
        }
    }

    /// Tries each check once, and returns those that fail.
    async fn run_checks(&self, checks: Vec<Check>) -> Vec<FailedCheck> {
        let mut by_source: BTreeMap<Source, Vec<Check>> = BTreeMap::new();
        for check in checks {
            by_source.entry(check.from.clone()).or_default().push(check);
        }

        let batches = by_source.values().flat_map(|checks| checks.chunks(ATTEMPTS_MAX));
        stream::iter(batches)
            .map(|batch| self.run_batch(batch))
            .buffered(CONCURRENCY)
            .concat()
            .await
    }

    /// Like [`Self::run_checks`], for checks that have the same source and fit into one request.
    async fn run_batch(&self, checks: &[Check]) -> Vec<FailedCheck> {
        let attempts = checks.iter().map(|check| check.attempt.clone()).collect();
        let results = self.connect(&checks[0].from, attempts).await;

        let mut failed = Vec::new();
        for (index, check) in checks.iter().enumerate() {
            let error = match &results {
                Ok(results) => check.failure(&results[index]),
                Err(reason) => Some(format!("skipped: {reason}")),
            };
            if let Some(error) = error {
                let check = check.clone();
                failed.push(FailedCheck { check, error });
            }
        }
        failed
    }

    async fn connect(&self, from: &Source, attempts: Vec<Attempt>) -> anyhow::Result<Vec<AttemptResult>> {
        let request = Attempts {
            from: from.pod.map(|role| self.fixture.pod(&from.node, role)),
            attempts,
        };
        let results: Vec<_> = self.agents.post(&from.node, CONNECT, &request).await?;

        ensure!(
            results.len() == request.attempts.len(),
            "the agent returned too few results"
        );
        Ok(results)
    }

    async fn diagnose_check(&self, check: &Check) -> Option<String> {
        if check.expected == Expected::NoResponse {
            return None;
        }

        let target = match &check.attempt {
            Attempt::Tcp(address) | Attempt::Throughput(address, _) => address.to_string(),
            Attempt::Udp(address) => format!("{address}/udp"),
            Attempt::Dns { expected, .. } => format!("{}:{PORT}", expected.name),
        };
        let source = match check.from.pod {
            Some(role) => {
                let pod = self.fixture.pod(&check.from.node, role);
                format!("{}/{}", pod.namespace, pod.name)
            }
            None => check.from.node.clone(),
        };

        self.diagnose(&source, &target).await
    }

    /// The cause that `svcnet why --probe` finds, if any.
    async fn diagnose(&self, source: &str, target: &str) -> Option<String> {
        let source = source.parse().ok()?;
        let target = target.parse().ok()?;
        let explanation = answer(self.agents, &source, &target, true).await.ok()?;

        let reason = match explanation.outcome {
            Outcome::NotReached(reason) => reason,
            Outcome::Reaches { broken, .. } => broken.into_iter().next()?.reason,
            Outcome::Leads(_) => return None,
        };
        Some(reason.sentence())
    }

    /// Measures one pair at a time, so that measurements do not compete.
    async fn measure_throughput(&mut self, test_nodes: &[TestNode], duration: Duration) {
        let pairs = test_nodes
            .iter()
            .flat_map(|from| test_nodes.iter().map(move |to| (from, to)));
        let total = test_nodes.len() * test_nodes.len();
        for (index, (from, to)) in pairs.enumerate() {
            let number = index + 1;
            (self.progress)(&format!(
                "throughput {number}/{total}: {} to {}",
                from.node, to.node
            ));

            let attempts = to
                .server
                .first()
                .map(|ip| Attempt::Throughput(SocketAddr::new(*ip, PORT), duration));
            let results = self
                .connect(&from.source(Some(PodRole::Client)), Vec::from_iter(attempts))
                .await;

            self.report.throughput.push(Throughput {
                from: from.node.clone(),
                to: to.node.clone(),
                bits_per_second: results
                    .ok()
                    .and_then(|mut results| results.pop()?.ok()?.bits_per_second),
            });
        }
    }
}

/// Connects to the address from this machine. Nodes translate a LoadBalancer address locally, so only another
/// machine shows whether it is announced. This machine may be in another network, so the result is only a
/// note.
async fn probe_from_this_host(address: IpAddr) -> String {
    let to = SocketAddr::new(address, PORT);
    let result = match exchange(to).await {
        Err(_) => exchange(to).await,
        reply => reply,
    };
    match result {
        Ok(_) => format!("{address} is also reachable from this machine"),
        Err(reason) => {
            format!("{address} IS NOT REACHABLE FROM THIS MACHINE, which may be in another network: {reason}")
        }
    }
}

async fn exchange(to: SocketAddr) -> anyhow::Result<Reply> {
    Client::tcp(to)?.exchange(to, None).await
}
