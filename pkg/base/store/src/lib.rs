//! A revisioned key-value store for API objects, with compare-and-swap writes, consistent lists and watches.
//!
//! # Layout
//! Every object is persisted in sled and also held in memory as bytes. Reads are served from memory and never
//! access the disk.
//!
//! | sled key | value |
//! |---|---|
//! | `o` COLLECTION `\0` NAMESPACE `/` NAME | revision (8 bytes, big endian), then the object's bytes |
//! | `r` COLLECTION | revision of the collection's last durable change |
//! | `m` `limit` | a revision that no write has reached yet |
//! | `m` `count` | the number of objects, the number of the last batch, and a checksum of all revisions |
//!
//! # Update protocol
//! A single writer thread commits writes in groups. It drains the queue, validates each write against the
//! in-memory state and the earlier writes of the group, assigns each the next revision, applies them as one
//! atomic sled batch, and flushes once. Only after the flush does it update memory, notify watchers and
//! respond. As a result, an acknowledged write is durable, readers never observe state that a crash could
//! roll back, and sixteen concurrent writers share one flush.
//!
//! sled's flush waits only for the data pages (`sync_file_range`). The store also calls `fdatasync` on sled's
//! file, which makes the disk flush its cache. sled keeps large items in files outside the log and never
//! syncs them, so the store syncs these files before the log references them (`blobs`).
//!
//! Objects in *encrypted* collections are encrypted at rest, but not in memory (`keyring`).
//!
//! Heartbeat collections (Leases) are *volatile*: their writes are validated and assigned revisions like any
//! other, but a value is persisted only if it requests durability ([`Template::durable`]).
//!
//! # Revisions
//! As in etcd, all objects share one revision counter. Volatile writes consume revisions without persisting
//! them, so revisions are reserved in blocks: `limit` is persisted before any revision up to it is assigned,
//! and the counter resumes from `limit` after a restart. Revisions therefore never decrease, but may skip up
//! to one block at each start.
//!
//! # Watches and compaction
//! Each collection retains its recent changes, within the limits defined in `history`; older changes are
//! compacted. A watch is a cursor into that history rather than a queue, so a slow watcher consumes no extra
//! resources. A watcher that falls behind the retained history receives [`Compacted`].
//!
//! The history is not persisted and is empty after a restart, but the revision of each collection's last
//! change is known. Clients that have observed that revision resume without a relist; all others receive
//! `Compacted`.
//!
//! # Crash recovery
//! sled uses checksums to find the end of its log and discards a torn batch, which was never acknowledged.
//! However, it truncates the log in the same way if the disk has lost acknowledged data. To detect this, the
//! store compares the loaded objects with `count`, and the batch number with that of the last acknowledged
//! batch (`commit_marker`). On a mismatch, it reports the data loss and does not serve the incomplete data.
//!
//! After a disk failure at run time, the store rejects all further durable writes; reads and volatile writes
//! continue to work. The next start reads the files from the disk, bypassing the kernel's page cache, which
//! still contains the data that could not be written.
//!
//! sled's recovery deletes everything after a corrupt region. To prevent this, the store parses sled's files
//! itself (`log`) and lets sled open them only after they have passed the checks above (`verified`). A
//! corrupt store is left unmodified, and [`salvage()`] reads its remaining data.
//!
//! # Disk use
//! When the files reach three times the size of the objects, a background thread writes a new log from the
//! in-memory state (`compaction`).
//!
//! # Memory use
//! Values written since sled was opened are shared between the store and sled's cache (`shared_record`). The
//! cache holds separate copies of encrypted values and of pages that sled has read back in order to modify
//! them, which amounts to at most one additional copy of the objects. Compaction frees these copies, so it
//! also runs after a burst of writes.
//!
//! # What will not scale
//! All objects are held in memory, and there is a single writer thread. 100,000 objects of 1 KiB use about
//! 150 MB.
//!
//! # Two backends
//! Both backends serve all reads from memory through the same code (`state`, `history`, `watch`). The
//! in-memory state is populated either by sled's writer thread or by a watch on etcd ([`etcd`]). Only one
//! difference is visible to readers: [`Store::sync`] waits until the in-memory state includes all writes that
//! other servers have acknowledged. `tests/contract.rs` runs the same test cases against both backends.

pub mod aead;
mod blobs;
mod commit_marker;
mod compaction;
mod compat;
mod directory;
mod disk;
mod error;
mod etcd;
mod history;
mod io_threads;
mod key;
mod key_file;
mod keyring;
mod layout;
mod log;
mod memory;
pub mod passphrase;
mod pinned_dir;
mod restore;
mod salvage;
mod settings;
mod shared_record;
mod snapshot;
mod state;
mod store;
mod value;
mod verified;
mod watch;
mod write;
mod writer;

pub use compat::*;
pub use disk::FREE_MIN;
pub use error::{CommitError, EtcdTlsError, OpenError, SyncError};
pub use etcd::{
    AlarmKind, Endpoint, EndpointError, EtcdAdmin, EtcdAlarm, EtcdConfig, EtcdMember, KeySource, LockError,
    MANAGED_ETCD_HOST, MaintenanceLock, MemberStatus, Resolve, SharedValues, restore_etcd, salvage_etcd,
};
pub use history::{Compacted, Event};
pub use io_threads::stop_io_threads;
pub use key::{Collection, CollectionSpec, Key};
pub use key_file::{KeyFile, KeyringError};
pub use keyring::Keyring;
pub use restore::{restore, unused_backup_path};
pub use salvage::{Finding, Problem, Salvaged, salvage};
pub use snapshot::{
    Contents, Restored, check, check_snapshot, find_in_snapshot, is_snapshot, read_snapshot, snapshot_stopped,
};
pub use state::{ListError, Range, Snapshot};
pub use store::Store;
pub use value::{Change, Entry, Template};
pub use watch::{Pending, WatchError, Watcher};
pub use write::{Committed, Write};
