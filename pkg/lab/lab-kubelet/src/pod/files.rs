//! The files of a pod, below the agent's run directory.
//!
//! ```text
//! kubelet/UID/pod.json          the pod's object
//! kubelet/UID/state.json        its state
//! kubelet/UID/volumes/NAME/     its volumes
//! kubelet/UID/claims/NAME       where the directory of a PersistentVolumeClaim is
//! kubelet/UID/etc/              hosts, hostname and resolv.conf
//! kubelet/UID/messages/NAME     the termination message of a container
//! kubelet/UID/logs/NAME/0.log   the output of its first run
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use serde::de::DeserializeOwned;

const DIRECTORY: &str = "kubelet";
/// The number of previous runs whose logs are kept.
const PREVIOUS_LOGS: u32 = 1;

#[derive(Debug, Clone)]
pub(crate) struct PodFiles {
    dir: PathBuf,
}

impl PodFiles {
    pub(crate) fn new(run_dir: &Path, uid: &str) -> Self {
        Self {
            dir: run_dir.join(DIRECTORY).join(uid),
        }
    }

    /// The pods of a run directory, by uid.
    pub(crate) fn all(run_dir: &Path) -> Vec<String> {
        let Ok(entries) = fs::read_dir(run_dir.join(DIRECTORY)) else {
            return Vec::new();
        };

        entries
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    /// Creates the directory, accessible only to root because volumes contain secrets.
    pub(crate) fn create(&self) -> io::Result<()> {
        DirBuilder::new().mode(0o700).recursive(true).create(&self.dir)
    }

    pub(crate) fn object(&self) -> PathBuf {
        self.dir.join("pod.json")
    }

    pub(crate) fn state(&self) -> PathBuf {
        self.dir.join("state.json")
    }

    pub(crate) fn volume(&self, name: &str) -> PathBuf {
        self.dir.join("volumes").join(name)
    }

    /// The file that stores the path of a claim's directory.
    pub(crate) fn claim(&self, volume: &str) -> PathBuf {
        self.dir.join("claims").join(volume)
    }

    pub(crate) fn etc(&self, name: &str) -> PathBuf {
        self.dir.join("etc").join(name)
    }

    pub(crate) fn message(&self, container: &str) -> PathBuf {
        self.dir.join("messages").join(container)
    }

    pub(crate) fn log(&self, container: &str, attempt: u32) -> PathBuf {
        self.logs(container).join(format!("{attempt}.log"))
    }

    fn logs(&self, container: &str) -> PathBuf {
        self.dir.join("logs").join(container)
    }

    /// The runs of a container whose output is kept, the last one first.
    pub(crate) fn attempts(&self, container: &str) -> Vec<u32> {
        let Ok(entries) = fs::read_dir(self.logs(container)) else {
            return Vec::new();
        };

        let mut attempts: Vec<u32> = entries
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok())
            .collect();
        attempts.sort_by(|one, other| other.cmp(one));
        attempts
    }

    /// Creates a container's log directory, and deletes the logs of old runs.
    pub(crate) fn prepare_log(&self, container: &str, attempt: u32) -> io::Result<()> {
        fs::create_dir_all(self.logs(container))?;
        for old in self.attempts(container) {
            if old + PREVIOUS_LOGS < attempt {
                let path = self.log(container, old);
                _ = fs::remove_file(path.with_extension("log.1"));
                fs::remove_file(path)?;
            }
        }

        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "claims and host paths are mounted only in the namespaces of containers"
    )]
    pub(crate) fn remove(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Replaces a file atomically. It need not survive a power failure, so nothing is synced.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let draft = svcnet_files::temporary_path(path);
    fs::write(&draft, content)?;
    fs::rename(&draft, path)
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Reads at most `length_max` bytes from the end of a file that a container controls. It may be of any size,
/// or a FIFO.
pub(crate) fn read_tail(path: &Path, length_max: usize) -> io::Result<Vec<u8>> {
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW;
    let mut file = File::options().read(true).custom_flags(flags.bits()).open(path)?;
    let length_max = length_max as u64;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(length_max)))?;

    let mut tail = Vec::new();
    file.take(length_max).read_to_end(&mut tail)?;
    Ok(tail)
}

/// Compares a file that a container controls, without reading more than `content` and one byte.
pub(crate) fn has_content(path: &Path, content: &[u8]) -> bool {
    read_tail(path, content.len() + 1).is_ok_and(|actual| actual == content)
}

/// Writes a file in place, because containers may have it mounted.
pub(crate) fn write_in_place(path: &Path, content: &str) -> io::Result<()> {
    if has_content(path, content.as_bytes()) {
        return Ok(());
    }

    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::write(path, content)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn only_the_end_of_a_containers_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("message");
        // Sparse, and larger than any memory.
        File::create(&path)
            .unwrap()
            .write_all_at(b"the end", 1 << 40)
            .unwrap();
        assert_eq!(read_tail(&path, 3).unwrap(), b"end");
        assert!(!has_content(&path, b"the end"));

        write_in_place(&path, "short").unwrap();
        assert_eq!(read_tail(&path, 4096).unwrap(), b"short");

        let fifo = dir.path().join("fifo");
        nix::unistd::mkfifo(&fifo, Mode::S_IRWXU).unwrap();
        assert!(!has_content(&fifo, b""));
    }
}
