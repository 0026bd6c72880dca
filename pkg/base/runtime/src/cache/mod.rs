//! The files from which roles restore the cluster's last known state while the API server is down.
//!
//! A file has the last state that its role acted on, or cannot be read. Without it, the role waits for the
//! server and leaves the kernel's state alone.
//!
//! - **Write ahead.** A change is stored before the role applies it, so a killed process leaves no file that
//!   is older than the kernel's state.
//! - **A failed write discards the file**, and is retried. A file that cannot be removed gets a marker in the
//!   run directory. Markers do not survive a reboot, after which a read-only cache is not used at all.
//! - **Files that no role uses are discarded** once the server responds: they would miss all changes until
//!   their feature is enabled again. Secrets stay until their role knows which ones it needs.
//! - **Journals that an earlier release has left behind after a rollback are discarded.**
//! - **The cache records its owner**, and is discarded when the node joins another cluster.
//! - **Each directory has one writer.** A role that runs alone has subdirectories of its own.
//!
//! One case cannot be detected: a file system that turns read-only, and is writable again only after a
//! reboot. It holds exactly what a power failure at that moment would have left.

mod file;
mod layout;
mod problems;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use svcnet_files::PRIVATE;
use svcnet_sync::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

pub use self::file::CacheFile;
pub(crate) use self::file::RETRY_INTERVAL;
pub use self::layout::{Layout, Owner, SecretKind, state_directory};
use self::problems::Problems;
use self::rollback::{Writer, has_earlier_journal};
use crate::Health;

/// The cache of one process. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Cache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    layout: Layout,
    state: Mutex<State>,
    /// The owner, until it is recorded on disk. It has its own lock, which is held during that write.
    unrecorded_owner: Mutex<Option<Owner>>,
    problems: Problems,
}

#[derive(Debug, Default)]
struct State {
    /// The number of handles of each file.
    in_use: BTreeMap<PathBuf, usize>,
    /// Files that were discarded, but could not be removed yet.
    outdated: BTreeSet<PathBuf>,
    /// Whether the files that no role uses have yet to be discarded.
    needs_sweep: bool,
    is_swept: bool,
    /// The kinds whose roles do not know yet which files they need.
    kept_secrets: Vec<SecretKind>,
    /// Whether the whole cache was discarded at the start.
    was_rejected: bool,
    is_exhaustive: bool,
}

impl Cache {
    /// Opens the cache of a process, and discards untrustworthy files. Problems are reported in `health`.
    pub fn open(layout: Layout, owner: Owner, health: &Health) -> Self {
        let has_kept_markers = layout.markers().is_some_and(is_writable);
        layout.create_directories();

        let recorded = Owner::read(&layout);
        let problems = Problems::new(Some(health.clone()), owner.node());
        let cache = Self::from_parts(layout, problems);
        let layout = &cache.0.layout;

        let rejection = match &recorded {
            Some(recorded) if *recorded != owner => {
                Some("it is damaged, or belongs to another cluster or node")
            }
            // The first sweep after the upgrade removed the legacy files, so these were written later.
            Some(_) if layout.legacy().is_some_and(has_earlier_journal) => {
                Some("an earlier release has run since it was written")
            }
            _ if !has_kept_markers && is_read_only(layout.objects()) => {
                Some("its file system is read-only, so it may have missed changes")
            }
            _ => None,
        };
        if let Some(reason) = rejection {
            let path = layout.objects().display();
            tracing::warn!(%path, reason, "discarding the cached state of the cluster");
        }

        let files = layout.files();
        let was_rolled_back = recorded.is_some() && has_earlier_journal(layout);
        *cache.0.state.lock() = State {
            needs_sweep: true,
            was_rejected: rejection.is_some(),
            is_exhaustive: !was_rolled_back && (recorded.is_some() || files.is_empty()),
            ..State::default()
        };

        for path in files {
            cache.discard_if_outdated(&path);
            if was_rolled_back && Writer::of(&path) == Some(Writer::Current) {
                cache.discard(&path);
            }
        }

        if recorded.as_ref() != Some(&owner) {
            *cache.unrecorded_owner() = Some(owner);
        }
        cache
    }

    /// Creates a cache in directories that it may share with anything else. It has no owner, and leaves
    /// unknown files alone.
    pub fn unmanaged(objects: PathBuf, secrets: PathBuf) -> Self {
        Self::from_parts(Layout::unmanaged(objects, secrets), Problems::new(None, ""))
    }

    fn from_parts(layout: Layout, problems: Problems) -> Self {
        Self(Arc::new(Shared {
            layout,
            state: Mutex::default(),
            unrecorded_owner: Mutex::default(),
            problems,
        }))
    }

    /// A file that survives a reboot. Request it before the watches start, or it may count as unused.
    pub fn file(&self, name: &str) -> CacheFile {
        CacheFile::new(self.clone(), self.0.layout.object_file(name))
    }

    /// The file of an object that may be confidential.
    pub fn secret_file(&self, kind: SecretKind, namespace: &str, name: &str) -> CacheFile {
        CacheFile::new(self.clone(), self.0.layout.secret_file(kind, namespace, name))
    }

    /// Keeps the unused files of a kind until [`Self::sweep_secrets`]. Call it before the watches start.
    pub fn keep_secrets(&self, kind: SecretKind) {
        self.0.state.lock().kept_secrets.push(kind);
    }

    /// Undoes [`Self::keep_secrets`] once the role has the handles that it needs. The other files of the kind
    /// are discarded once the server has responded. Further calls do nothing.
    pub fn sweep_secrets(&self, kind: SecretKind) {
        let mut state = self.0.state.lock();
        let is_due = state.is_swept && state.kept_secrets.contains(&kind);
        state.kept_secrets.retain(|kept| *kept != kind);
        drop(state);

        if is_due {
            block_in_place(|| self.discard_unused(|path| kind.is_kind_of(path)));
        }
    }

    /// A file in another directory, which stays when no role uses it. Call this once for each path.
    pub fn file_at(&self, path: PathBuf) -> CacheFile {
        self.discard_if_outdated(&path);
        CacheFile::new(self.clone(), path)
    }

    /// Whether a missing file means that the state is unknown, so that its role must wait for the server.
    /// Earlier releases cached less: after an upgrade, roles start without the files that are new.
    pub fn is_exhaustive(&self) -> bool {
        self.0.state.lock().is_exhaustive
    }

    pub(crate) fn needs_sweep(&self) -> bool {
        self.0.state.lock().needs_sweep
    }

    /// Discards the files that no role uses, once. Call it when the server has responded. Blocks.
    pub(crate) fn sweep(&self) {
        let mut state = self.0.state.lock();
        if !state.needs_sweep {
            return;
        }

        state.needs_sweep = false;
        state.is_swept = true;
        drop(state);

        self.discard_unused(|_| true);
        self.remove_legacy_files();
    }

    /// Removes the files of the legacy layout. They are no longer updated, so a role that is added later, or
    /// a rollback, would start from stale state.
    fn remove_legacy_files(&self) {
        let Some(legacy) = self.0.layout.legacy() else {
            return;
        };

        let files = legacy.files();
        for path in &files {
            if let Err(error) = svcnet_files::remove(path) {
                let path = path.display();
                tracing::warn!(%path, %error, "cannot remove a cache file of an earlier release");
            }
        }

        if !files.is_empty() {
            _ = sync_directory(legacy.objects());
        }
    }

    fn discard_unused(&self, is_selected: impl Fn(&Path) -> bool) {
        let mut state = self.0.state.lock();
        let temporary_files: BTreeSet<PathBuf> = state
            .in_use
            .keys()
            .map(|path| svcnet_files::temporary_path(path))
            .collect();

        let mut has_discarded = false;
        for path in self.0.layout.files() {
            let is_used = state.in_use.contains_key(&path) || temporary_files.contains(&path);
            let is_kept = state.kept_secrets.iter().any(|kind| kind.is_kind_of(&path));
            if is_selected(&path) && !is_used && !is_kept {
                self.remove_or_mark(&mut state, &path);
                has_discarded = true;
            }
        }
        drop(state);

        if has_discarded {
            _ = sync_directory(self.0.layout.objects());
        }
    }

    fn discard_if_outdated(&self, path: &Path) {
        let is_marked = self.0.layout.marker(path).is_some_and(|marker| marker.exists());
        let was_rejected = self.0.state.lock().was_rejected;
        if is_marked || was_rejected {
            self.discard(path);
        }
    }

    fn discard(&self, path: &Path) {
        if !path.exists() {
            return;
        }

        self.remove_or_mark(&mut self.0.state.lock(), path);
        // A power failure must not bring the file back.
        if let Some(directory) = path.parent() {
            _ = sync_directory(directory);
        }
    }

    fn remove_or_mark(&self, state: &mut State, path: &Path) {
        let marker = self.0.layout.marker(path);
        if svcnet_files::remove(path).is_ok() {
            state.outdated.remove(path);
            if let Some(marker) = &marker {
                _ = svcnet_files::remove(marker);
            }
            return;
        }

        // The marker is empty, so it can be created even on a full disk.
        let is_new = state.outdated.insert(path.to_path_buf());
        if is_new
            && let Some(marker) = marker
            && let Err(error) = File::create(marker)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove or mark an outdated cache file");
        }
    }

    /// Retries the cleanup that failed earlier and records the owner, so that `path` can be written.
    fn prepare(&self, path: &Path) -> io::Result<()> {
        let outdated = self.0.state.lock().outdated.clone();
        for other in &outdated {
            let mut state = self.0.state.lock();
            // Another thread may have replaced the file meanwhile.
            if state.outdated.contains(other) {
                self.remove_or_mark(&mut state, other);
            }
        }

        if let Some(directory) = path.parent()
            && !directory.exists()
        {
            svcnet_files::private_directory(directory)?;
        }

        let mut unrecorded_owner = self.unrecorded_owner();
        let outdated = self.0.state.lock().outdated.clone();
        // Once the new owner is recorded, leftover files of the previous owner would be attributed to it.
        let is_blocked = unrecorded_owner.is_some() && !outdated.is_empty();
        if is_blocked || outdated.contains(path) {
            return Err(io::Error::other("cannot remove an outdated file"));
        }

        if let Some(owner) = &*unrecorded_owner {
            let json = owner.to_json()?;
            svcnet_files::replace(&self.0.layout.owner_file(), &json, PRIVATE)?;
            *unrecorded_owner = None;
        }

        match self.0.layout.marker(path) {
            Some(marker) if marker.exists() => svcnet_files::remove(&marker),
            _ => Ok(()),
        }
    }

    fn unrecorded_owner(&self) -> MutexGuard<'_, Option<Owner>> {
        self.0.unrecorded_owner.lock()
    }
}

/// Passes the worker's other tasks, such as the renewal of Leases, to another thread while `work` waits for
/// the disk. A runtime with one thread cannot do that.
fn block_in_place(work: impl FnOnce()) {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
        tokio::task::block_in_place(work);
    } else {
        work();
    }
}

fn is_writable(directory: &Path) -> bool {
    access(directory, AccessFlags::W_OK).is_ok()
}

fn is_read_only(directory: &Path) -> bool {
    access(directory, AccessFlags::W_OK) == Err(Errno::EROFS)
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
pub(crate) mod tests;
