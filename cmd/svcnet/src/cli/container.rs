//! The process that runs a container of a lab: `svcnet container-supervisor DIR`, started by the agent itself.
//!
//! There is one for each container, so it must not cost what a command costs: it parses no command line and starts no runtime.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

/// Arguments before the directory.
pub(crate) const SUPERVISOR: &str = "container-supervisor";

/// The directory of the container, if the agent called this program as its supervisor.
pub(crate) fn supervised(args: &[OsString]) -> Option<&Path> {
    match args {
        [_, command, directory] if command == OsStr::new(SUPERVISOR) => Some(Path::new(directory)),
        _ => None,
    }
}

/// The agent reads the error output.
pub(crate) fn supervise(directory: &Path) -> ExitCode {
    match svcnet_lab_kubelet::sandbox::supervise(directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
