//! Processes that outlive the command that started them.
//!
//! A process is identified by pid and start time, so a reused pid is never signalled.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

pub use crate::compat::process::*;

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use svcnet_netlink::netns::{Id, NetNs};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a killed process may take to exit: the kernel frees its memory and sockets first.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of /proc/PID/stat).
    pub started: u64,
}

impl ProcessId {
    /// The process that has this pid now, unless it is a zombie.
    pub fn of(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (state, started) = parse_stat(&stat)?;
        if has_exited(pid, state) {
            return None;
        }

        Some(Self { pid, started })
    }

    pub fn this() -> Option<Self> {
        i32::try_from(std::process::id()).ok().and_then(Self::of)
    }

    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }

    /// Sends a signal if the process still runs.
    pub fn signal(self, signal: Signal) {
        if self.is_alive() {
            // It may exit in between.
            _ = kill(Pid::from_raw(self.pid), signal);
        }
    }
}

/// Whether a process is gone, with its sockets. If its main thread is a zombie, other threads may still hold
/// ports.
fn has_exited(pid: i32, state: char) -> bool {
    match state {
        'X' => true,
        'Z' => fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count) <= 1,
        _ => false,
    }
}

/// State and start time from /proc/PID/stat. The process name, in parentheses, may itself contain spaces and
/// parentheses.
fn parse_stat(stat: &str) -> Option<(char, u64)> {
    let (_, rest) = stat.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let state = fields.next()?.chars().next()?;
    // The state is field 3, the start time field 22.
    let started = fields.nth(22 - 3 - 1)?.parse().ok()?;
    Some((state, started))
}

/// All processes in these network namespaces, except this one.
pub fn inside(namespaces: &[Id]) -> Vec<ProcessId> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };

    let this = std::process::id();
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| u32::try_from(*pid) != Ok(this))
        .filter(|pid| netns_of(*pid).is_some_and(|id| namespaces.contains(&id)))
        .filter_map(ProcessId::of)
        .collect()
}

/// Like [`inside`], for one named namespace. Empty if it cannot be opened.
pub(crate) fn in_netns(name: &str) -> Vec<ProcessId> {
    match NetNs::open(name).and_then(|netns| netns.id()) {
        Ok(id) => inside(&[id]),
        Err(_) => Vec::new(),
    }
}

fn netns_of(pid: i32) -> Option<Id> {
    let meta = fs::metadata(format!("/proc/{pid}/ns/net")).ok()?;
    Some(Id {
        device: meta.dev(),
        inode: meta.ino(),
    })
}

/// Sends the signal, then SIGKILL to processes that still run after `timeout`.
pub fn stop(processes: &[ProcessId], signal: Signal, timeout: Duration) -> anyhow::Result<()> {
    for process in processes {
        process.signal(signal);
    }

    if signal != Signal::SIGKILL && wait_for_exit(processes, timeout).is_ok() {
        return Ok(());
    }

    for process in processes {
        process.signal(Signal::SIGKILL);
    }
    wait_for_exit(processes, KILL_TIMEOUT)
        .map_err(|survivor| anyhow::anyhow!("process {} did not exit after SIGKILL", survivor.pid))
}

fn wait_for_exit(processes: &[ProcessId], timeout: Duration) -> Result<(), ProcessId> {
    let deadline = Instant::now() + timeout;
    for process in processes {
        while process.is_alive() {
            if Instant::now() > deadline {
                return Err(*process);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    Ok(())
}

/// A program to start in a network namespace, detached from the terminal.
#[derive(Debug)]
pub struct Launch<'a> {
    pub program: PathBuf,
    pub args: Vec<OsString>,
    /// The file that receives the program's output.
    pub log: PathBuf,
    pub netns: &'a NetNs,
}

/// A lab cannot reach the host's HTTP proxy. Empty variables also override svcnet's saved ones.
pub(crate) fn disable_proxy(command: &mut Command) {
    command.envs(["HTTPS_PROXY", "HTTP_PROXY", "https_proxy", "http_proxy"].map(|name| (name, "")));
}

impl Launch<'_> {
    /// Starts the program in its own process group, so that Ctrl-C in the terminal does not reach it.
    pub fn start(self) -> anyhow::Result<Child> {
        let mut command = Command::new(&self.program);
        command
            .args(&self.args)
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(self.open_log()?)
            .stderr(self.open_log()?)
            .process_group(0);

        // Settings of the host's svcnet must not apply to the lab.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("SVCNET_") || name == "KUBECONFIG" {
                command.env_remove(name);
            }
        }
        disable_proxy(&mut command);

        // A child inherits the namespace of the thread that starts it.
        let spawned = self.netns.run(|| command.spawn());
        let program = self.program.display();
        spawned
            .with_context(|| format!("start {program} in its network namespace"))?
            .with_context(|| format!("start {program}"))
    }

    fn open_log(&self) -> anyhow::Result<File> {
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("open the log {}", self.log.display()))
    }
}

pub fn last_lines(path: &std::path::Path, count: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_read_behind_a_name_with_parentheses() {
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194304 1 2 3 4 5 6 7 8 20 0 1 0 987654 \
                    1000 10 18446744073709551615";

        assert_eq!(parse_stat(stat), Some(('S', 987_654)));
        assert_eq!(parse_stat("42 (x) S 1"), None);
    }

    #[test]
    fn a_reused_pid_is_another_process() {
        let this = ProcessId::this().unwrap();
        assert!(this.is_alive());

        let predecessor = ProcessId {
            started: this.started - 1,
            ..this
        };
        assert!(!predecessor.is_alive());

        // If these signals were sent, they would kill this test.
        predecessor.signal(Signal::SIGKILL);
        stop(&[predecessor], Signal::SIGTERM, Duration::ZERO).unwrap();
    }

    #[test]
    fn a_process_that_ignores_the_signal_is_killed() {
        let mut child = Command::new("sh")
            .args(["-c", "trap '' TERM; echo up; exec sleep 100"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        // It prints once the trap is set.
        let mut up = [0; 2];
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut up).unwrap();
        let id = ProcessId::of(i32::try_from(child.id()).unwrap()).unwrap();

        stop(&[id], Signal::SIGTERM, Duration::from_millis(50)).unwrap();
        assert!(!id.is_alive());
        child.wait().unwrap();
    }

    #[test]
    fn the_end_of_a_log() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "1\n2\n3\n").unwrap();

        assert_eq!(last_lines(file.path(), 2), "2\n3");
        assert_eq!(last_lines(std::path::Path::new("/nonexistent"), 2), "");
    }
}
