//! Gives a complete file its final name, without replacing another file.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use svcnet_files::if_found;

/// Renames a synced file. Fails with `AlreadyExists` if the name is taken, as by another host that shares the
/// directory.
pub(crate) fn publish(draft: &Path, path: &Path) -> io::Result<()> {
    // NFS has no RENAME_NOREPLACE, and some FUSE file systems have no links either.
    if renameat_with(CWD, draft, CWD, path, RenameFlags::NOREPLACE).is_err() {
        if fs::hard_link(draft, path).is_ok() {
            fs::remove_file(draft)?;
        } else if if_found(path.symlink_metadata())?.is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        } else {
            fs::rename(draft, path)?;
        }
    }
    File::open(path.with_file_name("."))?.sync_all()
}
