//! `svcnet stop-keeper`.

use std::path::PathBuf;
use std::process::ExitCode;

use svcnet_api::wellknown::DEFAULT_RUN_DIR;
use svcnet_runtime::output::print_line;

/// Stop the background process that serves this node's clients after svcnet has stopped
///
/// A stopped server or agent leaves a keeper process, which serves DNS and Ingresses and keeps the node's
/// addresses and endpoints until the next start, for at most --restart-grace-period. This command stops the
/// keeper now, and waits up to 30 seconds for open requests. It does not affect a running server or agent.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    /// The run directory of the stopped process
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    run_dir: PathBuf,
}

pub(crate) fn run(args: &Args) -> ExitCode {
    match svcnet_handover::terminate_keepers(&args.run_dir) {
        0 => print_line("no keeper is running"),
        1 => print_line("stopped the keeper"),
        count => print_line(format!("stopped {count} keepers")),
    }
    ExitCode::SUCCESS
}
