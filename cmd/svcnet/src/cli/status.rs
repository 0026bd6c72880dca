//! `svcnet status`: the health of this host and its cluster.

pub(super) mod host_inspector;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use svcnet_status::{ClusterStatus, HostStatus, LocalHost};
use svcnet_text::terminal;

use super::local_agent::{InspectFlags, Output};
use super::{build, exit_code};
use crate::settings::Installed;

/// How long to wait for agents to repeat outdated pings, which they do every 4 seconds.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(2);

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
    let inspect = args.inspect.with_salvaged_settings();
    let data_dir = args.data_dir.clone().unwrap_or_else(|| inspect.data_dir());
    if args.watch {
        return build::watch_status(&inspect, args.output, &data_dir).map(|()| ExitCode::SUCCESS);
    }

    let mut host = HostStatus::read(inspect.metrics_bind_address);
    let local = match args.node {
        Some(_) => LocalHost::default(),
        None => host.inspect(&host_inspector::new(&data_dir), inspect.kubeconfig.as_deref()),
    };
    if !local.is_installed() {
        // On an installed host, this is a finding. Other users usually may not read the file.
        if let Some(problem) = Installed::load().problem()
            && nix::unistd::geteuid().is_root()
        {
            eprintln!("svcnet: warning: ignoring invalid settings: {problem}");
        }
        if args.data_dir.is_none() && svcnet_check::data_dir::require_present(&data_dir).is_ok() {
            inspect.require_cluster()?;
        }
    }

    // A closed standard output does not change the exit status.
    let mut out = terminal::stdout();

    // Causes on an installed host, and a lost quorum, must come first. Otherwise, the host's status is printed
    // without waiting for the other nodes' agents.
    let mut prints_host_first =
        args.output == Output::Text && args.node.is_none() && host.has_answered() && !local.is_installed();
    let node = args.node.as_deref();
    let kubeconfig = |data_dir: &Path| inspect.kubeconfig(data_dir);
    let mut cluster = ClusterStatus::read_with_host(&host, &local, node, &data_dir, kubeconfig, |headline| {
        prints_host_first &= headline.is_empty();
        if prints_host_first {
            _ = write!(out, "{host}");
        }
    });

    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    while cluster.may_be_outdated() && !prints_host_first && Instant::now() < deadline {
        std::thread::sleep(CONFIRMATION_INTERVAL);
        host = HostStatus::read(inspect.metrics_bind_address);
        cluster = ClusterStatus::read_with_host(&host, &local, node, &data_dir, kubeconfig, |_| {});
    }

    _ = match args.output {
        Output::Json => writeln!(out, "{}", svcnet_status::json(&host, &cluster)?),
        Output::Text if prints_host_first => write!(out, "{cluster}"),
        Output::Text => write!(out, "{}", cluster.text(&host)),
    };

    let selected_host = cluster.host(&host);
    Ok(exit_code(
        selected_host.is_none_or(HostStatus::is_healthy) && cluster.is_healthy(),
    ))
}
