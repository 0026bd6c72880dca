//! Names for clients on the local network: the hosts of Ingresses and Gateways, and of annotated Services.
//!
//! `view` collects the names and their addresses. `mdns` answers for those under `.local`, on the node that
//! has the address. `zone` serves those under one domain, to which a router forwards queries.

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

use futures::{FutureExt as _, StreamExt as _};
use svcnet_runtime::controller::Events;
use svcnet_runtime::{Context, if_any};
use tokio::sync::watch;

use crate::view::{Event, Names, View};
pub use crate::zone::ZoneName;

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
}

impl LanNames {
    /// Subscribes to the kinds that have names.
    pub fn new(config: Config, context: &Context) -> Self {
        Self {
            config,
            context: context.clone(),
            events: view::subscribe(&context.informers),
        }
    }

    /// Runs until shutdown. Names are not withdrawn then, because their addresses keep working.
    pub async fn run(self) -> Result<(), Infallible> {
        let Self {
            config,
            context,
            events,
        } = self;
        let names = watch::Sender::new(None);
        let mdns = config
            .mdns
            .then(|| mdns::run(&context, names.subscribe(), config.announced));
        let zone = config
            .zone
            .map(|zone| zone::run(&context, zone, names.subscribe()));
        let all = async {
            tokio::join!(
                follow(events, &context.node_name, &names),
                if_any(mdns),
                if_any(zone)
            )
        };
        context.shutdown.run_until_cancelled(all).await;
        Ok(())
    }
}

async fn follow(mut events: Events<Event>, node: &str, names: &watch::Sender<Option<Arc<Names>>>) {
    let mut view = View::default();
    while let Some(event) = events.next().await {
        let mut is_changed = view.observe(event, node) || names.borrow().is_none();
        while let Some(Some(event)) = events.next().now_or_never() {
            is_changed |= view.observe(event, node);
        }
        if is_changed && view.is_synced() {
            let new = Some(Arc::new(view.names()));
            names.send_if_modified(|old| std::mem::replace(old, new) != *old);
        }
    }
}
