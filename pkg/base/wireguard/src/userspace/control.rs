//! The agent's control protocol for userspace devices: one JSON request and response for each connection to a
//! Unix socket.

use std::io::{self, BufReader, ErrorKind, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use svcnet_netlink::wireguard::{Change, Device};

pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// A control request. All releases must understand `Identity`. An agent of another release may try `Read` and
/// `HandOver`, but sends changes only to a process of its own binary.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Identity,
    Read,
    Change(Vec<Change>),
    /// Sent by the process that replaces this one.
    HandOver,
}

/// The properties of a process that no change can alter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The size and modification time of its program.
    program: (u64, i64),
    pub(crate) port: u16,
    /// Differs between containers: the process of an old pod is killed with that pod.
    #[serde(default)]
    mount_namespace: u64,
}

impl Identity {
    pub(crate) fn current(port: u16) -> Self {
        let program = std::fs::metadata("/proc/self/exe");
        Self {
            program: program.map_or((0, 0), |file| (file.len(), file.mtime())),
            port,
            mount_namespace: std::fs::metadata("/proc/self/ns/mnt").map_or(0, |file| file.ino()),
        }
    }
}

/// `None` if no process listens.
pub(crate) fn identity(socket: &Path) -> io::Result<Option<Identity>> {
    match round_trip(socket, &Request::Identity) {
        Err(error) if [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&error.kind()) => Ok(None),
        other => other.map(Some),
    }
}

pub fn read(socket: &Path) -> io::Result<Device> {
    round_trip(socket, &Request::Read)
}

/// Applies changes atomically: no packet is processed between two of them.
pub fn change(socket: &Path, changes: &[Change]) -> io::Result<()> {
    let result: Result<(), String> = round_trip(socket, &Request::Change(changes.to_vec()))?;
    result.map_err(io::Error::other)
}

fn round_trip<T: DeserializeOwned>(socket: &Path, request: &Request) -> io::Result<T> {
    let stream = UnixStream::connect(socket)?;
    send(&stream, request)?;
    receive(&stream)
}

pub(super) fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&serde_json::to_vec(message)?)?;
    stream.shutdown(Shutdown::Write)
}

pub(super) fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(serde_json::from_reader(BufReader::new(stream))?)
}
