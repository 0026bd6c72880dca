//! The number of the last acknowledged batch, in a file next to the log. A log that ends before it has lost
//! data.
//!
//! It is written after its batch is on the disk, and not synced: it survives a killed process, and a power
//! failure may leave an older number, but never a later one. So it costs no sync, and is never ahead of an
//! undamaged log.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::directory::io;
use crate::error::OpenError;
use crate::log::if_found;

const NAME: &str = "TIP";

#[derive(Debug)]
pub(crate) struct CommitMarker {
    file: File,
    last: u64,
}

/// The number of the last acknowledged batch. `None` if the file is missing or invalid, which says nothing
/// about the log.
pub(crate) fn acknowledged(dir: &Path) -> Result<Option<u64>, OpenError> {
    let path = dir.join(NAME);
    let bytes = if_found(fs::read(&path)).map_err(|source| io(&path, source))?;
    let bytes = bytes.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).trim().parse().ok())
}

/// Compares a log that ends with batch `last` with the file, and returns the number to continue from. Logs of
/// releases without numbers are not checked. Returns [`OpenError::Cut`] if the log ends too early.
pub(crate) fn verify(dir: &Path, last: Option<u64>) -> Result<u64, OpenError> {
    let acknowledged = acknowledged(dir)?.unwrap_or(0);
    let last = last.unwrap_or(acknowledged);
    if last < acknowledged {
        return Err(OpenError::Cut {
            path: dir.to_path_buf(),
            missing: acknowledged - last,
            tip: dir.join(NAME),
        });
    }

    Ok(last)
}

impl CommitMarker {
    /// Writes the file for a log that ends with batch `last`.
    pub(crate) fn create(dir: &Path, last: u64) -> Result<Self, OpenError> {
        let path = dir.join(NAME);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(|source| io(&path, source))?;

        let marker = Self { file, last };
        marker
            .write()
            .and_then(|()| marker.file.sync_all())
            .map_err(|source| io(&path, source))?;
        Ok(marker)
    }

    /// The number of the next batch.
    pub(crate) fn next(&self) -> u64 {
        self.last + 1
    }

    /// Records that the next batch is on the disk.
    pub(crate) fn advance(&mut self) -> std::io::Result<()> {
        self.last += 1;
        self.write()
            .map_err(|error| std::io::Error::new(error.kind(), format!("{NAME}: {error}")))
    }

    /// Writes the number with a fixed length, so that it always overwrites the previous one completely.
    fn write(&self) -> std::io::Result<()> {
        self.file
            .write_all_at(format!("{:020}\n", self.last).as_bytes(), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, last: Option<u64>) -> Result<CommitMarker, OpenError> {
        CommitMarker::create(dir, verify(dir, last)?)
    }

    #[test]
    fn a_log_that_ends_too_early_is_refused() {
        let dir = tempfile::tempdir().unwrap();

        let mut marker = open(dir.path(), Some(3)).unwrap();
        marker.advance().unwrap();
        assert_eq!(open(dir.path(), Some(4)).unwrap().next(), 5);
        assert!(matches!(
            open(dir.path(), Some(2)),
            Err(OpenError::Cut { missing: 2, .. })
        ));

        // A log without numbers.
        assert_eq!(open(dir.path(), None).unwrap().next(), 5);

        // A power failure has lost the last number.
        assert_eq!(open(dir.path(), Some(9)).unwrap().next(), 10);
    }
}
