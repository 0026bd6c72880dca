//! Tells from etcd's log whether it crashes at every start, and why.
//!
//! With a service, no process of svcnet sees etcd exit. So each start adds a line to the log, and the lines
//! up to the next such line show how that run has ended.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use serde::Deserialize;
use svcnet_files::PRIVATE;

use crate::directory::{Directory, unix_time};
use crate::record::Record;
use crate::report::NO_MESSAGE;
use crate::view::View;

/// The beginning of the line that precedes each run. The Unix time follows.
const START: &str = "svcnet starts etcd at ";
/// The size at which the log replaces its predecessor, `etcd.log.1`.
const LOG_BYTES_MAX: u64 = 4 << 20;
/// Enough for several dumps of all goroutines.
const TAIL_BYTES: u64 = 1 << 20;
const CAUSE_CHARS_MAX: usize = 300;
/// So many starts within the period are a crash loop even without a message. Restarts take up to 6 seconds.
const LOOP_STARTS_MIN: usize = 5;
const LOOP_PERIOD_SECONDS: u64 = 60;

#[derive(Deserialize)]
struct LogLine {
    #[serde(default)]
    level: String,
    msg: String,
    error: Option<String>,
}

impl LogLine {
    fn text(self) -> String {
        match self.error {
            Some(error) => format!("{}: {error}", self.msg),
            None => self.msg,
        }
    }
}

/// Opens the log for an etcd that is about to start.
pub(crate) fn open_log(directory: &Directory) -> io::Result<File> {
    rotate_log(directory);
    let mut log = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(PRIVATE)
        .open(directory.log())?;
    // etcd may work on a full disk, because it preallocates its files.
    _ = writeln!(log, "{START}{}", unix_time());
    Ok(log)
}

/// Copies and truncates a large log, because etcd keeps it open. After a failure, the next call tries again.
pub(crate) fn rotate_log(directory: &Directory) {
    let path = directory.log();
    if fs::metadata(&path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        _ = fs::copy(&path, path.with_extension("log.1"));
        _ = OpenOptions::new().write(true).truncate(true).open(&path);
    }
}

/// The message with which the last run has crashed, or else its last one.
pub(crate) fn last_message(directory: &Directory) -> Option<String> {
    let log = read_tail(directory)?;
    let run = log.rsplit(START).next()?;
    fatal_message(run).or_else(|| {
        serde_json::from_str(run.lines().next_back()?)
            .ok()
            .map(LogLine::text)
    })
}

/// Why this host's member crashes at every start. The log is read only while the member has failed.
pub(crate) fn observe(directory: &Directory, record: &Record, view: &View) -> Option<String> {
    if !view.has_failed(view.get(record.member_id)?) {
        return None;
    }
    repeated_cause(&read_tail(directory)?, directory.is_running(), unix_time())
}

fn repeated_cause(log: &str, is_running: bool, now: u64) -> Option<String> {
    let mut ends = log.rsplit(START).skip(is_running.into()).map(fatal_message);
    let last = ends.next()?;
    if last.is_some() && ends.next()?.is_some() {
        return last;
    }

    let starts = log
        .lines()
        .filter_map(|line| line.strip_prefix(START)?.parse().ok());
    let recent = starts.filter(|&time| now.abs_diff(time) < LOOP_PERIOD_SECONDS);
    (recent.count() >= LOOP_STARTS_MIN).then(|| last.unwrap_or_else(|| NO_MESSAGE.to_string()))
}

/// The first such message is the cause: etcd may panic again while it unwinds.
fn fatal_message(run: &str) -> Option<String> {
    let message = run.lines().find_map(|line| {
        if let Some(text) = line
            .strip_prefix("panic: ")
            .or(line.strip_prefix("fatal error: "))
        {
            return Some(text.to_string());
        }
        let line: LogLine = serde_json::from_str(line).ok()?;
        matches!(&*line.level, "panic" | "fatal").then(|| line.text())
    })?;
    Some(format!("{message:.CAUSE_CHARS_MAX$}"))
}

fn read_tail(directory: &Directory) -> Option<String> {
    let file = File::open(directory.log()).ok()?;
    let length = file.metadata().ok()?.len();
    let offset = length.saturating_sub(TAIL_BYTES);

    let mut tail = vec![0; usize::try_from(length - offset).ok()?];
    file.read_exact_at(&mut tail, offset).ok()?;
    Some(String::from_utf8_lossy(&tail).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PANIC: &str = "panic: tocommit(9) is out of range\n\ngoroutine 1 [running]:\n";
    const FATAL: &str = "{\"level\":\"fatal\",\"msg\":\"failed\",\"error\":\"no space left on device\"}\n";
    const WARNING: &str = "{\"level\":\"warn\",\"msg\":\"slow\"}\n";

    fn cause(runs: &[&str], is_running: bool, now: u64) -> Option<String> {
        let log: Vec<String> = runs.iter().map(|run| format!("{START}0\n{run}")).collect();
        repeated_cause(&log.concat(), is_running, now)
    }

    #[test]
    fn only_repeated_crashes_are_reported() {
        let panic = Some("tocommit(9) is out of range".to_string());
        assert_eq!(cause(&[PANIC, PANIC], false, 0), panic);
        assert_eq!(cause(&[FATAL, PANIC, WARNING], true, 1000), panic);

        assert_eq!(cause(&[], true, 0), None);
        assert_eq!(cause(&[PANIC], false, 0), None);
        assert_eq!(cause(&[PANIC, PANIC, WARNING], false, 0), None);
    }

    #[test]
    fn silent_exits_count_while_they_are_frequent() {
        assert_eq!(cause(&[WARNING; 5], false, 30).as_deref(), Some(NO_MESSAGE));
        assert_eq!(cause(&[WARNING; 5], false, 1000), None);
    }

    #[test]
    fn the_last_run_explains_an_exit() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        assert_eq!(last_message(&directory), None);

        directory.create().unwrap();
        for (run, message) in [
            (FATAL, Some("failed: no space left on device")),
            (PANIC, Some("tocommit(9) is out of range")),
            (WARNING, Some("slow")),
            ("", None),
        ] {
            open_log(&directory).unwrap().write_all(run.as_bytes()).unwrap();
            assert_eq!(last_message(&directory).as_deref(), message);
        }
    }
}
