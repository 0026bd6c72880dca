//! Writes to standard output and standard error without blocking the process.
//!
//! `println!` and `eprintln!` panic if the pipe is closed and block if it is full, which must not stop a
//! node's network or delay its shutdown. So a separate thread writes the lines, and drops them if too many
//! are queued.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, UNIX_EPOCH};

use svcnet_sync::Mutex;
use svcnet_text::terminal::Escaping;

pub use crate::compat::output::*;

/// The name of the thread that writes the lines.
pub const THREAD: &str = "output";

/// The maximum number of queued lines.
const QUEUE_LENGTH: usize = 1024;
/// How long the process waits for its last lines at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const INTERRUPT_INTERVAL: Duration = Duration::from_micros(200);

enum Message {
    Log(Vec<u8>),
    Stdout(String),
    Flush(SyncSender<()>),
}

struct Writer {
    queue: SyncSender<Message>,
    /// `None` if the thread could not start. All lines are then lost.
    thread: Option<JoinHandle<()>>,
    is_stopping: Arc<AtomicBool>,
}

/// Standard output or standard error, with writes that fail once the thread has to stop.
struct Stream<'a, F> {
    descriptor: F,
    is_stopping: &'a AtomicBool,
}

/// `None` until the first line, and again after [`suspend`].
static WRITER: Mutex<Option<Writer>> = Mutex::new(None);

/// When the write in progress began, as Unix time in seconds. Zero between writes.
static WRITING_SINCE: AtomicU64 = AtomicU64::new(0);

fn send(message: Message) {
    let mut writer = WRITER.lock();
    let writer = writer.get_or_insert_with(Writer::start);
    // Drops the message if the queue is full.
    _ = writer.queue.try_send(message);
}

impl Writer {
    fn start() -> Self {
        let (queue, messages) = sync_channel(QUEUE_LENGTH);
        let is_stopping = Arc::new(AtomicBool::new(false));
        let flag = is_stopping.clone();
        let thread = std::thread::Builder::new()
            .name(THREAD.to_string())
            .spawn(move || write(&messages, &flag));

        Self {
            queue,
            thread: thread.ok(),
            is_stopping,
        }
    }

    /// Writes the queued lines if the reader accepts them, and stops the thread.
    fn stop(self) {
        if blocked_for() <= FLUSH_TIMEOUT {
            flush_queue(&self.queue);
        }

        self.is_stopping.store(true, Ordering::SeqCst);
        drop(self.queue);

        let Some(thread) = self.thread else { return };
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while !thread.is_finished() && Instant::now() < deadline {
            svcnet_netlink::signal::interrupt(&thread);
            std::thread::sleep(INTERRUPT_INTERVAL);
        }
    }
}

impl<F: AsFd> Write for Stream<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(nix::unistd::write(&self.descriptor, bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write(messages: &Receiver<Message>, is_stopping: &AtomicBool) {
    let mut stderr = Stream {
        descriptor: io::stderr(),
        is_stopping,
    };
    let mut stdout = Escaping::new(Stream {
        descriptor: io::stdout(),
        is_stopping,
    });

    for message in messages {
        WRITING_SINCE.store(unix_seconds(), Ordering::Relaxed);
        // Fails if the pipe is closed.
        _ = match message {
            Message::Log(line) => stderr.write_all(&line),
            Message::Stdout(text) => stdout.write_all((text + "\n").as_bytes()),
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
pub fn print_line(text: impl Into<String>) {
    send(Message::Stdout(text.into()));
}

/// Waits until all queued lines are written, for a second at most.
pub fn flush() {
    let queue = WRITER.lock().as_ref().map(|writer| writer.queue.clone());
    if let Some(queue) = queue {
        flush_queue(&queue);
    }
}

/// Stops the thread, even if a full pipe blocks it, and then runs `fork`. The next line starts a new thread.
pub fn suspend<T>(fork: impl FnOnce() -> T) -> T {
    let writer = WRITER.lock().take();
    if let Some(writer) = writer {
        writer.stop();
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
