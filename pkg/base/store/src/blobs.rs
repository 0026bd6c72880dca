//! Large items, which sled stores outside its log and does not sync.
//!
//! An item of more than a quarter of a segment (128 KiB) is a file `blobs/LSN`, and the log has only its
//! number. This is a large object, or a page of the tree with several objects of a few KiB. sled 0.34 writes
//! such a file before it reserves the entry in its log, and leaves it to the kernel to write it to the disk
//! (`pagecache/blob_io.rs`). Recovery ends at an entry whose file is truncated, and silently skips an entry
//! whose file is missing.
//!
//! So the store syncs these files between the two halves of a write: after the batch is in sled's buffers,
//! and before the buffers are flushed. sled writes the last entry of a batch to the log only with a flush,
//! and recovery drops a batch without its last entry:
//!
//! | power failure | recovery |
//! |---|---|
//! | before the flush | drops the batch, deletes its files (`gc_blobs`) |
//! | during the flush | does the same, or finds the complete batch: its files are on the disk |
//! | after `fdatasync` of the log, before the acknowledgement | finds the unacknowledged batch |
//!
//! sled deletes the file of a replaced item when two later segments of the log are on the disk, so after the
//! batch that replaced it was acknowledged. Deletions need no sync: nothing refers to a file that reappears.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::log::{BLOB_DIR, if_found};

/// The files of large items.
#[derive(Debug)]
pub(crate) struct Blobs {
    path: PathBuf,
    directory: File,
    /// The size of each file that is on the disk, by its number.
    synced: BTreeMap<i64, u64>,
}

impl Blobs {
    /// The existing files must be on the disk already.
    pub(crate) fn open(store: &Path) -> io::Result<Self> {
        let path = store.join(BLOB_DIR);
        fs::create_dir_all(&path)?;
        let mut synced = BTreeMap::new();
        for (number, file) in files(store)? {
            if let Some(metadata) = if_found(fs::metadata(file))? {
                synced.insert(number, metadata.len());
            }
        }

        Ok(Self {
            directory: File::open(&path)?,
            path,
            synced,
        })
    }

    /// The total size of the files, as of the last sync.
    pub(crate) fn bytes(&self) -> u64 {
        self.synced.values().sum()
    }

    /// The highest number among the files that are on the disk.
    #[cfg(test)]
    pub(crate) fn synced(&self) -> Option<i64> {
        self.synced.keys().next_back().copied()
    }

    /// Syncs the files that were created since the last call. Without any, this only lists a directory.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        let present = numbers(&self.path)?;
        // sled reuses the numbers of the files that its recovery has deleted.
        self.synced.retain(|number, _| present.contains(number));

        let known = self.synced.len();
        for number in present {
            // A file may have been replaced and deleted meanwhile.
            if !self.synced.contains_key(&number)
                && let Some(file) = if_found(File::open(self.path.join(number.to_string())))?
            {
                file.sync_data()?;
                self.synced.insert(number, file.metadata()?.len());
            }
        }

        if self.synced.len() > known {
            self.directory.sync_all()?;
        }
        Ok(())
    }
}

/// The numbers and paths of the files in a closed store.
pub(crate) fn files(store: &Path) -> io::Result<Vec<(i64, PathBuf)>> {
    let path = store.join(BLOB_DIR);
    match numbers(&path) {
        Ok(numbers) => Ok(numbers
            .into_iter()
            .map(|n| (n, path.join(n.to_string())))
            .collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn numbers(path: &Path) -> io::Result<BTreeSet<i64>> {
    let mut numbers = BTreeSet::new();
    for entry in fs::read_dir(path)? {
        // sled creates no other names.
        if let Some(Ok(number)) = entry?.file_name().to_str().map(str::parse) {
            numbers.insert(number);
        }
    }
    Ok(numbers)
}
