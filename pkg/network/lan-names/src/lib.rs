//! Names for clients on the local network: the hosts of Ingresses and Gateways, and of annotated Services.
//!
//! `view` gets the names and their holders from `svcnet_names`. `mdns` answers for those under `.local`, on
//! the node that has the address. `zone` serves those under one domain, to which a router forwards queries.

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod mdns;
mod records;
mod view;
mod zone;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use svcnet_handover::{Handover, Part};
use svcnet_runtime::controller::Events;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::{Context, await_or_pending};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::view::{Event, NameService, Names, View};
pub use crate::zone::ZoneName;

/// Publishing visits all names, so the changes of this period are published together.
const PUBLISH_INTERVAL_MIN: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Config {
    pub mdns: bool,
    pub zone: Option<ZoneName>,
    /// The LoadBalancer addresses that this node announces.
    pub announced: Option<watch::Receiver<BTreeSet<IpAddr>>>,
}

pub struct LanNames {
    config: Config,
    context: Context,
    events: Events<Event>,
    handover: Handover,
}

impl LanNames {
    /// Subscribes to the kinds that have names.
    pub fn new(config: Config, context: &Context) -> Self {
        Self {
            config,
            context: context.clone(),
            events: view::subscribe(&context.informers),
            handover: Handover::none(Part::Dns),
        }
    }

    /// Sets the handover. After shutdown, the keeper (the process that holds the sockets during a restart)
    /// answers queries for the zone until the next process takes over.
    #[must_use]
    pub fn with_handover(self, handover: Handover) -> Self {
        Self { handover, ..self }
    }

    /// Runs until shutdown. Names are not withdrawn then, because their addresses keep working.
    pub async fn run(self) -> Result<(), Infallible> {
        let Self {
            config,
            context,
            events,
            handover,
        } = self;

        let mut server = zone::Server::new(handover);
        let names = watch::Sender::new(None);
        let (recorder, event_queue) = Recorder::new("svcnet-lan-names");

        let mdns = if config.mdns {
            Some(mdns::run(&context, names.subscribe(), config.announced.clone()))
        } else {
            None
        };
        let zone = config
            .zone
            .clone()
            .map(|zone| zone::run(&context, &mut server, zone, names.subscribe()));

        let all = async {
            tokio::join!(
                watch_names(events, &config, &context.node_name, &recorder, &names),
                event_queue.write(context.client.clone(), Some(context.node_name.clone())),
                await_or_pending(mdns),
                await_or_pending(zone)
            )
        };
        context.shutdown.run_until_cancelled(all).await;

        server.hand_over();
        Ok(())
    }
}

impl Config {
    fn service_of(&self, name: &str) -> Option<NameService> {
        if self.mdns && mdns::is_local(name) {
            Some(NameService::Mdns)
        } else if self.zone.as_ref().is_some_and(|zone| zone.contains(name)) {
            Some(NameService::Zone)
        } else {
            None
        }
    }
}

async fn watch_names(
    mut events: Events<Event>,
    config: &Config,
    node: &str,
    recorder: &Recorder,
    names: &watch::Sender<Option<Arc<Names>>>,
) {
    let mut view = View::default();
    let mut reported = BTreeSet::new();
    let mut publish_at = Instant::now();

    loop {
        tokio::select! {
            event = events.next() => {
                let Some(event) = event else { return };
                let mut is_changed = view.observe(event, node);
                while let Some(Some(event)) = events.next().now_or_never() {
                    is_changed |= view.observe(event, node);
                }
                if is_changed && view.is_synced() {
                    view.update(|name| config.service_of(name).is_some());
                }
            }
            () = sleep_until(publish_at), if view.is_outdated() => {}
        }

        if view.is_outdated() && publish_at <= Instant::now() {
            publish_at = Instant::now() + PUBLISH_INTERVAL_MIN;
            let new = view.names(|name| config.service_of(name));
            reported = record_refusals(&new, &reported, recorder);
            let new = Some(Arc::new(new));
            names.send_if_modified(|current| {
                let differs = *current != new;
                *current = new;
                differs
            });
        }
    }
}

/// Writes an Event for each refusal whose cause is not in `reported`, and returns all causes.
fn record_refusals(names: &Names, reported: &BTreeSet<String>, recorder: &Recorder) -> BTreeSet<String> {
    let mut causes = BTreeSet::new();
    for refused in &names.refused {
        let problem = &refused.problem;
        if !reported.contains(&problem.cause) {
            let message = format!("{}; {}", problem.cause, problem.remedy);
            recorder.warning(refused.object.clone(), "NameNotPublished", message);
        }
        causes.insert(problem.cause.clone());
    }

    causes
}
