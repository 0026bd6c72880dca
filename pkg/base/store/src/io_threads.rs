//! Lets sled's I/O threads sleep while they are idle, and stops them, so that a stopping server can become
//! single-threaded and fork for the handover.
//!
//! sled 0.34 starts a global pool with the first database, and has no function that stops it. But a thread of
//! the pool exits when its task unwinds, and the task of `flush_async` calls the waker of its future. So
//! [`stop_io_threads`] flushes an empty database with a waker that unwinds, until no thread is left. The pool
//! cannot start again, so no store can be opened afterwards.

use std::fs;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use nix::sys::prctl::set_timerslack;
use svcnet_sync::Mutex;

const THREAD_PREFIX: &str = "sled-io-";
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// How long the kernel may delay the timeouts of the pool's threads.
const TIMER_SLACK_NS: u64 = 60_000_000_000;

static POOL: Mutex<Pool> = Mutex::new(Pool::Unused);

enum Pool {
    Unused,
    Running { databases: usize },
    Stopped,
}

/// Keeps the threads running while a database is open.
#[derive(Debug)]
pub(crate) struct PoolGuard(());

/// A waker that terminates the calling thread.
#[derive(Default)]
struct ExitWaker {
    was_called: AtomicBool,
}

/// Opens a database, which starts the pool if necessary.
///
/// Each of the pool's seven threads waits for work with a timeout of a second, although new work notifies it.
/// The threads inherit the caller's timer slack, which delays only these timeouts (PR_SET_TIMERSLACK(2const)).
pub(crate) fn open_database(config: &sled::Config) -> sled::Result<sled::Db> {
    _ = set_timerslack(TIMER_SLACK_NS);
    let db = config.open().and_then(|db| {
        // The first task starts the pool, and a new database has no segments to read.
        if !db.was_recovered() {
            db.flush()?;
        }
        Ok(db)
    });

    // Zero restores the default.
    _ = set_timerslack(0);
    db
}

/// Waits until all stores of this process are closed, and stops the threads that sled has started for them.
/// Opening a store fails from then on. A temporary directory is created in `scratch_dir`.
#[expect(clippy::disallowed_methods, reason = "it removes its own empty database")]
pub fn stop_io_threads(scratch_dir: &Path, deadline: Instant) -> io::Result<()> {
    loop {
        let mut pool = POOL.lock();
        match *pool {
            Pool::Unused | Pool::Stopped => return Ok(()),
            Pool::Running { databases: 0 } => {
                *pool = Pool::Stopped;
                break;
            }
            Pool::Running { .. } => drop(pool),
        }
        sleep_or_time_out(deadline, "a store is still open")?;
    }

    let dir = scratch_dir.join(format!("sled-{}", std::process::id()));
    let stopped = unwind_threads(&dir, deadline);
    _ = fs::remove_dir_all(&dir);
    stopped
}

fn unwind_threads(dir: &Path, deadline: Instant) -> io::Result<()> {
    let config = sled::Config::new().path(dir).temporary(true).flush_every_ms(None);
    // The database is never dropped, because that might wait for the stopped threads.
    let db = std::mem::ManuallyDrop::new(config.open()?);
    // Later flushes have nothing to write, and so need only one thread.
    db.flush()?;

    while has_threads()? {
        let exit = Arc::new(ExitWaker::default());
        start_flush(&db, &Waker::from(exit.clone()));
        while !exit.was_called.load(Ordering::SeqCst) && has_threads()? {
            sleep_or_time_out(deadline, "sled's threads are still running")?;
        }
    }
    Ok(())
}

/// Queues a task that calls `waker` when it completes.
fn start_flush(db: &sled::Db, waker: &Waker) {
    // A transaction blocks flushes, so the task cannot complete before the waker is registered.
    _ = db.transaction(|_| {
        _ = pin!(db.flush_async()).poll(&mut Context::from_waker(waker));
        sled::transaction::abort::<(), ()>(())
    });
}

fn has_threads() -> io::Result<bool> {
    for task in fs::read_dir("/proc/self/task")? {
        // Fails if the thread has just exited.
        let name = fs::read_to_string(task?.path().join("comm")).unwrap_or_default();
        if name.starts_with(THREAD_PREFIX) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn sleep_or_time_out(deadline: Instant, reason: &str) -> io::Result<()> {
    if Instant::now() >= deadline {
        return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
    }
    std::thread::sleep(POLL_INTERVAL);
    Ok(())
}

impl PoolGuard {
    pub(crate) fn new() -> io::Result<Self> {
        let mut pool = POOL.lock();
        match &mut *pool {
            Pool::Unused => *pool = Pool::Running { databases: 1 },
            Pool::Running { databases } => *databases += 1,
            Pool::Stopped => return Err(io::Error::other("the process is stopping")),
        }
        Ok(Self(()))
    }
}

impl Drop for PoolGuard {
    fn drop(&mut self) {
        if let Pool::Running { databases } = &mut *POOL.lock() {
            *databases -= 1;
        }
    }
}

impl Wake for ExitWaker {
    fn wake(self: Arc<Self>) {
        self.was_called.store(true, Ordering::SeqCst);
        // Unlike `panic!`, this prints nothing.
        std::panic::resume_unwind(Box::new(()));
    }
}
