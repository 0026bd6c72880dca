//! The control path of the ingress: the cases of howardjohn/gateway-api-bench, against svcnet's binary in
//! labs of one node.

mod attached;
mod changes;
mod cluster;
mod objects;
mod propagation;
mod scale;
mod traffic;

use anyhow::Result;
use clap::{ValueEnum, value_parser};

use self::objects::{Kind, Layout};

#[derive(clap::Args)]
pub(crate) struct Plan {
    /// The cases to run; by default all.
    #[arg(long, value_delimiter = ',')]
    cases: Vec<Case>,
    /// Rounds of each propagation case; each measures both sizes. The other cases run once.
    #[arg(long, default_value_t = 3)]
    runs: u16,
    /// Routes in the small cluster of the propagation cases, and in the case `changes`.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u16).range(1..))]
    few: u16,
    /// Routes in the large cluster of the propagation cases.
    #[arg(long, default_value_t = 3000, value_parser = value_parser!(u16).range(1..))]
    many: u16,
    /// New routes per round. They share the cost of work that svcnet batches.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u16).range(1..))]
    added: u16,
    /// Routes in the case `attached`.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(1..))]
    attached: u16,
    /// Routes in the case `scale`.
    #[arg(long, default_value_t = 5000, value_parser = value_parser!(u16).range(1..))]
    scale: u16,
    /// Changes of each kind in the cases `changes` and `scale`.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..))]
    changes: u16,
    /// Gives the Gateway an address from a pool, instead of sharing the node's with Ingresses.
    #[arg(long)]
    address_pool: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    /// The delay of the Gateway's `attachedRoutes`.
    Attached,
    /// Propagation of HTTPRoutes with distinct hosts.
    RouteHosts,
    /// Propagation of HTTPRoutes for paths of one host.
    RoutePaths,
    /// Propagation of Ingresses with distinct hosts.
    IngressHosts,
    /// Propagation of Ingresses for paths of one host.
    IngressPaths,
    /// Failed requests while routes change.
    Changes,
    /// Many HTTPRoutes with their own backends.
    Scale,
}

pub(crate) fn measure(plan: &Plan) -> Result<()> {
    let cases = if plan.cases.is_empty() {
        Case::value_variants()
    } else {
        &plan.cases
    };

    cases.iter().try_for_each(|case| match case {
        Case::Attached => attached::measure(plan),
        Case::RouteHosts => propagation::measure(plan, Kind::HttpRoute, Layout::Hosts),
        Case::RoutePaths => propagation::measure(plan, Kind::HttpRoute, Layout::Paths),
        Case::IngressHosts => propagation::measure(plan, Kind::Ingress, Layout::Hosts),
        Case::IngressPaths => propagation::measure(plan, Kind::Ingress, Layout::Paths),
        Case::Changes => changes::measure(plan),
        Case::Scale => scale::measure(plan),
    })
}
