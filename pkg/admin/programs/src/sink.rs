//! Writes files that are not verified yet.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Seek as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use digest_io::IoWrapper;
use sha2::{Digest as _, Sha256};

use crate::checksum::{Checksum, Fingerprint};

/// The size limit of a program or an archive, several times that of the largest one.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 30;
/// The mode of programs and of their directories.
pub(crate) const EXECUTABLE: u32 = 0o755;

/// A private file without permission to execute. Its content is hashed while it is written.
pub(crate) struct Sink {
    file: File,
    path: PathBuf,
    hasher: Sha256,
    size: u64,
    size_max: u64,
}

impl Sink {
    pub(crate) fn create(path: &Path, size_max: u64) -> anyhow::Result<Self> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(svcnet_files::PRIVATE)
            .open(path)
            .map_err(|error| write_error(path, &error))?;
        Ok(Self::new(file, path, size_max))
    }

    /// Appends to the file, if it exists.
    pub(crate) fn resume(path: &Path, size_max: u64) -> anyhow::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(svcnet_files::PRIVATE)
            .open(path)
            .map_err(|error| write_error(path, &error))?;

        let mut sink = Self::new(file, path, size_max);
        let mut hasher = IoWrapper(Sha256::new());
        sink.size = io::copy(&mut sink.file, &mut hasher)
            .with_context(|| format!("cannot read {}", path.display()))?;
        sink.hasher = hasher.0;
        Ok(sink)
    }

    fn new(file: File, path: &Path, size_max: u64) -> Self {
        Self {
            file,
            path: path.to_path_buf(),
            hasher: Sha256::new(),
            size: 0,
            size_max: size_max.min(FILE_BYTES_MAX),
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn checksum(&self) -> Checksum {
        Checksum::finish(self.hasher.clone())
    }

    /// Discards the content.
    pub(crate) fn clear(&mut self) -> anyhow::Result<()> {
        self.hasher.reset();
        self.size = 0;
        self.file
            .set_len(0)
            .and_then(|()| self.file.rewind())
            .map_err(|error| write_error(&self.path, &error))
    }

    /// Fails if the file may not have this size.
    pub(crate) fn check_size(&self, size: u64) -> anyhow::Result<()> {
        ensure!(
            size <= self.size_max,
            "the file is larger than {} bytes, so it is not the expected one",
            self.size_max
        );
        Ok(())
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.size += bytes.len() as u64;
        self.check_size(self.size)?;

        self.hasher.update(bytes);
        self.file
            .write_all(bytes)
            .map_err(|error| write_error(&self.path, &error))
    }

    /// Writes all of `content`. `read_failure` is the context of an error in reading it.
    pub(crate) fn copy(&mut self, content: &mut dyn Read, read_failure: &'static str) -> anyhow::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            match content.read(&mut buffer).context(read_failure)? {
                0 => return Ok(()),
                count => self.write(&buffer[..count])?,
            }
        }
    }

    pub(crate) fn finish(self) -> anyhow::Result<Fingerprint> {
        self.file
            .sync_all()
            .map_err(|error| write_error(&self.path, &error))?;
        Ok(Fingerprint {
            sha256: Checksum::finish(self.hasher),
            size: self.size,
        })
    }
}

/// Overlay file systems and a few others may refuse a hard link.
pub(crate) fn link_or_copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    if fs::hard_link(from, to).is_err() {
        fs::copy(from, to).map_err(|error| write_error(to, &error))?;
    }
    Ok(())
}

/// Sets a mode durably, whatever the umask.
pub(crate) fn set_mode(path: &Path, mode: u32) -> anyhow::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .and_then(|()| File::open(path)?.sync_all())
        .map_err(|error| write_error(path, &error))
}

/// Removes a file, a symbolic link or a directory, if it exists.
#[expect(clippy::disallowed_methods, reason = "only downloaded programs are removed")]
pub(crate) fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        _ => svcnet_files::remove(path),
    };
    removed.with_context(|| format!("cannot remove {}", path.display()))
}

pub(crate) fn write_error(path: &Path, error: &io::Error) -> anyhow::Error {
    let remedy = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "; free space on that file system and try again",
        ErrorKind::ReadOnlyFilesystem => "; make that file system writable and try again",
        ErrorKind::PermissionDenied => "; run the command as root",
        _ => "",
    };
    anyhow!("cannot write {}: {error}{remedy}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_reported_with_the_remedy() {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let mut sink = Sink::new(full, Path::new("/opt/kubelet"), 10);
        assert_eq!(
            sink.write(b"x").unwrap_err().to_string(),
            "cannot write /opt/kubelet: No space left on device (os error 28); free space on that file \
             system and try again"
        );
    }
}
