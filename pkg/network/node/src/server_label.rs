//! Labels the Node of a server, so that `kubectl get nodes` shows its role, as in k3s.
//!
//! A node may not give itself this label, and the annotation of its roles proves nothing. So each server
//! labels its own Node with the credentials of its controllers.

use std::convert::Infallible;

use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{Change, Context, Scope, one_node, reason};
use tokio::sync::{mpsc, watch};

const LABEL: &str = "node-role.kubernetes.io/control-plane";

/// Maintains the label `node-role.kubernetes.io/control-plane` on this machine's Node.
pub struct ServerLabel {
    context: Context,
    changes: mpsc::Receiver<Change<Node>>,
}

impl ServerLabel {
    /// Subscribes to the Nodes. `context` is that of the controllers.
    pub fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            changes: context.informers.subscribe(Scope::default()),
        }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let Context {
            client,
            node_name,
            shutdown,
            ..
        } = &self.context;
        let (is_missing, observed) = watch::channel(false);

        // Run this separately from the writes, so that a hung write does not block the shared watch.
        let follow = async {
            while let Some(change) = self.changes.recv().await {
                if let Some(node) = one_node(&change, node_name) {
                    // Keep any value that an administrator has set.
                    is_missing.send_replace(node.is_some_and(|node| !node.labels().contains_key(LABEL)));
                }
            }
        };
        let keep = async { tokio::join!(follow, label(Api::all(client.clone()), node_name, observed)) };
        shutdown.run_until_cancelled(keep).await;
        Ok(())
    }
}

async fn label(nodes: Api<Node>, name: &str, mut is_missing: watch::Receiver<bool>) {
    let patch = Patch::Merge(json!({"metadata": {"labels": {LABEL: "true"}}}));
    let mut backoff = Backoff::default();
    while is_missing.wait_for(|is_missing| *is_missing).await.is_ok() {
        match nodes.patch(name, &PatchParams::default(), &patch).await {
            Ok(_) => {
                backoff.reset();
                _ = is_missing.changed().await;
            }
            Err(error) => {
                let pause =
                    backoff.failed_quietly("cannot label this server's Node, retrying", &reason(&error));
                tokio::time::sleep(pause).await;
            }
        }
    }
}
