//! Removes a lab even if its test is killed: the lab's processes are detached, and outlive the test.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use crate::binary;

/// Runs `svcnet lab down` when it is dropped, or when this process exits for any reason.
#[derive(Debug)]
pub struct LabGuard {
    /// A shell that waits for the end of its input. Only this process holds the other end of that pipe.
    watcher: Child,
}

impl LabGuard {
    /// # Panics
    /// If the shell cannot be started.
    pub fn new(lab: &str) -> Self {
        let watcher = Command::new("sh")
            .args(["-c", r#"read -r _; exec "$0" lab down --lab "$1""#])
            .arg(binary())
            .arg(lab)
            // Test runners and terminals send their signals to the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start the guard of lab {lab}: {error}"));
        Self { watcher }
    }
}

impl Drop for LabGuard {
    fn drop(&mut self) {
        // `wait` closes the input first.
        _ = self.watcher.wait();
    }
}
