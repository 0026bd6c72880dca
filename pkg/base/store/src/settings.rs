//! The file in which sled records its settings.

use std::path::Path;
use std::{fs, io};

use crate::log::if_found;

pub(crate) const SETTINGS_FILE: &str = "conf";

const TEXT: &[u8] = b"segment_size: 524288\nuse_compression: false\nversion: 0.34\n";
const CHECKSUM_BYTES: usize = 4;
/// sled treats a file of up to this size as missing.
const IGNORED_BYTES_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settings {
    /// sled accepts the file, or writes it again.
    Usable,
    /// sled was interrupted between its writes of the text and the checksum, and would refuse the file.
    Incomplete,
    Damaged,
}

impl Settings {
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let content = if_found(fs::read(dir.join(SETTINGS_FILE)))?.unwrap_or_default();
        if content.len() <= IGNORED_BYTES_MAX {
            return Ok(Self::Usable);
        }

        Ok(match content.strip_prefix(TEXT).map(<[u8]>::len) {
            Some(CHECKSUM_BYTES) => Self::Usable,
            Some(0) => Self::Incomplete,
            _ => Self::Damaged,
        })
    }
}

/// Deletes an incomplete file, so that sled writes it again.
pub(crate) fn remove_incomplete(dir: &Path) -> io::Result<()> {
    if Settings::read(dir)? == Settings::Incomplete {
        fs::remove_file(dir.join(SETTINGS_FILE))?;
    }
    Ok(())
}
