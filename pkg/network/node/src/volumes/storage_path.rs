//! The directories in which volumes may be placed.

use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use svcnet_model::wellknown::{CLAIMS_DIR, DEFAULT_DATA_DIR};

/// Directories that belong to the system or are emptied by others, with everything below them.
const RESERVED_TREES: [&str; 14] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib64",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/usr",
    "/var/lib/kubelet",
    "/var/run",
    DEFAULT_DATA_DIR,
];
/// Directories that all programs share. Their subdirectories are allowed.
const SHARED: [&str; 13] = [
    "/",
    "/home",
    "/media",
    "/mnt",
    "/opt",
    "/root",
    "/srv",
    "/tmp",
    "/var",
    "/var/cache",
    "/var/lib",
    "/var/log",
    "/var/tmp",
];

/// The parent directory of volumes: `--default-local-storage-path`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoragePath(PathBuf);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidStoragePath {
    #[error("{0:?} is not an absolute path without \"..\", such as /mnt/disk/volumes")]
    NotAbsolute(PathBuf),
    #[error("{0:?} contains a colon or a control character, which container runtimes cannot mount")]
    Character(PathBuf),
    #[error("{0:?} is reserved for other files: use a directory only for volumes, such as /mnt/disk/volumes")]
    Reserved(PathBuf),
}

impl StoragePath {
    pub(super) fn new(path: &Path) -> Result<Self, InvalidStoragePath> {
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(InvalidStoragePath::NotAbsolute(path.into()));
        }
        if path
            .to_string_lossy()
            .contains(|c: char| c == ':' || c.is_control())
        {
            return Err(InvalidStoragePath::Character(path.into()));
        }

        let is_shared = SHARED.iter().any(|shared| path == Path::new(shared));
        if is_shared || RESERVED_TREES.iter().any(|tree| path.starts_with(tree)) {
            return Err(InvalidStoragePath::Reserved(path.into()));
        }
        Ok(Self(path.components().collect()))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Default for StoragePath {
    fn default() -> Self {
        Self(CLAIMS_DIR.into())
    }
}

impl FromStr for StoragePath {
    type Err = InvalidStoragePath;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::new(Path::new(text))
    }
}

impl fmt::Display for StoragePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

/// The name of the volume that a directory is named after, as `VOLUME_NAMESPACE_CLAIM`.
pub(super) fn volume_name(directory: &Path) -> Option<&str> {
    let (name, _) = directory.file_name()?.to_str()?.split_once('_')?;
    if name.starts_with("pvc-") {
        Some(name)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_and_shared_directories_are_refused() {
        let refused = [
            "",
            "volumes",
            "/",
            "//etc/",
            "/etc/volumes",
            "/mnt/.",
            "/mnt/disk/../../etc",
            "/var/lib",
            "/var/lib/kubelet/volumes",
            "/var/lib/svcnet/storage",
            "/mnt/a:b",
            "/mnt/a\nb",
        ];
        for text in refused {
            assert!(text.parse::<StoragePath>().is_err(), "{text:?}");
        }

        for (text, path) in [(CLAIMS_DIR, CLAIMS_DIR), ("/mnt//my disk/", "/mnt/my disk")] {
            assert_eq!(text.parse::<StoragePath>().unwrap().to_string(), path);
        }
    }
}
