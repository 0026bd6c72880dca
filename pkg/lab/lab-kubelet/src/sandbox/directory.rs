//! The files of a container on the host.
//!
//! ```text
//! DIRECTORY/POD-UID/NAME/
//!   record.json     how it was started; written by the agent
//!   socket          the supervisor listens here
//!   exit.json       exit status; written last by the supervisor
//!   root/           its files, except the host's programs
//!   image/usr/      what the image adds to the host's programs
//!   writes/usr/     its writes to them
//! ```
//!
//! Like the containers, they do not survive a reboot, so they are not synced.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use crate::container::{ContainerSpec, Exit, ImageFile};

/// Directories with programs. On most hosts all but `usr` are symbolic links into it.
pub(super) const PROGRAMS: [&str; 7] = ["bin", "lib", "lib32", "lib64", "libx32", "sbin", "usr"];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// 64 hexadecimal digits.
    pub(super) id: String,
    pub(super) spec: ContainerSpec,
    pub(super) cgroup: Cgroup,
    /// The directory of the container whose PID namespace this one joins.
    #[serde(default)]
    pub(super) target: Option<PathBuf>,
}

#[derive(Debug, Clone)]
pub(super) struct Directory {
    path: PathBuf,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn root(&self) -> PathBuf {
        self.path.join("root")
    }

    /// The files that the image adds to a directory of [`PROGRAMS`].
    pub(super) fn image(&self, programs: &str) -> PathBuf {
        self.path.join("image").join(programs)
    }

    pub(super) fn writes(&self) -> PathBuf {
        self.path.join("writes")
    }

    pub(super) fn record(&self) -> anyhow::Result<Record> {
        self.read("record.json")?
            .with_context(|| format!("{} has no container", self.path.display()))
    }

    pub(super) fn write_record(&self, record: &Record) -> anyhow::Result<()> {
        self.write("record.json", record)
    }

    /// The exit status. `None` while the container is running, or if its supervisor was killed.
    pub(super) fn exit(&self) -> Option<Exit> {
        self.read("exit.json").ok().flatten()
    }

    pub(super) fn write_exit(&self, exit: &Exit) -> anyhow::Result<()> {
        self.write("exit.json", exit)
    }

    pub(super) fn listen(&self) -> io::Result<UnixListener> {
        self.with_socket(|path| UnixListener::bind(path))
    }

    pub(super) fn connect(&self) -> io::Result<UnixStream> {
        self.with_socket(|path| UnixStream::connect(path))
    }

    /// Calls `body` with a short path to the socket. A socket address has at most 107 bytes, which the
    /// container's own path exceeds.
    fn with_socket<T>(&self, body: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let directory = File::open(&self.path)?;
        let socket = format!("/proc/self/fd/{}/socket", directory.as_raw_fd());
        body(Path::new(&socket))
    }

    /// Deletes the files that only a running container needs.
    #[expect(
        clippy::disallowed_methods,
        reason = "volumes are mounted only in the container's namespace"
    )]
    pub(super) fn remove_contents(&self) -> io::Result<()> {
        for name in ["root", "image", "writes"] {
            ignore_not_found(fs::remove_dir_all(self.path.join(name)))?;
        }

        ignore_not_found(fs::remove_file(self.path.join("socket")))
    }

    pub(super) fn write_image(&self, files: &[ImageFile]) -> anyhow::Result<()> {
        for file in files {
            let path = self.host_path_of(&file.path)?;
            let mode = if file.executable { 0o755 } else { 0o644 };
            create_directories(&self.path, &path)
                .and_then(|()| fs::write(&path, &file.content))
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode)))
                .with_context(|| format!("write {} of the image", file.path.display()))?;
        }

        Ok(())
    }

    /// Maps a path in the container to a path on the host.
    fn host_path_of(&self, path: &Path) -> anyhow::Result<PathBuf> {
        let names = path
            .components()
            .filter(|component| *component != Component::RootDir)
            .map(|component| match component {
                Component::Normal(name) => name.to_str(),
                _ => None,
            })
            .collect::<Option<Vec<&str>>>()
            .filter(|names| !names.is_empty())
            .with_context(|| format!("{} is not a path for a file of an image", path.display()))?;

        if !PROGRAMS.contains(&names[0]) {
            return Ok(self.root().join(names.iter().collect::<PathBuf>()));
        }

        // /bin/NAME is /usr/bin/NAME where /bin is a link.
        let target = fs::read_link(Path::new("/").join(names[0])).unwrap_or_else(|_| names[0].into());
        let target = target.strip_prefix("/").unwrap_or(&target).to_path_buf();
        Ok(self
            .path
            .join("image")
            .join(target)
            .join(names[1..].iter().collect::<PathBuf>()))
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<Option<T>> {
        let path = self.path.join(name);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };

        let value: T = serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))?;
        Ok(Some(value))
    }

    /// Writes a file atomically.
    fn write(&self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        let path = self.path.join(name);
        let draft = svcnet_files::temporary_path(&path);
        fs::write(&draft, serde_json::to_vec(value)?)
            .and_then(|()| fs::rename(&draft, &path))
            .with_context(|| format!("write {}", path.display()))
    }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Creates the parent directories of a file, accessible to all users regardless of the umask: in an overlay,
/// their modes override those of the host's directories.
fn create_directories(base: &Path, file: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = file
        .ancestors()
        .skip(1)
        .take_while(|path| *path != base && !path.exists())
        .collect();
    for path in missing.into_iter().rev() {
        fs::create_dir(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o755))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host_path(path: &str) -> Option<PathBuf> {
        Directory::new("/d".into()).host_path_of(Path::new(path)).ok()
    }

    #[test]
    fn files_of_an_image_lie_over_programs_or_in_the_root() {
        assert_eq!(
            host_path("/usr/share/nginx/html/index.html"),
            Some("/d/image/usr/share/nginx/html/index.html".into())
        );
        assert_eq!(
            host_path("/etc/nginx/nginx.conf"),
            Some("/d/root/etc/nginx/nginx.conf".into())
        );
        assert_eq!(host_path("/"), None);
        assert_eq!(host_path("/etc/../../x"), None);
    }
}
