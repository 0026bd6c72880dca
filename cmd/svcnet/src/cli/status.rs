//! `svcnet status`: the health of this host and its cluster.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use svcnet_status::{ClusterStatus, HostStatus};
use svcnet_text::terminal;

use super::local_agent::{InspectFlags, Output};
use super::{build, exit_code};

/// Show the health of this host's roles and of the cluster's nodes, Services and routes
///
/// Queries the agent of every node, so it works from any machine with a kubeconfig. Exits with status 1 if
/// there are errors; warnings and notes do not affect the exit status.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show this node instead of this host
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Show a live view of problems, nodes, Services and traffic. In a pipe or with -o json, print a line
    /// whenever a problem appears or is resolved
    #[arg(long, short, conflicts_with = "node", hide = !build::IS_FULL)]
    pub(super) watch: bool,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    /// Data directory of this host, if svcnet is not running [default: the configured one]
    #[arg(long, value_name = "DIR", env = "SVCNET_DATA_DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    inspect: InspectFlags,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let data_dir = args.data_dir.clone().unwrap_or_else(|| args.inspect.data_dir());
    if args.watch {
        return build::watch_status(&args.inspect, args.output, &data_dir).map(|()| ExitCode::SUCCESS);
    }
    if args.data_dir.is_none() && svcnet_check::data_dir::require_present(&data_dir).is_ok() {
        args.inspect.require_cluster()?;
    }

    // A closed standard output does not change the exit status.
    let mut out = terminal::stdout();
    let host = HostStatus::read(args.inspect.metrics_bind_address);

    // The host's status is printed without waiting for the other nodes' agents. Only the headline about a
    // lost quorum precedes it.
    let prints_host_first = args.output == Output::Text && args.node.is_none() && host.has_answered();
    let mut has_headline = false;
    let cluster = ClusterStatus::read_with_headline(
        &host,
        args.node.as_deref(),
        &data_dir,
        |data_dir| args.inspect.kubeconfig(data_dir),
        |headline| {
            has_headline = !headline.is_empty();
            if args.output == Output::Text {
                _ = write!(out, "{headline}");
            }
            if prints_host_first {
                _ = write!(out, "{}", host_text(&host, has_headline));
            }
        },
    );

    let selected_host = cluster.host(&host);
    _ = match (args.output, selected_host) {
        (Output::Json, _) => writeln!(out, "{}", svcnet_status::json(&host, &cluster)?),
        (Output::Text, Some(selected_host)) if !prints_host_first => {
            write!(out, "{}{cluster}", host_text(selected_host, has_headline))
        }
        (Output::Text, Some(_)) => write!(out, "{cluster}"),
        (Output::Text, None) => write!(out, "{}", cluster.to_string().trim_start()),
    };

    Ok(exit_code(
        selected_host.is_none_or(HostStatus::is_healthy) && cluster.is_healthy(),
    ))
}

fn host_text(host: &HostStatus, has_headline: bool) -> String {
    if has_headline {
        format!("{host:#}")
    } else {
        host.to_string()
    }
}
