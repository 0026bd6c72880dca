//! CPU time in seconds, from /proc: it says more than a rate where other programs share the cores.

use std::fs;

use anyhow::{Context, Result};

/// Used by one process.
pub(crate) fn of_process(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    Ok(parse(&stat)
        .with_context(|| format!("no times of process {pid}"))?
        .1)
}

/// Used by a process and its descendants.
pub(crate) fn of_family(first: u32) -> Result<f64> {
    let mut family = Vec::new();
    let mut seconds = 0.0;
    // Children have higher PIDs than their parents, unless PIDs have just wrapped.
    let mut all: Vec<u32> = fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    all.sort_unstable();
    for pid in all {
        let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else {
            continue;
        };
        let Some((parent, used)) = parse(&stat) else {
            continue;
        };
        if pid == first || family.contains(&parent) {
            family.push(pid);
            seconds += used;
        }
    }
    Ok(seconds)
}

/// Used by this process's threads of the given name.
pub(crate) fn of_threads(name: &str) -> Result<f64> {
    let mut seconds = 0.0;
    for thread in fs::read_dir("/proc/self/task")? {
        let thread = thread?.path();
        if fs::read_to_string(thread.join("comm"))?.trim() == name {
            seconds += parse(&fs::read_to_string(thread.join("stat"))?)
                .unwrap_or_default()
                .1;
        }
    }
    Ok(seconds)
}

/// How often the current threads of a process have blocked.
pub(crate) fn wake_ups(pid: u32) -> Result<f64> {
    let mut count = 0.0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited.
        let status = fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        let switches = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count += switches.map_or(Ok(0.0), |number| number.trim().parse())?;
    }
    Ok(count)
}

/// Parent PID and CPU time from a line of /proc/PID/stat.
fn parse(stat: &str) -> Option<(u32, f64)> {
    // The name in parentheses may contain any character.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    let ticks: f64 = fields
        .get(11..13)?
        .iter()
        .filter_map(|field| field.parse::<f64>().ok())
        .sum();
    let per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()??;
    Some((fields.get(1)?.parse().ok()?, ticks / per_second as f64))
}
