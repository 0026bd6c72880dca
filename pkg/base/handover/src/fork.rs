//! Makes the process single-threaded, and forks it.
//!
//! Only `svcnet_netlink::process::fork` decides whether the fork is safe. The names of threads serve to keep
//! the pause short, and to report which thread has not exited.

use std::fs;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::unistd::ForkResult;

use crate::keeper::Keeper;
use crate::threads::{Priority, Thread};

/// How long the parts may take to pause, including their blocking tasks. Their clients wait meanwhile.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the last threads may take to exit. Other nodes get no heartbeats meanwhile.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the parts serve between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

type Fork = fn() -> io::Result<ForkResult>;

/// The side of a fork.
#[derive(Debug)]
pub enum Forked {
    /// The parent, in which the parts no longer run.
    Parent,
    /// The child, in which [`Keeper::serve`] waits for the parts.
    Keeper,
}

impl Keeper {
    /// Waits until all threads except those of the parts have exited, and then [forks](Self::fork). The parts
    /// serve meanwhile, and also after an error. Returns `None` if they have finished, so that no keeper is
    /// needed.
    ///
    /// `around` wraps the fork, and must first stop the threads whose names are in `ended_by_around`.
    pub fn fork_before(
        &self,
        deadline: Instant,
        ended_by_around: &[&str],
        around: impl Fn(Fork) -> io::Result<ForkResult>,
    ) -> io::Result<Option<Forked>> {
        loop {
            wait_for_threads(deadline, |name| {
                let is_part = self
                    .shared
                    .threads
                    .lock()
                    .iter()
                    .any(|thread| thread.is_named(name));
                !is_part && !ended_by_around.contains(&name) && !self.shared.all_threads.is_empty()
            })?;
            if self.shared.all_threads.is_empty() {
                return Ok(None);
            }

            match self.fork(&around) {
                Err(error) if Instant::now() < deadline => {
                    tracing::debug!(%error, "cannot fork the keeper, retrying");
                    std::thread::sleep(RETRY_DELAY);
                }
                forked => return forked.map(Some),
            }
        }
    }

    /// Moves the threads of all parts to a child process. After an error they continue in this one.
    ///
    /// Fails if the process has any other thread. `around` calls its argument to fork, and can stop one last
    /// thread before that.
    pub fn fork(&self, around: impl FnOnce(Fork) -> io::Result<ForkResult>) -> io::Result<Forked> {
        // The child closes its end of the pipe once it is ready.
        let (mut ready_reader, ready_writer) = io::pipe()?;
        let threads = self.shared.threads.lock().clone();
        let (urgent, normal): (Vec<_>, Vec<_>) = threads
            .into_iter()
            .partition(|thread| thread.priority == Priority::Urgent);

        let forked = pause(&normal)
            .and_then(|()| pause(&urgent))
            .and_then(|()| around(fork_when_single_threaded));
        if let Ok(ForkResult::Parent { .. }) = forked {
            // Dropping a socket would remove it from the epoll instance, which the child shares.
            self.shared.threads.lock().clear();
            std::mem::forget((urgent, normal));
            drop(ready_writer);
            _ = ready_reader.read(&mut [0]);
            return Ok(Forked::Parent);
        }

        if forked.is_ok() {
            // Best effort: the parts can serve even if this fails.
            _ = svcnet_netlink::descriptors::release_locks_and_listeners(&self.shared.retained.lock());
            self.detach();
        }

        for thread in urgent.iter().chain(&normal) {
            thread.resume();
        }
        forked.map(|_| Forked::Keeper)
    }
}

fn pause(threads: &[Arc<Thread>]) -> io::Result<()> {
    for thread in threads {
        thread.pause();
    }

    wait_for_threads(Instant::now() + PAUSE_TIMEOUT, |name| {
        threads.iter().any(|thread| thread.is_named(name))
    })
}

fn fork_when_single_threaded() -> io::Result<ForkResult> {
    wait_for_threads(Instant::now() + EXIT_TIMEOUT, |_| true)?;
    svcnet_netlink::process::fork()
}

/// Waits until the kernel lists no other thread whose name `is_awaited`. An error lists those that remain.
fn wait_for_threads(deadline: Instant, is_awaited: impl Fn(&str) -> bool) -> io::Result<()> {
    loop {
        let mut names = other_threads()?;
        names.retain(|name| is_awaited(name));
        if names.is_empty() {
            return Ok(());
        }

        if Instant::now() >= deadline {
            let message = format!("threads are still running: {}", names.join(", "));
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The names of the threads of this process, except the calling one.
fn other_threads() -> io::Result<Vec<String>> {
    let this = fs::read_link("/proc/thread-self")?;
    let mut names = Vec::new();
    for task in fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        // Reading fails if the thread has just exited.
        if task.file_name() != this.file_name()
            && let Ok(name) = fs::read_to_string(task.join("comm"))
        {
            names.push(name.trim_end().to_string());
        }
    }

    Ok(names)
}
