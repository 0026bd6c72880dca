//! A Unix socket through which other programs on this host reach a role.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

/// A listening socket that only root may use. If another program deletes its file, clients cannot connect.
#[derive(Debug)]
pub struct LocalSocket {
    path: PathBuf,
    listener: UnixListener,
    file: Option<FileId>,
}

/// Identifies a file. The inode is not reused while the listener is open.
#[derive(Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl LocalSocket {
    /// Replaces an existing socket: the caller knows that its process has exited.
    pub fn open(path: &Path) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        svcnet_files::remove(path)?;

        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(Self {
            path: path.to_path_buf(),
            listener,
            file: file_id(path),
        })
    }

    /// Whether its file still exists.
    pub fn exists(&self) -> bool {
        self.file.is_some() && file_id(&self.path) == self.file
    }

    pub async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }

    /// Closes the socket, so that later calls fail immediately instead of waiting for a response.
    pub fn close(self) {
        if self.exists() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn file_id(path: &Path) -> Option<FileId> {
    let file = fs::symlink_metadata(path).ok()?;
    Some(FileId {
        device: file.dev(),
        inode: file.ino(),
    })
}
