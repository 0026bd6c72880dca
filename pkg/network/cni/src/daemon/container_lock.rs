//! Serialises the requests for each container.

use std::collections::HashSet;
use std::sync::Condvar;

use svcnet_sync::Mutex;

/// The containers with a request in progress.
#[derive(Default)]
pub(super) struct ContainerLocks {
    containers: Mutex<HashSet<String>>,
    released: Condvar,
}

/// Held during a request for a container.
pub(super) struct ContainerLock<'a> {
    locks: &'a ContainerLocks,
    container: String,
}

impl ContainerLocks {
    /// Waits until no other request for the container is in progress.
    pub(super) fn lock(&self, container: &str) -> ContainerLock<'_> {
        loop {
            if let Some(lock) = self.try_lock(container) {
                return lock;
            }

            let containers = self.containers.lock();
            drop(
                self.released
                    .wait_while(containers, |containers| containers.contains(container)),
            );
        }
    }

    /// Returns `None` while another request for the container is in progress.
    pub(super) fn try_lock(&self, container: &str) -> Option<ContainerLock<'_>> {
        let container = container.to_string();
        let is_free = self.containers.lock().insert(container.clone());
        // Create the guard only for the holder: dropping it releases the lock.
        if !is_free {
            return None;
        }

        Some(ContainerLock {
            locks: self,
            container,
        })
    }
}

impl Drop for ContainerLock<'_> {
    fn drop(&mut self) {
        self.locks.containers.lock().remove(&self.container);
        self.locks.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_attempt_does_not_release_the_lock() {
        let locks = ContainerLocks::default();
        let guard = locks.lock("web");

        assert!(locks.try_lock("web").is_none());
        assert!(
            locks.try_lock("web").is_none(),
            "the first attempt released the lock"
        );
        assert!(locks.try_lock("db").is_some());

        drop(guard);
        assert!(locks.try_lock("web").is_some());
    }
}
