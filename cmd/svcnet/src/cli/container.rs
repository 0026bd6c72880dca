//! The process that runs a container of a lab: `svcnet container-supervisor DIR`, started by the agent.
//!
//! There is one for each container, so it must be cheap: it parses no command line and starts no async
//! runtime.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

/// The argument that precedes the directory.
pub(crate) const SUPERVISOR: &str = "container-supervisor";

/// The directory of the container, if the agent called this program as its supervisor.
pub(crate) fn supervised_directory(args: &[OsString]) -> Option<&Path> {
    match args {
        [_, command, directory] if command == OsStr::new(SUPERVISOR) => Some(Path::new(directory)),
        _ => None,
    }
}

/// Runs the supervisor. The agent reads errors from its stderr.
pub(crate) fn supervise(directory: &Path) -> ExitCode {
    match svcnet_lab_kubelet::sandbox::supervise(directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
