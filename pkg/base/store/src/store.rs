//! The store's handle.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::directory::io;
use crate::disk::{Batch, Disk, REVISION_BLOCK};
use crate::error::{CommitError, OpenError, SyncError};
use crate::etcd::{Etcd, EtcdConfig, KeyFollower, KeySource};
use crate::history::History;
use crate::key::{Collection, CollectionSpec, Key};
use crate::keyring::Keyring;
use crate::memory::{Shared, tables};
use crate::snapshot::{self, Contents};
use crate::state::{ListError, Range, Snapshot, Table};
use crate::value::{Entry, Template};
use crate::watch::Watcher;
use crate::write::{Committed, Write};
use crate::writer::{Request, Writer, stored_size};

/// The maximum number of queued writes. Further writers wait.
const QUEUE_MAX: usize = 4096;
/// The maximum size of the large writes in the queue, in bytes. They stay there even if their callers give
/// up.
const QUEUE_BYTES_MAX: u32 = 4 << 20;
/// Smaller writes, such as heartbeats, do not wait for that space, and so overtake large ones.
const LARGE_WRITE_BYTES: u32 = 16 << 10;

/// An open store. Clones share it.
///
/// All readable data is in memory, with sled in a directory for one server, or etcd for several.
/// `tests/contract.rs` runs the same cases against both.
#[derive(Debug, Clone)]
pub struct Store {
    shared: Arc<Shared>,
    backend: Backend,
}

#[derive(Debug, Clone)]
enum Backend {
    Sled(WriteQueue),
    Etcd(Arc<Etcd>),
}

#[derive(Debug, Clone)]
struct WriteQueue {
    requests: mpsc::Sender<Request>,
    /// The remaining bytes of [`QUEUE_BYTES_MAX`].
    space: Arc<Semaphore>,
}

impl WriteQueue {
    async fn commit(&self, writes: Vec<Write>) -> Result<Vec<Committed>, CommitError> {
        let bytes = u32::try_from(writes.iter().map(Write::len).sum::<usize>()).unwrap_or(u32::MAX);
        let space = if bytes < LARGE_WRITE_BYTES {
            None
        } else {
            let space = self.space.clone().acquire_many_owned(bytes.min(QUEUE_BYTES_MAX));
            Some(space.await.map_err(|_| CommitError::Closed)?)
        };

        let (responder, response) = oneshot::channel();
        self.requests
            .send(Request::Write(writes, responder, space))
            .await
            .map_err(|_| CommitError::Closed)?;
        response.await.map_err(|_| CommitError::Closed)?
    }
}

impl Store {
    /// Opens or creates the store in a directory, with these collections. Objects of other collections stay
    /// on disk unchanged.
    pub fn open(dir: &Path, specs: &[CollectionSpec]) -> Result<Self, OpenError> {
        Self::open_with(dir, specs, None)
    }

    /// Like [`open`](Self::open), with keys for encrypted collections. Values that are not encrypted with the
    /// first key are re-encrypted. A key file that was just created is deleted if the data needs another key.
    pub fn open_encrypted(dir: &Path, specs: &[CollectionSpec], keyring: Keyring) -> Result<Self, OpenError> {
        let new_key_file = keyring.is_new().then(|| keyring.path().to_path_buf());
        let opened = Self::open_with(dir, specs, Some(keyring));
        if let Err(OpenError::Key { .. }) = &opened
            && let Some(path) = new_key_file
        {
            _ = std::fs::remove_file(path);
        }
        opened
    }

    fn open_with(dir: &Path, specs: &[CollectionSpec], keyring: Option<Keyring>) -> Result<Self, OpenError> {
        let keyring = keyring.map(Arc::new);
        let (mut disk, loaded) = Disk::open(dir, specs, keyring.clone())?;
        let revision = loaded.limit.max(1);
        let limit = revision + REVISION_BLOCK;

        let mut batch = Batch::default();
        batch.set_revision_limit(limit);
        for (index, path) in &loaded.stale {
            let entry = &loaded.entries[*index][path];
            let bytes = disk
                .payload(&specs[*index], path, entry)
                .map_err(|error| io(dir, std::io::Error::other(error)))?;
            batch.put(
                &specs[*index].name,
                path,
                entry.revision,
                bytes,
                Some(entry.revision),
            );
        }

        if !loaded.stale.is_empty() {
            tracing::info!(
                objects = loaded.stale.len(),
                "encrypted stored objects with the first key"
            );
        }

        disk.write(batch).map_err(|source| io(dir, source))?;
        disk.mark_complete(dir)?;

        let durable_keys = durable_keys(specs, &loaded.entries);
        let live_bytes = loaded
            .entries
            .iter()
            .flatten()
            .map(|(path, entry)| stored_size(path, entry))
            .sum();
        let tables = loaded
            .entries
            .into_iter()
            .zip(loaded.last)
            .zip(specs)
            .map(|((entries, last), spec)| Table {
                entries,
                history: History::new(if spec.volatile { revision } else { last }),
            })
            .collect();
        let shared = Arc::new(Shared::new(revision, tables, specs, keyring));

        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let writer = Writer {
            shared: shared.clone(),
            disk,
            specs: specs.to_vec(),
            revision,
            limit,
            durable_keys,
            live_bytes,
            failed: None,
            next_probe: None,
        };

        std::thread::Builder::new()
            .name("store-writer".to_string())
            .spawn(move || writer.run(queue))
            .map_err(|source| io(dir, source))?;

        let backend = Backend::Sled(WriteQueue {
            requests,
            space: Arc::new(Semaphore::new(QUEUE_BYTES_MAX as usize)),
        });
        Ok(Self { shared, backend })
    }

    /// The collection of that name, if the store was opened with it.
    pub fn collection(&self, name: &str) -> Option<Collection> {
        let index = self.shared.specs.iter().position(|s| s.name == name)?;
        u16::try_from(index).ok().map(Collection)
    }

    /// Opens a store on etcd with these collections. Volatile ones are written to etcd too, as servers share
    /// them.
    pub async fn open_etcd(
        config: &EtcdConfig,
        specs: &[CollectionSpec],
        keyring: Option<Keyring>,
    ) -> Result<Self, OpenError> {
        Self::open_etcd_with(config, specs, keyring.map(Arc::new), None).await
    }

    /// Like [`open_etcd`](Self::open_etcd), for keys that other servers may rotate.
    pub async fn open_etcd_with_shared_keys(
        config: &EtcdConfig,
        specs: &[CollectionSpec],
        keyring: Keyring,
        source: Box<dyn KeySource>,
    ) -> Result<Self, OpenError> {
        let keyring = Arc::new(keyring);
        let follower = KeyFollower::new(keyring.clone(), source);
        Self::open_etcd_with(config, specs, Some(keyring), Some(follower)).await
    }

    async fn open_etcd_with(
        config: &EtcdConfig,
        specs: &[CollectionSpec],
        keyring: Option<Arc<Keyring>>,
        key_follower: Option<KeyFollower>,
    ) -> Result<Self, OpenError> {
        let mut memory = None;
        let etcd = Etcd::open(config, specs, keyring.clone(), key_follower, |listed| {
            let tables = tables(listed.revision, listed.entries);
            let shared = Arc::new(Shared::new(listed.revision, tables, specs, keyring));
            memory.insert(shared).clone()
        })
        .await?;

        let backend = Backend::Etcd(Arc::new(etcd));
        #[expect(clippy::expect_used, reason = "`open_etcd` has created the memory")]
        let shared = memory.expect("invariant: memory of an open etcd");
        Ok(Self { shared, backend })
    }

    /// Returns when the shared keys may have changed, or an object needs [`reencrypt`](Self::reencrypt). Only
    /// one task may wait for this.
    pub async fn keys_changed(&self) {
        match &self.backend {
            Backend::Sled(_) => std::future::pending().await,
            Backend::Etcd(etcd) => etcd.keys_changed().await,
        }
    }

    /// Fetches the shared keys, and uses them from now on.
    pub async fn reload_keys(&self) -> anyhow::Result<()> {
        match &self.backend {
            Backend::Sled(_) => Ok(()),
            Backend::Etcd(etcd) => etcd.reload_keys().await,
        }
    }

    /// Encrypts up to `objects_max` objects with the current shared key, which gives them a new revision.
    /// Returns whether no other key is needed anymore. The embedded store does this when it is opened.
    pub async fn reencrypt(&self, objects_max: usize) -> anyhow::Result<bool> {
        match &self.backend {
            Backend::Sled(_) => Ok(true),
            Backend::Etcd(etcd) => etcd.reencrypt(objects_max).await,
        }
    }

    /// Whether other servers write to the same store.
    pub fn is_shared(&self) -> bool {
        matches!(self.backend, Backend::Etcd(_))
    }

    /// Applies a write. When this returns, the change is on disk and visible to readers.
    pub async fn commit(&self, write: Write) -> Result<Committed, CommitError> {
        let committed = self.commit_all(vec![write]).await?;
        committed.into_iter().next().ok_or(CommitError::Closed)
    }

    /// Applies writes to different objects atomically, at one revision. A failed check of the first one is a
    /// conflict, and of the others a guard.
    pub async fn commit_all(&self, writes: Vec<Write>) -> Result<Vec<Committed>, CommitError> {
        match &self.backend {
            Backend::Sled(queue) => queue.commit(writes).await,
            Backend::Etcd(etcd) => etcd.commit(writes).await,
        }
    }

    /// Waits until reads show everything that any server acknowledged before this call. Returns their
    /// revision. On an error, reads show the last known state.
    pub async fn sync(&self) -> Result<u64, SyncError> {
        match &self.backend {
            Backend::Sled(_) => Ok(self.revision()),
            Backend::Etcd(etcd) => etcd.sync().await,
        }
    }

    /// Keeps an object, replacing any existing one, until the token is cancelled or a few seconds after this
    /// server exits. Only for shared stores.
    pub fn present(&self, key: &Key, value: &Template) -> Option<CancellationToken> {
        match &self.backend {
            Backend::Etcd(etcd) => Some(etcd.put_with_lease(key, value)),
            Backend::Sled(_) => None,
        }
    }

    pub fn get(&self, key: &Key) -> Option<Entry> {
        self.shared.read().get(key).cloned()
    }

    /// The revision of the last change.
    pub fn revision(&self) -> u64 {
        self.shared.read().revision
    }

    /// Lists objects of a collection, now or at an earlier revision.
    pub fn list(
        &self,
        collection: Collection,
        range: &Range,
        at: Option<u64>,
    ) -> Result<Snapshot, ListError> {
        self.list_prefixed(collection, "", range, at)
    }

    /// Like [`list`](Self::list), for the objects whose namespace starts with `prefix`. The namespace of
    /// `range` is the part after the prefix.
    pub fn list_prefixed(
        &self,
        collection: Collection,
        prefix: &str,
        range: &Range,
        at: Option<u64>,
    ) -> Result<Snapshot, ListError> {
        self.shared.read().list(collection, prefix, range, at)
    }

    /// Watches a collection for changes after the revision.
    pub fn watch(&self, collection: Collection, after: u64) -> Result<Watcher, ListError> {
        let changed = self.shared.changed[usize::from(collection.0)].subscribe();
        let state = self.shared.read();
        let current = state.revision;

        if after > current {
            return Err(ListError::Future {
                asked: after,
                current,
            });
        }

        let history = &state.table(collection).history;
        history.check_retained(after).map_err(ListError::Compacted)?;
        drop(state);

        Ok(Watcher {
            shared: self.shared.clone(),
            collection,
            position: after,
            changed,
        })
    }

    /// Drops the history of all collections up to a revision.
    pub fn compact(&self, revision: u64) {
        let mut state = self.shared.write();
        let floor = revision.min(state.revision);
        for table in &mut state.tables {
            table.history.compact(floor);
        }
    }

    /// Frees the history that bursts of changes have left, up to a revision that watchers have had time to
    /// reach. Collections that rarely change keep theirs. Call it regularly.
    pub fn trim_history(&self, revision: u64) {
        let mut state = self.shared.write();
        let histories = state.tables.iter_mut().map(|table| &mut table.history);
        crate::history::trim_all(histories, revision);
    }

    /// The number of objects in a collection, and the total size of their values in bytes.
    pub fn size(&self, collection: Collection) -> (usize, usize) {
        let state = self.shared.read();
        let entries = &state.table(collection).entries;
        (
            entries.len(),
            entries.values().map(|entry| entry.value.len()).sum(),
        )
    }

    /// All durable objects at one revision, as parts of a file for [`restore`](crate::restore()).
    pub fn take_snapshot(&self) -> anyhow::Result<Vec<Bytes>> {
        snapshot::write(
            &self.shared.read(),
            &self.shared.specs,
            self.shared.keyring.as_deref(),
        )
    }

    pub fn contents(&self) -> Contents {
        snapshot::contents(&self.shared.read(), &self.shared.specs)
    }

    /// Why durable writes are refused, if they are.
    pub fn failure(&self) -> Option<Arc<str>> {
        if let Backend::Etcd(etcd) = &self.backend {
            return etcd.failure();
        }
        self.shared
            .failed
            .get()
            .cloned()
            .or_else(|| self.shared.disk_full())
    }

    /// Completes once a write has failed for lack of space, and the disk accepts writes again. The store must
    /// then be opened again, because that write may be partly in its files.
    pub fn needs_reopening(&self) -> impl Future<Output = ()> + Send + use<> {
        self.shared.disk_recovered.clone().cancelled_owned()
    }

    /// Completes pending writes and closes the files. Reads still work afterwards.
    pub async fn close(&self) {
        let requests = match &self.backend {
            Backend::Sled(queue) => &queue.requests,
            Backend::Etcd(etcd) => return etcd.close().await,
        };

        let (responder, response) = oneshot::channel();
        if requests.send(Request::Close(responder)).await.is_ok() {
            _ = response.await;
        }
    }
}

/// The keys of the objects that are on disk although their collection is volatile.
fn durable_keys(specs: &[CollectionSpec], entries: &[BTreeMap<Arc<str>, Entry>]) -> HashSet<Key> {
    let mut keys = HashSet::new();
    for (index, (spec, entries)) in (0..).zip(specs.iter().zip(entries)) {
        if spec.volatile {
            keys.extend(
                entries
                    .keys()
                    .map(|path| Key::at(Collection(index), path.clone())),
            );
        }
    }
    keys
}
