//! CPU time in seconds, from /proc: it is more reliable than a rate where other programs share the cores.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;

use anyhow::{Context, Result};

/// The fields of `/proc/PID/stat` that are needed.
#[derive(Default)]
struct Stat {
    parent: u32,
    cpu_seconds: f64,
}

/// The CPU time of one process.
pub(crate) fn of_process(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let stat = parse(&stat).with_context(|| format!("no times of process {pid}"))?;
    Ok(stat.cpu_seconds)
}

/// The CPU time of a process and its descendants.
pub(crate) fn of_process_tree(root: u32) -> Result<f64> {
    let mut tree = Vec::new();
    let mut seconds = 0.0;

    // Children have higher PIDs than their parents, unless PIDs have just wrapped.
    let mut pids: Vec<u32> = fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    pids.sort_unstable();

    for pid in pids {
        let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else {
            continue;
        };
        let Some(stat) = parse(&stat) else {
            continue;
        };
        if pid == root || tree.contains(&stat.parent) {
            tree.push(pid);
            seconds += stat.cpu_seconds;
        }
    }
    Ok(seconds)
}

/// The CPU time of this process's threads of the given name.
pub(crate) fn of_threads(name: &str) -> Result<f64> {
    let mut seconds = 0.0;
    for thread in fs::read_dir("/proc/self/task")? {
        let thread = thread?.path();
        if fs::read_to_string(thread.join("comm"))?.trim() == name {
            let stat = fs::read_to_string(thread.join("stat"))?;
            seconds += parse(&stat).unwrap_or_default().cpu_seconds;
        }
    }
    Ok(seconds)
}

/// How often each thread of a process has blocked.
pub(crate) struct WakeUps(HashMap<OsString, f64>);

impl WakeUps {
    pub(crate) fn read(pid: u32) -> Result<Self> {
        let mut counts = HashMap::new();
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?;
            // The thread may have exited.
            let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
            let switches = status
                .lines()
                .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            if let Some(switches) = switches {
                counts.insert(thread.file_name(), switches.trim().parse()?);
            }
        }
        Ok(Self(counts))
    }

    /// Compares single threads, because one that exits takes its count with it.
    pub(crate) fn since(&self, before: &Self) -> f64 {
        self.0
            .iter()
            .map(|(thread, count)| count - before.0.get(thread).unwrap_or(&0.0))
            .sum()
    }
}

fn parse(stat: &str) -> Option<Stat> {
    // The name in parentheses may contain any character.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();

    // The fields `utime` and `stime` of proc(5).
    let ticks: f64 = fields
        .get(11..13)?
        .iter()
        .filter_map(|field| field.parse::<f64>().ok())
        .sum();
    let per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()??;

    Some(Stat {
        parent: fields.get(1)?.parse().ok()?,
        cpu_seconds: ticks / per_second as f64,
    })
}
