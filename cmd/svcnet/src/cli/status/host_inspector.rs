//! Gives the inspection of this host its settings.

use std::ffi::OsString;
use std::path::Path;

use svcnet_status::HostInspector;

use crate::cli::config;
use crate::settings::{ConfigError, Installed};

pub(in crate::cli) fn new(data_dir: &Path) -> HostInspector {
    HostInspector::new(data_dir, || Installed::load().salvage().for_status(), problems)
}

fn problems(role: &str) -> Vec<String> {
    // The flags of a running service override the file.
    let args: Vec<OsString> = std::env::args_os().collect();
    let flags = match &args[..] {
        [_, command, flags @ ..] if command == role => flags,
        _ => &[],
    };

    match config::check(role, flags).map_err(anyhow::Error::downcast::<ConfigError>) {
        Ok(Err(ConfigError(problems))) if sees_files() => problems,
        Ok(_) => Vec::new(),
        Err(Ok(ConfigError(problems))) => problems,
        Err(Err(error)) => vec![format!("{error:#}")],
    }
}

/// Whether a file that a setting names and that seems absent is the setting's fault.
fn sees_files() -> bool {
    nix::unistd::geteuid().is_root()
        && svcnet_check::data_dir::require_present(&Installed::load().data_dir()).is_ok()
}
