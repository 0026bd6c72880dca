//! Announces LoadBalancer addresses on the local network: exactly one node answers ARP and neighbour
//! solicitations for each address, and another one takes over within a second when it dies.
//!
//! - `view`, `watches`: the objects of the API that matter for announcements, and their watches.
//! - `bgp`: advertises addresses to routers instead, from all nodes at once. The rest concerns layer 2.
//! - `desired`: the addresses that this node is a candidate for, and why it is not one for others.
//! - `standby`: leaves the addresses of a node that is not ready to others.
//! - `roles`: keeps a node whose proxy or ingress does not work from taking addresses.
//! - `segments`: the links that the clients of an address are on, and whether they work.
//! - `networks`: leaves an address to the nodes on its network.
//! - `membership`, `election`, `message`: which nodes are alive, which candidate wins, and the heartbeat
//!   protocol.
//! - `holdings`, `ownership`, `resume`: which node holds an address, so that it stays there, also across a
//!   restart.
//! - `trust`, `signature`: authentication of heartbeats.
//! - `plan`: probes, claims and announcements for the addresses won, and their timing.
//! - `core`: all of these together, without clock and sockets. `engine` adds both, on a thread of its own.
//! - `links`, `apply`, `heartbeats`: the links to announce on, their frames, and the heartbeat socket.
//! - `rules`: nftables rules for pings and takeovers. `statuses`, `metrics`, `inspect`: reports to users and
//!   tools.
//!
//! Elections need only the nodes: if the API is down, an address still moves when its owner dies.

mod advertisement_problems;
mod apply;
mod bgp;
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
mod ownership;
mod plan;
mod restart;
mod resume;
mod roles;
mod rules;
mod segments;
mod signature;
mod standby;
mod statuses;
mod trust;
mod view;
mod watches;

pub use bgp::departure_file;
#[cfg(any(test, fuzzing))]
pub use bgp::fuzzing;
pub use bgp::{NFT_TABLE as BGP_NFT_TABLE, sample_bgp_ruleset};
pub use compat::*;
pub use config::{
    Config, DEFAULT_EXCLUDED, DEFAULT_HEARTBEAT_PORT, DEFAULT_INTERVAL, DEFAULT_TIMEOUT, LinkPattern,
    PatternError,
};
pub use desired::NotAnnounced;
pub use resume::holdings_file;
pub use rules::{TABLE as NFT_TABLE, ruleset};

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Node;
use svcnet_handover::{Handover, Part};
use svcnet_model::wellknown::component;
use svcnet_runtime::cache::SecretKind;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::feature::Faults;
use svcnet_runtime::servers::MovedNodes;
use svcnet_runtime::{Change, Context, Scope};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::bgp::{RoutersByAddress, Speaker};
use crate::engine::Engine;
use crate::inspect::{Inspector, Request};
use crate::restart::EngineThread;
use crate::resume::HoldingsFile;
use crate::rules::DesiredRules;
use crate::trust::TrustedKeys;
use crate::watches::Watches;

/// The announcer of a node.
pub struct Announcer {
    config: Config,
    context: Context,
    watches: Watches,
    /// Node events for `trust`, which watches the Nodes independently.
    nodes: mpsc::Receiver<Change<Node>>,
    moved: watch::Sender<MovedNodes>,
    handover: Handover,
    inspector: Inspector,
    requests: mpsc::Receiver<Request>,
    advertised: watch::Sender<RoutersByAddress>,
    announced: watch::Sender<BTreeSet<IpAddr>>,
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
        context.cache().keep_secrets(SecretKind::BgpPassword);

        let informers = &context.informers;
        let advertised = watch::Sender::default();
        let (inspector, requests) = Inspector::new(advertised.subscribe());
        Ok(Self {
            config,
            context: context.clone(),
            watches: Watches::subscribe(context),
            nodes: informers.subscribe(Scope::default()),
            moved: watch::Sender::default(),
            handover: Handover::none(Part::Announcer),
            inspector,
            requests,
            advertised,
            announced: watch::Sender::default(),
        })
    }

    /// After shutdown, the keeper (the process that bridges a restart) sends heartbeats and answers for the
    /// node's addresses, so that none of them moves.
    #[must_use]
    pub fn with_handover(self, handover: Handover) -> Self {
        Self { handover, ..self }
    }

    /// Nodes whose signed heartbeats come from a different address than the API lists. The API server may be
    /// one of them.
    pub fn moved_nodes(&self) -> watch::Receiver<MovedNodes> {
        self.moved.subscribe()
    }

    /// The addresses that this node answers for or advertises. Call it before [`run`](Self::run).
    pub fn announced(&self) -> watch::Receiver<BTreeSet<IpAddr>> {
        self.announced.subscribe()
    }

    pub fn inspector(&self) -> Inspector {
        self.inspector.clone()
    }

    /// Runs until shutdown. Without a keeper, peers then take over this node's addresses, unless the
    /// announcer restarts within the timeout.
    pub async fn run(self) -> anyhow::Result<()> {
        let Self {
            config,
            context,
            handover,
            ..
        } = self;

        let (desired, receiver) = watch::channel(None);
        let (recorder, events) = Recorder::new("svcnet-announcer");
        let (rules, rules_receiver) = watch::channel(None);
        let observed_rules = watch::Sender::default();
        let (statuses, statuses_receiver) = watch::channel(None);
        let class = config.load_balancer_class.clone();
        let has_own_key = !config.key.is_empty();
        let trust = watch::Sender::new(if has_own_key {
            TrustedKeys::by_operator()
        } else {
            TrustedKeys::default()
        });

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
            moved: self.moved,
            requests: self.requests,
            health: context.health.component(component::ANNOUNCER),
            shutdown: context.shutdown.clone(),
            handover: handover.clone(),
            started: CancellationToken::new(),
        };
        let thread = EngineThread::start(engine).context("announcer: cannot start a thread")?;

        // Use separate tasks, so that a slow server delays nothing else.
        let node = Some(context.node_name.clone());
        let event_writer = svcnet_runtime::task::spawn(events.write(context.client.clone(), node));
        let status_writer = svcnet_runtime::task::spawn(statuses::run(
            context.client.clone(),
            context.node_name.clone(),
            statuses_receiver,
            Faults::of(&context),
        ));

        let announced = merge(
            rules_receiver.clone(),
            self.advertised.subscribe(),
            self.announced,
        );
        let rules =
            svcnet_runtime::task::spawn(rules::run(rules_receiver, observed_rules, Faults::of(&context)));

        let routes = Arc::default();
        let speaker = Speaker::new(&context, Arc::clone(&routes), self.advertised);
        let speaker = svcnet_runtime::task::spawn(speaker.run());

        let watching = self
            .watches
            .run(&context.node_name, class.as_deref(), &desired, &routes);
        let is_shutdown = tokio::select! {
            biased;
            () = context.shutdown.cancelled() => true,
            () = trust::run(&context, has_own_key, self.nodes, &trust) => false,
            _ = futures::future::join(watching, announced) => false,
            () = thread.failed() => false,
        };

        event_writer.abort();
        status_writer.abort();
        if is_shutdown {
            _ = speaker.await;
            thread.hand_over(&handover).await;
        }
        rules.abort();

        if !is_shutdown {
            bail!("announcer: stopped unexpectedly");
        }
        Ok(())
    }
}

/// Publishes the union of the layer 2 and BGP addresses, as long as `announced` has receivers.
async fn merge(
    mut layer2: watch::Receiver<Option<DesiredRules>>,
    mut bgp: watch::Receiver<RoutersByAddress>,
    announced: watch::Sender<BTreeSet<IpAddr>>,
) {
    while !announced.is_closed() {
        tokio::select! {
            Ok(()) = layer2.changed() => {}
            Ok(()) = bgp.changed() => {}
            else => return,
        }

        let layer2 = layer2.borrow();
        let bgp = bgp.borrow();
        let held = layer2.iter().flat_map(|rules| rules.announced.keys());
        let advertised = bgp
            .iter()
            .filter(|(_, routers)| routers.is_ok())
            .map(|(address, _)| address);
        publish(&announced, held.chain(advertised).copied().collect());
    }
}

/// The earlier of two optional deadlines.
fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        _ => a.or(b),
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
