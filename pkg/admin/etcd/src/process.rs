//! Starts and stops etcd processes.
//!
//! An etcd has the locked file of its directory as its standard input. The lock is therefore taken exactly as
//! long as it runs, and identifies it without a process ID that could be reused.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::crash;
use crate::directory::Directory;
use crate::program::{Launch, Program};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A leader first tries to hand over, for up to seven seconds.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a server that is just exiting.
const SERVER_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Stops this host's etcd, if it runs, and waits for it. A service or a server would start it again.
pub fn stop(data_dir: &Path) -> anyhow::Result<()> {
    let directory = Directory::new(data_dir);
    for directory in [directory.copy(), directory.staging(), directory] {
        if directory.is_running() {
            stop_and_lock(&directory)?;
        }
    }
    Ok(())
}

/// Kills this host's etcd, if it runs, so that it writes nothing more.
pub fn abort(data_dir: &Path) {
    for pid in holders(&Directory::new(data_dir).lock_file()) {
        _ = kill(pid, Signal::SIGKILL);
    }
}

/// Stops the etcd of a directory, which blocks. None starts there until the returned lock is dropped.
pub(crate) fn stop_and_lock(directory: &Directory) -> anyhow::Result<File> {
    let started = Instant::now();
    let mut terminated = Vec::new();
    loop {
        if let Some(lock) = directory.try_lock_etcd()? {
            return Ok(lock);
        }

        let path = directory.lock_file();
        ensure!(
            started.elapsed() < KILL_TIMEOUT,
            "cannot stop etcd: a process still holds {}",
            path.display()
        );
        for pid in holders(&path) {
            // A process that has just exited needs no signal.
            if started.elapsed() >= TERMINATE_TIMEOUT {
                _ = kill(pid, Signal::SIGKILL);
            } else if !terminated.contains(&pid) {
                _ = kill(pid, Signal::SIGTERM);
                terminated.push(pid);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The processes that have a lock file as their standard input.
fn holders(lock: &Path) -> Vec<Pid> {
    let Ok(locked) = fs::metadata(lock) else {
        return Vec::new();
    };

    let mut holders = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };

        // The name comes first, because the metadata of an arbitrary file can hang on a network file system.
        let input = entry.path().join("fd/0");
        if fs::read_link(&input).is_ok_and(|target| target.file_name() == lock.file_name())
            && fs::metadata(&input).is_ok_and(|file| file.dev() == locked.dev() && file.ino() == locked.ino())
        {
            holders.push(Pid::from_raw(pid));
        }
    }
    holders
}

/// Excludes servers, and commands that replace the member, until the returned lock is dropped. Blocks
/// briefly.
pub(crate) fn lock_server(directory: &Directory) -> anyhow::Result<File> {
    let started = Instant::now();
    loop {
        if let Some(lock) = directory.try_lock_server()? {
            return Ok(lock);
        }

        ensure!(
            started.elapsed() < SERVER_LOCK_TIMEOUT,
            "{} is in use by a running server or by `svcnet etcd reset`: stop that first (systemctl stop \
             svcnet-server)",
            directory.data_dir().display()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Starts an etcd that outlives this process, and logs to the file in its directory.
pub(crate) fn spawn(
    program: &Program,
    directory: &Directory,
    launch: &Launch<'_>,
    lock: File,
) -> anyhow::Result<Child> {
    let path = directory.log();
    let log = crash::open_log(directory).with_context(|| format!("cannot open {}", path.display()))?;

    program
        .command(directory, launch, lock)
        .stdout(Stdio::null())
        .stderr(log)
        // Ctrl-C is for the server alone.
        .process_group(0)
        .spawn()
        .context("cannot start etcd")
}

/// Fails if another program listens where this etcd would.
pub(crate) fn check_ports(launch: &Launch<'_>) -> anyhow::Result<()> {
    let clients = launch
        .client_listeners
        .iter()
        .map(|address| (*address, "--etcd-port"));
    for (address, flag) in clients.chain([(launch.peer_listener, "--etcd-peer-port")]) {
        if TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            bail!(
                "etcd cannot listen on {address}, because another process does: stop it (a distribution's \
                 etcd: systemctl disable --now etcd), or choose another {flag}"
            );
        }
    }
    Ok(())
}

/// Fails if the host does not have the address of a new member. An existing member waits for its address
/// instead, which may be assigned late during a boot.
pub(crate) fn check_address(address: IpAddr) -> anyhow::Result<()> {
    if TcpListener::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
        bail!("etcd cannot listen on {address}, because no interface has that address: correct --node-ip");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::program::Bootstrap;
    use crate::record::test_identity;

    /// A process that holds the lock as etcd does. It exits by itself if the test is killed.
    fn spawn_holder(directory: &Directory) -> Child {
        let lock = stop_and_lock(directory).unwrap();
        Command::new("sleep").arg("120").stdin(lock).spawn().unwrap()
    }

    #[test]
    fn stop_terminates_only_the_holders_of_this_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(&dir.path().join("one"));
        let mut member = spawn_holder(&directory);
        let mut founder = spawn_holder(&directory.staging());
        let mut other = spawn_holder(&Directory::new(&dir.path().join("two")));
        assert!(directory.is_running());

        stop(directory.data_dir()).unwrap();
        let other_status = other.try_wait().unwrap();
        other.kill().unwrap();
        other.wait().unwrap();

        assert!(!member.wait().unwrap().success());
        assert!(!founder.wait().unwrap().success());
        assert_eq!(other_status, None);
    }

    #[test]
    fn a_port_in_use_is_named_with_its_flag() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let identity = test_identity(1);
        let launch = Launch {
            identity: &identity,
            client_listeners: Vec::new(),
            peer_listener: listener.local_addr().unwrap(),
            bootstrap: Bootstrap::Forced,
        };

        assert!(
            check_ports(&launch)
                .unwrap_err()
                .to_string()
                .ends_with("--etcd-peer-port")
        );
    }

    #[test]
    fn a_new_member_needs_an_address_of_its_host() {
        check_address("127.0.0.1".parse().unwrap()).unwrap();

        let error = check_address("203.0.113.77".parse().unwrap()).unwrap_err();
        assert!(error.to_string().ends_with("correct --node-ip"), "{error}");
    }
}
