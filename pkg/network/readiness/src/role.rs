//! Probes periodically and reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::Api;
use svcnet_api::read::service;
use svcnet_api::types::CidrList;
use svcnet_api::wellknown::CONDITION_POD_NETWORK;
use svcnet_firewall::{Flow, Leftover, leftovers};
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::shared_address::SharedAddress;
use svcnet_runtime::{Change, Component, Context, Health, NodeCondition, NodePart, Scope, one_node};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::cause::{self, Cause, ProbeContext};
use crate::condition::condition;
use crate::failures::Failures;
use crate::peer_selection;
use crate::status::{Facts, Fault};
use crate::target::{Peers, ProbeTarget};
use crate::verdict::{NodeReadiness, faults, verdict};
use crate::view::View;
use crate::{Config, api_servers, probes, round};

/// The interval while all probes succeed.
const INTERVAL: Duration = Duration::from_secs(10);
/// The interval after a first failure, and while probes keep failing.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FAULTY_INTERVAL: Duration = Duration::from_secs(3);
/// The first retry delay. At startup, roles become ready within milliseconds.
const FIRST_RETRY: Duration = Duration::from_millis(20);
const FIRST_TIMEOUT: Duration = Duration::from_millis(100);
/// The delay before probing from a new bridge port. The kernel enables the port shortly after its link is up
/// (linkwatch). An ARP reply that arrives earlier is lost, and the next request follows a second later.
const PORT_DELAY: Duration = Duration::from_millis(20);
/// Interval for repeating the diagnosis, because the causes may have changed.
const CAUSES_INTERVAL: Duration = Duration::from_secs(30);
/// Interval for scanning for leftovers of other software, without and with findings.
const LEFTOVERS_INTERVAL: Duration = Duration::from_secs(300);
const LEFTOVERS_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Probes start after this time even if a role is not ready.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const API_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Prober {
    node_changes: mpsc::Receiver<Change<Node>>,
    state: State,
}

struct State {
    config: Config,
    wireguard_port: Option<u16>,
    client: kube::Client,
    health: Health,
    component: Component,
    shutdown: CancellationToken,
    node: String,
    view: Arc<Mutex<View>>,
    failures: Failures,
    /// The last peer of the previous round.
    cursor: String,
    /// The address of the Service `kubernetes`, if it has one; `None` until the API server has responded.
    service: Option<Option<SocketAddr>>,
    /// The addresses of the API servers, as of the last failed probe of that Service.
    servers: Vec<IpAddr>,
    causes: BTreeMap<ProbeTarget, Cause>,
    /// The failures that were last diagnosed, and when.
    searched: Option<(Vec<ProbeTarget>, Instant)>,
    leftovers: Vec<Leftover>,
    /// This node's address, if another node had it too at the last evaluation.
    shared: Option<SharedAddress>,
    /// The time since which a role that pods need has been unready.
    unready_since: Option<Instant>,
    reported: Facts,
    condition: watch::Sender<Option<NodeCondition>>,
}

/// Which probes a round sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeSelection {
    /// Only the probes that this host answers itself, with this timeout: other nodes may still be starting,
    /// and the first packets on a new link may be lost.
    Local(Duration),
    /// Only the probes that have failed, and the pings that may explain them.
    Failed,
    Regular,
}

impl Prober {
    /// Subscribes to Nodes.
    pub fn new(config: Config, ctx: &Context) -> Self {
        Self::fed(config, ctx, ctx.informers.subscribe(Scope::default()))
    }

    /// Skips pod CIDRs outside of this verified cluster CIDR.
    #[must_use]
    pub fn with_known_range(self, pods: CidrList) -> Self {
        lock(&self.state.view).range = Some(pods);
        self
    }

    /// Looks for dropped packets of WireGuard on this UDP port, instead of those of VXLAN.
    #[must_use]
    pub fn with_wireguard(mut self, port: u16) -> Self {
        self.state.wireguard_port = Some(port);
        self
    }

    /// Like [`new`](Self::new), but takes Node events from the given channel.
    pub fn fed(config: Config, ctx: &Context, nodes: mpsc::Receiver<Change<Node>>) -> Self {
        Self {
            node_changes: nodes,
            state: State {
                config,
                wireguard_port: None,
                client: ctx.client.clone(),
                health: ctx.health.clone(),
                component: ctx.health.component("probe"),
                shutdown: ctx.shutdown.clone(),
                node: ctx.node_name.clone(),
                view: Arc::new(Mutex::new(View::new(&ctx.node_name))),
                failures: Failures::default(),
                cursor: ctx.node_name.clone(),
                service: None,
                servers: Vec::new(),
                causes: BTreeMap::new(),
                searched: None,
                leftovers: Vec::new(),
                shared: None,
                unready_since: None,
                reported: Facts::default(),
                condition: watch::Sender::default(),
            },
        }
    }

    /// Runs until shutdown.
    pub async fn run(self) -> Result<(), std::convert::Infallible> {
        let Self {
            node_changes,
            mut state,
        } = self;
        let (client, node, shutdown) = (state.client.clone(), state.node.clone(), state.shutdown.clone());
        let (sender, observed) = watch::channel(None);
        let follow = follow(node_changes, node.clone(), state.view.clone(), sender);
        let part = NodePart {
            name: "condition PodNetworkReady",
            desired: state.condition.subscribe(),
            observed,
        };
        let condition = part.keep(client, &node, |desired: &NodeCondition, observed| {
            desired.plan(CONDITION_POD_NETWORK, observed.as_ref())
        });
        let work = async { tokio::join!(follow, condition, state.probe()) };
        shutdown.run_until_cancelled(work).await;
        Ok(())
    }
}

impl State {
    async fn probe(&mut self) {
        let mut probe_source = self.config.probe_source.clone();
        let start = async {
            // Fails if this agent has no pod network.
            _ = probe_source.wait_for(Option::is_some).await;
            self.health.until_ready(&self.config.parts).await;
        };
        // A probe may show why a role does not become ready.
        let (service, _) = tokio::join!(self.find_service(), timeout(START_TIMEOUT, start));
        self.service = service;
        sleep(PORT_DELAY).await;
        let mut retry = FIRST_RETRY;
        self.run_round(ProbeSelection::Local(FIRST_TIMEOUT)).await;
        while self.condition.borrow().is_none() {
            sleep(retry).await;
            retry = RETRY_INTERVAL.min(retry * 2);
            self.run_round(ProbeSelection::Local(probes::TIMEOUT.min(retry * 5)))
                .await;
        }
        let (mut next_round, mut next_search) = (Instant::now(), Instant::now());
        loop {
            let now = Instant::now();
            if now >= next_search {
                self.find_leftovers().await;
                next_search = now
                    + if self.leftovers.is_empty() {
                        LEFTOVERS_INTERVAL
                    } else {
                        LEFTOVERS_RETRY_INTERVAL
                    };
            }
            if now >= next_round {
                next_round = now + INTERVAL;
                if self.service.is_none() {
                    self.service = self.find_service().await;
                }
                self.run_round(ProbeSelection::Regular).await;
            } else {
                self.run_round(ProbeSelection::Failed).await;
            }
            let now = Instant::now();
            let pause = if self.failures.is_undecided(now) {
                RETRY_INTERVAL
            } else if self.unready_since.is_some() || self.failures.targets().next().is_some() {
                FAULTY_INTERVAL
            } else {
                INTERVAL
            };
            sleep_until(next_round.min(now + pause)).await;
        }
    }

    /// Searches for leftovers of other software that probes do not detect.
    async fn find_leftovers(&mut self) {
        let settings = self.config.host.clone();
        match svcnet_runtime::task::spawn_blocking(move || leftovers(&settings)).await {
            Ok(Ok(mut found)) => {
                found.retain(|leftover| !leftover.breaks || leftover.what == "container network");
                for leftover in found.iter().filter(|found| !self.leftovers.contains(found)) {
                    tracing::warn!(reason = %leftover, "other software on this host interferes");
                }
                self.leftovers = found;
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot search for other software on this host"),
            Err(_) => {}
        }
    }

    /// The address of the Service `kubernetes`, which every cluster has. `None` if the API server does not
    /// respond.
    async fn find_service(&self) -> Option<Option<SocketAddr>> {
        if !self.config.services {
            return Some(None);
        }
        let services = Api::<Service>::namespaced(self.client.clone(), "default");
        match timeout(API_TIMEOUT, services.get_leniently("kubernetes")).await {
            Ok(Ok(service)) => Some(service.as_ref().and_then(address)),
            Ok(Err(kube::Error::Api(status))) if status.code < 500 && status.code != 429 => Some(None),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Whether the API server responds to this host directly, without the proxy.
    async fn is_api_reachable(&self) -> bool {
        let answer = timeout(API_TIMEOUT, self.client.apiserver_version()).await;
        matches!(answer, Ok(Ok(_) | Err(kube::Error::Api(_))))
    }

    async fn run_round(&mut self, selection: ProbeSelection) {
        let peers = match selection {
            _ if !self.config.peers => Peers::new(),
            ProbeSelection::Local(_) => Peers::new(),
            ProbeSelection::Failed => {
                peer_selection::retried(&lock(&self.view), &self.failures, &self.servers)
            }
            ProbeSelection::Regular => {
                peer_selection::next(&lock(&self.view), &self.failures, &mut self.cursor)
            }
        };
        let timeout = match selection {
            ProbeSelection::Local(timeout) => timeout,
            ProbeSelection::Failed | ProbeSelection::Regular => probes::TIMEOUT,
        };
        let is_due = |target: &ProbeTarget| {
            selection != ProbeSelection::Failed || self.failures.targets().any(|suspect| suspect == target)
        };
        let probe_source = self.config.probe_source.borrow().clone().unwrap_or_default();
        let service = self.service.flatten().filter(|address| {
            can_probe(&probe_source, address.ip()) && is_due(&ProbeTarget::Service { address: *address })
        });
        let mut servers = self.config.dns.clone();
        servers.retain(|server| {
            can_probe(&probe_source, *server) && is_due(&ProbeTarget::Dns { server: *server })
        });
        let connect = async {
            let address = service?;
            let result = match probes::connect(&probe_source, address, timeout).await {
                // If an API server is down, this node is not the cause.
                Err(_) if api_servers::is_any_down(&self.client).await => Ok(()),
                result => result,
            };
            Some((ProbeTarget::Service { address }, result))
        };
        let resolve = async {
            let mut results = Vec::new();
            for server in servers {
                let result = probes::resolve(&probe_source, server, &self.config.domain, timeout).await;
                results.push((ProbeTarget::Dns { server }, result));
            }
            results
        };
        let (connected, resolved, answered) =
            tokio::join!(connect, resolve, probes::ping(&probe_source, &peers));
        if matches!(connected, Some((_, Err(_)))) {
            let servers = api_servers::addresses(&self.client).await;
            // If the API does not respond, the last known addresses are the best estimate.
            if !servers.is_empty() {
                self.servers = servers;
            }
        }
        let pinged = peers.into_iter().map(|(node, _)| {
            let result = if answered.contains(&node) {
                Ok(())
            } else {
                Err("no answer".to_string())
            };
            (ProbeTarget::Peer { node }, result)
        });
        self.record(connected.into_iter().chain(resolved).chain(pinged).collect());
        self.evaluate().await;
    }

    fn record(&mut self, results: round::Results) {
        for (target, result) in &results {
            if let Err(how) = result {
                tracing::debug!(probe = %target, how, "a probe failed");
            }
        }
        let (view, now) = (lock(&self.view), Instant::now());
        round::record(
            &mut self.failures,
            results,
            &view,
            &self.servers,
            &self.causes,
            now,
        );
    }

    /// Forgets the failures of targets that are no longer probed.
    fn forget_obsolete_failures(&mut self) {
        let (view, probe_source) = (lock(&self.view), self.config.probe_source.borrow());
        let can_probe = |address| {
            probe_source
                .as_ref()
                .is_none_or(|probe_source| can_probe(probe_source, address))
        };
        self.failures.retain(|target| match target {
            ProbeTarget::Peer { node } => view.peer(node).is_some(),
            ProbeTarget::Service { address } => can_probe(address.ip()),
            ProbeTarget::Dns { server } => can_probe(*server),
        });
    }

    /// Evaluates the recorded failures.
    async fn evaluate(&mut self) {
        let now = Instant::now();
        self.forget_obsolete_failures();
        self.find_causes(now).await;
        let (faults, expected, shared) = {
            let view = lock(&self.view);
            let mut causes = self.causes.clone();
            let failed = self.failures.failed(now).map(|(target, _)| target);
            causes.extend(failed.filter_map(|target| Some((target.clone(), view.cause(target)?))));
            let is_server_silent = peer_selection::is_any_silent(&view, &self.failures, &self.servers);
            let should_answer = |target: &ProbeTarget| match target {
                // The probe crosses the tunnel to a server's node, whose end may have failed.
                ProbeTarget::Service { .. } if is_server_silent => false,
                _ => view.should_answer(target),
            };
            let faults = faults(&self.node, &self.failures, &causes, should_answer, now);
            let is_here = |node: &&str| {
                let target = ProbeTarget::Peer {
                    node: node.to_string(),
                };
                matches!(causes.get(&target), Some(Cause::AddressHere { .. }))
            };
            let expected = view.expected().filter(|node| self.config.peers && !is_here(node));
            let expected: BTreeSet<String> = expected.map(str::to_string).collect();
            (
                faults,
                expected,
                view.shared_address().filter(|_| self.config.peers),
            )
        };
        let mut verdict = verdict(&faults, &self.failures, &expected, now);
        // If neither the only other node nor the API server responds, that node may be the server, and may be
        // down.
        if expected.len() == 1
            && matches!(verdict, NodeReadiness::PeersSilent(_))
            && !self.is_api_reachable().await
        {
            verdict = NodeReadiness::Passing;
        }
        let verdict = verdict.with(shared.as_ref(), &self.node);
        // At startup, failures on this host are undecided until they are retried.
        let is_local = |target: &ProbeTarget| !matches!(target, ProbeTarget::Peer { .. });
        let is_starting = self.condition.borrow().is_none();
        if is_starting && verdict == NodeReadiness::Passing && self.failures.targets().any(is_local) {
            return;
        }
        let facts = Facts {
            from: self
                .config
                .probe_source
                .borrow()
                .as_ref()
                .map(|v| v.addresses().to_vec())
                .unwrap_or_default(),
            peers: expected.len(),
            service: self.service.flatten(),
            dns: self.config.dns.clone(),
            faults,
            leftovers: self.leftovers.clone(),
        };
        let broken = self.broken_role(now).map(NodeReadiness::Obstructed);
        self.report(facts, &verdict, (broken.as_ref(), shared));
    }

    /// A role that pods need and that has been unready for a while. Probes may still succeed: a single node
    /// has no peers, and the kernel keeps the rules of an earlier run.
    fn broken_role(&mut self, now: Instant) -> Option<String> {
        let mut parts = self.config.parts.iter();
        let broken = parts.find_map(|part| Some(format!("{part}: {}", self.health.reason(part)?)));
        if broken.is_none() {
            self.unready_since = None;
            return None;
        }
        let since = *self.unready_since.get_or_insert(now);
        broken.filter(|_| now.duration_since(since) >= START_TIMEOUT)
    }

    /// Searches for the causes of failures when the failures change, and periodically.
    async fn find_causes(&mut self, now: Instant) {
        let failed: Vec<ProbeTarget> = {
            let view = lock(&self.view);
            let failed = self.failures.failed(now).map(|(target, _)| target);
            failed
                .filter(|target| view.cause(target).is_none())
                .cloned()
                .collect()
        };
        if failed.is_empty() {
            (self.causes, self.searched) = (BTreeMap::new(), None);
            return;
        }
        let is_recent = |(subjects, at): &(Vec<ProbeTarget>, Instant)| {
            *subjects == failed && now.duration_since(*at) < CAUSES_INTERVAL
        };
        if self.searched.as_ref().is_some_and(is_recent) {
            return;
        }
        let setting = ProbeContext {
            probe_source: self.config.probe_source.borrow().clone().unwrap_or_default(),
            host: self.config.host.clone(),
            tunnels: self.tunnels(&failed),
            domain: self.config.domain.clone(),
            // Nodes with WireGuard may share an address.
            hosts: self
                .wireguard_port
                .map_or_else(|| self.hosts(&failed), |_| Vec::new()),
        };
        let silent = peer_selection::silent(&lock(&self.view), &self.failures);
        self.causes = cause::find(&setting, &failed, &silent).await;
        self.searched = Some((failed, now));
    }

    /// Unresponsive peers and their node addresses.
    fn hosts(&self, failed: &[ProbeTarget]) -> Vec<(String, IpAddr)> {
        let view = lock(&self.view);
        let silent = failed.iter().filter_map(|target| match target {
            ProbeTarget::Peer { node } => Some((node.clone(), view.peer(node)?.host?)),
            ProbeTarget::Service { .. } | ProbeTarget::Dns { .. } => None,
        });
        silent.collect()
    }

    /// The encapsulated packets to and from unresponsive peers.
    fn tunnels(&self, failed: &[ProbeTarget]) -> Vec<Flow> {
        if !self.config.encapsulates {
            return Vec::new();
        }
        let port = self.wireguard_port.unwrap_or(self.config.host.vxlan.1);
        let hosts = self.hosts(failed);
        // Tracing the packets of healthy peers would reduce throughput.
        if hosts.len() >= lock(&self.view).peers().count() {
            return vec![Flow::any().udp(port)];
        }
        let both = hosts
            .into_iter()
            .flat_map(|(_, host)| [Flow::any().from(host), Flow::any().to(host)]);
        both.map(|flow| flow.udp(port)).collect()
    }

    /// Publishes the result. `broken` makes the Node unready; on this host, the role itself reports the
    /// problem. `shared` is this node's address, if another node has it too.
    fn report(
        &mut self,
        facts: Facts,
        verdict: &NodeReadiness,
        (broken, shared): (Option<&NodeReadiness>, Option<SharedAddress>),
    ) {
        match verdict.reason() {
            None => self.component.ready(),
            Some(reason) => self.component.not_ready(reason),
        }
        let texts = |faults: &[Fault]| -> Vec<String> { faults.iter().map(ToString::to_string).collect() };
        if texts(&facts.faults) != texts(&self.reported.faults) {
            for fault in &facts.faults {
                tracing::warn!(reason = %fault, "the pod network is losing packets");
            }
            if facts.faults.is_empty() {
                tracing::info!("the pod network recovered");
            }
        }
        let failing: usize = facts.faults.iter().map(|fault| fault.subjects.len()).sum();
        #[expect(clippy::cast_precision_loss, reason = "no cluster has 2^52 nodes")]
        metrics::gauge!("svcnet_probe_failing").set(failing as f64);
        let decisive = broken.filter(|_| *verdict == NodeReadiness::Passing);
        let note = shared.as_ref().map(ToString::to_string);
        let condition = Some(condition(decisive.unwrap_or(verdict), note.as_deref()));
        if shared != self.shared {
            match &note {
                Some(reason) => tracing::warn!(reason, "another node has the same address"),
                None => tracing::info!("this node's address is unique again"),
            }
            self.shared = shared;
        }
        if facts != self.reported || self.condition.borrow().is_none() {
            self.component.tell(&facts);
            self.reported = facts;
        }
        if *self.condition.borrow() != condition {
            self.condition.send_replace(condition);
        }
    }
}

async fn follow(
    mut changes: mpsc::Receiver<Change<Node>>,
    own: String,
    view: Arc<Mutex<View>>,
    condition: watch::Sender<Option<Option<NodeCondition>>>,
) {
    while let Some(change) = changes.recv().await {
        if let Some(node) = one_node(&change, &own) {
            condition.send_replace(node.map(|node| NodeCondition::of(node, CONDITION_POD_NETWORK)));
        }
        lock(&view).take(change);
    }
}

/// Whether pods have addresses of that family. A small MTU may leave them IPv4 only.
fn can_probe(probe_source: &ProbeSource, address: IpAddr) -> bool {
    let mut own = probe_source.addresses().iter().peekable();
    own.peek().is_none() || own.any(|own| own.is_ipv4() == address.is_ipv4())
}

fn lock(view: &Mutex<View>) -> MutexGuard<'_, View> {
    view.lock().unwrap_or_else(PoisonError::into_inner)
}

fn address(service: &Service) -> Option<SocketAddr> {
    let port = service::ports(service).next()?.number;
    Some(SocketAddr::new(service::cluster_ips(service).next()?, port))
}
