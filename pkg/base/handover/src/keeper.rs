//! What remains of a process after its roles have stopped.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::unistd::{ForkResult, alarm, dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use tokio::signal::unix::{SignalKind, signal};

use crate::address::{self, Address};
use crate::handover::Handover;
use crate::part::{FINAL_DRAIN_MAX, Part, Release, State};
use crate::shared::{AFTER_LEASE, Shared, Timeouts, lock};
use crate::{terminate, threads};

/// A handle to the keeper of this process. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Keeper(Arc<Shared>);

type Fork = fn() -> io::Result<ForkResult>;

/// The side of a fork.
#[derive(Debug)]
pub enum Forked {
    /// The parent, which must exit or execute another program.
    Parent,
    /// The child, which must call [`Keeper::serve`].
    Keeper,
}

impl Keeper {
    /// Processes with the same run directory hand over to each other.
    pub fn new(run_dir: &Path, timeouts: Timeouts) -> Self {
        Self(Shared::new(Some(run_dir.to_path_buf()), timeouts))
    }

    pub fn handover(&self, part: Part) -> Handover {
        Handover::new(self.0.clone(), part)
    }

    /// Stops the parts of the previous process for which this one has no [`Handover`], because their roles
    /// are now disabled. Blocks.
    pub fn release_unused_parts(&self) {
        let used: Vec<Part> = lock(&self.0.parts).iter().map(|state| state.part).collect();
        let other = Self(Shared::new(self.0.run_dir.clone(), self.0.timeouts));
        for part in Part::ALL.into_iter().filter(|part| !used.contains(part)) {
            drop(other.handover(part).take());
        }
    }

    /// Ends the grace period of a part.
    pub fn expire(&self, part: Part) {
        for state in lock(&self.0.parts).iter().filter(|state| state.part == part) {
            state.release(Release::Expired);
        }
    }

    /// Ends the grace period of all parts, including those that are offered later.
    pub fn terminate(&self) {
        self.0.terminating.cancel();
    }

    /// Releases the parts that were not offered, and returns whether any part was offered. Call it after all
    /// roles have stopped.
    pub fn has_offers(&self) -> bool {
        let parts = lock(&self.0.parts);
        let is_offered = |state: &Arc<State>| state.is_offered.load(Ordering::SeqCst);
        for state in parts.iter().filter(|state| !is_offered(state)) {
            state.abandoned.cancel();
            state.release(Release::Expired);
        }
        parts.iter().any(is_offered)
    }

    /// Moves the threads of all parts to a child process. After an error they continue in this one.
    ///
    /// Other threads are lost in the child, so the roles and their runtime must have stopped. `around` must
    /// call its argument once, and can hold locks meanwhile that the child needs.
    pub fn fork(&self, around: impl FnOnce(Fork) -> io::Result<ForkResult>) -> io::Result<Forked> {
        let (mut is_ready, in_child) = io::pipe()?;
        let paused = threads::pause_all(std::mem::take(&mut *lock(&self.0.threads)));
        let forked = around(threads::fork_when_idle);
        if let Ok(ForkResult::Parent { .. }) = forked {
            // Dropping a socket would remove it from the epoll instance, which the child shares.
            std::mem::forget(paused);
            drop(in_child);
            _ = is_ready.read(&mut [0]);
            return Ok(Forked::Parent);
        }

        if forked.is_ok() {
            self.detach();
        }
        let resumed = paused.into_iter().filter_map(|thread| thread.resume().ok());
        lock(&self.0.threads).extend(resumed);
        forked.map(|_| Forked::Keeper)
    }

    /// Runs in the child, before it has other threads. Each step is optional: the parts can serve without it.
    fn detach(&self) {
        // An abandoned thread may have held a lock. SIGALRM terminates the process if that blocks it.
        let lifetime = self.0.timeouts.grace + AFTER_LEASE + self.0.timeouts.drain + 2 * FINAL_DRAIN_MAX;
        alarm::set(u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX));
        // Signals from the terminal are meant for the next process.
        _ = setsid();
        _ = release_pipes();
        _ = svcnet_netlink::descriptors::release_locks_and_listeners(&lock(&self.0.retained));

        if let Some(run_dir) = &self.0.run_dir {
            let address = terminate::address(run_dir, std::process::id());
            *lock(&self.0.control) = address.listen().ok().map(|listener| (address, listener));
        }
    }

    /// Blocks until all parts have been released and drained. SIGTERM and
    /// [`terminate_keepers`](crate::terminate_keepers) shorten that.
    pub fn serve(&self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (address, control) = lock(&self.0.control).take().unzip();
        let served = runtime.block_on(async {
            let mut sigterm = signal(SignalKind::terminate())?;
            let control = control.map(address::register).transpose()?;
            let requested = async {
                match &control {
                    // Stays open until the process exits, for which the client waits.
                    Some(control) => std::mem::forget(terminate::accept_request(control).await),
                    None => std::future::pending().await,
                }
            };
            let terminated = async {
                tokio::select! {
                    _ = sigterm.recv() => {}
                    () = requested => {}
                }
                self.terminate();
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = self.finished() => {}
                () = terminated => {}
            }
            Ok(())
        });

        if let Some(Address::File(path)) = address {
            _ = std::fs::remove_file(path);
        }
        served
    }

    /// Completes when all parts have been released and drained.
    pub async fn finished(&self) {
        self.0.all_threads.close();
        self.0.all_threads.wait().await;
    }
}

/// Replaces standard input, and output that goes to a pipe: its reader, such as a shell, waits for all
/// writers to exit.
fn release_pipes() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    let is_pipe = |output: BorrowedFd<'_>| -> io::Result<bool> {
        let file = File::from(output.try_clone_to_owned()?);
        Ok(file.metadata()?.file_type().is_fifo())
    };

    dup2_stdin(&null)?;
    if is_pipe(io::stdout().as_fd())? {
        dup2_stdout(&null)?;
    }
    if is_pipe(io::stderr().as_fd())? {
        dup2_stderr(&null)?;
    }
    Ok(())
}
