//! `svcnet wait`: waits until svcnet on this host is ready.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use svcnet_api::wellknown::{DEFAULT_DATA_DIR, component};
use svcnet_install::test_pod::{self, Route};
use svcnet_node::Facts;
use svcnet_runtime::{Status, ops, reported};
use svcnet_why::gather::block_on;

use crate::duration;
use crate::flags::parse_socket_addr;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Wait until svcnet on this host is ready
///
/// On timeout, prints the reasons and exits with status 1.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    /// Address of the svcnet process to wait for
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:10249",
          value_parser = parse_socket_addr)]
    metrics_bind_address: SocketAddr,
    /// Maximum time to wait
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration::parse)]
    timeout: Duration,
    /// Also wait until this host's kubelet has reported the node as ready
    #[arg(long)]
    with_kubelet: bool,
    /// Also run a test pod on this host, and wait until it answers through a Service
    #[arg(long)]
    with_pod: bool,
    /// Data directory of the local agent, for --with-pod
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
}

pub(crate) fn run(args: &Args) -> ExitCode {
    let deadline = Instant::now() + args.timeout;
    loop {
        let reasons = not_ready_reasons(args);
        if reasons.is_empty() && args.with_pod {
            return run_test_pod(args, deadline.saturating_duration_since(Instant::now()));
        }
        if reasons.is_empty() {
            return ExitCode::SUCCESS;
        }

        if Instant::now() >= deadline {
            for reason in &reasons {
                eprintln!("svcnet: {reason}");
            }
            return ExitCode::FAILURE;
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

fn run_test_pod(args: &Args, timeout: Duration) -> ExitCode {
    let kubeconfig = args.data_dir.join("agent/kubeconfig.yaml");
    match block_on(async { Ok(test_pod::run(&kubeconfig, Route::Service, timeout).await?) }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("svcnet: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn not_ready_reasons(args: &Args) -> Vec<String> {
    let address = args.metrics_bind_address;
    match ops::status(address) {
        Ok(status) if status.is_empty() => vec!["starting".to_string()],
        Ok(status) => {
            let mut reasons = unready_components(&status);
            let needs_kubelet = args.with_kubelet || args.with_pod;
            if needs_kubelet && !has_ready_kubelet(&status) {
                reasons.push("the kubelet has not reported this node as ready".to_string());
            }
            reasons
        }
        Err(error) => vec![format!("no answer from {address}: {error}")],
    }
}

fn has_ready_kubelet(status: &Status) -> bool {
    reported::<Facts>(status, component::NODE).is_some_and(|node| node.has_ready_kubelet)
}

fn unready_components(status: &Status) -> Vec<String> {
    status
        .iter()
        .filter(|(_, part)| !part.ready)
        .map(|(name, part)| {
            let reason = part.reason.as_deref().unwrap_or("no reason given");
            format!("{name} is not ready: {reason}")
        })
        .collect()
}
