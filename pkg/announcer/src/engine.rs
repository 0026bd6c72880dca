//! Runs the core with sockets and a clock, on its own thread, so that no other work of the process delays heartbeats and
//! replies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::core::v1::Service;
use svcnet_api::wellknown::ANNOTATION_HEARTBEATS;
use svcnet_netlink::monitor::{Event, Group, Monitor};
use svcnet_netlink::packet::{arp, ndp};
use svcnet_netlink::{Rtnl, rt};
use svcnet_runtime::Component;
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::servers::MovedNodes;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::apply::{Content, Frame, Ports};
use crate::config::Config;
use crate::core::Core;
use crate::desired::{Desired, Target};
use crate::heartbeats::{self, HeartbeatSocket};
use crate::links;
use crate::membership::Timing;
use crate::message::{DATAGRAM_LENGTH_MAX, Message};
use crate::metrics;
use crate::ping::Announced;
use crate::plan::Operation;
use crate::publish;
use crate::statuses::{self, Statuses};
use crate::trust::{TrustedKeys, Untrusted};

/// Pause before another attempt to open a socket or to list the links.
const RETRY: Duration = Duration::from_millis(500);

pub(crate) struct Engine {
    pub(crate) config: Config,
    pub(crate) node: String,
    /// `None` until the API has answered.
    pub(crate) desired: watch::Receiver<Option<Arc<Desired>>>,
    pub(crate) recorder: Recorder,
    pub(crate) announced: watch::Sender<Announced>,
    /// `None` until the first election.
    pub(crate) statuses: watch::Sender<Option<Statuses>>,
    pub(crate) trust: watch::Receiver<TrustedKeys>,
    pub(crate) moved: watch::Sender<MovedNodes>,
    pub(crate) health: Component,
    pub(crate) shutdown: CancellationToken,
}

struct Running {
    engine: Engine,
    core: Core,
    ports: Ports,
    socket: Option<HeartbeatSocket>,
    /// The socket error that was last logged.
    socket_error: String,
    retry_at: Option<Instant>,
    alive: BTreeSet<Box<str>>,
    /// The Services in the metrics of announced addresses, which may be deleted before an address is released.
    measured: BTreeMap<IpAddr, Vec<Target>>,
    /// Nodes with unsigned heartbeats, each of which is logged once.
    unsigned: BTreeSet<Box<str>>,
}

impl Engine {
    /// Runs until shutdown, in the network namespace of the calling thread. Needs a single-threaded runtime.
    pub(crate) async fn run(mut self) {
        let Ok(()) = self.wait_for_desired().await else {
            return;
        };
        let timing = Timing {
            interval: self.config.interval,
            timeout: self.config.timeout,
        };
        let core = Core::new(
            &self.node,
            incarnation(),
            timing,
            self.config.probe,
            Instant::now(),
        );
        let (ports, frames) = Ports::new();
        let monitor = Monitor::open(&[Group::Link, Group::Address])
            .inspect_err(|error| tracing::warn!(%error, "cannot watch links, polling instead"))
            .ok();
        let mut running = Running {
            engine: self,
            core,
            ports,
            socket: None,
            socket_error: String::new(),
            retry_at: Some(Instant::now()),
            alive: BTreeSet::new(),
            measured: BTreeMap::new(),
            unsigned: BTreeSet::new(),
        };
        running.update_desired();
        running.run(monitor, frames).await;
    }

    async fn wait_for_desired(&mut self) -> Result<(), ()> {
        let ready = async {
            self.desired.wait_for(Option::is_some).await.map_err(drop)?;
            if !self.trust.borrow().is_accepted {
                let why = "waiting for the API server's key for heartbeats";
                self.health.not_ready(why);
            }
            self.trust
                .wait_for(|trust| trust.is_accepted)
                .await
                .map_err(drop)?;
            Ok(())
        };
        tokio::select! {
            () = self.shutdown.cancelled() => Err(()),
            ready = ready => ready,
        }
    }

    /// The address for heartbeats.
    fn address(&self, desired: &Desired) -> Option<SocketAddr> {
        let configured = self.config.node_ips.first();
        let address = configured.or(desired.own.first())?;
        Some(SocketAddr::new(*address, self.config.heartbeat_port))
    }
}

impl Running {
    async fn run(mut self, mut monitor: Option<Monitor>, mut frames: mpsc::Receiver<Frame>) {
        let mut buffer = vec![0; DATAGRAM_LENGTH_MAX + 1];
        loop {
            self.step().await;
            let deadline = self.deadline();
            let affects = |e: &Event| links::affects(e, self.core.links(), &self.engine.config);
            tokio::select! {
                biased;
                () = self.engine.shutdown.cancelled() => return self.stop().await,
                (length, from) = heartbeats::receive(self.socket.as_ref(), &mut buffer) => {
                    self.receive_datagram(&buffer[..length], from);
                }
                Some(frame) = frames.recv() => self.receive_frame(&frame),
                Ok(()) = self.engine.desired.changed() => self.update_desired(),
                () = links_changed(monitor.as_mut(), affects) => self.update_links().await,
                () = tokio::time::sleep_until(deadline.into()) => {}
            }
        }
    }

    fn deadline(&self) -> Instant {
        let core = self.socket.is_some().then(|| self.core.deadline());
        let far = Instant::now() + RETRY * 4;
        [core, self.retry_at]
            .into_iter()
            .flatten()
            .fold(far, Instant::min)
    }

    async fn step(&mut self) {
        let now = Instant::now();
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.open_socket(now);
            self.update_links().await;
        }
        // Without heartbeats, this node would claim all addresses.
        if self.socket.is_none() {
            return;
        }
        let step = self.core.step(now);
        for operation in &step.operations {
            self.ports.apply(operation);
            self.report(operation);
        }
        self.send(&step.messages).await;
        if step.is_changed {
            self.log_peers();
            self.publish();
            metrics::states(&self.core);
        }
    }

    async fn send(&self, messages: &[(IpAddr, Message)]) {
        let Some(socket) = &self.socket else { return };
        for (address, message) in messages {
            let message = self.engine.trust.borrow().sign(message.clone());
            let data = message.encode(&self.engine.config.key);
            if let Err(error) = socket.send(&data, *address) {
                tracing::trace!(peer = %address, %error, "cannot send a heartbeat");
            }
        }
        // Lets the link readers run even if there is always another heartbeat to send.
        tokio::task::yield_now().await;
    }

    /// Neither releases addresses nor sends a farewell: this node still forwards client traffic, and peers do not
    /// notice a restart within the timeout.
    async fn stop(&mut self) {
        self.core.last_heartbeat();
        self.step().await;
    }

    fn receive_datagram(&mut self, data: &[u8], from: IpAddr) {
        let key = &self.engine.config.key;
        let message = match Message::decode(data, key) {
            Ok(message) => message,
            Err(malformed) => return metrics::rejected(malformed.name()),
        };
        let checked = if key.is_empty() {
            let trust = self.engine.trust.borrow();
            trust.check(message, |node| self.core.is_from(node, from))
        } else {
            Ok(message)
        };
        let message = match checked {
            Ok(message) => message,
            Err((why, message)) => {
                if why == Untrusted::Signature && self.unsigned.insert(message.node.clone()) {
                    tracing::warn!(
                        node = %message.node, src.addr = %from,
                        "dropped an unsigned heartbeat of a node that signs them. If that node now runs an earlier release: \
                         kubectl annotate node {} {ANNOTATION_HEARTBEATS}-", message.node
                    );
                }
                return metrics::rejected(why.name());
            }
        };
        let node = message.node.clone();
        if self.core.receive(Instant::now(), message) {
            self.note_address(node, from);
        } else {
            metrics::rejected("stale");
        }
    }

    fn note_address(&self, node: Box<str>, from: IpAddr) {
        self.engine.moved.send_if_modified(|moved| {
            if self.core.is_from(&node, from) {
                return moved.remove(&node).is_some();
            }
            let listed = self.core.addresses(&node).to_vec();
            let address = (listed, from);
            let is_news = !address.0.is_empty() && moved.get(&node) != Some(&address);
            if is_news {
                moved.insert(node, address);
            }
            is_news
        });
    }

    fn receive_frame(&mut self, frame: &Frame) {
        let now = Instant::now();
        let requested = match &frame.content {
            Content::Arp(arp) => {
                if !arp.sender.is_unspecified() {
                    self.core.claimed_by(now, IpAddr::V4(arp.sender), arp.sender_mac);
                }
                let is_request = arp.operation == arp::Operation::Request && arp.sender != arp.target;
                is_request.then_some(IpAddr::V4(arp.target))
            }
            Content::Ndp(ndp) => match ndp.message {
                ndp::Message::Advertisement { .. } => {
                    let mac = ndp.link_address.unwrap_or(ndp.source_mac);
                    self.core.claimed_by(now, IpAddr::V6(ndp.target), mac);
                    None
                }
                ndp::Message::Solicitation => Some(IpAddr::V6(ndp.target)),
            },
        };
        let (Some(address), Some(link)) = (requested, self.ports.link_name(frame.link)) else {
            return;
        };
        if self.core.answers(address, link) {
            metrics::request(address);
            self.ports.answer(frame.link, &frame.content);
            metrics::response(address);
        }
    }

    fn update_desired(&mut self) {
        let Some(desired) = self.engine.desired.borrow_and_update().clone() else {
            return;
        };
        let previous = self.engine.address(self.core.desired());
        let address = self.engine.address(&desired);
        let v6 = address.is_some_and(|a| a.is_ipv6());
        self.core.set_desired((*desired).clone(), v6);
        // An address that returns with its Node needs no new socket, but a new health status.
        if previous != address || self.socket.as_ref().map(HeartbeatSocket::address) != address {
            self.retry_at = Some(Instant::now());
        }
    }

    fn open_socket(&mut self, now: Instant) {
        let Some(address) = self.engine.address(self.core.desired()) else {
            self.engine
                .health
                .not_ready("this node has no address yet: neither --node-ip nor an InternalIP");
            return;
        };
        if self
            .socket
            .as_ref()
            .is_some_and(|socket| socket.address() == address)
        {
            self.engine.health.ready();
            return;
        }
        match HeartbeatSocket::open(address) {
            Ok(socket) => {
                tracing::info!(src.addr = %address, "exchanging heartbeats");
                self.socket = Some(socket);
                self.socket_error.clear();
                self.core.listen(now);
                self.engine.health.ready();
            }
            Err(error) => {
                let why = format!("heartbeats on UDP {address}: {error}");
                if self.socket_error != why {
                    tracing::warn!(reason = why, "cannot exchange heartbeats, retrying");
                    self.socket_error.clone_from(&why);
                }
                self.engine.health.not_ready(why);
                self.retry_at = Some(now + RETRY * 4);
            }
        }
    }

    async fn update_links(&mut self) {
        let read = async {
            let mut rtnl = Rtnl::shared()?;
            let links = links::announcing(&rtnl.links().await?, &self.engine.config);
            let mut networks = BTreeSet::new();
            for link in &links {
                let addresses = rtnl.addresses(Some(link.index)).await?;
                networks.extend(addresses.iter().map(|address| address.net.trunc()));
            }
            Ok::<_, rt::Error>((links, networks))
        };
        match read.await {
            Ok((links, networks)) => {
                self.core.set_networks(networks);
                if links != self.core.links() {
                    let names: Vec<&str> = links.iter().map(|link| link.name.as_str()).collect();
                    tracing::info!(links = names.join(","), "selected links to announce on");
                    let open = self.ports.set_links(links);
                    self.core.set_links(Instant::now(), open);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the links, retrying");
                self.retry_at = Some(Instant::now() + RETRY);
            }
        }
    }

    /// Reports an operation in logs, metrics and Events.
    fn report(&mut self, operation: &Operation) {
        match operation {
            Operation::Claim(address, links) => {
                tracing::info!(%address, %links, "announcing");
                metrics::takeover();
                let services = self.services(*address).to_vec();
                metrics::announced(&self.engine.node, *address, &services, true);
                self.measured.insert(*address, services);
                // MetalLB's text.
                let node = &self.engine.node;
                let message = format!("announcing from node {node:?} with protocol \"layer2\"");
                self.notify(*address, false, "nodeAssigned", &message);
            }
            Operation::Release(address) => {
                let reason = self.core.status(*address).err().map(|r| r.to_string());
                tracing::info!(%address, reason, "no longer announcing");
                let services = self.measured.remove(address).unwrap_or_default();
                metrics::announced(&self.engine.node, *address, &services, false);
            }
            Operation::Report(address, conflict) => {
                tracing::warn!(%address, reason = %conflict, "address in use");
                metrics::conflict(*address);
                self.notify(
                    *address,
                    true,
                    "AddressInUse",
                    &format!("{address} is {conflict}"),
                );
            }
            Operation::Probe(..) | Operation::Announce(..) => tracing::debug!(%operation, "sent"),
        }
    }

    fn services(&self, address: IpAddr) -> &[Target] {
        let desired = self.core.desired().addresses.get(&address);
        desired.map_or(&[], |a| a.services.as_slice())
    }

    fn notify(&self, address: IpAddr, warning: bool, reason: &'static str, message: &str) {
        for service in self.services(address) {
            let about = reference::<Service>(&service.key, &*service.uid);
            if warning {
                self.engine.recorder.warning(about, reason, message);
            } else {
                self.engine.recorder.normal(about, reason, message);
            }
        }
    }

    fn publish(&self) {
        let (mut announced, mut statuses) = (Announced::new(), Statuses::new());
        for (address, desired) in &self.core.desired().addresses {
            let Ok(links) = self.core.status(*address) else {
                continue;
            };
            let names: Vec<String> = desired.services.iter().map(|s| s.key.to_string()).collect();
            announced.insert(*address, names.join(", "));
            // As in MetalLB, the links of a Service's first address.
            for service in &desired.services {
                let status = statuses.entry(service.key.clone());
                status.or_insert_with(|| statuses::interfaces(links));
            }
        }
        publish(&self.engine.announced, announced);
        publish(&self.engine.statuses, Some(statuses));
    }

    fn log_peers(&mut self) {
        let alive: BTreeSet<Box<str>> = self.core.membership().alive().map(Into::into).collect();
        for node in alive.difference(&self.alive) {
            tracing::info!(node = %node, "peer is up");
        }
        for node in self.alive.difference(&alive) {
            tracing::info!(node = %node, "peer is down or deleted");
        }
        self.alive = alive;
    }
}

async fn links_changed(monitor: Option<&mut Monitor>, affects: impl Fn(&Event) -> bool) {
    let Some(monitor) = monitor else {
        return tokio::time::sleep(RETRY).await;
    };
    loop {
        match monitor.next().await {
            Ok(events) if events.iter().any(&affects) => return,
            Ok(_) => {}
            Err(_) => return tokio::time::sleep(RETRY).await,
        }
    }
}

/// Increases with each restart, unless the clock is set back, which peers tolerate.
fn incarnation() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |d| u64::try_from(d.as_nanos()).unwrap_or(u64::MAX))
}
