//! The keeper: the background process that continues to serve after shutdown, until a successor takes over.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use tokio::signal::unix::{SignalKind, signal};

use crate::address::{self, Address};
use crate::handover::Handover;
use crate::part::{Part, PartId, Release};
use crate::shared::{Shared, Timeouts};
use crate::terminate;

/// A handle to the keeper of this process. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Keeper {
    pub(crate) shared: Arc<Shared>,
}

impl Keeper {
    /// Processes with the same run directory hand over to each other.
    pub fn new(run_dir: &Path, timeouts: Timeouts) -> Self {
        Self {
            shared: Shared::new(Some(run_dir.to_path_buf()), timeouts),
        }
    }

    pub fn handover(&self, part: Part) -> Handover {
        self.handover_of(PartId::Basic(part))
    }

    /// The handover of the zone that routers query for LAN names.
    pub fn lan_zone_handover(&self) -> Handover {
        self.handover_of(PartId::LanZone)
    }

    pub(crate) fn handover_of(&self, part: PartId) -> Handover {
        Handover::new(self.shared.clone(), part)
    }

    /// Stops the parts of the previous process for which this one has no [`Handover`], because their roles
    /// are now disabled. Blocks.
    pub fn release_unused_parts(&self) {
        let used: Vec<PartId> = self.shared.parts.lock().iter().map(|state| state.part).collect();
        let other = Self {
            shared: Shared::new(self.shared.run_dir.clone(), self.shared.timeouts),
        };

        for part in PartId::ALL.into_iter().filter(|part| !used.contains(part)) {
            drop(other.handover_of(part).take());
        }
    }

    /// Ends the grace period of a part.
    pub fn expire(&self, part: Part) {
        let part = PartId::Basic(part);
        for state in self.shared.parts.lock().iter().filter(|state| state.part == part) {
            state.release(Release::Expired);
        }
    }

    /// Ends the grace period of all parts, including those that are offered later.
    pub fn terminate(&self) {
        self.shared.terminating.cancel();
    }

    /// Releases the parts that were not offered, and returns whether any part was offered. Call it after all
    /// roles have stopped.
    pub fn has_offers(&self) -> bool {
        let parts = self.shared.parts.lock();
        for state in parts.iter() {
            if !state.is_offered.load(Ordering::SeqCst) {
                state.abandoned.cancel();
                state.release(Release::Expired);
            }
        }

        parts.iter().any(|state| state.is_offered.load(Ordering::SeqCst))
    }

    /// Makes this process a background process that accepts requests to terminate. Each step is optional: the
    /// parts can serve without it.
    pub(crate) fn detach(&self) {
        // Signals from the terminal are meant for the next process.
        _ = setsid();
        if let Some(run_dir) = &self.shared.run_dir {
            let address = terminate::address(run_dir, std::process::id());
            *self.shared.control.lock() = address.listen().ok().map(|listener| (address, listener));
        }

        _ = release_pipes();
    }

    /// Blocks until all parts have been released and drained. SIGTERM and
    /// [`terminate_keepers`](crate::terminate_keepers) shorten that.
    pub fn serve(&self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (address, control) = self.shared.control.lock().take().unzip();

        let served = runtime.block_on(async {
            let mut sigterm = signal(SignalKind::terminate())?;
            let control = control.map(address::register).transpose()?;

            let requested = async {
                match &control {
                    // The client waits for EOF, so the connection must stay open until the process exits.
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
        self.shared.all_threads.close();
        self.shared.all_threads.wait().await;
    }
}

/// Redirects standard input to `/dev/null`, and also any output that goes to a pipe, because the pipe's
/// reader, such as a shell, waits for all writers to exit.
fn release_pipes() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    dup2_stdin(&null)?;
    if is_pipe(io::stdout().as_fd())? {
        dup2_stdout(&null)?;
    }
    if is_pipe(io::stderr().as_fd())? {
        dup2_stderr(&null)?;
    }

    Ok(())
}

fn is_pipe(output: BorrowedFd<'_>) -> io::Result<bool> {
    let descriptor = output.try_clone_to_owned()?;
    let metadata = File::from(descriptor).metadata()?;
    Ok(metadata.file_type().is_fifo())
}
