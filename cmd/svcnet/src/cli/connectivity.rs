//! `svcnet test`: tries every kind of connection in a running cluster.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use svcnet_connectivity::{CheckKind, DURATION_MAX, Options};
use svcnet_text::terminal;
use svcnet_why::gather::block_on;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit_code;
use super::local_agent::{InspectFlags, Output};
use crate::duration;

/// Test every kind of connection in a running cluster
///
/// Starts two idle pods per node in a temporary namespace, then tests pod-to-pod and node-to-pod traffic, a
/// Service, the cluster DNS, node ports, a LoadBalancer address and a NetworkPolicy. Deletes the namespace
/// afterwards, even after Ctrl-C. Requires an administrator's kubeconfig. Exits with status 1 if a check
/// fails or a node cannot be tested.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # Run all checks on all nodes
  svcnet test

  # Also measure the throughput between two nodes
  svcnet test --nodes n1,n2 --throughput

  # Do not create a LoadBalancer Service, which may cost money
  svcnet test --skip load-balancer")]
pub(crate) struct Args {
    /// Nodes to test, comma-separated [default: all]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Checks to skip, comma-separated: pod-to-pod, node-to-pod, service, dns, node-port, load-balancer,
    /// policy
    #[arg(long, value_name = "CHECKS", value_delimiter = ',', value_parser = parse_check_kind)]
    skip: Vec<CheckKind>,
    /// Also measure TCP throughput between each pair of nodes, which saturates their links [default duration:
    /// 2s]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "2s",
          value_parser = parse_throughput_duration)]
    throughput: Option<Duration>,
    /// Image for the test pods on nodes with a kubelet; any image that keeps running works
    #[arg(long, value_name = "IMAGE", default_value = "registry.k8s.io/pause:3.10.1")]
    image: String,
    /// Timeout for the pods to start
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration::parse)]
    start_timeout: Duration,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    #[command(flatten)]
    inspect: InspectFlags,
}

fn parse_check_kind(name: &str) -> anyhow::Result<CheckKind> {
    CheckKind::ALL
        .into_iter()
        .find(|kind| kind.name() == name)
        .with_context(|| {
            let names = CheckKind::ALL.map(CheckKind::name);
            format!("the checks are {}", names.join(", "))
        })
}

fn parse_throughput_duration(text: &str) -> anyhow::Result<Duration> {
    let duration = duration::parse(text)?;
    ensure!(
        !duration.is_zero() && duration <= DURATION_MAX,
        "the duration must be from 1s to {}s",
        DURATION_MAX.as_secs()
    );
    Ok(duration)
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    args.inspect.require_cluster()?;

    let options = Options {
        nodes: args.nodes.clone(),
        skip: args.skip.clone(),
        throughput: args.throughput,
        image: args.image.clone(),
        start_timeout: args.start_timeout,
    };

    let report = block_on(async {
        let (agents, _) = args.inspect.agents().await?;
        let shutdown = shutdown_signal()?;
        svcnet_connectivity::run(&agents, &options, &print_progress, shutdown).await
    })?;

    _ = match args.output {
        Output::Text => write!(terminal::stdout(), "\n{report}"),
        Output::Json => writeln!(terminal::stdout(), "{}", serde_json::to_string_pretty(&report)?),
    };
    Ok(exit_code(report.passed))
}

fn print_progress(line: &str) {
    // A closed pipe must not abort the test before it has cleaned up.
    _ = writeln!(terminal::stderr(), "{line}");
}

fn listen_for_signal(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("listen for signals")
}

/// Completes on the first termination signal. A second one terminates the process immediately.
fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupt = listen_for_signal(SignalKind::interrupt())?;
    let mut terminate = listen_for_signal(SignalKind::terminate())?;
    let mut hangup = listen_for_signal(SignalKind::hangup())?;

    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }

        svcnet_runtime::task::spawn(async move {
            tokio::select! {
                _ = interrupt.recv() => std::process::exit(1),
                _ = terminate.recv() => std::process::exit(1),
            }
        });
    })
}
