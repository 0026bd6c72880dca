//! Keeps this host's member running: as a service, or from the server.

use std::convert::Infallible;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use svcnet_runtime::backoff::Backoff;

use crate::directory::Directory;
use crate::program::{Launch, Program};
use crate::record::Record;
use crate::{crash, process};

const WAIT_INTERVAL: Duration = Duration::from_millis(250);
const RESTART_FIRST: Duration = Duration::from_millis(200);
const RESTART_MAX: Duration = Duration::from_secs(5);
/// An etcd that has run this long has recovered from its earlier exits.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// Waits until this host is a member or joins, and no other etcd runs for it. Then executes etcd.
pub fn run(data_dir: &Path, etcd_path: Option<&Path>) -> anyhow::Result<Infallible> {
    let directory = Directory::new(data_dir);
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let is_service = is_in_service(&cgroups);
    let mut is_reported = false;
    let (record, lock) = loop {
        if is_service {
            mark_service(&directory)?;
        }
        if let Some(due) = lock_if_needed(&directory)? {
            break due;
        }

        if !is_reported {
            is_reported = true;
            eprintln!(
                "waiting until the server in {} needs this etcd",
                data_dir.display()
            );
        }
        std::thread::sleep(WAIT_INTERVAL);
    };

    let program = Program::find(etcd_path)?;
    let mut command = program.command(&directory, &Launch::of(&record), lock);
    // Go reports a crash only on standard error, which must therefore be where `svcnet status` can read it.
    // The service manager gets etcd's messages on standard output.
    if let Some(message) = crash::last_message(&directory) {
        eprintln!(
            "the previous etcd's last message in {}: {message}",
            directory.log().display()
        );
    }
    if let Ok(log) = crash::open_log(&directory) {
        command.arg("--log-outputs=stdout,stderr").stderr(log);
    }
    Err(command.exec()).context("cannot start etcd")
}

/// Whether the content of `/proc/PID/cgroup` is that of the systemd service.
fn is_in_service(cgroups: &str) -> bool {
    cgroups.lines().any(|line| line.ends_with("/svcnet-etcd.service"))
}

/// Records that the service runs etcd, because the unit of a package is enabled without the installer. The
/// directory may be another program's until the server needs an etcd.
fn mark_service(directory: &Directory) -> anyhow::Result<()> {
    if directory.has_service() || needing_record(directory)?.is_none() {
        return Ok(());
    }

    directory
        .set_service(true)
        .with_context(|| format!("cannot write to {}", directory.root().display()))
}

/// Takes the lock if an etcd should run and none does.
fn lock_if_needed(directory: &Directory) -> anyhow::Result<Option<(Record, File)>> {
    if needing_record(directory)?.is_none() {
        return Ok(None);
    }
    let Some(lock) = directory.try_lock_etcd()? else {
        return Ok(None);
    };

    // The previous holder of the lock may have changed the record.
    Ok(needing_record(directory)?.map(|record| (record, lock)))
}

fn needing_record(directory: &Directory) -> anyhow::Result<Option<Record>> {
    Ok(directory
        .record()?
        .filter(|record| record.needs_etcd(directory.has_data())))
}

/// Starts etcd whenever it should run and does not, unless a service does that.
pub(crate) struct Runner {
    directory: Directory,
    /// `None` with a service.
    program: Option<Program>,
    /// No thread waits for the child, because the keeper forks only a process with one thread.
    child: Option<Child>,
    started_at: Instant,
    next_start: Instant,
    failures: Backoff,
    /// Why etcd last exited or did not start.
    failure: Option<String>,
}

impl Runner {
    pub(crate) fn new(directory: &Directory, etcd_path: Option<&Path>) -> anyhow::Result<Self> {
        let program = if directory.has_service() {
            None
        } else {
            Some(Program::find(etcd_path)?)
        };

        Ok(Self {
            directory: directory.clone(),
            program,
            child: None,
            started_at: Instant::now(),
            next_start: Instant::now(),
            failures: Backoff::new(RESTART_FIRST, RESTART_MAX),
            failure: None,
        })
    }

    /// Call this regularly.
    pub(crate) fn poll(&mut self) {
        crash::rotate_log(&self.directory);
        if self.program.is_none() {
            return;
        }

        self.reap();
        if self.child.is_none()
            && Instant::now() >= self.next_start
            && let Err(error) = self.start_if_needed()
        {
            self.fail(format!("{error:#}"));
        }
    }

    /// Forgets a child that this process has stopped, so that its exit is no failure.
    pub(crate) fn forget_stopped(&mut self) {
        if let Some(mut child) = self.child.take() {
            _ = child.kill();
            _ = child.wait();
        }
    }

    /// Why this host's etcd does not run; `None` if it does.
    pub(crate) fn problem(&self) -> Option<String> {
        if self.program.is_none() && !self.directory.is_running() {
            return Some("the service svcnet-etcd does not run etcd: start it, or see its log".to_string());
        }
        self.failure.clone()
    }

    fn reap(&mut self) {
        let Some(child) = &mut self.child else {
            return;
        };

        if let Ok(Some(status)) = child.try_wait() {
            self.child = None;
            let message = crash::last_message(&self.directory).unwrap_or_else(|| status.to_string());
            self.fail(format!(
                "etcd has exited ({message}): see {}",
                self.directory.log().display()
            ));
        } else if self.started_at.elapsed() >= STABLE_AFTER && self.failures.reset() {
            self.failure = None;
            tracing::info!("this host's etcd is running again");
        }
    }

    fn start_if_needed(&mut self) -> anyhow::Result<()> {
        if let Some(program) = &self.program
            && !self.directory.is_running()
            && let Some((record, lock)) = lock_if_needed(&self.directory)?
        {
            let child = process::spawn(program, &self.directory, &Launch::of(&record), lock)?;
            self.child = Some(child);
            self.started_at = Instant::now();
        }
        Ok(())
    }

    fn fail(&mut self, reason: String) {
        self.next_start = Instant::now() + self.failures.failed("this host's etcd is not running", &reason);
        self.failure = Some(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Phase, test_record};

    #[test]
    fn a_command_in_a_terminal_is_not_the_service() {
        assert!(is_in_service("0::/system.slice/svcnet-etcd.service\n"));
        assert!(!is_in_service("0::/user.slice/user-0.slice/session-3.scope\n"));
    }

    #[test]
    fn the_service_marks_the_directory_once_the_server_needs_an_etcd() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        mark_service(&directory).unwrap();
        assert!(!directory.root().exists());

        directory.save(&test_record(Phase::Joining, 2)).unwrap();
        mark_service(&directory).unwrap();
        assert!(directory.has_service());
    }
}
