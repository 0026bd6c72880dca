//! The standard `process_*` metrics of Prometheus' client libraries. A metric is omitted if `/proc` does not
//! provide its value.

use std::fmt::Write as _;
use std::fs;

use svcnet_runtime::connections::files_max;

/// The unit of times in `/proc`, on all architectures that svcnet supports.
const TICKS_PER_SECOND: f64 = 100.0;
// Fields of `/proc/self/stat`, numbered as in proc_pid_stat(5).
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

pub(super) fn write(text: &mut String) {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let system = fs::read_to_string("/proc/stat").unwrap_or_default();

    let cpu = seconds(&stat, USER_TIME).zip(seconds(&stat, SYSTEM_TIME));
    let start = value(&system, "btime").zip(seconds(&stat, START_TIME));
    // The listing has a descriptor of its own.
    let open = fs::read_dir("/proc/self/fd").map(|files| files.count().saturating_sub(1) as f64);

    write_metric(
        text,
        "cpu_seconds_total",
        "counter",
        cpu.map(|(user, system)| user + system),
    );
    write_metric(text, "resident_memory_bytes", "gauge", bytes(&status, "VmRSS:"));
    write_metric(text, "virtual_memory_bytes", "gauge", bytes(&status, "VmSize:"));
    write_metric(text, "open_fds", "gauge", open.ok());
    write_metric(text, "max_fds", "gauge", Some(files_max() as f64));
    write_metric(
        text,
        "start_time_seconds",
        "gauge",
        start.map(|(boot, since)| boot + since),
    );
}

fn write_metric(text: &mut String, name: &str, type_: &str, value: Option<f64>) {
    if let Some(value) = value {
        _ = writeln!(text, "# TYPE process_{name} {type_}\nprocess_{name} {value}");
    }
}

fn seconds(stat: &str, field: usize) -> Option<f64> {
    // The second field is the name of the process, which may contain spaces.
    let (_, rest) = stat.rsplit_once(')')?;
    let ticks: f64 = rest.split_whitespace().nth(field - 3)?.parse().ok()?;
    Some(ticks / TICKS_PER_SECOND)
}

fn bytes(status: &str, key: &str) -> Option<f64> {
    Some(value(status, key)? * 1024.0)
}

/// The number after a key at the start of a line.
fn value(text: &str, key: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}
