//! Bounds the memory of compiled patterns. A few bytes of a pattern can compile to many kilobytes.
//!
//! A program is kept if it fits the budget, and is otherwise compiled for each search. Nothing is evicted,
//! so searches take no lock, and new patterns cannot slow down existing ones.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The memory that a set of [`Cached`] values may retain together.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    free_bytes: AtomicUsize,
}

/// A value that can be computed again. Dropping it returns its memory to the budget.
#[derive(Debug)]
pub(crate) struct Cached<T> {
    value: OnceLock<(T, Reservation)>,
    budget: &'static MemoryBudget,
    bytes: usize,
}

#[derive(Debug)]
struct Reservation {
    budget: &'static MemoryBudget,
    bytes: usize,
}

impl MemoryBudget {
    pub(crate) const fn new(bytes: usize) -> Self {
        Self {
            free_bytes: AtomicUsize::new(bytes),
        }
    }

    fn reserve(&'static self, bytes: usize) -> Option<Reservation> {
        self.free_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |free| {
                free.checked_sub(bytes)
            })
            .ok()?;
        Some(Reservation { budget: self, bytes })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.free_bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

impl<T> Cached<T> {
    /// Caches a value. `bytes` is the size that is charged to the budget.
    pub(crate) fn new(value: T, bytes: usize, budget: &'static MemoryBudget) -> Self {
        let cached = Self {
            value: OnceLock::new(),
            budget,
            bytes,
        };
        cached.try_store(value);
        cached
    }

    pub(crate) fn is_stored(&self) -> bool {
        self.value.get().is_some()
    }

    /// Passes the value to `read`. Calls `compute` first if the value is not kept.
    pub(crate) fn with<R>(
        &self,
        compute: impl FnOnce() -> Option<T>,
        read: impl FnOnce(&T) -> R,
    ) -> Option<R> {
        if let Some((value, _)) = self.value.get() {
            return Some(read(value));
        }

        let value = compute()?;
        let result = read(&value);
        self.try_store(value);
        Some(result)
    }

    fn try_store(&self, value: T) {
        if let Some(reservation) = self.budget.reserve(self.bytes) {
            // This fails if another thread has cached the value in the meantime.
            _ = self.value.set((value, reservation));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_kept_while_they_fit() {
        static BUDGET: MemoryBudget = MemoryBudget::new(100);
        let first = Cached::new("first", 60, &BUDGET);
        let second = Cached::new("second", 60, &BUDGET);
        assert_eq!(first.with(|| None, |value| *value), Some("first"));
        assert_eq!(second.with(|| Some("again"), |value| *value), Some("again"));
        assert!(!second.is_stored());

        drop(first);
        second.with(|| Some("again"), |_| ());
        assert!(second.is_stored());

        drop(second);
        assert_eq!(BUDGET.free_bytes.load(Ordering::Relaxed), 100);
    }
}
