//! Runs the programs of containerd.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::process::Command;

/// The longest error message that is taken from a program, in characters.
const MESSAGE_CHARS_MAX: usize = 400;

/// Returns the standard output. Fails with the last line of the standard error, and kills a program that
/// exceeds the timeout.
pub(crate) async fn output(command: &mut Command, timeout: Duration) -> anyhow::Result<String> {
    let program = command.as_std().get_program().display().to_string();
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let child = command.spawn().with_context(|| format!("run {program}"))?;
    // The command holds its end of an input pipe, which would keep the writer blocked after an early exit.
    command.stdin(Stdio::null());

    let Ok(output) = tokio::time::timeout(timeout, child.wait_with_output()).await else {
        bail!("{program} did not finish within {} seconds", timeout.as_secs());
    };
    let output = output.with_context(|| format!("wait for {program}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let errors = String::from_utf8_lossy(&output.stderr);
    match errors.lines().rfind(|line| !line.trim().is_empty()) {
        Some(line) => bail!(line.chars().take(MESSAGE_CHARS_MAX).collect::<String>()),
        None => bail!("{program} failed ({})", output.status),
    }
}
