//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

#[deprecated = "renamed to `SourceArg`"]
pub type SourceAsk = crate::SourceArg;

#[deprecated = "renamed to `TargetArg`"]
pub type TargetAsk = crate::TargetArg;

#[deprecated = "renamed to `StepKind`"]
pub type What = crate::StepKind;

#[deprecated = "renamed to `args`"]
pub mod ask {
    pub use crate::args::Host;

    #[deprecated = "replaced by `args::ArgError`"]
    pub type AskError = crate::args::ArgError;

    #[deprecated = "replaced by `args::PortArg`"]
    pub type PortAsk = crate::args::PortArg;

    #[deprecated = "replaced by `args::SourceArg`"]
    pub type SourceAsk = crate::args::SourceArg;

    #[deprecated = "replaced by `args::TargetArg`"]
    pub type TargetAsk = crate::args::TargetArg;
}

impl crate::Cluster {
    #[deprecated = "renamed to `is_in_pod_network`"]
    pub fn is_of_pods(&self, address: std::net::IpAddr) -> bool {
        self.is_in_pod_network(address)
    }
}

impl crate::Outcome {
    #[deprecated = "renamed to `is_healthy`"]
    pub fn is_well(&self) -> bool {
        self.is_healthy()
    }
}

pub(crate) mod explain {
    #[deprecated = "renamed to `BrokenEndpoint`"]
    pub type Broken = crate::explain::BrokenEndpoint;

    #[deprecated = "renamed to `StepKind`"]
    pub type What = crate::explain::StepKind;
}

pub(crate) mod gather {
    use std::path::Path;

    #[deprecated = "use `open_pod_namespace`"]
    pub fn pod_namespace(data_dir: &Path, pod: &str) -> Result<svcnet_netlink::netns::NetNs, String> {
        crate::gather::open_pod_namespace(data_dir, pod).map_err(|error| error.to_string())
    }

    #[deprecated = "renamed to `LocalNode`"]
    pub type Here = crate::gather::LocalNode;

    #[deprecated = "renamed to `NodeQuery`"]
    pub type Question = crate::gather::NodeQuery;

    #[deprecated = "renamed to `run_requests`"]
    pub async fn ask<T, E: Into<anyhow::Error>>(
        kubeconfig: &Path,
        requests: impl Future<Output = Result<T, E>>,
    ) -> anyhow::Result<T> {
        crate::gather::run_requests(kubeconfig, requests).await
    }
}

pub(crate) mod trace {
    #[deprecated = "renamed to `TraceResult`"]
    pub type End = crate::trace::TraceResult;

    #[deprecated = "renamed to `ClientAddress`"]
    pub type SeenAs = crate::trace::ClientAddress;

    #[deprecated = "renamed to `ConnectionPath`"]
    pub type Way = crate::trace::ConnectionPath;
}

pub(crate) mod walk {
    #[deprecated = "renamed to `HopQuery`"]
    pub type Leg = crate::walk::HopQuery;

    #[deprecated = "renamed to `HopResult`"]
    pub type Walked = crate::walk::HopResult;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        SourceAsk as _, TargetAsk as _, What as _, ask::AskError as _, ask::Host as _, ask::PortAsk as _,
        ask::SourceAsk as _, ask::TargetAsk as _, explain::Broken as _, explain::What as _,
        gather::Here as _, gather::Question as _, gather::ask as _, trace::End as _, trace::SeenAs as _,
        trace::Way as _, walk::Leg as _, walk::Walked as _,
    };
}
