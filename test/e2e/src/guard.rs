//! Cleans up even if a test is killed: mounts and the detached processes of a lab outlive the test.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::binary;

/// Unmounts everything below the directory `$0`, innermost first.
const UNMOUNT: &str = r#"cut -d ' ' -f 2 /proc/self/mounts | grep "^$0/" | sort -r | xargs -r umount -l"#;

/// Runs `svcnet lab down` when it is dropped, or when this process exits for any reason.
#[derive(Debug)]
pub struct LabGuard {
    _watcher: Watcher,
}

/// Unmounts everything below a directory when it is dropped, or when this process exits for any reason.
#[derive(Debug)]
pub struct MountGuard {
    _watcher: Watcher,
}

/// A shell that runs a script at the end of its input. Only this process holds the other end of that pipe.
#[derive(Debug)]
struct Watcher(Child);

impl LabGuard {
    /// # Panics
    /// If the shell cannot be started.
    pub fn new(lab: &str) -> Self {
        let script = r#"exec "$0" lab down --lab "$1""#;
        Self {
            _watcher: Watcher::start(script, &[binary().as_os_str(), OsStr::new(lab)]),
        }
    }
}

impl MountGuard {
    /// # Panics
    /// If the shell cannot be started, or `dir` is not absolute.
    pub fn new(dir: &Path) -> Self {
        assert!(dir.is_absolute(), "{dir:?} is not absolute");
        Self {
            _watcher: Watcher::start(UNMOUNT, &[dir.as_os_str()]),
        }
    }
}

impl Watcher {
    fn start(script: &str, args: &[&OsStr]) -> Self {
        let shell = Command::new("sh")
            .args(["-c", &format!("read -r _; {script}")])
            .args(args)
            // Test runners and terminals send their signals to the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start the guard of {args:?}: {error}"));
        Self(shell)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        // `wait` closes the input first.
        _ = self.0.wait();
    }
}
