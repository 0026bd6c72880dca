//! Unused chains and elements, kept for a short time: packets in flight that were looked up before a change
//! may still need them.

use std::collections::BTreeMap;

/// The unused keys, each with whether it was already unused at the last [`GracePeriod::expire`].
#[derive(Debug)]
pub(crate) struct GracePeriod<K>(BTreeMap<K, bool>);

impl<K> Default for GracePeriod<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> GracePeriod<K> {
    pub(crate) fn start(&mut self, key: K) {
        self.0.insert(key, false);
    }

    /// Cancels the key's expiry. Returns whether it was pending, in which case the object still exists.
    pub(crate) fn cancel(&mut self, key: &K) -> bool {
        self.0.remove(key).is_some()
    }

    #[cfg(test)]
    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys that have been unused since the last call, in order.
    pub(crate) fn expire(&mut self) -> Vec<K> {
        let mut expired = Vec::new();
        for (key, was_unused) in std::mem::take(&mut self.0) {
            if was_unused {
                expired.push(key);
            } else {
                self.0.insert(key, true);
            }
        }

        expired
    }
}
