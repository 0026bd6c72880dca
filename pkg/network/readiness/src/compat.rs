//! Deprecated items of earlier releases.

#![allow(deprecated)]

use k8s_openapi::api::core::v1::Node;
use svcnet_runtime::{Change, Context};
use tokio::sync::mpsc;

use crate::Config;

#[deprecated = "renamed to `ProbeTarget`"]
pub type Subject = crate::ProbeTarget;

impl crate::Prober {
    #[deprecated = "renamed to `with_node_events`"]
    pub fn fed(config: Config, ctx: &Context, nodes: mpsc::Receiver<Change<Node>>) -> Self {
        Self::with_node_events(config, ctx, nodes)
    }
}

impl crate::Cause {
    #[deprecated = "renamed to `is_local`"]
    pub fn is_here(&self) -> bool {
        self.is_local()
    }
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::Subject as _;
}
