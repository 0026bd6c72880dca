//! A lock for each key. Keys never share a lock, so a slow write delays only the writes of its own object.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use svcnet_sync::Mutex;
use tokio::sync::OwnedMutexGuard;

#[derive(Debug)]
pub(super) struct Locks<K> {
    /// The locks that are held or awaited.
    in_use: Mutex<HashMap<K, Lock>>,
}

#[derive(Debug, Default)]
struct Lock {
    mutex: Arc<tokio::sync::Mutex<()>>,
    /// The holder and the waiters.
    users: usize,
}

#[derive(Debug)]
pub(super) struct Guard<'a, K: Eq + Hash> {
    locks: &'a Locks<K>,
    key: K,
    /// `None` while waiting.
    mutex_guard: Option<OwnedMutexGuard<()>>,
}

impl<K> Default for Locks<K> {
    fn default() -> Self {
        Self {
            in_use: Mutex::default(),
        }
    }
}

impl<K: Eq + Hash + Clone> Locks<K> {
    pub(super) async fn lock(&self, key: K) -> Guard<'_, K> {
        let mutex = {
            let mut in_use = self.in_use.lock();
            let lock = in_use.entry(key.clone()).or_default();
            lock.users += 1;
            lock.mutex.clone()
        };

        // Create the guard before waiting, so that a cancelled waiter leaves no entry behind.
        let mut guard = Guard {
            locks: self,
            key,
            mutex_guard: None,
        };
        guard.mutex_guard = Some(mutex.lock_owned().await);
        guard
    }
}

impl<K: Eq + Hash> Drop for Guard<'_, K> {
    fn drop(&mut self) {
        self.mutex_guard = None;

        let mut in_use = self.locks.in_use.lock();
        if let Some(lock) = in_use.get_mut(&self.key) {
            lock.users -= 1;
            if lock.users == 0 {
                in_use.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_equal_keys_exclude_each_other_and_nothing_remains() {
        let locks = Locks::default();
        let guards: Vec<_> = (0..1000)
            .map(|key| locks.lock(key).now_or_never().unwrap())
            .collect();
        assert!(locks.lock(7).now_or_never().is_none());

        let mut waiting = Box::pin(locks.lock(7));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(guards);
        assert!(locks.lock(7).now_or_never().is_none(), "the waiter is next");
        assert!(waiting.now_or_never().is_some());
        assert!(locks.in_use.lock().is_empty());
    }
}
