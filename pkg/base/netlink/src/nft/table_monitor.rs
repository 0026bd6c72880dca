//! Notifications of changes to one role's tables, for tasks.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;

use svcnet_sync::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::socket::Error;
use super::watch::{Event, Watch};

/// The debounce interval. Firewalls reload in several transactions.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// The monitors of this process. Any listener slows down a large batch, so [`Watch::pause`] pauses them too.
static MONITORS: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

struct Shared {
    watch: Mutex<Watch>,
    /// Notified after a pause, in which anything may have changed.
    resumed: Notify,
}

/// Reports changes to the tables with one name, by any program, this one included.
pub struct TableMonitor {
    name: &'static str,
    shared: Arc<Shared>,
    readable: AsyncFd<OwnedFd>,
    /// The end of the current debounce interval. It survives a cancelled [`Self::changed`].
    debounce_deadline: Option<tokio::time::Instant>,
}

impl TableMonitor {
    /// Subscribes in the namespace of the calling thread.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open(name: &'static str) -> Result<Self, Error> {
        let watch = Watch::open()?;
        let readable = watch.as_fd().try_clone_to_owned().map_err(Error::Open)?;
        // SAFETY: an `OwnedFd` keeps its descriptor open until it is dropped.
        let readable = unsafe { AsyncFd::register_with_interest(readable, Interest::READABLE) }
            .map_err(|error| Error::Open(error.into()))?;

        let shared = Arc::new(Shared {
            watch: Mutex::new(watch),
            resumed: Notify::new(),
        });

        let mut monitors = MONITORS.lock();
        monitors.retain(|monitor| monitor.strong_count() > 0);
        monitors.push(Arc::downgrade(&shared));

        Ok(Self {
            name,
            shared,
            readable,
            debounce_deadline: None,
        })
    }

    /// Waits until a table may have changed. Cancel safe.
    pub async fn changed(&mut self) {
        while self.debounce_deadline.is_none() {
            let has_changed = tokio::select! {
                () = self.shared.resumed.notified() => true,
                ready = self.readable.readable() => {
                    // Fails only while the runtime shuts down.
                    let Ok(mut ready) = ready else { return std::future::pending().await };
                    let has_changed = self.drain();
                    ready.clear_ready();
                    has_changed
                }
            };
            if has_changed {
                self.debounce_deadline = Some(tokio::time::Instant::now() + DEBOUNCE);
            }
        }

        if let Some(deadline) = self.debounce_deadline {
            tokio::time::sleep_until(deadline).await;
        }
        self.debounce_deadline = None;
        self.drain();
    }

    /// Returns whether a pending notification concerns the tables.
    fn drain(&self) -> bool {
        let mut has_changed = false;
        let drained = self.shared.watch.lock().drain(|event| match event {
            Event::Changed { table, .. } => has_changed |= table.name == self.name,
            Event::Overrun => has_changed = true,
        });
        has_changed || drained.is_err()
    }
}

impl std::fmt::Debug for TableMonitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TableMonitor({}, fd {})", self.name, self.readable.as_raw_fd())
    }
}

pub(super) fn pause_all() -> io::Result<()> {
    for monitor in all() {
        monitor.watch.lock().0.pause()?;
    }
    Ok(())
}

pub(super) fn resume_all() -> io::Result<()> {
    for monitor in all() {
        monitor.watch.lock().0.resume()?;
        monitor.resumed.notify_one();
    }
    Ok(())
}

fn all() -> Vec<Arc<Shared>> {
    MONITORS.lock().iter().filter_map(Weak::upgrade).collect()
}
