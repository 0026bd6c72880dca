//! Probes periodically and reports the result.

mod evaluate;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::Api;
use svcnet_firewall::{Leftover, leftovers};
use svcnet_model::read::service;
use svcnet_model::types::CidrList;
use svcnet_model::wellknown::{CONDITION_POD_NETWORK, component};
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::shared_address::SharedAddress;
use svcnet_runtime::{Change, Component, Context, Health, NodeCondition, NodePart, Scope, one_node};
use svcnet_sync::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::api_servers::{self, API_TIMEOUT};
use crate::cause::Cause;
use crate::failures::Failures;
use crate::peer_selection;
use crate::probes::{self, ProbeError};
use crate::status::Facts;
use crate::target::{PeerAddresses, Peers, ProbeTarget};
use crate::view::View;
use crate::{Config, round};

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
    service: ApiService,
    /// The addresses of the API servers, as of the last failed probe of that Service.
    servers: Vec<IpAddr>,
    causes: BTreeMap<ProbeTarget, Cause>,
    last_diagnosis: Option<Diagnosis>,
    leftovers: Vec<Leftover>,
    /// This node's address, if another node had it too at the last evaluation.
    shared: Option<SharedAddress>,
    /// The time since which a role that pods need has been unready.
    unready_since: Option<Instant>,
    reported: Facts,
    condition: watch::Sender<Option<NodeCondition>>,
}

/// The result of looking up the Service `kubernetes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApiService {
    /// The API server has not responded yet.
    Unknown,
    /// There is no address to probe.
    Absent,
    Found(SocketAddr),
}

impl ApiService {
    fn address(self) -> Option<SocketAddr> {
        match self {
            Self::Found(address) => Some(address),
            Self::Unknown | Self::Absent => None,
        }
    }
}

/// A search for the causes of failed probes.
struct Diagnosis {
    targets: Vec<ProbeTarget>,
    at: Instant,
}

/// Which probes a round sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeSelection {
    /// Only the probes that this host serves itself, with this timeout: other nodes may still be starting,
    /// and the first packets on a new link may be lost.
    Local(Duration),
    /// Only the probes that have failed, and the pings that may explain them.
    Failed,
    Regular,
}

impl Prober {
    /// Subscribes to Nodes.
    pub fn new(config: Config, ctx: &Context) -> Self {
        Self::with_node_events(config, ctx, ctx.informers.subscribe(Scope::default()))
    }

    /// Skips pod CIDRs outside of this verified cluster CIDR.
    #[must_use]
    pub fn with_known_range(self, pods: CidrList) -> Self {
        self.state.view.lock().range = Some(pods);
        self
    }

    /// Looks for dropped packets of WireGuard on this UDP port, instead of those of VXLAN.
    #[must_use]
    pub fn with_wireguard(mut self, port: u16) -> Self {
        self.state.wireguard_port = Some(port);
        self
    }

    /// Like [`new`](Self::new), but takes Node events from the given channel.
    pub fn with_node_events(config: Config, ctx: &Context, nodes: mpsc::Receiver<Change<Node>>) -> Self {
        Self {
            node_changes: nodes,
            state: State {
                config,
                wireguard_port: None,
                client: ctx.client.clone(),
                health: ctx.health.clone(),
                component: ctx.health.component(component::PROBE),
                shutdown: ctx.shutdown.clone(),
                node: ctx.node_name.clone(),
                view: Arc::new(Mutex::new(View::new(&ctx.node_name))),
                failures: Failures::default(),
                cursor: ctx.node_name.clone(),
                service: ApiService::Unknown,
                servers: Vec::new(),
                causes: BTreeMap::new(),
                last_diagnosis: None,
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
        let client = state.client.clone();
        let node = state.node.clone();
        let shutdown = state.shutdown.clone();

        let (sender, observed) = watch::channel(None);
        let nodes = watch_nodes(node_changes, node.clone(), state.view.clone(), sender);
        let part = NodePart {
            name: "condition PodNetworkReady",
            desired: state.condition.subscribe(),
            observed,
        };
        let condition = part.keep(client, &node, |desired: &NodeCondition, observed| {
            desired.plan(CONDITION_POD_NETWORK, observed.as_ref())
        });

        let work = async { tokio::join!(nodes, condition, state.probe()) };
        shutdown.run_until_cancelled(work).await;
        Ok(())
    }
}

impl State {
    async fn probe(&mut self) {
        let mut probe_source = self.config.probe_source.clone();
        let start = async {
            // Waiting fails if this agent has no pod network.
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

        let mut next_round = Instant::now();
        let mut next_search = Instant::now();
        loop {
            let now = Instant::now();
            if now >= next_search {
                self.find_leftovers().await;
                let interval = if self.leftovers.is_empty() {
                    LEFTOVERS_INTERVAL
                } else {
                    LEFTOVERS_RETRY_INTERVAL
                };
                next_search = now + interval;
            }

            if now >= next_round {
                next_round = now + INTERVAL;
                if self.service == ApiService::Unknown {
                    self.service = self.find_service().await;
                }
                self.run_round(ProbeSelection::Regular).await;
            } else {
                self.run_round(ProbeSelection::Failed).await;
            }

            let now = Instant::now();
            let pause = if self.failures.has_unconfirmed(now) {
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
                found.retain(|leftover| !leftover.breaks);
                for leftover in found.iter().filter(|found| !self.leftovers.contains(found)) {
                    tracing::warn!(reason = %leftover, "other software on this host interferes");
                }
                self.leftovers = found;
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot search for other software on this host"),
            Err(_) => {}
        }
    }

    /// Looks up the Service `kubernetes`, which every cluster has.
    async fn find_service(&self) -> ApiService {
        if !self.config.services {
            return ApiService::Absent;
        }

        let services = Api::<Service>::namespaced(self.client.clone(), "default");
        match timeout(API_TIMEOUT, services.get_leniently("kubernetes")).await {
            Ok(Ok(service)) => match service.as_ref().and_then(address) {
                Some(address) => ApiService::Found(address),
                None => ApiService::Absent,
            },
            Ok(Err(kube::Error::Api(status))) if status.code < 500 && status.code != 429 => {
                ApiService::Absent
            }
            Ok(Err(_)) | Err(_) => ApiService::Unknown,
        }
    }

    /// Whether the API server responds to this host directly, without the proxy.
    async fn is_api_reachable(&self) -> bool {
        let response = timeout(API_TIMEOUT, self.client.apiserver_version()).await;
        matches!(response, Ok(Ok(_) | Err(kube::Error::Api(_))))
    }

    fn is_due(&self, selection: ProbeSelection, target: &ProbeTarget) -> bool {
        selection != ProbeSelection::Failed || self.failures.targets().any(|failed| failed == target)
    }

    fn select_peers(&mut self, selection: ProbeSelection) -> Peers {
        if !self.config.peers {
            return Peers::new();
        }

        match selection {
            ProbeSelection::Local(_) => Peers::new(),
            ProbeSelection::Failed => {
                peer_selection::for_retry(&self.view.lock(), &self.failures, &self.servers)
            }
            ProbeSelection::Regular => {
                peer_selection::next(&self.view.lock(), &self.failures, &mut self.cursor)
            }
        }
    }

    async fn run_round(&mut self, selection: ProbeSelection) {
        let peers = self.select_peers(selection);
        let timeout = match selection {
            ProbeSelection::Local(timeout) => timeout,
            ProbeSelection::Failed | ProbeSelection::Regular => probes::TIMEOUT,
        };

        let probe_source = self.config.probe_source.borrow().clone().unwrap_or_default();
        let service = self.service.address().filter(|address| {
            can_probe(&probe_source, address.ip())
                && self.is_due(selection, &ProbeTarget::Service { address: *address })
        });
        let mut servers = self.config.dns.clone();
        servers.retain(|server| {
            can_probe(&probe_source, *server) && self.is_due(selection, &ProbeTarget::Dns { server: *server })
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

        let (connected, resolved, replied) =
            tokio::join!(connect, resolve, probes::ping(&probe_source, &peers));

        if matches!(connected, Some((_, Err(_)))) {
            let servers = api_servers::addresses(&self.client).await;
            // If the API does not respond, the last known addresses are the best estimate.
            if !servers.is_empty() {
                self.servers = servers;
            }
        }

        let mut results = round::Results::new();
        if let Some(connected) = connected {
            results.push(connected);
        }
        results.extend(resolved);

        for PeerAddresses { node, .. } in peers {
            let result = if replied.contains(&node) {
                Ok(())
            } else {
                Err(ProbeError::Timeout)
            };
            results.push((ProbeTarget::Peer { node }, result));
        }

        self.record(results);
        self.evaluate().await;
    }

    fn record(&mut self, results: round::Results) {
        for (target, result) in &results {
            if let Err(error) = result {
                tracing::debug!(probe = %target, how = error.to_string(), "a probe failed");
            }
        }

        let view = self.view.lock();
        let now = Instant::now();
        round::record(
            &mut self.failures,
            results,
            &view,
            &self.servers,
            &self.causes,
            now,
        );
    }
}

async fn watch_nodes(
    mut changes: mpsc::Receiver<Change<Node>>,
    own: String,
    view: Arc<Mutex<View>>,
    condition: watch::Sender<Option<Option<NodeCondition>>>,
) {
    while let Some(change) = changes.recv().await {
        if let Some(node) = one_node(&change, &own) {
            condition.send_replace(node.map(|node| NodeCondition::of(node, CONDITION_POD_NETWORK)));
        }
        view.lock().observe(change);
    }
}

/// Whether pods have addresses of that family. A small MTU may leave them IPv4 only.
fn can_probe(probe_source: &ProbeSource, address: IpAddr) -> bool {
    let own = probe_source.addresses();
    own.is_empty() || own.iter().any(|own| own.is_ipv4() == address.is_ipv4())
}

fn address(service: &Service) -> Option<SocketAddr> {
    let port = service::ports(service).next()?.number;
    let ip = service::cluster_ips(service).next()?;
    Some(SocketAddr::new(ip, port))
}
