//! Writes to standard output and standard error without blocking the process.
//!
//! `println!` and `eprintln!` panic if the pipe is closed and block if it is full, which must not stop a
//! node's network or delay its shutdown. So a separate thread writes the lines, and drops them if too many
//! are queued.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

/// The maximum number of queued lines.
const QUEUE_LENGTH: usize = 1024;
/// How long the process waits for its last lines at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

enum Message {
    Log(Vec<u8>),
    Say(String),
    Flush(SyncSender<()>),
}

/// The queue of the writer thread. `None` until the first line, and again after a fork.
static WRITER: Mutex<Option<SyncSender<Message>>> = Mutex::new(None);

/// When the write in progress began, as Unix time in seconds. Zero between writes.
static WRITING_SINCE: AtomicU64 = AtomicU64::new(0);

fn lock() -> MutexGuard<'static, Option<SyncSender<Message>>> {
    WRITER.lock().unwrap_or_else(PoisonError::into_inner)
}

fn send(message: Message) {
    let mut writer = lock();
    let writer = writer.get_or_insert_with(|| {
        let (sender, receiver) = sync_channel(QUEUE_LENGTH);
        // If the thread cannot start, the receiver is dropped and all lines are lost.
        _ = std::thread::Builder::new()
            .name("output".to_string())
            .spawn(move || write(&receiver));
        sender
    });
    _ = writer.try_send(message);
}

fn write(messages: &Receiver<Message>) {
    for message in messages {
        WRITING_SINCE.store(unix_seconds(), Ordering::Relaxed);
        // Fails if the pipe is closed.
        _ = match message {
            Message::Log(line) => io::stderr().write_all(&line),
            Message::Say(text) => writeln!(io::stdout(), "{text}"),
            Message::Flush(done) => done.try_send(()).map_err(io::Error::other),
        };
        WRITING_SINCE.store(0, Ordering::Relaxed);
    }
}

fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// How long the current line has been waiting for a reader of the pipe.
pub fn blocked_for() -> Duration {
    match WRITING_SINCE.load(Ordering::Relaxed) {
        0 => Duration::ZERO,
        since => Duration::from_secs(unix_seconds().saturating_sub(since)),
    }
}

/// Prints a line to standard output.
pub fn say(text: impl Into<String>) {
    send(Message::Say(text.into()));
}

/// Waits until all queued lines are written, for a second at most.
pub fn flush() {
    let writer = lock().clone();
    if let Some(writer) = writer {
        flush_queue(&writer);
    }
}

/// Stops the thread while `fork` runs, because a child would not have it. The next line starts another one.
pub fn suspend<T>(fork: impl FnOnce() -> T) -> T {
    let mut writer = lock();
    if let Some(writer) = writer.take() {
        flush_queue(&writer);
    }
    fork()
}

fn flush_queue(writer: &SyncSender<Message>) {
    let (done, all_written) = sync_channel(1);
    if writer.try_send(Message::Flush(done)).is_ok() {
        _ = all_written.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Writes log lines to standard error.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        send(Message::Log(line.to_vec()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
