//! Free disk space.

use std::path::Path;

use anyhow::{Context as _, ensure};

/// The space that must remain. The store, which may be on the same disk, rejects writes below `FREE_MIN`.
const RESERVE: u64 = 4 * svcnet_store::FREE_MIN;

/// Fails unless the file system of `directory` can take this many bytes.
pub(crate) fn require(directory: &Path, bytes: u64) -> anyhow::Result<()> {
    let disk = rustix::fs::statvfs(directory).with_context(|| format!("inspect {}", directory.display()))?;
    // Some network file systems report no sizes.
    if disk.f_blocks == 0 {
        return Ok(());
    }

    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    ensure!(
        free >= bytes.saturating_add(RESERVE),
        "the disk of {} is full: {} MiB are free, but {} MiB and a reserve of {} MiB are needed",
        directory.display(),
        free >> 20,
        bytes.div_ceil(1 << 20),
        RESERVE >> 20
    );
    Ok(())
}
