//! Finds the disk that holds a directory.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::mountinfo::{self, Mount};
use crate::resolve;

/// The file system of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Disk {
    pub source: String,
    pub mount_point: PathBuf,
}

impl Disk {
    pub(crate) fn of(dir: &Path) -> io::Result<Option<Self>> {
        let dir = resolve(dir)?;
        // Of several mounts at one point, `max_by_key` returns the last, which is the visible one.
        let mount = mountinfo::read()?
            .into_iter()
            .filter(|mount| dir.starts_with(&mount.point))
            .max_by_key(|mount| mount.point.components().count());
        Ok(mount.map(|mount| Self {
            source: mount.source,
            mount_point: mount.point,
        }))
    }

    pub(crate) fn is_root(&self) -> bool {
        self.mount_point == Path::new("/")
    }

    pub(crate) fn is_among(&self, mounts: &[Mount]) -> bool {
        mounts
            .iter()
            .any(|mount| mount.point == self.mount_point && mount.fs_type != "autofs")
    }
}
