//! Starts recording the claims to host names once a feature needs them: certificates, LAN names, or a
//! Gateway, whose routes compete with Ingresses.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use kube::api::DynamicObject;
use svcnet_model::wellknown::{GROUP_GATEWAY, ROLE_LAN_ZONE, ROLE_MDNS};
use svcnet_runtime::{Change, Context, Informers, ResourceName, Scope, await_or_pending};
use tokio::sync::mpsc::Receiver;

use crate::pods::has_role;

pub(crate) const NAME: &str = "names";
const ROLE_INGRESS: &str = "ingress";

/// The watches that show whether the claims are needed.
struct Demand {
    nodes: Receiver<Change<Node>>,
    /// In another Kubernetes cluster, `None` until a node runs svcnet's ingress.
    gateways: Option<Receiver<Change<DynamicObject>>>,
}

/// Subscribes to the Nodes and Gateways, and returns the task. It runs until shutdown.
pub(crate) fn start(
    context: &Context,
    orders_certificates: bool,
    is_external_cluster: bool,
) -> BoxFuture<'static, ()> {
    let context = context.clone();
    let demand = if orders_certificates {
        None
    } else {
        Some(Demand::subscribe(&context.informers, is_external_cluster))
    };

    Box::pin(async move {
        let recording = async {
            if let Some(demand) = demand {
                demand.wait(&context).await;
            }
            svcnet_names::record(&context, orders_certificates).await;
        };
        context.shutdown.run_until_cancelled(recording).await;
    })
}

impl Demand {
    fn subscribe(informers: &Informers, is_external_cluster: bool) -> Self {
        let gateways = if is_external_cluster {
            None
        } else {
            Some(subscribe_to_gateways(informers))
        };
        Self {
            nodes: informers.subscribe(Scope::default()),
            gateways,
        }
    }

    /// Returns once a node publishes names or a Gateway exists.
    async fn wait(mut self, context: &Context) {
        let stop = context.shutdown.child_token();
        let informers = context.informers.without_journal(stop.clone());
        let _stop_on_return = stop.drop_guard();

        loop {
            tokio::select! {
                change = self.nodes.recv() => {
                    let Some(change) = change else { break };
                    let nodes = existing(change);
                    if nodes.iter().any(|node| has_role(node, ROLE_MDNS) || has_role(node, ROLE_LAN_ZONE)) {
                        return;
                    }

                    if self.gateways.is_none() && nodes.iter().any(|node| has_role(node, ROLE_INGRESS)) {
                        self.gateways = Some(subscribe_to_gateways(&informers));
                        informers.start();
                    }
                }
                change = await_or_pending(self.gateways.as_mut().map(Receiver::recv)) => {
                    let Some(change) = change else { break };
                    if !existing(change).is_empty() {
                        return;
                    }
                }
            }
        }

        // The watches have stopped, so the process is shutting down.
        std::future::pending().await
    }
}

fn subscribe_to_gateways(informers: &Informers) -> Receiver<Change<DynamicObject>> {
    informers.subscribe(Scope {
        resource: Some(ResourceName {
            group: GROUP_GATEWAY,
            version: "v1",
            kind: "Gateway",
            plural: "gateways",
        }),
        ..Scope::default()
    })
}

/// The objects that a change adds or updates.
fn existing<K>(change: Change<K>) -> Vec<Arc<K>> {
    match change {
        Change::Reset(objects) => objects,
        Change::Apply(object) => vec![object],
        Change::Delete(_) => Vec::new(),
    }
}
