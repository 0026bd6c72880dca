//! Identifies a process beyond the reuse of its ID (proc_pid_stat(5)).

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// The start time in clock ticks since the boot, which `exec` does not change.
    pub(crate) started: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Alive,
    /// A signal has stopped the process.
    Suspended,
    Exited,
}

impl Process {
    pub(crate) fn this() -> Option<Self> {
        read(Pid::this().as_raw()).map(|(process, _)| process)
    }

    pub(crate) fn state(self) -> ProcessState {
        match read(self.pid) {
            Some((process, state)) if process == self => state,
            _ => ProcessState::Exited,
        }
    }

    pub(crate) fn resume(self) {
        if self.state() == ProcessState::Suspended {
            _ = kill(Pid::from_raw(self.pid), Signal::SIGCONT);
        }
    }
}

fn read(pid: i32) -> Option<(Process, ProcessState)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let state = match fields.next()? {
        "T" => ProcessState::Suspended,
        "Z" | "X" => ProcessState::Exited,
        _ => ProcessState::Alive,
    };
    let started = fields.nth(18)?.parse().ok()?;
    Some((Process { pid, started }, state))
}
