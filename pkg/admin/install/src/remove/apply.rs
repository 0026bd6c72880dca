//! Runs or prints the plan of a removal.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use svcnet_cleanup::{Data, DataPlan};
use svcnet_host_kubelet::containerd;

use super::plan::{Operation, Scope};
use super::{is_runtime_tree, leftovers, remove_own};
use crate::host::services::{Unit, Verb};
use crate::host::{Host, disk, etcd, print_line, warn};

const CONTAINERD_START_TIMEOUT: Duration = Duration::from_secs(30);
/// An election takes a few seconds. Without a quorum, the member never becomes healthy.
const ETCD_START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const CANNOT_LEAVE: &str =
    "nothing was removed, because this server cannot leave etcd (with --keep-member, it does not try)";

pub(super) fn print(
    host: &Host,
    data_dir: &Path,
    data: Option<&Data>,
    plan: &[Operation],
) -> anyhow::Result<()> {
    for operation in plan {
        match operation {
            // The result would differ once the stopped member runs.
            Operation::CheckLeave if !plan.contains(&Operation::Start(Unit::Etcd)) => {
                print_line(operation);
                block_on(svcnet_etcd::check_leave(data_dir)).context(CANNOT_LEAVE)?;
            }
            Operation::CleanUp => {
                let output = host.own_binary().output(cleanup_command(host).arg("--dry-run"))?;
                print_line(output.trim_end());
            }
            Operation::RemoveData => print_line(data_plan(data)?.to_string().trim_end()),
            Operation::RemoveIfEmpty(dir) if !dir.exists() => {}
            _ => print_line(operation),
        }
    }

    Ok(())
}

/// Returns a line for each path that was kept.
pub(super) fn apply(
    host: &Host,
    data_dir: &Path,
    data: Option<&Data>,
    plan: &[Operation],
    scope: Scope,
    force: bool,
) -> anyhow::Result<Vec<String>> {
    let mut kept = Vec::new();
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
            Operation::Start(Unit::Etcd) => {
                host.init.control(Verb::Start, Unit::Etcd)?;
                // The next check explains a failure.
                _ = block_on(etcd::wait_until_healthy(data_dir, ETCD_START_TIMEOUT));
            }
            Operation::Start(unit) => {
                host.init.control(Verb::Start, *unit)?;
                wait_for_containerd();
            }
            Operation::CheckLeave => {
                if let Err(error) = block_on(svcnet_etcd::check_leave(data_dir)) {
                    undo(host, plan, &stopped)?;
                    return Err(error.context(CANNOT_LEAVE));
                }
            }
            Operation::Leave => {
                if let Err(error) = block_on(svcnet_etcd::leave(data_dir)) {
                    undo(host, plan, &stopped)?;
                    return Err(error.context(CANNOT_LEAVE));
                }
            }
            Operation::Depart => {
                let mut command = cleanup_command(host);
                command.arg("--only-depart");
                run_cleanup(host, command, force, plan, &stopped)?;
            }
            Operation::CheckCleanUp => {
                let mut command = cleanup_command(host);
                command.arg("--only-check");
                run_cleanup(host, command, force, plan, &stopped)?;
            }
            Operation::CleanUp => {
                let mut command = cleanup_command(host);
                if scope == Scope::Stop {
                    command.arg("--brief");
                }
                run_cleanup(host, command, force, plan, &stopped)?;
            }
            Operation::ReleaseRuntime(directories) => leftovers::kill_and_unmount(directories)?,
            Operation::RemoveData => kept.extend(data_plan(data)?.apply(&mut |step| print_line(step))?),
            Operation::RemoveService(unit, file) => {
                if *unit == Unit::Etcd {
                    etcd::set_service(data_dir, false)?;
                }

                host.init.disable(*unit)?;
                disk::remove_file(file)?;
                host.init.reload()?;
            }
            Operation::Remove(path) => {
                for mount in remove_own(path)? {
                    kept.push(format!("kept {}: a mount point", mount.display()));
                }
            }
            Operation::RemoveIfEmpty(dir) if is_runtime_tree(dir) => disk::remove_empty_directories(dir),
            Operation::RemoveIfEmpty(dir) => {
                // This fails, as intended, if the directory is not empty.
                _ = std::fs::remove_dir(dir);
            }
        }
    }

    Ok(kept)
}

/// The plan is made late, because running services still create files.
fn data_plan(data: Option<&Data>) -> anyhow::Result<DataPlan> {
    Ok(data.map(Data::plan).transpose()?.unwrap_or_default())
}

fn cleanup_command(host: &Host) -> Command {
    host.own_binary().command(&["cleanup"])
}

fn run_cleanup(
    host: &Host,
    mut command: Command,
    force: bool,
    plan: &[Operation],
    stopped: &[Unit],
) -> anyhow::Result<()> {
    if force {
        command.arg("--force");
    }

    let status = host.own_binary().status(&mut command)?;
    if status.success() {
        return Ok(());
    }
    let is_agent_running = plan.contains(&Operation::Depart) && !stopped.iter().any(|unit| unit.is_main());
    if !is_agent_running && status.code() != Some(i32::from(svcnet_cleanup::STATUS_REFUSED)) {
        bail!("not everything was removed; svcnet is stopped. Fix the cause above, and run this again");
    }

    undo(host, plan, stopped)?;
    bail!("nothing was removed")
}

/// Returns the services to their state before a refused removal.
fn undo(host: &Host, plan: &[Operation], stopped: &[Unit]) -> anyhow::Result<()> {
    for &unit in stopped.iter().rev() {
        host.init.control(Verb::Start, unit)?;
        print_line(format_args!("{unit} runs again"));
    }

    if plan.contains(&Operation::Start(Unit::Etcd)) && !stopped.contains(&Unit::Server) {
        host.init.control(Verb::Stop, Unit::Etcd)?;
    }
    Ok(())
}

fn block_on(task: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    runtime.block_on(task)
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
