//! Internal records that the server stores alongside the objects: tokens, revocations, and allocations that
//! servers share. The object API does not expose these collections. A record is a JSON object that begins
//! with its revision.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_store::{
    Change, Collection, CommitError, Entry, Key, Range, Snapshot, Store, Template, Watcher, Write,
};

const HEAD: &[u8] = b"{\"revision\":";

/// One collection of records.
#[derive(Debug, Clone)]
pub struct Records {
    pub store: Store,
    collection: Collection,
}

impl Records {
    pub fn new(store: &Store, collection: &str) -> Self {
        let collection = store.collection(collection);
        #[expect(
            clippy::expect_used,
            reason = "invariant: the store was opened with all collections"
        )]
        let collection = collection.expect("invariant: an internal collection of the server");
        Self {
            store: store.clone(),
            collection,
        }
    }

    pub fn key(&self, name: &str) -> Key {
        Key::new(self.collection, "", name)
    }

    /// A record and its revision.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Option<(T, u64)> {
        let entry = self.store.get(&self.key(name))?;
        let record: T = serde_json::from_slice(&entry.value).ok()?;
        Some((record, entry.revision))
    }

    pub fn snapshot(&self) -> Option<Snapshot> {
        self.store.list(self.collection, &Range::default(), None).ok()
    }

    /// All records by name.
    pub fn all(&self) -> Vec<(String, Entry)> {
        let entries = self
            .snapshot()
            .map(|snapshot| snapshot.entries)
            .unwrap_or_default();
        entries
            .into_iter()
            .map(|(path, entry)| (name(&path).to_string(), entry))
            .collect()
    }

    /// Changes from now on, or since a revision.
    pub fn watch(&self, since: Option<u64>) -> Option<Watcher> {
        let since = since.unwrap_or_else(|| self.store.revision());
        self.store.watch(self.collection, since).ok()
    }

    /// Stores a record if the current one has the expected revision (`None`: if there is none).
    pub async fn put(&self, name: &str, record: &Value, expect: Option<u64>) -> Result<(), CommitError> {
        self.commit(name, Change::Put(template(record)), expect).await
    }

    pub async fn delete(&self, name: &str, revision: u64) -> Result<(), CommitError> {
        self.commit(name, Change::Delete(template(&json!({}))), Some(revision))
            .await
    }

    async fn commit(&self, name: &str, change: Change, expect: Option<u64>) -> Result<(), CommitError> {
        let write = Write {
            key: self.key(name),
            change,
            expect,
            guards: Vec::new(),
        };
        self.store.commit(write).await.map(|_| ())
    }
}

/// The name of the record at a path of the store.
pub fn name(path: &str) -> &str {
    path.trim_start_matches('/')
}

/// A record's bytes, with a placeholder for the revision that the store assigns.
pub fn template(record: &Value) -> Template {
    let text = record.to_string();
    let separator = if text == "{}" { "" } else { "," };
    let rest = format!("{separator}{}", text.trim_start_matches('{'));
    Template::new(HEAD.to_vec(), rest.into_bytes())
}

/// The template of stored bytes, which may be an object or a record.
pub fn template_of(stored: &[u8]) -> Option<Template> {
    let value: Value = serde_json::from_slice(stored).ok()?;
    if value.get("metadata").is_some() {
        return Some(crate::template(&value));
    }

    let rest = stored.strip_prefix(HEAD)?;
    let end = rest.iter().position(|b| !b.is_ascii_digit())?;
    Some(Template::new(HEAD.to_vec(), rest[end..].to_vec()))
}
