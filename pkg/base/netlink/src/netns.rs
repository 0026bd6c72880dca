//! Network namespaces, named as by `ip netns`: bind mounts in `/run/netns`.
//!
//! A thread belongs to one network namespace. Code enters another one on a dedicated thread, which then
//! exits, so a panic or early return cannot strand a pool's thread in a foreign namespace. Sockets and child
//! processes stay in the namespace of the thread that created them, so the thread needs to live only long
//! enough to create them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt as _;
use std::panic;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};

/// The directory of named namespaces, shared with `ip netns`.
pub const DIRECTORY: &str = "/run/netns";

/// The namespace of the calling thread, which may differ from that of the process.
const THIS_THREAD: &str = "/proc/thread-self/ns/net";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not a valid network namespace name")]
    Name(String),
    #[error("{0} is not a network namespace")]
    NotANamespace(PathBuf),
    #[error("network namespace {0} already exists")]
    Exists(String),
    #[error("{operation} network namespace {name}: {source}")]
    Io {
        operation: &'static str,
        /// Name or path.
        name: String,
        source: io::Error,
    },
}

impl Error {
    /// Whether the namespace does not exist.
    pub fn is_gone(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
            Self::NotANamespace(_) => true,
            Self::Name(_) | Self::Exists(_) => false,
        }
    }
}

fn io_error<E: Into<io::Error>>(operation: &'static str, name: impl AsRef<Path>) -> impl FnOnce(E) -> Error {
    move |error| Error::Io {
        operation,
        name: name.as_ref().display().to_string(),
        source: error.into(),
    }
}

/// Device and inode of a namespace's file, which identify the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Id {
    pub device: u64,
    pub inode: u64,
}

/// An open network namespace, which lives at least as long as this handle.
#[derive(Debug)]
pub struct NetNs {
    file: File,
    path: PathBuf,
}

impl NetNs {
    /// Creates a namespace with its loopback link down, as `ip netns add` does.
    pub fn create(name: &str) -> Result<Self, Error> {
        let path = path_of(name)?;
        prepare_directory().map_err(io_error("share /run/netns for", name))?;

        let created = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o444)
            .open(&path);
        created.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Error::Exists(name.to_string()),
            _ => io_error("create the file of", name)(error),
        })?;

        let bound = on_dedicated_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(io_error("create", name))?;
            mount(
                Some(THIS_THREAD),
                &path,
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )
            .map_err(io_error("bind the file of", name))
        });
        if let Err(error) = bound {
            let _ = fs::remove_file(&path);
            return Err(error);
        }

        Self::open_path(&path)
    }

    /// Creates an anonymous namespace with its loopback link down. It is destroyed when its last handle and
    /// socket are closed, at the latest when the process exits.
    pub fn unnamed() -> Result<Self, Error> {
        on_dedicated_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(io_error("create", "without a name"))?;
            Self::current()
        })
    }

    pub fn open(name: &str) -> Result<Self, Error> {
        Self::open_path(path_of(name)?)
    }

    /// Opens the namespace of a file, such as `/run/netns/NAME` or `/proc/PID/ns/net`. After a crash during
    /// creation the file may be an ordinary one, which is an error.
    pub fn open_path(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref().to_path_buf();
        let file = File::open(&path).map_err(io_error("open", &path))?;
        if fstatfs(&file).map(|fs| fs.filesystem_type()) != Ok(NSFS_MAGIC) {
            return Err(Error::NotANamespace(path));
        }

        Ok(Self { file, path })
    }

    /// The namespace of the calling thread.
    pub fn current() -> Result<Self, Error> {
        Self::open_path(THIS_THREAD)
    }

    /// The path from which the namespace was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn id(&self) -> Result<Id, Error> {
        let meta = self.file.metadata().map_err(io_error("identify", &self.path))?;
        Ok(Id {
            device: meta.dev(),
            inode: meta.ino(),
        })
    }

    /// Runs a closure in the namespace, on a dedicated thread. Sockets and child processes that it creates
    /// stay in the namespace. A panic propagates to the caller. On an error, the closure has not run.
    pub fn run<T: Send>(&self, body: impl FnOnce() -> T + Send) -> Result<T, Error> {
        on_dedicated_thread(|| {
            self.enter_this_thread()?;
            Ok(body())
        })
    }

    /// Moves the calling thread into the namespace permanently, such as a thread of a runtime in
    /// `on_thread_start`. For anything else use [`NetNs::run`].
    pub fn enter_this_thread(&self) -> Result<(), Error> {
        setns(&self.file, CloneFlags::CLONE_NEWNET).map_err(io_error("enter", &self.path))
    }
}

impl AsFd for NetNs {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl AsRawFd for NetNs {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// A namespace that is deleted when this is dropped, also after a panic.
#[derive(Debug)]
pub struct OwnedNetNs {
    netns: NetNs,
    name: String,
    _watcher: Option<Watcher>,
}

impl OwnedNetNs {
    pub fn create(name: &str) -> Result<Self, Error> {
        Ok(Self {
            netns: NetNs::create(name)?,
            name: name.to_string(),
            _watcher: None,
        })
    }

    /// Creates a namespace for a test, with a unique name: the prefix, the process ID and a counter.
    ///
    /// If this process exits without dropping it, for example on SIGKILL, a child process kills the processes
    /// in the namespace and deletes it. That needs `sh` and `ip`.
    pub fn unique(prefix: &str) -> Result<Self, Error> {
        use std::sync::atomic::{AtomicU32, Ordering};
        static COUNT: AtomicU32 = AtomicU32::new(0);

        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{prefix}-{}-{count}", std::process::id());

        // The watcher starts first, so that the namespace never exists without it.
        let watcher = Watcher::start(&name)
            .inspect_err(|error| tracing::warn!(netns = %name, %error, "cannot watch a network namespace"))
            .ok();
        Ok(Self {
            netns: NetNs::create(&name)?,
            name,
            _watcher: watcher,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl std::ops::Deref for OwnedNetNs {
    type Target = NetNs;

    fn deref(&self) -> &NetNs {
        &self.netns
    }
}

impl Drop for OwnedNetNs {
    fn drop(&mut self) {
        if let Err(error) = delete(&self.name) {
            tracing::warn!(netns = %self.name, %error, "cannot delete a network namespace");
        }
    }
}

/// A shell that removes a namespace at the end of its input. Only this process holds the other end of that
/// pipe. Dropping the watcher cancels the removal.
#[derive(Debug)]
struct Watcher(Child);

impl Watcher {
    const SCRIPT: &str = r#"read -r _; kill -9 $(ip netns pids "$0"); exec ip netns delete "$0""#;

    fn start(name: &str) -> Result<Self, Error> {
        let mut command = Command::new("sh");
        command
            .args(["-c", Self::SCRIPT, name])
            // Test runners and terminals send their signals to the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());

        // The calling thread may be in another watched namespace, whose watcher would kill this one.
        let spawned = NetNs::open_path("/proc/self/ns/net")?.run(|| command.spawn())?;
        spawned.map(Self).map_err(io_error("start the watcher of", name))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        // Both only fail if the shell has already been reaped.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Deletes the name of a namespace. Processes and handles keep the namespace itself alive.
pub fn delete(name: &str) -> Result<(), Error> {
    let path = path_of(name)?;
    match umount2(&path, MntFlags::MNT_DETACH) {
        // EINVAL: not mounted, after a crash during creation.
        Ok(()) | Err(Errno::EINVAL) => {}
        Err(error) => return Err(io_error("unmount", name)(error)),
    }

    fs::remove_file(&path).map_err(io_error("delete", name))
}

/// The names of all namespaces, sorted.
pub fn list() -> Result<Vec<String>, Error> {
    let entries = match fs::read_dir(DIRECTORY) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(io_error("list", DIRECTORY)(error)),
    };

    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io_error("list", DIRECTORY))?;
        if let Ok(name) = entry.file_name().into_string() {
            names.push(name);
        }
    }

    names.sort();
    Ok(names)
}

/// The file of a named namespace.
pub fn path_of(name: &str) -> Result<PathBuf, Error> {
    if matches!(name, "" | "." | "..") || name.contains(['/', '\0']) {
        return Err(Error::Name(name.to_string()));
    }
    Ok(Path::new(DIRECTORY).join(name))
}

/// Makes `/run/netns` a shared mount point, as `ip netns add` does: otherwise other mount namespaces do not
/// see new namespaces and keep deleted ones.
fn prepare_directory() -> io::Result<()> {
    fs::create_dir_all(DIRECTORY)?;

    match mount_directory(None, MsFlags::MS_SHARED) {
        // Not a mount point yet.
        Err(Errno::EINVAL) => {
            mount_directory(Some(DIRECTORY), MsFlags::MS_BIND)?;
            Ok(mount_directory(None, MsFlags::MS_SHARED)?)
        }
        other => Ok(other?),
    }
}

fn mount_directory(source: Option<&str>, flags: MsFlags) -> nix::Result<()> {
    mount(
        source,
        DIRECTORY,
        None::<&str>,
        flags | MsFlags::MS_REC,
        None::<&str>,
    )
}

/// Runs the closure on a new thread and joins it.
fn on_dedicated_thread<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| match scope.spawn(body).join() {
        Ok(value) => value,
        Err(payload) => panic::resume_unwind(payload),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_paths_are_refused() {
        for bad in ["", ".", "..", "a/b", "/x", "a\0b"] {
            assert!(matches!(path_of(bad), Err(Error::Name(_))), "{bad:?}");
        }
        assert_eq!(path_of("lab-n1").unwrap(), Path::new("/run/netns/lab-n1"));
    }

    #[test]
    fn a_visit_ends_with_its_thread_and_panics_reach_the_caller() {
        let ns = OwnedNetNs::unique("svcnet-ns").unwrap();
        let original = NetNs::current().unwrap().id().unwrap();

        let entered = ns.run(|| NetNs::current().unwrap().id().unwrap()).unwrap();
        assert_eq!(entered, ns.id().unwrap());

        let caught = panic::catch_unwind(panic::AssertUnwindSafe(|| ns.run(|| panic!("within"))));
        assert!(caught.is_err());
        assert_eq!(NetNs::current().unwrap().id().unwrap(), original);
    }

    #[test]
    fn a_namespace_without_a_name_is_a_new_one() {
        let ns = NetNs::unnamed().unwrap();
        assert_ne!(ns.id().unwrap(), NetNs::current().unwrap().id().unwrap());

        let entered = ns.run(|| NetNs::current().unwrap().id().unwrap()).unwrap();
        assert_eq!(entered, ns.id().unwrap());
    }

    #[test]
    fn namespaces_are_listed_until_deleted_and_never_made_twice() {
        let ns = OwnedNetNs::unique("svcnet-ns").unwrap();
        let name = ns.name().to_string();
        assert!(list().unwrap().contains(&name));
        assert!(matches!(NetNs::create(&name), Err(Error::Exists(_))));

        drop(ns);
        assert!(!list().unwrap().contains(&name));
        assert!(NetNs::open(&name).unwrap_err().is_gone());
        assert!(delete(&name).unwrap_err().is_gone());
    }
}
