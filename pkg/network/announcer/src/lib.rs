//! Announces LoadBalancer addresses on the local network: exactly one node answers ARP and neighbour
//! solicitations for each address, and another one takes over within a second when it dies.
//!
//! - `view`: the objects of the API that matter for announcements.
//! - `desired`: the addresses that this node is a candidate for, and why it is not one for others.
//! - `standby`: leaves the addresses of a node that is not ready to others.
//! - `roles`: keeps a node whose proxy or ingress does not work from taking addresses.
//! - `segments`: the links that the clients of an address are on, and whether they work.
//! - `networks`: leaves an address to the nodes on its network.
//! - `membership`, `election`, `message`: which nodes are alive, which candidate wins, and the heartbeat
//!   protocol.
//! - `holdings`, `tenure`, `resume`: which node holds an address, so that it stays there, also across a
//!   restart.
//! - `trust`, `signature`: authentication of heartbeats.
//! - `plan`: probes, claims and announcements for the addresses won, and their timing.
//! - `core`: all of these together, without clock and sockets. `engine` adds both, on a thread of its own.
//! - `links`, `apply`, `heartbeats`: the links to announce on, their frames, and the heartbeat socket.
//! - `rules`: nftables rules for pings and takeovers. `statuses`, `metrics`, `inspect`: reports to users and
//!   tools.
//!
//! Elections need only the nodes: if the API is down, an address still moves when its owner dies.

mod apply;
mod compat;
mod config;
mod core;
mod desired;
mod election;
mod engine;
mod heartbeats;
mod holdings;
pub mod inspect;
mod links;
mod membership;
mod message;
mod metrics;
mod networks;
mod plan;
mod restart;
mod resume;
mod roles;
mod rules;
mod segments;
mod signature;
mod standby;
mod statuses;
mod tenure;
mod trust;
mod view;

pub use compat::*;
pub use config::{
    Config, DEFAULT_EXCLUDED, DEFAULT_HEARTBEAT_PORT, DEFAULT_INTERVAL, DEFAULT_TIMEOUT, LinkPattern,
    PatternError,
};
pub use desired::NotAnnounced;
pub use resume::holdings_file;
pub use rules::TABLE as NFT_TABLE;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::FutureExt;
use futures::stream::{BoxStream, SelectAll, StreamExt};
use k8s_openapi::api::core::v1::Node;
use svcnet_api::metallb::CONFIG_MAP_NAME;
use svcnet_api::wellknown::NAMESPACE_METALLB;
use svcnet_handover::{Handover, Part};
use svcnet_runtime::events::Recorder;
use svcnet_runtime::servers::MovedNodes;
use svcnet_runtime::{Change, Context, Scope};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::desired::Desired;
use crate::engine::Engine;
use crate::inspect::{Inspector, Request};
use crate::restart::EngineThread;
use crate::resume::HoldingsFile;
use crate::trust::TrustedKeys;
use crate::view::{Event, View};

/// How long to wait for MetalLB's kinds, which a cluster may not have.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The announcer of a node.
pub struct Announcer {
    config: Config,
    context: Context,
    events: SelectAll<BoxStream<'static, Event>>,
    /// Node events for `trust`, which watches the Nodes independently.
    nodes: mpsc::Receiver<Change<Node>>,
    moved: watch::Sender<MovedNodes>,
    handover: Handover,
    inspection: (Inspector, mpsc::Receiver<Request>),
}

fn events<K: Send + Sync + 'static>(
    mut changes: mpsc::Receiver<Change<K>>,
    event: fn(Change<K>) -> Event,
) -> BoxStream<'static, Event> {
    let stream = futures::stream::poll_fn(move |context| changes.poll_recv(context));
    stream.map(event).boxed()
}

impl Announcer {
    /// Subscribes to the kinds that it watches.
    pub fn new(config: Config, context: &Context) -> anyhow::Result<Self> {
        if config.timeout < config.interval * 2 || config.interval.is_zero() {
            bail!(
                "announcer: the timeout ({:?}) must be at least twice the heartbeat interval ({:?})",
                config.timeout,
                config.interval
            );
        }
        let informers = &context.informers;
        let legacy = Scope {
            namespace: Some(NAMESPACE_METALLB.to_string()),
            fields: Some(format!("metadata.name={CONFIG_MAP_NAME}")),
            ..Scope::default()
        };
        let events = [
            events(informers.subscribe(Scope::default()), Event::Service),
            events(informers.subscribe(Scope::default()), Event::Slice),
            events(informers.subscribe(Scope::default()), Event::Node),
            events(informers.subscribe(Scope::default()), Event::Pool),
            events(informers.subscribe(Scope::default()), Event::Advertisement),
            events(informers.subscribe(legacy), Event::ConfigMap),
        ];
        Ok(Self {
            config,
            context: context.clone(),
            events: events.into_iter().collect(),
            nodes: informers.subscribe(Scope::default()),
            moved: watch::Sender::default(),
            handover: Handover::none(Part::Announcer),
            inspection: Inspector::new(),
        })
    }

    /// After shutdown the keeper sends heartbeats and answers for the node's addresses, so that a restart
    /// moves none.
    #[must_use]
    pub fn with_handover(self, handover: Handover) -> Self {
        Self { handover, ..self }
    }

    /// Nodes whose signed heartbeats come from a different address than the API lists. The API server may be
    /// one of them.
    pub fn moved_nodes(&self) -> watch::Receiver<MovedNodes> {
        self.moved.subscribe()
    }

    pub fn inspector(&self) -> Inspector {
        self.inspection.0.clone()
    }

    /// Runs until shutdown. Without a keeper, its peers then take over its addresses, unless it is back
    /// within the timeout.
    pub async fn run(self) -> anyhow::Result<()> {
        let Self {
            config,
            context,
            events,
            nodes,
            moved,
            handover,
            inspection: (_, requests),
        } = self;
        let (desired, receiver) = watch::channel(None);
        let (recorder, notices) = Recorder::new("svcnet-announcer");
        let (rules, rules_receiver) = watch::channel(None);
        let observed_rules = watch::Sender::default();
        let (statuses, statuses_receiver) = watch::channel(None);
        let class = config.load_balancer_class.clone();
        let has_own_key = !config.key.is_empty();
        let trust = watch::Sender::new(has_own_key.then(TrustedKeys::by_operator).unwrap_or_default());
        let engine = Engine {
            config,
            node: context.node_name.clone(),
            desired: receiver,
            recorder,
            rules,
            observed_rules: observed_rules.subscribe(),
            holdings_file: HoldingsFile::new(&context.run_dir),
            roles: context.health.clone(),
            statuses,
            trust: trust.subscribe(),
            moved,
            requests,
            health: context.health.component("announcer"),
            shutdown: context.shutdown.clone(),
            handover: handover.clone(),
            started: CancellationToken::new(),
        };
        let thread = EngineThread::start(engine).context("announcer: cannot start a thread")?;
        // Use separate tasks, so that a slow server delays nothing else.
        let node = Some(context.node_name.clone());
        let event_writer = svcnet_runtime::task::spawn(notices.write(context.client.clone(), node));
        let status_writer = svcnet_runtime::task::spawn(statuses::follow(
            context.client.clone(),
            context.node_name.clone(),
            statuses_receiver,
        ));
        let rules = svcnet_runtime::task::spawn(rules::follow(rules_receiver, observed_rules));
        let view = View::new(&context.node_name);
        let stopped = || anyhow!("announcer: stopped unexpectedly");
        let result = tokio::select! {
            biased;
            () = context.shutdown.cancelled() => Ok(()),
            () = trust::follow(&context, has_own_key, nodes, &trust) => Err(stopped()),
            () = follow(view, class, events, &desired) => Err(stopped()),
            () = thread.exited() => Err(stopped()),
        };
        event_writer.abort();
        status_writer.abort();
        if result.is_ok() {
            thread.hand_over(&handover).await;
        }
        rules.abort();
        result
    }
}

/// Keeps the desired state up to date with the API.
async fn follow(
    mut view: View,
    class: Option<String>,
    mut events: SelectAll<BoxStream<'static, Event>>,
    desired: &watch::Sender<Option<Arc<Desired>>>,
) {
    let mut is_dirty = true;
    let timeout = tokio::time::sleep(CONFIGURATION_TIMEOUT);
    tokio::pin!(timeout);
    loop {
        tokio::select! {
            Some(event) = events.next() => {
                is_dirty |= view.observe(event);
                // In a burst of events, an intermediate state would be outdated immediately.
                while let Some(Some(event)) = events.next().now_or_never() {
                    is_dirty |= view.observe(event);
                }
            }
            () = &mut timeout, if !timeout.is_elapsed() => {}
            else => std::future::pending().await,
        }
        // If one of the kinds were still missing, addresses would be released briefly.
        let is_synced = view.is_synced() && (view.is_configured() || timeout.is_elapsed());
        if is_dirty && is_synced {
            is_dirty = false;
            publish(desired, Some(Arc::new(Desired::new(&view, class.as_deref()))));
        }
    }
}

/// Replaces the value, and notifies receivers only if it changed.
fn publish<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| {
        let is_changed = *value != new;
        *value = new;
        is_changed
    });
}
