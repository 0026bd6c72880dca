//! Runs or prints the plan of a removal.

use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use svcnet_host_kubelet::containerd;

use super::plan::Operation;
use super::{is_runtime_tree, leftovers};
use crate::host::services::{Unit, Verb};
use crate::host::{Host, disk, print_line, warn};

const CONTAINERD_START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn print(host: &Host, plan: &[Operation]) -> anyhow::Result<()> {
    for operation in plan {
        match operation {
            Operation::CleanUp { data } => {
                let output = host
                    .own_binary()
                    .output(cleanup_command(host, *data).arg("--dry-run"))?;
                print_line(output.trim_end());
            }
            Operation::RemoveIfEmpty(dir) if !dir.exists() => {}
            _ => print_line(operation),
        }
    }
    Ok(())
}

pub(super) fn apply(host: &Host, plan: &[Operation], force: bool) -> anyhow::Result<()> {
    let mut stopped = Vec::new();
    for operation in plan {
        if !matches!(operation, Operation::RemoveIfEmpty(_)) {
            print_line(operation);
        }

        match operation {
            Operation::Stop(unit) => {
                host.init.control(Verb::Stop, *unit)?;
                stopped.push(*unit);
            }
            Operation::Start(unit) => {
                host.init.control(Verb::Start, *unit)?;
                wait_for_containerd();
            }
            Operation::CleanUp { data } => run_cleanup(host, *data, force, &stopped)?,
            Operation::ReleaseRuntime(directories) => leftovers::kill_and_unmount(directories)?,
            Operation::RemoveService(unit, file) => {
                host.init.disable(*unit)?;
                disk::remove_all(file)?;
                host.init.reload()?;
            }
            Operation::Remove(path) => disk::remove_all(path)?,
            Operation::RemoveIfEmpty(dir) if is_runtime_tree(dir) => disk::remove_empty_directories(dir),
            Operation::RemoveIfEmpty(dir) => {
                // Fails, as intended, if the directory is not empty.
                _ = std::fs::remove_dir(dir);
            }
        }
    }

    Ok(())
}

fn cleanup_command(host: &Host, data: bool) -> Command {
    let mut command = host.own_binary().command(&["cleanup"]);
    if data {
        command.arg("--data");
    }
    command
}

fn run_cleanup(host: &Host, data: bool, force: bool, stopped: &[Unit]) -> anyhow::Result<()> {
    let mut command = cleanup_command(host, data);
    if force {
        command.arg("--force");
    }

    let status = host.own_binary().status(&mut command)?;
    if status.success() {
        return Ok(());
    }
    if status.code() != Some(i32::from(svcnet_cleanup::STATUS_REFUSED)) {
        bail!("not everything was removed; svcnet is stopped. Fix the cause above, and run this again");
    }

    for &unit in stopped.iter().rev() {
        host.init.control(Verb::Start, unit)?;
        print_line(format_args!("{unit} runs again"));
    }
    bail!("nothing was removed")
}

fn wait_for_containerd() {
    let started = Instant::now();
    while UnixStream::connect(containerd::SOCKET).is_err() {
        if started.elapsed() > CONTAINERD_START_TIMEOUT {
            warn(format_args!("{} does not start", Unit::Containerd));
            return;
        }
        sleep(POLL_INTERVAL);
    }
}
