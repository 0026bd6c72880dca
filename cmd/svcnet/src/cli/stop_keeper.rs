//! `svcnet stop-keeper`.

use std::path::PathBuf;
use std::process::ExitCode;

use svcnet_api::wellknown::DEFAULT_RUN_DIR;
use svcnet_runtime::output::say;

/// Stop the background process that serves this node's clients after svcnet has stopped
///
/// A server or agent that is stopped leaves a keeper, which serves DNS and Ingresses and keeps the node's addresses and endpoints
/// until the next start, for --restart-grace-period at most. This command ends that period now, and waits up to 30 seconds for open
/// requests. It does not affect a running server or agent.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Read settings from this YAML file; a missing file is an error only if this flag names it
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    /// The run directory of the stopped process
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    run_dir: PathBuf,
}

pub(crate) fn run(args: &Args) -> ExitCode {
    match svcnet_handover::terminate_keepers(&args.run_dir) {
        0 => say("no keeper is running"),
        1 => say("stopped the keeper"),
        count => say(format!("stopped {count} keepers")),
    }
    ExitCode::SUCCESS
}
