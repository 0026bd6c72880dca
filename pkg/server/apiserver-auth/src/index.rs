//! Secondary indexes of stored objects, so that the cost of authorizing a request does not grow with the
//! number of objects.
//!
//! An index is built by its first lookup. Every lookup first applies the changes that the store has committed
//! since the previous one, so it reflects all acknowledged writes, and an index that is never used costs
//! nothing. For a collection that changes all the time, [`Reflector::follow`] does that work in the
//! background.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use serde_json::Value;
use svcnet_apiserver_object::projection;
use svcnet_store::{Collection, Range, Store, Watcher};
use svcnet_sync::Mutex;

/// Minimum interval of background updates. An object that changes repeatedly within it is parsed once.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the keys under which an object is indexed, each with a value. The object has no managed fields.
pub(super) type Extract<V> = fn(&Value) -> Vec<(String, V)>;

/// The values under a key, each with the path of its object. Most keys have one.
type Values<V> = Vec<(Arc<str>, V)>;

/// The data that an index derives from the objects of a collection.
pub(super) trait Table {
    /// Adds an object that is not in the table. It has no managed fields.
    fn insert(&mut self, path: Arc<str>, object: &Value);
    fn remove(&mut self, path: &str);
    fn clear(&mut self);
}

/// A table that reflects a collection.
#[derive(Debug)]
pub(super) struct Reflector<T> {
    store: Store,
    collection: Option<Collection>,
    state: Mutex<State<T>>,
}

#[derive(Debug)]
struct State<T> {
    /// `None` until the index is built.
    watcher: Option<Watcher>,
    table: T,
}

pub(super) type Index<V> = Reflector<KeyTable<V>>;

#[derive(Debug)]
pub(super) struct KeyTable<V> {
    extract: Extract<V>,
    values: BTreeMap<Arc<str>, Values<V>>,
    /// The keys of each object, by its path.
    keys: BTreeMap<Arc<str>, Vec<Arc<str>>>,
}

impl<V> Index<V> {
    pub(super) fn new(store: &Store, resource: &str, extract: Extract<V>) -> Self {
        let table = KeyTable {
            extract,
            values: BTreeMap::new(),
            keys: BTreeMap::new(),
        };
        Self::with_table(store, resource, table)
    }

    /// Whether a value under the key satisfies the predicate. The predicate must not use this index.
    pub(super) fn any(&self, key: &str, predicate: impl FnMut(&V) -> bool) -> bool {
        self.current()
            .table
            .values
            .get(key)
            .is_some_and(|values| values.iter().map(|(_, value)| value).any(predicate))
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.any(key, |_| true)
    }
}

impl<T: Table> Reflector<T> {
    /// `resource` is the name of a collection, such as `roles.rbac.authorization.k8s.io`.
    pub(super) fn with_table(store: &Store, resource: &str, table: T) -> Self {
        Self {
            store: store.clone(),
            collection: store.collection(resource),
            state: Mutex::new(State { watcher: None, table }),
        }
    }

    /// Reads the up-to-date table. `read` must not use this index.
    pub(super) fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.current().table)
    }

    /// Applies recent changes if the index is built, so that it drops deleted objects without a lookup.
    pub(super) fn refresh(&self) {
        let mut state = self.state.lock();
        if !self.apply_changes(&mut state) {
            state.clear();
        }
    }

    /// Keeps the index up to date until the store is closed, so that no lookup has many changes to apply.
    pub(super) async fn follow(&self) {
        let Some(collection) = self.collection else {
            return;
        };
        let Ok(mut changes) = self.store.watch(collection, self.store.revision()) else {
            return;
        };

        loop {
            drop(self.current());
            if changes.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    fn current(&self) -> MutexGuard<'_, State<T>> {
        let mut state = self.state.lock();
        if !self.apply_changes(&mut state) {
            self.rebuild(&mut state);
        }
        state
    }

    /// Returns false if the index is not built, or has fallen behind the store's history.
    fn apply_changes(&self, state: &mut State<T>) -> bool {
        let Some(watcher) = &mut state.watcher else {
            return false;
        };

        // Only the last state of each object is parsed.
        let mut latest = HashMap::new();
        loop {
            let Ok(pending) = watcher.pending() else {
                return false;
            };
            latest.extend(
                pending
                    .events
                    .into_iter()
                    .map(|event| (event.path.clone(), event)),
            );
            if !pending.more {
                break;
            }
        }

        for (path, event) in latest {
            state.table.remove(&path);
            if !event.deleted {
                state.insert(path, &event.value);
            }
        }

        true
    }

    /// On failure the index is empty, which grants nothing, and the next lookup tries again.
    fn rebuild(&self, state: &mut State<T>) {
        state.clear();

        let Some(collection) = self.collection else { return };
        let Ok(snapshot) = self.store.list(collection, &Range::default(), None) else {
            return;
        };

        state.watcher = self.store.watch(collection, snapshot.revision).ok();
        for (path, entry) in snapshot.entries {
            state.insert(path, &entry.value);
        }
    }
}

impl<T: Table> State<T> {
    fn clear(&mut self) {
        self.watcher = None;
        self.table.clear();
    }

    fn insert(&mut self, path: Arc<str>, object: &[u8]) {
        if let Ok(object) = projection::without_managed_fields(object) {
            self.table.insert(path, &object);
        }
    }
}

impl<V> Table for KeyTable<V> {
    fn clear(&mut self) {
        self.values.clear();
        self.keys.clear();
    }

    fn insert(&mut self, path: Arc<str>, object: &Value) {
        let extracted = (self.extract)(object);
        let mut keys = Vec::with_capacity(extracted.len());
        for (key, value) in extracted {
            let entry = self.values.entry(key.into());
            keys.push(entry.key().clone());
            let values = entry.or_insert_with(|| Vec::with_capacity(1));
            values.push((path.clone(), value));
        }

        if !keys.is_empty() {
            self.keys.insert(path, keys);
        }
    }

    fn remove(&mut self, path: &str) {
        for key in self.keys.remove(path).unwrap_or_default() {
            let Some(values) = self.values.get_mut(&key) else {
                continue;
            };
            values.retain(|(other, _)| **other != *path);
            if values.is_empty() {
                self.values.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;
    use svcnet_api::Fields as _;
    use svcnet_apiserver_object::records::Records;
    use svcnet_store::CollectionSpec;

    use super::*;

    static PARSE_COUNT: AtomicUsize = AtomicUsize::new(0);

    fn by_colour(object: &Value) -> Vec<(String, ())> {
        PARSE_COUNT.fetch_add(1, Ordering::Relaxed);
        vec![(object.text("colour").to_string(), ())]
    }

    fn revision(records: &Records, name: &str) -> Option<u64> {
        records.get::<Value>(name).map(|(_, revision)| revision)
    }

    async fn put(records: &Records, name: &str, colour: &str) {
        let record = json!({"colour": colour});
        records.put(name, &record, revision(records, name)).await.unwrap();
    }

    #[tokio::test]
    async fn lookups_see_every_write_and_parse_only_changed_objects() {
        let dir = tempfile::tempdir().unwrap();
        let spec = CollectionSpec {
            name: "widgets".to_string(),
            volatile: true,
            encrypted: false,
        };
        let store = Store::open(dir.path(), &[spec]).unwrap();
        let records = Records::new(&store, "widgets");
        let index = Index::new(&store, "widgets", by_colour);

        for number in 0..100 {
            put(&records, &number.to_string(), "red").await;
        }

        assert!(index.contains("red"));
        assert!(!index.contains("blue"));
        assert_eq!(PARSE_COUNT.load(Ordering::Relaxed), 100);

        put(&records, "7", "green").await;
        put(&records, "7", "blue").await;
        assert!(index.contains("blue"));
        assert!(!index.contains("green"));
        assert_eq!(PARSE_COUNT.load(Ordering::Relaxed), 101);

        records
            .delete("7", revision(&records, "7").unwrap())
            .await
            .unwrap();
        index.refresh();
        assert_eq!(index.state.lock().table.keys.len(), 99);
        assert!(!index.contains("blue"));
        assert!(index.contains("red"));

        put(&records, "8", "white").await;
        store.compact(store.revision());
        assert!(index.contains("white"), "rebuilt after a compaction");

        let before = PARSE_COUNT.load(Ordering::Relaxed);
        let parsed_without_a_lookup = async {
            put(&records, "9", "black").await;
            while PARSE_COUNT.load(Ordering::Relaxed) == before {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waiting = tokio::time::timeout(Duration::from_secs(60), parsed_without_a_lookup);
        tokio::select! {
            () = index.follow() => panic!("the store is open"),
            parsed = waiting => parsed.unwrap(),
        }

        assert!(index.contains("black"));
        assert_eq!(PARSE_COUNT.load(Ordering::Relaxed), before + 1);
    }
}
