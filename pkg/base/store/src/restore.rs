//! Restores a snapshot to a directory.
//!
//! The new store is created separately and then replaces the previous one, which is renamed but not changed.
//! Its revisions continue far above those of the snapshot and of the previous store, so that no client sees a
//! revision again. Its history is empty, so that every client lists again.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};

use crate::directory::{self, Access, Format};
use crate::disk::Disk;
use crate::key::CollectionSpec;
use crate::layout::{self, KEY_HEAD, KEY_LIMIT, Totals};
use crate::log::builder::Builder;
use crate::log::{Record, Records};
use crate::salvage;
use crate::snapshot::{self, Contents, Object, RESTORE_REVISION_GAP, Restored};

/// Creates a store in `dir` from a snapshot. An existing store is refused, or renamed with `force`.
///
/// On an error, the existing store stays unchanged.
pub fn restore(
    snapshot: &Path,
    dir: &Path,
    specs: &[CollectionSpec],
    force: bool,
) -> anyhow::Result<Restored> {
    let (revision, objects) = snapshot::read(snapshot)?;
    let exists = svcnet_files::if_found(fs::read_dir(dir))
        .with_context(|| format!("cannot list {}", dir.display()))?
        .is_some_and(|mut listing| listing.next().is_some());
    if exists && !force {
        bail!(
            "{} already contains a store: --force renames it and restores the snapshot",
            dir.display()
        );
    }

    let _lock = if exists {
        directory::lock(dir, Access::Write)?
    } else {
        None
    };
    let previous = if exists { salvage::last_revision(dir) } else { None };
    let first = (revision + RESTORE_REVISION_GAP).max(previous.unwrap_or(0));

    let draft = dir.with_extension("restoring");
    remove_draft(&draft);
    let restored = write_store(&draft, specs, first, objects).and_then(|contents| {
        Ok(Restored {
            contents,
            revision: first,
            aside: replace(dir, &draft, exists)?,
        })
    });
    remove_draft(&draft);
    restored.with_context(|| format!("cannot write the store {}", dir.display()))
}

#[expect(clippy::disallowed_methods, reason = "a draft has only a copy of a snapshot")]
fn remove_draft(draft: &Path) {
    _ = fs::remove_dir_all(draft);
}

/// Renames `draft` to `dir`. Returns the new path of an existing store.
fn replace(dir: &Path, draft: &Path, exists: bool) -> std::io::Result<Option<PathBuf>> {
    if !exists {
        // An empty directory is allowed.
        _ = fs::remove_dir(dir);
        return svcnet_files::rename(draft, dir).map(|()| None);
    }

    let backup = unused_backup_path(dir);
    fs::rename(dir, &backup)?;
    if let Err(error) = svcnet_files::rename(draft, dir) {
        // Roll back to the previous store.
        _ = fs::rename(&backup, dir);
        return Err(error);
    }

    Ok(Some(backup))
}

/// `PATH.before-SECONDS`, with the current time or the next number that is not in use.
pub fn unused_backup_path(path: &Path) -> PathBuf {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let mut seconds = now.map_or(0, |since| since.as_secs());
    loop {
        let backup = path.with_extension(format!("before-{seconds}"));
        if backup.symlink_metadata().is_err() {
            return backup;
        }
        seconds += 1;
    }
}

fn write_store(
    dir: &Path,
    specs: &[CollectionSpec],
    first: u64,
    objects: Vec<Object>,
) -> anyhow::Result<Contents> {
    let mut contents = Contents {
        revision: first,
        ..Contents::default()
    };
    let mut records = Records::new();
    for object in objects {
        contents.add(&object.collection, object.value.len());
        let record = Record {
            number: object.revision,
            payload: object.value,
        };
        records.insert(layout::object_key(&object.collection, &object.path), record);
    }

    // No earlier watch can resume, because the objects have been replaced.
    let collections = contents.collections.iter().map(|(name, ..)| name);
    for name in collections.chain(specs.iter().map(|spec| &spec.name)) {
        records.insert(layout::last_change_key(name), Record::number(first));
    }
    records.insert(KEY_LIMIT.to_vec(), Record::number(first));
    records.insert(KEY_HEAD.to_vec(), Totals::of(&records).head(1));

    directory::create(dir)?;
    let mut builder = Builder::create(dir, 0)?;
    let changes = records.into_iter().map(|(key, record)| (key, Some(record)));
    builder.apply(changes.collect(), &AtomicBool::new(false))?;
    builder.finish(0)?;
    directory::write_format(dir, Format::Complete)?;

    // Reads the new store back before it replaces anything.
    Disk::open(dir, &[], None)?;
    Ok(contents)
}
