//! The persistent half of the store: sled, and the files next to it.
//!
//! sled must never see a full disk: its flush may then hang forever, or leave a log that cannot be opened. The writer checks
//! the free space before each round ([`check_space`]), so a refusal leaves nothing half done, and writes work again when
//! there is space.
//!
//! sled treats a torn log as one that ends there, and opens it. So the number of the last acknowledged batch is stored
//! separately ([`CommitMarker`]): a log that ends before it has lost data. sled also skips large items whose files are
//! missing, which would bring back older objects. So each batch records a checksum of the revisions of all objects
//! ([`Head`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nix::sys::statvfs::fstatvfs;

use crate::blobs::Blobs;
use crate::commit_marker::CommitMarker;
use crate::directory::{self, io};
use crate::error::OpenError;
use crate::key::CollectionSpec;
use crate::keyring::{self, DecryptError, Keyring};
use crate::value::Entry;

const KEY_LIMIT: &[u8] = b"mlimit";
/// Revisions reserved at a time. At 100 heartbeats a second, a block lasts nearly three hours.
pub(crate) const REVISION_BLOCK: u64 = 1_000_000;
/// The key of the [`Head`].
const KEY_COUNT: &[u8] = b"mcount";
/// Enough for sled's hot pages, as the values are in the store's own memory.
const CACHE_BYTES: u64 = 2 << 20;

#[derive(Debug)]
pub(crate) struct LoadedState {
    /// By collection, in the order of the specs.
    pub(crate) entries: Vec<BTreeMap<Arc<str>, Entry>>,
    /// Objects to encrypt with the first key: the index of the collection, and the path.
    pub(crate) stale: Vec<(usize, Arc<str>)>,
    /// By collection, the revision of its last durable change.
    pub(crate) last: Vec<u64>,
    /// Revisions up to this one may have been given out.
    pub(crate) limit: u64,
}

/// One batch of writes.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    sled: sled::Batch,
    added: u64,
    removed: u64,
    /// The change of the checksum of revisions.
    marks: u64,
    empty: bool,
}

/// The open files. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct Disk {
    db: sled::Db,
    data: File,
    blobs: Blobs,
    count: u64,
    marks: u64,
    marker: CommitMarker,
    keyring: Option<Arc<Keyring>>,
    _lock: File,
}

/// Why the objects cannot be loaded.
#[derive(Debug)]
enum LoadError {
    Sled(sled::Error),
    /// The fingerprint of a missing key, and an object that needs it.
    Key(String, String),
    Damaged(String),
}

impl From<sled::Error> for LoadError {
    fn from(error: sled::Error) -> Self {
        Self::Sled(error)
    }
}

impl Batch {
    pub(crate) fn new() -> Self {
        Self {
            empty: true,
            ..Self::default()
        }
    }

    /// `bytes` come from [`Disk::payload`]. `before` is the revision of the replaced object.
    pub(crate) fn put(
        &mut self,
        collection: &str,
        path: &str,
        revision: u64,
        bytes: &[u8],
        before: Option<u64>,
    ) {
        let key = object_key(collection, path);
        let mut value = Vec::with_capacity(8 + bytes.len());
        value.extend_from_slice(&revision.to_be_bytes());
        value.extend_from_slice(bytes);
        let replaced = before.map_or(0, |before| mark(&key, before));
        self.marks = self
            .marks
            .wrapping_add(mark(&key, revision))
            .wrapping_sub(replaced);
        self.sled.insert(key, value);
        self.touch(collection, revision);
        self.added += u64::from(before.is_none());
    }

    /// `before` is the revision of the object, `revision` that of its deletion.
    pub(crate) fn delete(&mut self, collection: &str, path: &str, revision: u64, before: u64) {
        let key = object_key(collection, path);
        self.marks = self.marks.wrapping_sub(mark(&key, before));
        self.sled.remove(key);
        self.touch(collection, revision);
        self.removed += 1;
    }

    pub(crate) fn limit(&mut self, limit: u64) {
        self.sled.insert(KEY_LIMIT, &limit.to_be_bytes());
        self.empty = false;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.empty
    }

    /// Records that a collection has changed.
    pub(crate) fn changed(&mut self, collection: &str, revision: u64) {
        self.touch(collection, revision);
    }

    fn touch(&mut self, collection: &str, revision: u64) {
        self.sled
            .insert(format!("r{collection}").as_bytes(), &revision.to_be_bytes());
        self.empty = false;
    }
}

impl Disk {
    /// Opens or creates the store in `dir`.
    pub(crate) fn open(
        dir: &Path,
        specs: &[CollectionSpec],
        keyring: Option<Arc<Keyring>>,
    ) -> Result<(Self, LoadedState), OpenError> {
        directory::make(dir)?;
        let lock = directory::lock(dir)?;
        check_space(&lock, FREE_TO_OPEN)
            .map_err(|why| io(dir, std::io::Error::new(ErrorKind::StorageFull, why)))?;
        let is_new = directory::check_format(dir)?;
        let damaged = |why: String| OpenError::Damaged {
            path: dir.to_path_buf(),
            why,
        };
        let settled = directory::settle(dir)?;
        // sled panics on some kinds of damage.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let db = open_sled(dir)?;
            let loaded = load(&db, specs, keyring.as_deref())?;
            Ok((db, loaded))
        }));
        let (db, (loaded, found, head)) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(LoadError::Sled(sled::Error::Io(source)))) => return Err(io(dir, source)),
            Ok(Err(LoadError::Sled(other))) => return Err(damaged(other.to_string())),
            Ok(Err(LoadError::Damaged(why))) => return Err(damaged(why)),
            Ok(Err(LoadError::Key(id, what))) => {
                return Err(OpenError::Key {
                    path: dir.to_path_buf(),
                    keys: keyring.as_ref().map(|k| k.path().to_path_buf()),
                    id,
                    what,
                });
            }
            Err(_) => return Err(damaged("the log is unreadable".to_string())),
        };
        let last = match head {
            None if !is_new => return Err(damaged("the header is missing".to_string())),
            Some(Head { count, .. }) if count != found.count => {
                return Err(damaged(format!("{} of {count} objects found", found.count)));
            }
            Some(Head {
                marks: Some(marks), ..
            }) if marks != found.marks => {
                return Err(damaged(
                    "some objects are older than their last change".to_string(),
                ));
            }
            Some(Head { batch, .. }) => batch,
            None => Some(0),
        };
        let marker = CommitMarker::open(dir, last)?;
        // sled writes its settings without a sync.
        let path = dir.join("conf");
        let synced = File::open(&path).and_then(|conf| conf.sync_all());
        synced.map_err(|source| io(&path, source))?;
        let path = dir.join("db");
        let data = File::open(&path).map_err(|source| io(&path, source))?;
        let blobs = Blobs::open(dir, &settled).map_err(|source| io(dir, source))?;
        let disk = Self {
            db,
            data,
            blobs,
            count: found.count,
            marks: found.marks,
            marker,
            keyring,
            _lock: lock,
        };
        Ok((disk, loaded))
    }

    /// Marks a new store as complete, after its first batch.
    pub(crate) fn seal(&self, dir: &Path) -> Result<(), OpenError> {
        directory::seal(dir)
    }

    /// The bytes of an object as stored, encrypted if its collection is.
    pub(crate) fn payload(&self, spec: &CollectionSpec, path: &str, entry: &Entry) -> Result<Bytes, String> {
        sealed(self.keyring.as_deref(), spec, path, entry)
    }

    /// Opens an existing store without loading its objects. Returns the last revision that it may have given out.
    pub(crate) fn limit_of(dir: &Path) -> Result<(File, u64), OpenError> {
        let lock = directory::lock(dir)?;
        let damaged = || OpenError::Damaged {
            path: dir.to_path_buf(),
            why: "the header is unreadable".to_string(),
        };
        directory::settle(dir)?;
        let read = catch_unwind(AssertUnwindSafe(|| open_sled(dir)?.get(KEY_LIMIT)));
        let limit = read.map_err(|_| damaged())?.map_err(|_| damaged())?;
        let limit = limit.as_deref().and_then(<[u8]>::first_chunk);
        let limit = limit
            .map(|bytes| u64::from_be_bytes(*bytes))
            .ok_or_else(damaged)?;
        Ok((lock, limit))
    }

    /// Whether a batch of this size fits, with the required reserve.
    pub(crate) fn check_space(&self, bytes: usize) -> Result<(), String> {
        // Replaced data stays on the disk for a while.
        check_space(&self.data, FREE_MIN + 2 * bytes as u64)
    }

    /// Writes a batch completely. It is on the disk when this returns.
    pub(crate) fn write(&mut self, mut batch: Batch) -> Result<(), String> {
        let count = self.count + batch.added - batch.removed;
        let marks = self.marks.wrapping_add(batch.marks);
        let head = [count, self.marker.next(), marks].map(u64::to_be_bytes).concat();
        batch.sled.insert(KEY_COUNT, head);
        let written = catch_unwind(AssertUnwindSafe(|| {
            self.db.apply_batch(batch.sled)?;
            // Large items must be on the disk before the log refers to them.
            self.blobs.sync()?;
            self.db.flush()?;
            Ok::<_, sled::Error>(())
        }));
        match written {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err("sled failed".to_string()),
        }
        self.data.sync_data().map_err(|e| e.to_string())?;
        self.count = count;
        self.marks = marks;
        self.marker.advance()
    }
}

/// The free space that must remain. sled must not see a full disk: a failed flush may never return, and sometimes leaves a
/// log that cannot be opened (`tests/full_disk.rs` showed both).
pub const FREE_MIN: u64 = 16 << 20;
/// The free space required to open a store, which also writes.
const FREE_TO_OPEN: u64 = FREE_MIN / 4;

fn check_space(file: &File, required: u64) -> Result<(), String> {
    let stat = fstatvfs(file).map_err(|e| e.to_string())?;
    let free = stat.blocks_available() * stat.fragment_size();
    if free < required {
        let (free, required) = (free >> 20, required >> 20);
        return Err(format!(
            "no space left on the disk: {free} MB free, {required} MB required"
        ));
    }
    Ok(())
}

/// The bytes of an object as stored, encrypted if its collection is.
pub(crate) fn sealed(
    keyring: Option<&Keyring>,
    spec: &CollectionSpec,
    path: &str,
    entry: &Entry,
) -> Result<Bytes, String> {
    match keyring {
        Some(keyring) if spec.encrypted => {
            let place = place(&spec.name, path, entry.revision);
            keyring.seal(&place, &entry.value).map(Bytes::from)
        }
        _ => Ok(entry.value.clone()),
    }
}

fn open_sled(dir: &Path) -> sled::Result<sled::Db> {
    sled::Config::new()
        .path(dir)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None)
        .open()
}

/// What the last batch records about the whole store.
#[derive(Debug, Clone, Copy)]
struct Head {
    /// The number of objects.
    count: u64,
    /// The number of the batch. Early releases did not write it.
    batch: Option<u64>,
    /// The sum of the [`mark`]s of all objects. Releases up to 0.1.0 did not write it.
    marks: Option<u64>,
}

/// The content of a store, to compare with its [`Head`].
#[derive(Debug, Clone, Copy, Default)]
struct ContentCounts {
    count: u64,
    marks: u64,
}

type Counted = (LoadedState, ContentCounts, Option<Head>);

/// A hash of an object and its revision (FNV-1a, mixed so that sums differ).
fn mark(key: &[u8], revision: u64) -> u64 {
    let revision = revision.to_be_bytes();
    let hash = key
        .iter()
        .chain(&revision)
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn load(db: &sled::Db, specs: &[CollectionSpec], keyring: Option<&Keyring>) -> Result<Counted, LoadError> {
    let mut loaded = LoadedState {
        entries: specs.iter().map(|_| BTreeMap::new()).collect(),
        stale: Vec::new(),
        last: vec![0; specs.len()],
        limit: 0,
    };
    let index = |name: &[u8]| specs.iter().position(|s| s.name.as_bytes() == name);
    let number = |value: &[u8]| value.first_chunk().map(|b| u64::from_be_bytes(*b));
    let torn = |key: &[u8]| LoadError::Damaged(format!("value of {}", String::from_utf8_lossy(key)));
    let (mut found, mut head) = (ContentCounts::default(), None);
    for item in db.iter() {
        let (key, value): (sled::IVec, sled::IVec) = item?;
        let revision = number(&value).ok_or_else(|| torn(&key))?;
        match key.split_first() {
            Some((b'o', place)) => {
                found.count += 1;
                found.marks = found.marks.wrapping_add(mark(&key, revision));
                let cut = place.iter().position(|b| *b == 0).ok_or_else(|| torn(&key))?;
                let path = std::str::from_utf8(&place[cut + 1..]).map_err(|_| torn(&key))?;
                let Some(index) = index(&place[..cut]) else {
                    continue;
                };
                let (path, stored): (Arc<str>, &[u8]) = (path.into(), &value[8..]);
                if specs[index].encrypted && keyring.is_some_and(|k| !k.is_current(stored)) {
                    loaded.stale.push((index, path.clone()));
                }
                let value = if keyring::is_sealed(stored) {
                    let what = || format!("{} {path}", specs[index].name);
                    unseal(keyring, &bound_to(&key, revision), stored, what)?
                } else {
                    Bytes::copy_from_slice(stored)
                };
                loaded.entries[index].insert(path, Entry { revision, value });
            }
            Some((b'r', name)) => {
                if let Some(index) = index(name) {
                    loaded.last[index] = revision;
                }
            }
            _ if key == KEY_LIMIT => loaded.limit = revision,
            _ if key == KEY_COUNT => {
                let rest = &value[8..];
                head = Some(Head {
                    count: revision,
                    batch: number(rest),
                    marks: rest.get(8..).and_then(number),
                });
            }
            _ => return Err(torn(&key)),
        }
    }
    Ok((loaded, found, head))
}

fn unseal(
    keyring: Option<&Keyring>,
    place: &[u8],
    stored: &[u8],
    what: impl Fn() -> String,
) -> Result<Bytes, LoadError> {
    let Some(keyring) = keyring else {
        return Err(LoadError::Key("any".to_string(), what()));
    };
    match keyring.unseal(place, stored) {
        Ok(plain) => Ok(plain.into()),
        Err(DecryptError::Unknown(id)) => Err(LoadError::Key(id, what())),
        Err(DecryptError::Broken) => Err(LoadError::Damaged(format!("{} cannot be decrypted", what()))),
    }
}

/// The associated data of an object's encrypted value.
pub(crate) fn place(collection: &str, path: &str, revision: u64) -> Vec<u8> {
    bound_to(&object_key(collection, path), revision)
}

/// The associated data of a value: its key, and the revision at which it was written.
fn bound_to(key: &[u8], revision: u64) -> Vec<u8> {
    [key, &revision.to_be_bytes()].concat()
}

fn object_key(collection: &str, path: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 + collection.len() + path.len());
    key.push(b'o');
    key.extend_from_slice(collection.as_bytes());
    key.push(0);
    key.extend_from_slice(path.as_bytes());
    key
}

#[cfg(test)]
mod tests;
