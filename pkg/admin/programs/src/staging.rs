//! The directory in which files are collected until all of them are verified.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::bail;

use crate::sink::{EXECUTABLE, remove, set_mode, write_error};
use crate::transfer::{DOWNLOADS, Interruption};

const PRIVATE_DIRECTORY: u32 = 0o700;

/// A private directory that is removed when dropped, with the parent directories that were created for it.
pub(crate) struct StagingDir {
    path: PathBuf,
    /// The innermost directory comes first.
    created_parents: Vec<PathBuf>,
    /// Whether the directory stays for the next command.
    is_kept: bool,
}

impl StagingDir {
    /// Creates a directory beside `target`, on the same file system. Of the one that an interrupted
    /// command has left, only the downloads stay.
    pub(crate) fn next_to(target: &Path) -> anyhow::Result<Self> {
        let absolute = std::path::absolute(target)?;
        let path = svcnet_files::temporary_path(&absolute);
        let created_parents = path
            .ancestors()
            .skip(1)
            .take_while(|parent| !parent.exists())
            .map(Path::to_path_buf)
            .collect();
        let staging = Self {
            path,
            created_parents,
            is_kept: false,
        };

        for parent in staging.created_parents.iter().rev() {
            fs::create_dir(parent).map_err(|error| write_error(parent, &error))?;
            set_mode(parent, EXECUTABLE)?;
        }

        if staging.is_own() {
            staging.remove_all_but_downloads()?;
            return Ok(staging);
        }

        remove(&staging.path)?;
        DirBuilder::new()
            .mode(PRIVATE_DIRECTORY)
            .create(&staging.path)
            .map_err(|error| write_error(&staging.path, &error))?;
        Ok(staging)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the downloads after their use. If the network has failed, it keeps them for the next command.
    pub(crate) fn finish_downloads<T>(&mut self, outcome: anyhow::Result<T>) -> anyhow::Result<T> {
        let error = match outcome {
            Ok(value) => return remove(&self.path.join(DOWNLOADS)).map(|()| value),
            Err(error) if error.is::<Interruption>() => error,
            Err(error) => return Err(error),
        };

        self.is_kept = self.has_downloads() && self.is_own() && self.remove_all_but_downloads().is_ok();
        if self.is_kept {
            bail!(
                "{error:#}; try again, which continues with the files in {}",
                self.path.display()
            );
        }
        bail!("{error:#}; check the network and try again")
    }

    /// In a shared directory such as /tmp, another user may have created the path.
    fn is_own(&self) -> bool {
        self.path.symlink_metadata().is_ok_and(|found| {
            found.is_dir()
                && found.uid() == nix::unistd::geteuid().as_raw()
                && found.mode() & 0o777 == PRIVATE_DIRECTORY
        })
    }

    fn has_downloads(&self) -> bool {
        let mut files = fs::read_dir(self.path.join(DOWNLOADS))
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0))
    }

    fn remove_all_but_downloads(&self) -> anyhow::Result<()> {
        for entry in fs::read_dir(&self.path).map_err(|error| write_error(&self.path, &error))? {
            let entry = entry?;
            if entry.file_name() != DOWNLOADS {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

impl Drop for StagingDir {
    #[expect(
        clippy::disallowed_methods,
        reason = "this process created the directory for downloads"
    )]
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }

        _ = fs::remove_dir_all(&self.path);
        for parent in &self.created_parents {
            // This fails, as intended, once the directory contains the result.
            _ = fs::remove_dir(parent);
        }
    }
}
