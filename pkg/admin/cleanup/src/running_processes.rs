//! Finds the svcnet processes in this host's network namespace.
//!
//! Each long-running command holds an abstract socket. The socket belongs to the network namespace, so
//! neither another `--run-dir` nor a mount namespace hides it, and it disappears however the process exits.

use std::fmt;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use svcnet_check::services::{Init, Verb};

/// The prefix of the sockets' abstract names. The kernel lists such names with `@` in front.
const PREFIX: &str = "svcnet/process/";
const SOCKETS: &str = "/proc/self/net/unix";

/// Opens this process's socket. Must be called in a tokio runtime.
pub fn announce() -> io::Result<()> {
    // A process in another pid namespace may have the same id.
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let name = format!("{PREFIX}{}/{now}", std::process::id());
    let address = SocketAddr::from_abstract_name(name)?;

    let listener = UnixListener::bind_addr(&address)?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;

    tokio::spawn(async move {
        // Close each connection at once: clients only query the kernel for the peer's credentials.
        while listener.accept().await.is_ok() {}
    });
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningProcess {
    pid: i32,
    /// The subcommand, such as `agent`; `None` if the process is in a PID namespace that is not visible from
    /// here.
    command: Option<String>,
}

impl fmt::Display for RunningProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Some(command) => write!(f, "svcnet {command} (pid {})", self.pid),
            None => write!(f, "svcnet (pid {})", self.pid),
        }
    }
}

impl RunningProcess {
    /// The command that stops it: install.sh runs servers and agents as services.
    pub fn remedy(&self) -> String {
        match self.command.as_deref() {
            Some(role @ ("server" | "agent")) => {
                let command = Init::detect().command_line(Verb::Stop, format_args!("svcnet-{role}"));
                format!("{command}, or kill {}", self.pid)
            }
            _ => format!("kill {}", self.pid),
        }
    }
}

/// Lists the processes in this network namespace, and those that serve the CNI socket in these directories:
/// older releases have only that socket.
pub fn running_processes(run_dirs: &[PathBuf]) -> Vec<RunningProcess> {
    let sockets = std::fs::read_to_string(SOCKETS).unwrap_or_default();
    let announced = sockets
        .lines()
        .filter_map(|line| line.split_once('@'))
        .filter(|(_, name)| name.starts_with(PREFIX))
        .filter_map(|(_, name)| {
            let address = SocketAddr::from_abstract_name(name).ok()?;
            UnixStream::connect_addr(&address).ok()
        });
    let cni_servers = run_dirs
        .iter()
        .filter_map(|dir| UnixStream::connect(svcnet_cni::socket_path(dir)).ok());

    let mut processes: Vec<RunningProcess> = announced
        .chain(cni_servers)
        .filter_map(|stream| peer_process(&stream))
        .collect();

    processes.sort();
    processes.dedup();
    processes
}

/// Identifies the peer process. Processes of other users are ignored, because any user can bind such a name.
fn peer_process(stream: &UnixStream) -> Option<RunningProcess> {
    let peer = getsockopt(stream, PeerCredentials).ok()?;
    if ![0, nix::unistd::geteuid().as_raw()].contains(&peer.uid()) {
        return None;
    }

    let cmdline = std::fs::read(format!("/proc/{}/cmdline", peer.pid())).unwrap_or_default();
    let command = cmdline
        .split(|byte| *byte == 0)
        .nth(1)
        .filter(|word| !word.is_empty())
        .map(|word| String::from_utf8_lossy(word).into_owned());
    Some(RunningProcess {
        pid: peer.pid(),
        command,
    })
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
}

/// Identifies a namespace by its file in /proc, or by a file that it is bound to.
pub(crate) fn file_id(path: &Path) -> Option<FileId> {
    let metadata = std::fs::metadata(path).ok()?;
    Some(FileId {
        device: metadata.dev(),
        inode: metadata.ino(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn finds_a_running_process() {
        let own_pid = i32::try_from(std::process::id()).unwrap();
        announce().unwrap();
        let found = running_processes(&[]);
        assert!(found.iter().any(|process| process.pid == own_pid), "{found:?}");

        let server = RunningProcess {
            pid: 7,
            command: Some("server".to_string()),
        };
        assert_eq!(server.to_string(), "svcnet server (pid 7)");
        assert_eq!(server.remedy(), "systemctl stop svcnet-server, or kill 7");
    }
}
