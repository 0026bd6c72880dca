//! Starts recording the claims to host names once a feature needs them.

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use svcnet_api::wellknown::{ANNOTATION_ROLES, ROLE_LAN_ZONE, ROLE_MDNS};
use svcnet_runtime::{Change, Context, Scope};
use tokio::sync::mpsc::Receiver;

pub(crate) const NAME: &str = "names";

/// Subscribes to the Nodes, and returns the task. It runs until shutdown.
pub(crate) fn start(context: &Context, orders_certificates: bool) -> BoxFuture<'static, ()> {
    let context = context.clone();
    let nodes = if orders_certificates {
        None
    } else {
        Some(context.informers.subscribe(Scope::default()))
    };

    Box::pin(async move {
        let recording = async {
            if let Some(nodes) = nodes {
                until_names_are_published(nodes).await;
            }
            svcnet_names::record(&context, orders_certificates).await;
        };
        context.shutdown.run_until_cancelled(recording).await;
    })
}

async fn until_names_are_published(mut nodes: Receiver<Change<Node>>) {
    while let Some(change) = nodes.recv().await {
        let mut changed = change.into_updates([]).into_iter().filter_map(|(_, node)| node);
        if changed.any(|node| publishes_names(&node)) {
            return;
        }
    }
    std::future::pending().await
}

fn publishes_names(node: &Node) -> bool {
    let roles = node
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(ANNOTATION_ROLES));
    roles.is_some_and(|roles| {
        roles
            .split(',')
            .any(|role| [ROLE_MDNS, ROLE_LAN_ZONE].contains(&role))
    })
}
