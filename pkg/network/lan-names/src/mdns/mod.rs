//! Answers mDNS queries for the names under `.local` of which this node has an address.

pub(crate) mod responder;
mod socket;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use svcnet_model::wellknown::OWN_LINKS;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::monitor::{Event, Group, Monitor};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Context, if_any};
use tokio::sync::{mpsc, watch};

use self::responder::{Addresses, Responder};
use self::socket::{Received, Sockets};
use crate::records::{PROBLEMS_MAX, refusals};
use crate::view::{Entry, NameService, Names};

const QUEUE_LENGTH: usize = 64;
/// The minimum interval between unicast replies, whose recipient a query can forge.
const UNICAST_INTERVAL: Duration = Duration::from_millis(1);

/// An index and a name.
type LinkId = (u32, String);

struct Mdns<'a> {
    context: &'a Context,
    names: Arc<Names>,
    links: BTreeMap<LinkId, (Responder, Sockets)>,
    received: mpsc::Sender<Received>,
    error: Option<String>,
    reported: Feature,
}

pub(crate) async fn run(
    context: &Context,
    mut names: watch::Receiver<Option<Arc<Names>>>,
    announced: Option<watch::Receiver<BTreeSet<IpAddr>>>,
) {
    let mut announced = announced.unwrap_or_else(|| watch::channel(BTreeSet::new()).1);
    let (sender, mut received) = mpsc::channel(QUEUE_LENGTH);
    let mut mdns = Mdns {
        context,
        names: Arc::default(),
        links: BTreeMap::new(),
        received: sender,
        error: None,
        reported: Feature::default(),
    };

    let mut monitor = Monitor::open(&[Group::Link, Group::Address]).ok();
    let mut backoff = Backoff::default();
    let mut retry_at = None;
    let mut unicast_at = Instant::now();

    loop {
        let deadline = mdns
            .links
            .values()
            .filter_map(|(responder, _)| responder.deadline())
            .min();
        tokio::select! {
            Some((message, link, from)) = received.recv() => {
                let now = Instant::now();
                let found = mdns.links.iter_mut().find(|((index, _), _)| *index == link);
                let Some((_, (responder, sockets))) = found else {
                    continue;
                };

                if let Some(reply) = responder.receive(&message, from, now)
                    && now >= unicast_at
                {
                    unicast_at = unicast_at.max(now - 100 * UNICAST_INTERVAL) + UNICAST_INTERVAL;
                    sockets.send(&reply, Some(from));
                }
                if responder.deadline() > deadline {
                    // A conflict has postponed a probe.
                    mdns.report();
                }
                continue;
            }
            () = until(deadline) => {
                mdns.send_due();
                continue;
            }
            Ok(()) = names.changed() => mdns.names = names.borrow_and_update().clone().unwrap_or_default(),
            Ok(()) = announced.changed() => {}
            () = if_any(monitor.as_mut().map(links_changed)) => {}
            () = until(retry_at) => {}
        }

        let held = announced.borrow_and_update().clone();
        mdns.error = mdns.update(held).await.err().map(|error| format!("{error:#}"));
        retry_at = mdns
            .error
            .as_ref()
            .map(|error| Instant::now() + backoff.failed("cannot answer mDNS queries, retrying", error));
        mdns.report();
    }
}

/// Sleeps until the deadline, or forever.
async fn until(deadline: Option<Instant>) {
    if_any(deadline.map(|at| tokio::time::sleep_until(at.into()))).await;
}

/// The links of pods are ports of a bridge.
fn is_about_port(event: &Event) -> bool {
    matches!(event, Event::Link(_, link) if link.master.is_some())
}

/// Ignores the links of pods.
async fn links_changed(monitor: &mut Monitor) {
    loop {
        match monitor.next().await {
            Ok(events) if events.iter().all(is_about_port) => {}
            Ok(_) => return,
            Err(_) => return tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

/// mDNS has no wildcards.
pub(crate) fn is_local(name: &str) -> bool {
    name.ends_with(".local") && !name.starts_with('*')
}

fn local_names(names: &Names) -> impl Iterator<Item = (&String, &Entry)> {
    names.entries.iter().filter(|(name, _)| is_local(name))
}

/// The names for each link: those with a held address in its network. Routed addresses belong to the links
/// with the node's own addresses.
fn desired(
    names: &Names,
    held: &Addresses,
    networks: &[(LinkId, Address)],
) -> BTreeMap<LinkId, BTreeMap<String, Addresses>> {
    let mut desired = BTreeMap::<LinkId, BTreeMap<String, Addresses>>::new();
    for (name, entry) in local_names(names) {
        for address in entry.addresses.intersection(held) {
            let mut links = links_of(networks, &[*address]);
            if links.is_empty() {
                links = links_of(networks, &names.own);
            }

            for link in links {
                desired
                    .entry(link.clone())
                    .or_default()
                    .insert(name.clone(), entry.addresses.clone());
            }
        }
    }

    desired
}

/// The links whose networks contain one of the addresses.
fn links_of<'a>(networks: &'a [(LinkId, Address)], addresses: &[IpAddr]) -> Vec<&'a LinkId> {
    networks
        .iter()
        .filter(|(_, network)| addresses.iter().any(|address| network.net.contains(address)))
        .map(|(link, _)| link)
        .collect()
}

impl Mdns<'_> {
    async fn update(&mut self, mut held: Addresses) -> anyhow::Result<()> {
        held.extend(&self.names.own);
        let mut rtnl = Rtnl::shared()?;
        let mut links = rtnl.links().await?;
        links.retain(|link| {
            link.lower_up && !link.loopback && !link.no_arp && !OWN_LINKS.contains(&link.name.as_str())
        });

        let mut networks = Vec::new();
        for address in rtnl.addresses(None).await? {
            if let Some(link) = links.iter().find(|link| link.index == address.link) {
                networks.push(((link.index, link.name.clone()), address));
            }
        }
        let mut desired = desired(&self.names, &held, &networks);

        let now = Instant::now();
        let entries = &self.names.entries;
        self.links.retain(|link, (responder, sockets)| {
            let names = desired.remove(link);
            let is_needed = names.is_some();
            let goodbyes =
                responder.set_names(names.unwrap_or_default(), |name| entries.contains_key(name), now);
            for goodbye in goodbyes {
                sockets.send(&goodbye, None);
            }
            is_needed
        });

        for ((index, name), names) in desired {
            let sockets = Sockets::open(index, &name, &self.received)
                .with_context(|| format!("UDP port 5353 on {name}"))?;
            let mut responder = Responder::default();
            responder.set_names(names, |name| entries.contains_key(name), now);
            self.links.insert((index, name), (responder, sockets));
        }

        Ok(())
    }

    fn send_due(&mut self) {
        for (responder, sockets) in self.links.values_mut() {
            for message in responder.poll(Instant::now()) {
                sockets.send(&message, None);
            }
        }

        self.report();
    }

    fn report(&mut self) {
        let node = &self.context.node_name;
        let mut feature = Feature::new(Vec::new(), refusals(&self.names, NameService::Mdns));
        for ((_, link), (responder, _)) in &self.links {
            feature.states.push(format!(
                "{node}: names published by mDNS on {link}: {}",
                responder.published().count()
            ));
            for (name, host) in responder.conflicts().take(PROBLEMS_MAX) {
                let Some((kind, key)) = self.names.entries.get(name).map(|entry| &entry.owner) else {
                    continue;
                };
                let cause =
                    format!("{kind} {key}: the name {name} is not published, because the host {host} has it");
                feature.problems.push(Problem::new(
                    ProblemId::LanNameConflict,
                    (kind, key),
                    cause,
                    "choose another name, or rename that host",
                ));
            }
        }

        if let Some(error) = &self.error {
            feature.problems.push(Problem::new(
                ProblemId::LanNamesUnavailable,
                ("Node", node),
                format!("{node}: cannot answer mDNS queries: {error}"),
                "let the other responder share the port: for Avahi, set disallow-other-stacks=no",
            ));
        }

        if feature != self.reported {
            for problem in &feature.problems {
                if problem.id == ProblemId::LanNameConflict && !self.reported.problems.contains(problem) {
                    tracing::warn!(reason = problem.cause, "a name is in use twice");
                }
            }
            feature.report(&self.context.health, "mdns");
            self.reported = feature;
        }
    }
}
