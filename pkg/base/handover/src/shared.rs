//! The state that the keeper and the handovers of a process share.

use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use svcnet_sync::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::address::Address;
use crate::part::{Part, PartId, State};
use crate::threads::{Priority, Thread};

/// How long pods are still served after the last renewal of the Lease. By then the Lease has expired, and the
/// pods have been removed from their Services.
const GRACE_AFTER_LEASE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// How long a stopped process waits for the next one. Zero disables the keeper.
    pub grace: Duration,
    /// How long open connections may stay open afterwards.
    pub drain: Duration,
}

pub(crate) struct Shared {
    pub(crate) run_dir: Option<PathBuf>,
    pub(crate) timeouts: Timeouts,
    /// Cancelled when no next process is expected.
    pub(crate) terminating: CancellationToken,
    pub(crate) parts: Mutex<Vec<Arc<State>>>,
    pub(crate) threads: Mutex<Vec<Arc<Thread>>>,
    pub(crate) all_threads: TaskTracker,
    /// The inodes of the listening sockets that the keeper needs.
    pub(crate) retained: Mutex<Vec<u64>>,
    /// Accepts requests to terminate.
    pub(crate) control: Mutex<Option<(Address, UnixListener)>>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keeper")
            .field("run_dir", &self.run_dir)
            .finish_non_exhaustive()
    }
}

impl Shared {
    pub(crate) fn new(run_dir: Option<PathBuf>, timeouts: Timeouts) -> Arc<Self> {
        Arc::new(Self {
            run_dir,
            timeouts,
            terminating: CancellationToken::new(),
            parts: Mutex::default(),
            threads: Mutex::default(),
            all_threads: TaskTracker::new(),
            retained: Mutex::default(),
            control: Mutex::default(),
        })
    }

    pub(crate) fn register(&self, state: Arc<State>) {
        self.parts.lock().push(state);
    }

    pub(crate) fn has_grace_period(&self) -> bool {
        !self.timeouts.grace.is_zero() && !self.terminating.is_cancelled()
    }

    pub(crate) fn grace_period_of(&self, part: PartId) -> Duration {
        match part {
            PartId::Basic(Part::Dns | Part::Relays) | PartId::LanZone => {
                self.timeouts.grace + GRACE_AFTER_LEASE
            }
            PartId::Basic(Part::Ingress | Part::Announcer | Part::Lease) => self.timeouts.grace,
        }
    }

    pub(crate) fn retain<'a>(&self, sockets: impl Iterator<Item = BorrowedFd<'a>>) {
        let inodes = sockets.filter_map(|socket| nix::sys::stat::fstat(socket).ok());
        self.retained.lock().extend(inodes.map(|file| file.st_ino));
    }

    pub(crate) fn spawn(
        &self,
        name: &'static str,
        priority: Priority,
        future: Pin<Box<dyn Future<Output = ()> + Send>>,
        tracked: Option<TaskTrackerToken>,
    ) -> io::Result<Handle> {
        let mut tokens = Vec::new();
        if let Some(token) = tracked {
            tokens.push(token);
        }
        tokens.push(self.all_threads.token());

        let (thread, handle) = Thread::spawn(name, priority, future, tokens)?;
        self.threads.lock().push(thread);
        Ok(handle)
    }
}
