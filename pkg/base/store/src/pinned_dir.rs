//! A path that always leads to the same directory, even after a disk was mounted over it, or after it was
//! renamed or lazily unmounted.
//!
//! sled opens its files by path, so `openat` is not an option. It gets `/proc/self/fd/N` instead.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use svcnet_sync::Mutex;

use crate::error::OpenError;

/// The descriptors of the last closed stores, which now refer to `/dev/null`. sled's threads still delete
/// blobs for a moment after a database is dropped, so the number must not lead to another store.
static RETIRED: Mutex<VecDeque<OwnedFd>> = Mutex::new(VecDeque::new());
const RETIRED_MAX: usize = 128;

#[derive(Debug)]
pub(crate) struct PinnedDir {
    /// `None` only while the value is dropped.
    descriptor: Option<OwnedFd>,
    path: PathBuf,
}

impl PinnedDir {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let descriptor = OwnedFd::from(File::open(dir)?);
        let path = PathBuf::from(format!("/proc/self/fd/{}", descriptor.as_raw_fd()));
        if !path.try_exists()? {
            return Err(io::Error::other("/proc is not mounted"));
        }

        Ok(Self {
            descriptor: Some(descriptor),
            path,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for PinnedDir {
    fn drop(&mut self) {
        let Some(mut descriptor) = self.descriptor.take() else {
            return;
        };
        // An open directory would keep its disk from being unmounted.
        if let Ok(null) = File::open("/dev/null") {
            _ = nix::unistd::dup3(null, &mut descriptor, OFlag::O_CLOEXEC);
        }

        let mut retired = RETIRED.lock();
        retired.push_front(descriptor);
        retired.truncate(RETIRED_MAX);
    }
}

/// Replaces `pinned` in the paths of an error with `dir`, which the user knows.
pub(crate) fn unpin(mut error: OpenError, pinned: &Path, dir: &Path) -> OpenError {
    let paths = match &mut error {
        OpenError::Cut { path, tip, .. } => vec![path, tip],
        OpenError::Io { path, .. }
        | OpenError::Locked { path, .. }
        | OpenError::Foreign { path, .. }
        | OpenError::Format { path, .. }
        | OpenError::Key { path, .. }
        | OpenError::Damaged { path, .. }
        | OpenError::Missing { path } => vec![path],
        OpenError::Etcd(_) | OpenError::EtcdTls(_) => Vec::new(),
    };

    for path in paths {
        if let Ok(rest) = path.strip_prefix(pinned) {
            *path = dir.iter().chain(rest).collect();
        }
    }
    error
}
