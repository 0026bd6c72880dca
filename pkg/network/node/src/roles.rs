//! Annotates the Node with the roles that svcnet runs there. In clusters with kubelets, other programs may
//! provide some of them.

use std::convert::Infallible;

use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use svcnet_model::wellknown::ANNOTATION_ROLES;
use svcnet_runtime::{Change, Context, NodePart, Scope, one_node};
use tokio::sync::{mpsc, watch};

use crate::plan::annotation;

/// Maintains the annotation `svcnet.io/roles` on this machine's Node.
pub struct RolesAnnotation {
    context: Context,
    changes: mpsc::Receiver<Change<Node>>,
    roles: String,
    /// Whether to leave a different annotation to the agent that wrote it.
    keeps_existing: bool,
}

impl RolesAnnotation {
    /// Subscribes to the Nodes.
    pub fn new(context: &Context, roles: &[&str]) -> Self {
        Self {
            context: context.clone(),
            changes: context.informers.subscribe(Scope::default()),
            roles: roles.join(","),
            keeps_existing: false,
        }
    }

    /// Keeps an existing annotation. Use it for a role that runs in its own process, perhaps next to an
    /// agent.
    #[must_use]
    pub fn keep_existing(mut self) -> Self {
        self.keeps_existing = true;
        self
    }

    /// Runs until shutdown. The annotation stays, as the rules in the kernel do.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let shutdown = self.context.shutdown.clone();
        shutdown.run_until_cancelled(self.maintain()).await;
        Ok(())
    }

    async fn maintain(&mut self) {
        let (_sender, desired) = watch::channel(Some(self.roles.clone()));
        let (annotated, observed) = watch::channel(None);
        let part = NodePart {
            name: "annotation svcnet.io/roles",
            desired,
            observed,
        };

        let node = &self.context.node_name;
        let keeps_existing = self.keeps_existing;
        let keep = part.keep(
            self.context.client.clone(),
            node,
            |roles: &String, annotated: &Option<String>| {
                if let Some(annotated) = annotated
                    && (annotated == roles || keeps_existing)
                {
                    return None;
                }
                Some(json!({ "metadata": { "annotations": { ANNOTATION_ROLES: roles } } }))
            },
        );

        let follow = async {
            while let Some(change) = self.changes.recv().await {
                if let Some(node) = one_node(&change, node) {
                    annotated.send_replace(node.map(annotated_roles));
                }
            }
        };

        tokio::join!(keep, follow);
        std::future::pending().await
    }
}

fn annotated_roles(node: &Node) -> Option<String> {
    annotation(node, ANNOTATION_ROLES).map(str::to_string)
}
