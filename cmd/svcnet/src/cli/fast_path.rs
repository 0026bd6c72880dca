//! The flags of the fast path.

use clap::{Args, value_parser};
use svcnet_fast_path::inspect::FLOWS;
use svcnet_fast_path::{CAPACITY, Config, FastPath, ROLE, THRESHOLD};
use svcnet_netlink::Rtnl;
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_netlink::underlay::Choice;
use svcnet_runtime::Context;
use tokio::sync::watch;

use crate::flags::Cluster;
use crate::process::Process;

#[derive(Debug, Args)]
#[command(next_help_heading = "Pod network")]
pub(crate) struct FastPathFlags {
    /// Forward the busy connections to and from pods with an eBPF cache, past netfilter and routing
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    fast_path: bool,
    /// Packets per second from which --fast-path caches a connection
    #[arg(long, value_name = "PACKETS", default_value_t = THRESHOLD,
          value_parser = value_parser!(u16).range(1..=1000))]
    fast_path_threshold: u16,
    /// Capacity of the --fast-path cache; a connection uses one flow for each direction
    #[arg(long, value_name = "FLOWS", default_value_t = CAPACITY,
          value_parser = value_parser!(u32).range(1..=32_768))]
    fast_path_flows: u32,
}

impl FastPathFlags {
    /// Starts the fast path if it is enabled, and otherwise removes its filters. `probe_source` is `None` if
    /// the agent does not connect pods.
    pub(super) fn start(
        &self,
        process: &mut Process,
        ctx: &Context,
        cluster: &Cluster,
        underlay: &Choice,
        probe_source: Option<watch::Receiver<Option<ProbeSource>>>,
    ) {
        let is_tuned = self.fast_path_threshold != THRESHOLD || self.fast_path_flows != CAPACITY;
        if !self.fast_path && is_tuned {
            tracing::warn!("--fast-path-threshold and --fast-path-flows have no effect without --fast-path");
        }

        match (self.fast_path, probe_source) {
            (true, Some(probe_source)) => {
                let mut config = Config::new(
                    underlay.clone(),
                    cluster.cluster_cidr.iter().collect(),
                    probe_source,
                );
                config.threshold = self.fast_path_threshold;
                config.capacity = self.fast_path_flows;

                let role = FastPath::new(config, ctx);
                let inspector = role.inspector();
                process
                    .routes
                    .add(FLOWS, move |query| Ok(inspector.flows(&query)));
                process.spawn(ROLE, role.run());
            }
            (true, None) => tracing::warn!("--fast-path has no effect with --disable cni"),
            (false, Some(_)) => {
                if let Err(error) = Rtnl::open().and_then(|mut rt| svcnet_fast_path::remove_filters(&mut rt))
                {
                    tracing::debug!(%error, "cannot remove the filters of an earlier fast path");
                }
            }
            (false, None) => {}
        }
    }
}
