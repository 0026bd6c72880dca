//! A bounded cache of upstream responses, which are kept for as long as their TTLs allow.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::Mutex;

use super::lookup::Lookup;
use super::response::Response;

/// Cache capacity, as in CoreDNS.
const ENTRIES_MAX: usize = 9984;
/// Maximum size of a cached response.
const BYTES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    by_lookup: HashMap<Lookup, Entry>,
    /// The keys of `by_lookup` in eviction order, each once.
    order: VecDeque<Lookup>,
}

#[derive(Debug)]
struct Entry {
    response: Arc<Response>,
    expires: Instant,
    used: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EntryCounts {
    pub(crate) positive: usize,
    pub(crate) negative: usize,
}

impl Cache {
    pub(crate) fn get(&self, lookup: &Lookup, now: Instant) -> Option<Arc<Response>> {
        let mut entries = self.0.lock();
        let entry = entries
            .by_lookup
            .get_mut(lookup)
            .filter(|entry| entry.expires > now)?;
        entry.used = true;
        Some(entry.response.clone())
    }

    pub(crate) fn put(&self, lookup: Lookup, response: Arc<Response>, now: Instant) {
        if response.lifetime.is_zero() || response.len() > BYTES_MAX {
            return;
        }

        let entry = Entry {
            expires: now + response.lifetime,
            response,
            used: false,
        };

        let mut entries = self.0.lock();
        let previous = entries.by_lookup.insert(lookup.clone(), entry);
        if previous.is_none() {
            entries.order.push_back(lookup);
            entries.evict(now);
        }
    }

    /// The number of responses, including expired ones.
    pub(crate) fn count(&self) -> EntryCounts {
        let entries = self.0.lock();
        let negative = entries
            .by_lookup
            .values()
            .filter(|entry| entry.response.is_negative)
            .count();
        EntryCounts {
            positive: entries.by_lookup.len() - negative,
            negative,
        }
    }

    /// Frees expired responses, but only once they make up a quarter of the cache, because queries block on
    /// the lock meanwhile.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let Entries { by_lookup, order } = &mut *self.0.lock();
        let expired = by_lookup.values().filter(|entry| entry.expires <= now).count();
        if expired <= by_lookup.len() / 4 {
            return;
        }

        by_lookup.retain(|_, entry| entry.expires > now);
        by_lookup.shrink_if_sparse();
        order.retain(|lookup| by_lookup.contains_key(lookup));
        order.shrink_to_fit();
    }
}

impl Entries {
    /// Evicts the oldest entries that have not been used since the last pass (second chance), so that a scan
    /// of random names does not displace the names in use.
    fn evict(&mut self, now: Instant) {
        while self.by_lookup.len() > ENTRIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            match self.by_lookup.get_mut(&oldest) {
                Some(entry) if entry.used && entry.expires > now => {
                    entry.used = false;
                    self.order.push_back(oldest);
                }
                _ => {
                    self.by_lookup.remove(&oldest);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::wire::RecordType;

    #[test]
    fn memory_is_bounded_and_names_in_use_are_kept() {
        let cache = Cache::default();
        let now = Instant::now();
        let answer = b"\0\x01\x81\x80\0\x01\0\x01\0\0\0\0\x01a\0\0\x01\0\x01\
            \xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\xc0\0\x02\x01";
        let answer = Arc::new(Response::parse(answer.to_vec(), now).unwrap());
        let used = Lookup::plain(b"\x04used\x00", RecordType::A);
        cache.put(used.clone(), answer.clone(), now);

        for number in 0..3 * ENTRIES_MAX as u32 {
            assert!(cache.get(&used, now).is_some());
            let name = [&[4], &number.to_be_bytes()[..], &[0]].concat();
            cache.put(Lookup::plain(&name, RecordType::A), answer.clone(), now);
        }

        let full = EntryCounts {
            positive: ENTRIES_MAX,
            negative: 0,
        };
        assert_eq!(cache.count(), full);
        assert!(
            cache.get(&used, now + Duration::from_secs(60)).is_none(),
            "expired"
        );

        cache.remove_expired(now + Duration::from_secs(59));
        assert_eq!(cache.count(), full);

        cache.remove_expired(now + Duration::from_secs(60));
        let entries = cache.0.lock();
        assert_eq!(entries.by_lookup.capacity(), 0);
        assert_eq!(entries.order.capacity(), 0);
    }
}
