//! Keeps the desired state of both protocols up to date with the API.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{BoxStream, SelectAll, StreamExt};
use kube::api::DynamicObject;
use svcnet_api::metallb::CONFIG_MAP_NAME;
use svcnet_api::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::controller::changes;
use svcnet_runtime::{Change, Informers, Scope};
use tokio::sync::watch;

use crate::desired::Desired;
use crate::view::{Event, View};
use crate::{bgp, publish};

/// How long to wait for MetalLB's kinds, which a cluster may not have.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(3);

enum Input {
    Cluster(Event),
    Bgp(bgp::Kind, Change<DynamicObject>),
}

pub(crate) struct Watches(SelectAll<BoxStream<'static, Input>>);

impl Watches {
    pub(crate) fn subscribe(informers: &Informers) -> Self {
        let legacy = Scope {
            namespace: Some(NAMESPACE_METALLB.to_string()),
            fields: Some(format!("metadata.name={CONFIG_MAP_NAME}")),
            ..Scope::default()
        };
        let all = Scope::default;
        let cluster = [
            changes(informers, all(), |change| Input::Cluster(Event::Service(change))),
            changes(informers, all(), |change| Input::Cluster(Event::Slice(change))),
            changes(informers, all(), |change| Input::Cluster(Event::Node(change))),
            changes(informers, all(), |change| Input::Cluster(Event::Pool(change))),
            changes(informers, all(), |change| {
                Input::Cluster(Event::Advertisement(change))
            }),
            changes(informers, legacy, |change| {
                Input::Cluster(Event::ConfigMap(change))
            }),
        ];
        let bgp = bgp::Kind::ALL
            .map(|kind| changes(informers, kind.scope(), move |change| Input::Bgp(kind, change)));
        Self(cluster.into_iter().chain(bgp).collect())
    }

    /// `class` is the `loadBalancerClass` of the Services to announce.
    pub(crate) async fn follow(
        mut self,
        (node, class): (&str, Option<&str>),
        layer2: &watch::Sender<Option<Arc<Desired>>>,
        routes: &watch::Sender<bgp::Desired>,
    ) {
        let (mut view, mut configuration) = (View::new(node), bgp::Configuration::default());
        let mut is_dirty = true;
        let timeout = tokio::time::sleep(CONFIGURATION_TIMEOUT);
        tokio::pin!(timeout);
        loop {
            let mut next = tokio::select! {
                Some(input) = self.0.next() => Some(input),
                () = &mut timeout, if !timeout.is_elapsed() => None,
                else => std::future::pending().await,
            };
            // In a burst of events, an intermediate state would be outdated immediately.
            while let Some(input) = next {
                let was_listed = view.is_synced() && view.pools.is_synced();
                is_dirty |= match input {
                    Input::Cluster(Event::Node(change)) => {
                        configuration.observe_node(&change, node) | view.observe(Event::Node(change))
                    }
                    Input::Cluster(event) => view.observe(event),
                    Input::Bgp(kind, change) => configuration.observe(kind, change),
                };
                is_dirty |= !was_listed;
                next = self.0.next().now_or_never().flatten();
            }

            // If one of the kinds were still missing, addresses would be released briefly.
            let is_synced = view.is_synced() && (view.is_configured() || timeout.is_elapsed());
            if is_dirty && is_synced {
                is_dirty = false;
                publish(layer2, Some(Arc::new(Desired::new(&view, class))));
                if configuration.is_synced() && view.pools.is_synced() {
                    publish(routes, bgp::Desired::new(&view, &configuration, class));
                }
            }
        }
    }
}
