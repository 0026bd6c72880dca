//! Decides whether the agent may restart the kubelet or containerd now.

use std::sync::Arc;

use anyhow::ensure;
use svcnet_host_kubelet::supervisor::RestartGuard;

use crate::settings::{FileRequirement, Installed, SettingSources};

/// The settings with which `svcnet kubelet` and `svcnet containerd` find this agent.
const SHARED_SETTINGS: [&str; 3] = ["data-dir", "run-dir", "metrics-bind-address"];
/// The parser of the settings needs the stack of a main thread.
const STACK_BYTES: usize = 8 << 20;

pub(super) fn new() -> RestartGuard {
    let at_start = Installed::load();
    Arc::new(move || {
        ensure!(
            !svcnet_install::is_in_progress(),
            "svcnet is being installed or stopped"
        );

        let parser = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(parse_settings)?;
        parser
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

        let current = Installed::load();
        for key in SHARED_SETTINGS {
            ensure!(
                current.value(key) == at_start.value(key),
                "{key} has changed; remedy: restart svcnet"
            );
        }
        Ok(())
    })
}

/// Parses this process's settings again, with the current configuration file.
fn parse_settings() -> anyhow::Result<()> {
    let args: Vec<_> = std::env::args_os().collect();
    let command = crate::cli::command();
    SettingSources::read(&args, &command, FileRequirement::MustExist)?.parse(command, &args)?;
    Ok(())
}
