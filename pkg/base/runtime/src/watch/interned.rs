//! Values that are stored once per process, for as long as they are in use.
//!
//! A server has the key of each pod in a dozen indexes, and the pods of a workload have the same labels, a
//! map of nearly 1 KiB.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;
use svcnet_sync::Mutex;

type Labels = BTreeMap<String, String>;

/// A type with a [`Pool`].
pub trait Internable: Clone + Ord + 'static {
    /// Returns the same static each time.
    fn pool() -> &'static Pool<Self>;
}

/// The interned values of a type.
#[derive(Debug)]
pub struct Pool<T>(Mutex<BTreeSet<Arc<T>>>);

/// An immutable value that shares its memory with all equal ones. It compares like the value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interned<T: Internable>(Option<Arc<T>>);

pub type SharedKey = Interned<ObjectKey>;
/// Labels or annotations.
pub type SharedLabels = Interned<Labels>;

impl Internable for ObjectKey {
    fn pool() -> &'static Pool<Self> {
        static POOL: Pool<ObjectKey> = Pool::empty();
        &POOL
    }
}

impl Internable for Labels {
    fn pool() -> &'static Pool<Self> {
        static POOL: Pool<Labels> = Pool::empty();
        &POOL
    }
}

impl<T> Pool<T> {
    pub const fn empty() -> Self {
        Self(Mutex::new(BTreeSet::new()))
    }
}

impl<T: Internable> Interned<T> {
    pub fn of(value: &T) -> Self {
        let mut pool = T::pool().0.lock();
        if let Some(shared) = pool.get(value) {
            return Self(Some(shared.clone()));
        }

        let shared = Arc::new(value.clone());
        pool.insert(shared.clone());
        Self(Some(shared))
    }

    /// A copy of the value.
    pub fn to_value(&self) -> T {
        T::clone(self)
    }
}

impl SharedLabels {
    pub fn new(labels: Option<&Labels>) -> Self {
        labels.map(Self::of).unwrap_or_default()
    }
}

impl<T: Internable + Default> Default for Interned<T> {
    fn default() -> Self {
        Self::of(&T::default())
    }
}

impl<T: Internable> Deref for Interned<T> {
    type Target = T;

    #[expect(clippy::expect_used, reason = "only `drop` takes the value")]
    fn deref(&self) -> &T {
        self.0.as_deref().expect("invariant: an interned value exists")
    }
}

impl<T: Internable> Borrow<T> for Interned<T> {
    fn borrow(&self) -> &T {
        self
    }
}

impl<T: Internable + Hash> Hash for Interned<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        T::hash(self, state);
    }
}

impl<T: Internable + fmt::Debug> fmt::Debug for Interned<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl<T: Internable> Drop for Interned<T> {
    fn drop(&mut self) {
        let Some(value) = self.0.take() else { return };

        // References are released under the lock, so exactly one thread sees that only the pool has another.
        let mut pool = T::pool().0.lock();
        if Arc::strong_count(&value) == 2 {
            pool.remove(&*value);
        }
        drop(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_stored_once_until_the_last_user_is_dropped() {
        let key = ObjectKey::new("interned", "a");
        let first = SharedKey::of(&key);
        let second = SharedKey::of(&key);
        let third = second.clone();
        assert_eq!(*first, key);
        assert!(std::ptr::eq(&*first, &*second));
        assert!(first < SharedKey::of(&ObjectKey::new("interned", "b")));

        drop((first, second));
        assert!(ObjectKey::pool().0.lock().contains(&key));

        drop(third);
        assert!(!ObjectKey::pool().0.lock().contains(&key));
    }
}
