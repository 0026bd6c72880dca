//! Runs the programs of a service manager, with a timeout.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::sys::memfd::{MFdFlags, memfd_create};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A restart may wait for the service's stop timeout, and then for the network.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

struct Output {
    status: ExitStatus,
    stdout: String,
    stderr: String,
    command_line: String,
}

impl Output {
    /// The standard output of a program that has succeeded.
    fn checked(self) -> anyhow::Result<String> {
        if !self.status.success() {
            bail!("`{}` failed: {}", self.command_line, self.stderr.trim());
        }
        Ok(self.stdout)
    }
}

/// Runs a command that changes a service.
pub(super) fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    output(program, arguments, CONTROL_TIMEOUT)?.checked().map(drop)
}

pub(super) fn query(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    output(program, arguments, QUERY_TIMEOUT)?.checked()
}

fn output(program: &str, arguments: &[&str], timeout: Duration) -> anyhow::Result<Output> {
    let command_line = format!("{program} {}", arguments.join(" "));
    // A service that OpenRC starts may inherit the output, so a pipe might never be closed. A file on the disk
    // would stay empty if that is full.
    let stdout = File::from(memfd_create("stdout", MFdFlags::MFD_CLOEXEC)?);
    let stderr = File::from(memfd_create("stderr", MFdFlags::MFD_CLOEXEC)?);
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .spawn()
        .with_context(|| format!("run {program}"))?;

    let deadline = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Output {
                status,
                stdout: text(stdout)?,
                stderr: text(stderr)?,
                command_line,
            });
        }
        if Instant::now() >= deadline {
            _ = child.kill();
            // A process that waits for a dead disk does not exit.
            _ = std::thread::Builder::new().spawn(move || child.wait());
            bail!("`{command_line}` did not finish within {} s", timeout.as_secs());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn text(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_and_timeouts_name_the_command() {
        let error = run("sh", &["-c", "echo $0 >&2; false", "masked"]).unwrap_err();
        assert!(error.to_string().ends_with("` failed: masked"), "{error}");

        let error = output("sleep", &["600"], Duration::ZERO).err().unwrap();
        assert_eq!(error.to_string(), "`sleep 600` did not finish within 0 s");
    }
}
