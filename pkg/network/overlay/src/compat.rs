//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use svcnet_runtime::{Change, Context};
use tokio::sync::mpsc;

use crate::Config;
use crate::desired::{Desired, Facts};
use crate::plan::Plan;
use crate::view::View;

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

impl Desired {
    #[deprecated = "renamed to `update_path_mtu`"]
    pub fn update_path(
        &mut self,
        config: &Config,
        view: &mut View,
        facts: &Facts,
        name: &str,
        mtu: Option<u32>,
    ) -> Plan {
        self.update_path_mtu(config, view, facts, name, mtu)
    }
}

impl View {
    #[deprecated = "renamed to `path_mtu`"]
    pub fn path(&self, name: &str) -> Option<u32> {
        self.path_mtu(name)
    }

    #[deprecated = "renamed to `path_mtus`"]
    pub fn paths(&self) -> &BTreeMap<String, u32> {
        self.path_mtus()
    }

    #[deprecated = "renamed to `set_path_mtu`"]
    pub fn set_path(&mut self, name: &str, mtu: Option<u32>) {
        self.set_path_mtu(name, mtu);
    }
}

impl crate::Overlay {
    #[deprecated = "renamed to `with_node_events`"]
    pub fn fed(config: Config, ctx: &Context, nodes: mpsc::Receiver<Change<Node>>) -> anyhow::Result<Self> {
        Self::with_node_events(config, ctx, nodes)
    }
}

pub(crate) mod apply {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type Error = anyhow::Error;
}

pub(crate) mod desired {
    #[deprecated = "renamed to `RouteLink`"]
    pub type Over = crate::desired::RouteLink;
}

pub(crate) mod plan {
    #[deprecated = "renamed to `Operation`"]
    pub type Op = crate::plan::Operation;

    #[deprecated = "renamed to `UnexpectedRoute`"]
    pub type Stray = crate::plan::UnexpectedRoute;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Error as _, apply::Error as _, desired::Over as _, plan::Op as _, plan::Stray as _};
}
