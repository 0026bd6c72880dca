//! `svcnet status`: the health of this host and its cluster.

use std::io::{self, Write as _};
use std::process::ExitCode;

use svcnet_status::{ClusterStatus, HostStatus};
use svcnet_ui::WatchFormat;

use super::local_agent::{InspectFlags, Output};
use super::{block_on, exit_code};

/// Show the health of this host's roles and the cluster's nodes, Services and routes
///
/// Asks the agent of every node, so it works from any machine with a kubeconfig. Exits with status 1 if something does not
/// work; warnings and notes do not change the exit status.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Describe this node in place of this host
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Follow the cluster: fill the terminal with problems, nodes, Services and their traffic. Into a pipe, or with -o json,
    /// print a line for each problem that begins or ends
    #[arg(long, short, conflicts_with = "node")]
    pub(super) watch: bool,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    #[command(flatten)]
    from: InspectFlags,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    args.from.require_cluster()?;
    if args.watch {
        let format = match args.output {
            Output::Text => WatchFormat::Text,
            Output::Json => WatchFormat::Json,
        };
        block_on(async { svcnet_ui::watch(args.from.agents().await?.0.client().clone(), format).await })?;
        return Ok(ExitCode::SUCCESS);
    }
    // A closed standard output does not change the exit status.
    let mut out = io::stdout().lock();
    let host = HostStatus::read(args.from.metrics_bind_address);
    // The API server may take its time to answer.
    let is_early = args.output == Output::Text && args.node.is_none() && host.has_answered();
    if is_early {
        _ = write!(out, "{host}");
    }
    let cluster = ClusterStatus::read_beside(&host, args.node.as_deref(), |data_dir| {
        args.from.kubeconfig(data_dir)
    });
    let shown = cluster.host(&host);
    _ = match (args.output, shown) {
        (Output::Json, _) => writeln!(out, "{}", svcnet_status::json(&host, &cluster)?),
        (Output::Text, Some(shown)) if !is_early => write!(out, "{shown}{cluster}"),
        (Output::Text, Some(_)) => write!(out, "{cluster}"),
        (Output::Text, None) => write!(out, "{}", cluster.to_string().trim_start()),
    };
    Ok(exit_code(
        shown.is_none_or(HostStatus::is_healthy) && cluster.is_healthy(),
    ))
}
