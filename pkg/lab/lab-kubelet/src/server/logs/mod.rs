//! The output of a container, from the log file that its sandbox writes.

mod lines;

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{once, try_unfold};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::time::sleep;

use self::lines::{Entry, Selection};
use crate::container::LogOptions;
use crate::sandbox::log::rotated;

/// Size of one read, in bytes.
const READ_MAX: usize = 64 << 10;
/// Interval between checks for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub type LogStream = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

/// Streams the requested lines of a log file and its rotated predecessor. With `follow`, continues until
/// `finished` completes and everything is read. A missing file counts as empty.
pub fn read(log: PathBuf, options: LogOptions, finished: BoxFuture<'static, ()>) -> LogStream {
    let chunks = once(async move { Reader::open(log, &options, finished).await })
        .map_ok(Reader::into_chunks)
        .try_flatten();
    Box::pin(chunks)
}

/// Parses the query of `/containerLogs`.
pub fn options(query: &str) -> anyhow::Result<LogOptions> {
    super::request::log_options(query, Timestamp::now()).map_err(|error| anyhow::Error::msg(error.message))
}

/// Formats batches of lines from a source other than a file. The source applies `tail_lines` and `follow`.
pub fn format(
    batches: impl Stream<Item = Vec<(Timestamp, String)>> + Send + 'static,
    options: &LogOptions,
) -> LogStream {
    let state = (Box::pin(batches), Selection::new(options, 0));
    Box::pin(try_unfold(state, |(mut batches, mut selection)| async move {
        let mut output = Vec::new();
        while output.is_empty() && !selection.is_complete() {
            let Some(batch) = batches.next().await else { break };
            for (time, text) in batch {
                selection.add(&Entry::line(&format!("{time:.9}"), &text), &mut output);
            }
        }

        if output.is_empty() {
            return Ok(None);
        }
        Ok(Some((output.into(), (batches, selection))))
    }))
}

struct Reader {
    log: PathBuf,
    /// The open files. The oldest one is being read.
    files: VecDeque<File>,
    entries: Entries,
    selection: Selection,
    /// Completes when no more output will be written.
    finished: Option<BoxFuture<'static, ()>>,
}

impl Reader {
    async fn open(log: PathBuf, options: &LogOptions, finished: BoxFuture<'static, ()>) -> io::Result<Self> {
        // Open the current file first, so that a concurrent rotation cannot hide a file. At worst, the same
        // file is opened twice.
        let current = open(&log).await?;
        let previous = open(&rotated(&log)).await?;

        let mut files = VecDeque::new();
        if let Some(previous) = previous {
            files.push_back(previous);
        }
        if let Some(current) = current
            && !is_same_file(files.back(), &current).await?
        {
            files.push_back(current);
        }

        let mut lines = 0;
        if options.tail_lines.is_some() {
            for file in &mut files {
                lines += count_lines(file).await?;
                file.rewind().await?;
            }
        }

        Ok(Self {
            log,
            files,
            entries: Entries::default(),
            selection: Selection::new(options, lines),
            finished: if options.follow { Some(finished) } else { None },
        })
    }

    fn into_chunks(self) -> impl Stream<Item = io::Result<Bytes>> {
        try_unfold(self, |mut reader| async move {
            let chunk = reader.next().await?;
            Ok(chunk.map(|chunk| (chunk, reader)))
        })
    }

    /// The next lines; `None` at the end.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while !self.selection.is_complete() {
            let bytes = match self.files.front_mut() {
                Some(file) => read_some(file).await?,
                None => Vec::new(),
            };
            if !bytes.is_empty() {
                let mut output = Vec::new();
                self.entries
                    .add(&bytes, |entry| self.selection.add(entry, &mut output));
                if !output.is_empty() {
                    return Ok(Some(output.into()));
                }
            } else if self.files.len() > 1 {
                self.files.pop_front();
            } else if !self.has_more().await? {
                break;
            }
        }

        Ok(None)
    }

    /// Waits for more output, or for the container to exit. After the exit, some output may still be unread.
    async fn has_more(&mut self) -> io::Result<bool> {
        // The rotated file is read to its end before its successor.
        if let Some(current) = open(&self.log).await?
            && !is_same_file(self.files.back(), &current).await?
        {
            self.files.push_back(current);
            return Ok(true);
        }

        let Some(finished) = &mut self.finished else {
            return Ok(false);
        };

        tokio::select! {
            () = finished => self.finished = None,
            () = sleep(POLL_INTERVAL) => {}
        }

        Ok(true)
    }
}

async fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path).await {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

async fn is_same_file(previous: Option<&File>, other: &File) -> io::Result<bool> {
    let Some(previous) = previous else {
        return Ok(false);
    };
    Ok(previous.metadata().await?.ino() == other.metadata().await?.ino())
}

async fn read_some(file: &mut File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(READ_MAX);
    file.read_buf(&mut bytes).await?;
    Ok(bytes)
}

async fn count_lines(file: &mut File) -> io::Result<u64> {
    let mut entries = Entries::default();
    let mut lines = 0;
    loop {
        let bytes = read_some(file).await?;
        if bytes.is_empty() {
            return Ok(lines);
        }
        entries.add(&bytes, |entry| {
            if entry.ends_line() {
                lines += 1;
            }
        });
    }
}

/// Splits the bytes of log files into entries.
#[derive(Debug, Default)]
struct Entries {
    /// The beginning of an incomplete entry.
    rest: Vec<u8>,
}

impl Entries {
    fn add(&mut self, bytes: &[u8], mut on_entry: impl FnMut(&Entry<'_>)) {
        let mut parts = bytes.split(|byte| *byte == b'\n');
        let last = parts.next_back().unwrap_or_default();
        for part in parts {
            self.rest.extend(part);
            if let Some(entry) = Entry::parse(&self.rest) {
                on_entry(&entry);
            }
            self.rest.clear();
        }

        self.rest.extend(last);
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::fs;

    use futures::FutureExt as _;
    use futures::future::{pending, ready};
    use tokio::sync::oneshot;

    use super::*;

    fn append(path: &Path, lines: &[&str]) {
        let mut text = fs::read_to_string(path).unwrap_or_default();
        for line in lines {
            writeln!(text, "2026-01-01T00:00:00Z stdout F {line}").unwrap();
        }
        fs::write(path, text).unwrap();
    }

    async fn read_all(log: &Path, options: LogOptions) -> String {
        let chunks: Vec<Bytes> = read(log.to_path_buf(), options, pending().boxed())
            .try_collect()
            .await
            .unwrap();
        String::from_utf8(chunks.concat()).unwrap()
    }

    async fn next(stream: &mut LogStream) -> Option<String> {
        let chunk = stream.next().await?.unwrap();
        Some(String::from_utf8(chunk.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn the_rotated_file_comes_first() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        assert_eq!(read_all(&log, LogOptions::default()).await, "");

        append(&rotated(&log), &["a", "b"]);
        append(&log, &["c"]);
        assert_eq!(read_all(&log, LogOptions::default()).await, "a\nb\nc\n");

        let tail = LogOptions {
            tail_lines: Some(2),
            ..LogOptions::default()
        };
        assert_eq!(read_all(&log, tail).await, "b\nc\n");
    }

    #[tokio::test]
    async fn following_lasts_until_the_container_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        let follow = LogOptions {
            follow: true,
            ..LogOptions::default()
        };
        let (end, finished) = oneshot::channel::<()>();
        let mut stream = read(log.clone(), follow.clone(), finished.map(|_| ()).boxed());
        assert_eq!(next(&mut stream).now_or_never(), None);

        append(&log, &["a"]);
        assert_eq!(next(&mut stream).await.as_deref(), Some("a\n"));

        // Two lines reach the file before it is rotated, and one its successor.
        append(&log, &["b", "c"]);
        fs::rename(&log, rotated(&log)).unwrap();
        append(&log, &["d"]);
        assert_eq!(next(&mut stream).await.as_deref(), Some("b\nc\n"));
        assert_eq!(next(&mut stream).await.as_deref(), Some("d\n"));

        append(&log, &["e"]);
        drop(end);
        assert_eq!(next(&mut stream).await.as_deref(), Some("e\n"));
        assert_eq!(next(&mut stream).await, None);

        // The log of a container that has already exited is complete.
        let mut late = read(log, follow, ready(()).boxed());
        assert_eq!(next(&mut late).await.as_deref(), Some("a\nb\nc\n"));
        assert_eq!(next(&mut late).await.as_deref(), Some("d\ne\n"));
        assert_eq!(next(&mut late).await, None);
    }

    fn line(second: i64, text: &str) -> (Timestamp, String) {
        (Timestamp::from_second(second).unwrap(), text.to_string())
    }

    #[tokio::test]
    async fn lines_from_memory_are_selected_like_those_of_files() {
        let batches = [vec![line(1, "old")], vec![line(2, "new"), line(3, "cut")]];
        // The limit also ends a log that is followed.
        let batches = futures::stream::iter(batches).chain(futures::stream::pending());
        let options = options("timestamps=true&sinceTime=1970-01-01T00%3A00%3A02Z&limitBytes=39").unwrap();

        let chunks: Vec<Bytes> = format(batches, &options).try_collect().await.unwrap();
        assert_eq!(chunks.concat(), b"1970-01-01T00:00:02.000000000Z new\n1970");
    }
}
