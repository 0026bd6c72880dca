//! One file of the cache.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use svcnet_files::PRIVATE;
use svcnet_sync::Mutex;

use super::{Cache, block_in_place, sync_directory};
use crate::task::{spawn, spawn_blocking};

/// The interval between retries after a disk error.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The size of a probe. It exceeds what file systems store inline in an inode, so it needs a free block.
const PROBE_BYTES: usize = 8192;

/// A file that counts as in use while this handle or a clone exists.
#[derive(Debug, Clone)]
pub struct CacheFile(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    cache: Cache,
    path: PathBuf,
    /// The content whose write has failed, and is being retried.
    unwritten: Mutex<Option<Vec<u8>>>,
}

impl CacheFile {
    pub(super) fn new(cache: Cache, path: PathBuf) -> Self {
        {
            let mut state = cache.0.state.lock();
            *state.in_use.entry(path.clone()).or_default() += 1;
        }

        Self(Arc::new(Handle {
            cache,
            path,
            unwritten: Mutex::default(),
        }))
    }

    /// The stored content, unless it is missing or outdated.
    pub fn read(&self) -> Option<Vec<u8>> {
        if self.is_outdated() {
            return None;
        }
        fs::read(&self.0.path).ok()
    }

    /// Replaces the content. If that fails, the old content is discarded, and a task retries while this
    /// handle exists. Must be called in the runtime. Blocks the calling task, and takes a thread meanwhile.
    pub fn store(&self, content: Vec<u8>) {
        if self.read().as_ref() == Some(&content) {
            return;
        }

        block_in_place(|| {
            let mut unwritten = self.0.unwritten.lock();
            if self.write(&content) {
                *unwritten = None;
                return;
            }

            let is_retrying = unwritten.is_some();
            *unwritten = Some(content);
            if !is_retrying {
                spawn(retry(Arc::downgrade(&self.0)));
            }
        });
    }

    /// Deletes the file. Blocks like [`Self::store`].
    pub fn remove(&self) {
        block_in_place(|| {
            let mut unwritten = self.0.unwritten.lock();
            *unwritten = None;
            self.0.cache.discard(&self.0.path);
            self.0.cache.0.problems.forget(&self.0.path);
        });
    }

    /// Writes the file, or discards it on failure. Returns whether the write succeeded.
    fn write(&self, content: &[u8]) -> bool {
        let written = self.replace_with(|out| out.write_all(content));
        if let Err(error) = &written {
            self.discard_after(error);
        }
        written.is_ok()
    }

    /// Retries the failed write, if any. Returns whether nothing is left to write.
    fn retry_write(&self) -> bool {
        let mut unwritten = self.0.unwritten.lock();
        let Some(content) = unwritten.as_ref() else {
            return true;
        };

        let is_written = self.write(content);
        if is_written {
            *unwritten = None;
        }
        is_written
    }

    fn is_outdated(&self) -> bool {
        self.0.cache.0.state.lock().outdated.contains(&self.0.path)
    }

    pub(crate) fn cache(&self) -> &Cache {
        &self.0.cache
    }

    /// The path, unless the file there is outdated.
    pub(crate) fn usable_path(&self) -> Option<&Path> {
        if self.is_outdated() {
            return None;
        }
        Some(&self.0.path)
    }

    /// Replaces the file atomically and durably, and returns it for appending. Blocks.
    pub(crate) fn replace_with(
        &self,
        write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
    ) -> io::Result<File> {
        let path = &self.0.path;
        self.0.cache.prepare(path)?;

        let temporary = svcnet_files::temporary_path(path);
        let replaced = write_temporary(&temporary, write).and_then(|file| {
            fs::rename(&temporary, path)?;
            if let Some(directory) = path.parent() {
                sync_directory(directory)?;
            }
            Ok(file)
        });

        if replaced.is_ok() {
            self.0.cache.0.problems.written(path);
        } else {
            _ = fs::remove_file(&temporary);
        }

        replaced
    }

    /// Tests whether the file could be written. Blocks.
    pub(crate) fn probe(&self) -> io::Result<()> {
        self.0.cache.prepare(&self.0.path)?;
        let temporary = svcnet_files::temporary_path(&self.0.path);
        let written = write_temporary(&temporary, |out| out.write_all(&[b'\n'; PROBE_BYTES]));
        _ = fs::remove_file(&temporary);
        written.map(drop)
    }

    /// Makes sure that no process reads the file, which has missed a change because of `error`.
    pub(crate) fn discard_after(&self, error: &io::Error) {
        self.0.cache.discard(&self.0.path);
        self.0.cache.0.problems.write_failed(&self.0.path, error);
    }

    /// Reports whether roles wait for the objects of this file, because the server is down too.
    pub(crate) fn set_awaited(&self, is_awaited: bool) {
        self.0.cache.0.problems.set_awaited(&self.0.path, is_awaited);
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.cache.0.state.lock();
        match state.in_use.get_mut(&self.path) {
            Some(handles) if *handles > 1 => *handles -= 1,
            _ => {
                state.in_use.remove(&self.path);
                self.cache.0.problems.forget(&self.path);
            }
        }
    }
}

fn write_temporary(
    temporary: &Path,
    write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
) -> io::Result<File> {
    svcnet_files::remove(temporary)?;
    let file = OpenOptions::new()
        .append(true)
        .create_new(true)
        .mode(PRIVATE)
        .open(temporary)?;

    let mut out = BufWriter::new(file);
    write(&mut out)?;
    let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.sync_all()?;
    Ok(file)
}

async fn retry(handle: Weak<Handle>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let Some(file) = handle.upgrade().map(CacheFile) else {
            return;
        };
        let is_done = spawn_blocking(move || file.retry_write()).await.unwrap_or(true);
        if is_done {
            return;
        }
    }
}
