//! A revisioned key-value store for API objects, with compare-and-swap writes, consistent lists and watches.
//!
//! # Layout
//! All objects are on disk in sled, for persistence, and in memory as bytes, for reads. Reads never touch the
//! disk.
//!
//! | sled key | value |
//! |---|---|
//! | `o` COLLECTION `\0` NAMESPACE `/` NAME | revision (8 bytes, big endian), then the object's bytes |
//! | `r` COLLECTION | revision of the collection's last durable change |
//! | `m` `limit` | a revision that no write has reached yet |
//! | `m` `count` | the number of objects, the number of the batch that wrote this, and a checksum of all revisions |
//!
//! # Update protocol
//! One thread writes. It takes all queued writes, checks each against memory and the earlier ones of the same
//! round, gives each the next revision, puts them into one sled batch (all or nothing), and flushes once.
//! Only then does it update memory, wake watchers and respond. So a response means *on disk*, readers never
//! see anything that a crash could undo, and sixteen writers share one flush. sled's own flush only waits for
//! the data pages (`sync_file_range`). The store adds `fdatasync` on sled's file, which also makes the disk
//! flush its cache. Large items are files outside the log, which sled does not sync at all. The store syncs
//! them before the log refers to them (`blobs`).
//!
//! Objects of *encrypted* collections are encrypted on the disk, but not in memory (`keyring`).
//!
//! Collections of heartbeats (Leases) are *volatile*: they have the same checks and revisions, but only
//! values that request it are written to the disk ([`Template::durable`]).
//!
//! # Revisions
//! There is one counter for all objects, as in etcd. Volatile writes take revisions without writing them to
//! the disk, so revisions are reserved in blocks: `limit` is on disk before any revision up to it is
//! assigned, and a restart continues from there. So revisions never decrease, and skip up to a block at each
//! start.
//!
//! # Watches and compaction
//! Each collection keeps its recent changes, within the limits in `history`. Older changes are compacted. A watch
//! is not a queue but a position in that history, so a slow reader costs nothing until it falls behind the
//! history, and then gets [`Compacted`]. The history is not on disk. After a restart it is empty, but the
//! revision of each collection's last change is known: clients that have seen it continue without a relist,
//! and others get `Compacted`.
//!
//! # Crash recovery
//! sled finds the end of its log by checksums and drops a torn batch, which was never acknowledged. It does
//! the same if the disk has lost more than that. So the store compares the loaded objects with `count`, and
//! the number of the batch with that of the last acknowledged one (`commit_marker`): it reports lost data,
//! and never serves it. If the disk fails at run time, durable writes are refused from then on, while reads
//! and volatile writes still work. The next start reads the files from the disk, not from the kernel's cache,
//! which still has the data that could not be written.
//!
//! sled's recovery deletes whatever follows damage. So the store reads sled's files itself (`log`), and lets
//! sled open them only after they have passed these checks (`verified`). A damaged store stays unchanged, and
//! [`salvage()`] reads what remains of it.
//!
//! # Disk use
//! When the files are three times as large as the objects, a thread writes a new log from memory
//! (`compaction`).
//!
//! # Memory use
//! sled's cache shares the values that were written since it was opened (`shared_record`). It has its own copy
//! of encrypted values, and of the pages that it has read back in order to change them: at most one more copy
//! of the objects. A compaction frees these, so one also runs when a burst of writes is over.
//!
//! # What will not scale
//! All objects are in memory, and one thread writes. 100,000 objects of 1 KiB take about 150 MB.
//!
//! # Two backends
//! All readable data is in memory and handled by the same code (`state`, `history`, `watch`). Either sled's
//! writer thread or etcd's watch ([`etcd`]) fills it. Readers see only one difference: [`Store::sync`] waits
//! until memory has all writes that other servers have acknowledged. `tests/contract.rs` runs the same cases
//! against both.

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
mod keyring;
mod layout;
mod log;
mod memory;
pub mod passphrase;
mod restore;
mod salvage;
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
pub use etcd::{Endpoint, EndpointError, EtcdConfig, Resolve, SharedValues, restore_etcd};
pub use history::{Compacted, Event};
pub use io_threads::stop_io_threads;
pub use key::{Collection, CollectionSpec, Key};
pub use keyring::{Keyring, KeyringError};
pub use restore::{restore, unused_backup_path};
pub use salvage::{Finding, Problem, Salvaged, salvage};
pub use snapshot::{Contents, Restored, check, is_snapshot, snapshot_stopped};
pub use state::{ListError, Range, Snapshot};
pub use store::Store;
pub use value::{Change, Entry, Template};
pub use watch::{Pending, WatchError, Watcher};
pub use write::{Committed, Write};
