//! Keeps the output of a pod's process for `kubectl logs`: `RUN-DIR/pods/UID/ATTEMPT.log`, in the format of
//! the CRI.
//!
//! As with a kubelet, the files are rotated, and those of the current and the previous attempt are kept.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use svcnet_lab_kubelet::container::LogOptions;
use svcnet_lab_kubelet::sandbox::log::{Entries, Log};
use svcnet_lab_kubelet::server::logs::{self, LogStream};
use svcnet_sync::Mutex;

/// How often a reader that follows the log checks whether the attempt is over.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The logs of one pod.
#[derive(Debug, Clone)]
pub struct PodLogs {
    dir: PathBuf,
}

impl PodLogs {
    pub fn new(run_dir: &Path, uid: &str) -> anyhow::Result<Self> {
        let is_valid = !uid.is_empty() && uid.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        ensure!(is_valid, "{uid:?} is not the UID of a pod");
        Ok(Self {
            dir: run_dir.join("pods").join(uid),
        })
    }

    fn file(&self, attempt: u32) -> PathBuf {
        self.dir.join(format!("{attempt}.log"))
    }

    /// The files with their attempts.
    fn files(&self) -> impl Iterator<Item = (u32, PathBuf)> {
        let entries = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| {
            let attempt = entry.file_name().to_str()?.split('.').next()?.parse().ok()?;
            Some((attempt, entry.path()))
        })
    }

    fn latest(&self) -> Option<u32> {
        self.files().map(|(attempt, _)| attempt).max()
    }

    /// Copies the piped output of a new process to its log, and to the output of this process.
    pub(super) fn capture(&self, child: &mut Child) {
        // Without a log, the pipes must still be read.
        let log = self
            .open_next_attempt()
            .inspect_err(|error| tracing::warn!(%error, "cannot keep the pod's output for kubectl logs"));
        let log = Arc::new(Mutex::new(log.ok()));

        if let Some(from) = child.stdout.take() {
            let log = log.clone();
            std::thread::spawn(move || copy(from, io::stdout(), Entries::of("stdout"), &log));
        }
        if let Some(from) = child.stderr.take() {
            std::thread::spawn(move || copy(from, io::stderr(), Entries::of("stderr"), &log));
        }
    }

    fn open_next_attempt(&self) -> io::Result<Log> {
        svcnet_files::private_directory(&self.dir)?;
        let previous = self.latest();
        for (_, path) in self.files().filter(|(attempt, _)| Some(*attempt) != previous) {
            std::fs::remove_file(path)?;
        }

        Log::open(&self.file(previous.map_or(0, |attempt| attempt + 1)))
    }

    /// Streams the log. With `follow`, the stream closes when the process is restarted or the pod is removed.
    pub fn read(&self, options: LogOptions) -> anyhow::Result<LogStream> {
        let latest = self
            .latest()
            .context("the pod has no log: it has not started, or an earlier release started it")?;
        let attempt = if options.previous {
            latest
                .checked_sub(1)
                .context("previous terminated container \"main\" not found")?
        } else {
            latest
        };

        let pod_logs = self.clone();
        let attempt_finished = async move {
            while pod_logs.latest() == Some(attempt) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        Ok(logs::read(
            self.file(attempt),
            options,
            Box::pin(attempt_finished),
        ))
    }

    #[expect(clippy::disallowed_methods, reason = "the directory has only logs")]
    pub(super) fn remove(&self) {
        _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Copies a stream to `to` and to the log. Write errors are ignored: neither a full disk nor a closed output
/// may stop the pod.
fn copy(mut from: impl Read, mut to: impl Write, mut entries: Entries, log: &Mutex<Option<Log>>) {
    let mut buffer = [0; 8 << 10];
    loop {
        let bytes = match from.read(&mut buffer) {
            Ok(length @ 1..) => &buffer[..length],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => return append(log, &entries.finish(Timestamp::now())),
        };

        append(log, &entries.add(bytes, Timestamp::now()));
        _ = to.write_all(bytes).and_then(|()| to.flush());
    }
}

fn append(log: &Mutex<Option<Log>>, entries: &[u8]) {
    if let Some(log) = log.lock().as_mut() {
        _ = log.append(entries);
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;

    use super::*;

    async fn read_all(stream: LogStream) -> Vec<u8> {
        stream.try_collect::<Vec<_>>().await.unwrap().concat()
    }

    fn stream(pod_logs: &PodLogs, query: &str) -> anyhow::Result<LogStream> {
        pod_logs.read(logs::options(query).unwrap())
    }

    fn run_attempt(logs: &PodLogs, output: &str) {
        let log = Mutex::new(logs.open_next_attempt().ok());
        let mut copied = Vec::new();
        copy(output.as_bytes(), &mut copied, Entries::of("stdout"), &log);
        assert_eq!(copied, output.as_bytes());
    }

    #[tokio::test]
    async fn the_last_two_attempts_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert!(PodLogs::new(dir.path(), "../x").is_err());

        let logs = PodLogs::new(dir.path(), "u-1").unwrap();
        assert!(stream(&logs, "").is_err());

        run_attempt(&logs, "a\n");
        assert!(stream(&logs, "previous=true").is_err());

        let followed = stream(&logs, "follow=true").unwrap();
        run_attempt(&logs, "b\n");
        assert_eq!(read_all(followed).await, b"a\n");

        run_attempt(&logs, "c\nd");
        assert_eq!(read_all(stream(&logs, "tailLines=1").unwrap()).await, b"d\n");
        assert_eq!(read_all(stream(&logs, "previous=true").unwrap()).await, b"b\n");
        assert_eq!(logs.files().count(), 2);
    }
}
