//! Memory of a process, from `/proc`.

use std::time::Duration;

use anyhow::{Context, Result};

/// Idle time before a process is measured: by then it has finished the work after a start or a large list,
/// and returned the memory.
pub(crate) const SETTLE: Duration = Duration::from_secs(12);

/// Resident memory of a process, program text included.
pub(crate) fn resident_mb(pid: u32) -> Result<f64> {
    megabytes(pid, "status", "VmRSS:")
}

/// Resident memory, with each page divided among the processes that share it (PSS): these figures can be
/// added up.
pub(crate) fn pss_mb(pid: u32) -> Result<f64> {
    megabytes(pid, "smaps_rollup", "Pss:")
}

/// Resident memory without files, such as the program text or a mapped database.
pub(crate) fn anonymous_mb(pid: u32) -> Result<f64> {
    megabytes(pid, "status", "RssAnon:")
}

/// Peak resident memory.
pub(crate) fn peak_mb(pid: u32) -> Result<f64> {
    megabytes(pid, "status", "VmHWM:")
}

fn megabytes(pid: u32, file: &str, field: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let line = line.with_context(|| format!("no {field} of process {pid}"))?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024.0)
}
