//! Finds the directories of `local-path` volumes that the agent has recorded.
//!
//! A directory of `--default-local-storage-path` may have other contents, including the volumes of another
//! cluster. So only recorded volumes are removed, and their parent only if svcnet has created it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use svcnet_model::wellknown::CLAIMS_DIR;
use svcnet_node::volumes::{Origin, Record, location};

/// The action for a parent directory after its volumes are deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Parent {
    Delete(PathBuf),
    RestoreMode(PathBuf, u32),
}

/// Returns the volumes to delete, and the changes to parents that no volumes remain in.
pub(crate) fn plan(data_dir: &Path) -> (Vec<PathBuf>, Vec<Parent>) {
    // An unreadable record is kept, and reported with the rest of the data directory.
    let record = Record::read(data_dir).unwrap_or_default();
    let recorded: Vec<PathBuf> = record
        .volumes
        .iter()
        .map(|path| location(data_dir, path))
        .collect();
    let (own, others): (Vec<_>, Vec<_>) = record
        .directories(data_dir)
        .into_iter()
        .partition(|path| recorded.contains(path));

    let mut parents = Vec::new();
    for (path, origin) in record.parents {
        let Ok(entries) = fs::read_dir(&path) else {
            continue;
        };
        let becomes_empty = entries.flatten().all(|entry| own.contains(&entry.path()));
        let has_other_volumes = others.iter().any(|other| other.parent() == Some(path.as_path()));
        let mode = fs::metadata(&path).map(|metadata| metadata.mode() & 0o7777).ok();

        match origin {
            Origin::Created if becomes_empty => parents.push(Parent::Delete(path)),
            // Earlier releases created the default directory with the wrong mode.
            Origin::Existed { .. } if has_other_volumes || path == Path::new(CLAIMS_DIR) => {}
            Origin::Existed { mode: original } if mode != Some(original) => {
                parents.push(Parent::RestoreMode(path, original))
            }
            _ => {}
        }
    }

    (own, parents)
}

pub(crate) fn execute(parent: &Parent) -> io::Result<()> {
    let result = match parent {
        Parent::Delete(path) => fs::remove_dir(path),
        Parent::RestoreMode(path, mode) => fs::set_permissions(path, Permissions::from_mode(*mode)),
    };

    match result {
        // The administrator may have mounted a disk there since.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}
