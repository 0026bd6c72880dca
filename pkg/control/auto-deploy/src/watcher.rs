//! Waits for changes in folders, with inotify.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use svcnet_netlink::descriptors::register_for_reading;
use tokio::io::unix::AsyncFd;

/// The delay that batches files which are copied together, so that they are applied in the order of their
/// kinds.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// An inotify instance, or `None` if the user's limit of instances is reached.
#[derive(Debug)]
pub(crate) struct Watcher(Option<AsyncFd<OwnedFd>>);

impl Watcher {
    /// Must be called in a tokio runtime.
    pub(crate) fn new() -> Self {
        let instance = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        Self(instance.and_then(|instance| register_for_reading(instance).ok()))
    }

    /// Returns whether changes in the folder will be notified.
    pub(crate) fn add(&self, folder: &Path) -> bool {
        let events = WatchFlags::CLOSE_WRITE
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::ATTRIB
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF;
        let Some(instance) = &self.0 else {
            return false;
        };
        inotify::add_watch(instance.get_ref(), folder, events).is_ok()
    }

    /// Waits for the next change. The events are discarded, because the caller reads the whole folder again.
    pub(crate) async fn changed(&self) {
        let Some(instance) = &self.0 else {
            return std::future::pending().await;
        };
        let Ok(mut ready) = instance.readable().await else {
            return std::future::pending().await;
        };
        tokio::time::sleep(DEBOUNCE).await;

        ready.clear_ready();
        let mut events = [0_u8; 4096];
        while rustix::io::read(instance.get_ref(), &mut events).is_ok() {}
    }
}
